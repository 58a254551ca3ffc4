//! The fast disks of a cache: their superblocks, and the place of each position.

use std::ops::ControlFlow;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use basalt_bdev::{BlockDevice, IoError, Operation};
use basalt_clock::planted;
use basalt_dma::Buffer;
use basalt_reactor::Handle;

use crate::device::Device;
use crate::format::{LINE, LINE_BYTES, Layout, RECORD_SLOTS_MAX, SUPERBLOCK_OFFSETS, Superblock, VERSION};
use crate::{CacheError, Label, to_usize};

/// Bytes at each end of a disk that hold no segments. Other systems leave their traces there.
const MARGIN_BYTES: u64 = 1 << 20;
const DISK_BYTES_MIN: u64 = 16 << 20;
const SLOTS_MAX: u64 = 1 << 31;
const SEGMENT_SLOTS: RangeInclusive<u32> = 64..=1024;
/// Number of segments from which they are made larger. A few are always kept free.
const SEGMENTS_WANTED: u64 = 256;
const SEGMENTS_MIN: u64 = 32;

/// Fast disk with a name.
#[derive(Clone, Debug)]
pub struct FastDisk {
    /// Name for messages.
    pub name: String,
    /// Block device. The caller must have exclusive use of it.
    pub device: Arc<dyn BlockDevice>,
}

impl FastDisk {
    /// Frees the disk for the next cache of its pool if it holds one of `owner`, with dirty data or without.
    ///
    /// # Errors
    /// The disk cannot be read or written.
    pub async fn wipe_cache_of(&self, handle: &Handle, owner: [u8; 16]) -> Result<(), CacheError> {
        let member = Member::open(handle, self).await?;
        let is_own = member.superblock.version == VERSION && member.superblock.owner == owner;
        if is_own { member.write_superblock(&[0; LINE]).await } else { Ok(()) }
    }
}

pub(crate) struct FastDisks {
    pub(crate) layout: Layout,
    pub(crate) map: SlotMap,
    pub(crate) members: Vec<Member>,
}

pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) device: Device,
    /// Superblock as it was found or made.
    pub(crate) superblock: Superblock,
}

/// Slots of each disk.
#[derive(Clone)]
pub(crate) struct SlotMap(Vec<u64>);

impl SlotMap {
    /// Disk and byte offset of a slot.
    #[inline]
    pub(crate) fn locate(&self, mut slot: u64) -> (usize, u64) {
        let mut disk = 0;
        while slot >= self.0[disk] {
            (slot, disk) = (slot - self.0[disk], disk + 1);
        }
        (disk, MARGIN_BYTES + slot * LINE_BYTES)
    }
}

impl FastDisks {
    /// Makes an empty cache. Each disk must be blank, or belong to a cache that nobody needs.
    pub(crate) async fn format(
        handle: &Handle,
        disks: &[FastDisk],
        owner: [u8; 16],
    ) -> Result<Self, CacheError> {
        let mut members = Vec::new();
        for disk in disks {
            let member = Member::open(handle, disk).await?;
            member.check_free(owner).await?;
            members.push(member);
        }
        let slots: u64 = members.iter().map(Member::slots).sum();
        if slots > SLOTS_MAX {
            return Err(CacheError::TooLarge);
        }
        let size = (1 << (slots / SEGMENTS_WANTED).max(1).ilog2())
            .clamp(*SEGMENT_SLOTS.start(), *SEGMENT_SLOTS.end());
        let count = u32::try_from(members.len()).map_err(|_| CacheError::TooLarge)?;
        let mut base =
            Superblock { owner, segment_slots: size.into(), disks: count.into(), ..Superblock::default() };
        handle.fill_secret(&mut base.id);
        for (member, index) in members.iter_mut().zip(0_u32..) {
            let segments = (member.slots() / u64::from(size)).into();
            // The flag is not kept current on the other disks, so there it is always set.
            member.superblock =
                Superblock { index: index.into(), segments, dirty: u64::from(index > 0).into(), ..base };
            member.write_superblock(&member.superblock.encode()).await?;
        }
        Self::assemble(members)
    }

    /// Finds the cache of `label` among `disks`. Other disks are left alone.
    pub(crate) async fn find(handle: &Handle, disks: &[FastDisk], label: Label) -> Result<Self, CacheError> {
        let (mut members, mut failure) = (Vec::new(), None);
        for disk in disks {
            match Member::open(handle, disk).await {
                Ok(member) if member.superblock.id == label.id => members.push(member),
                Ok(_) => {}
                Err(error) => failure = Some(error),
            }
        }
        members.sort_by_key(|member| member.superblock.index.get());
        let found = Self::assemble(members).map_err(|error| failure.unwrap_or(error))?;
        match found.members[0].superblock.generation.get().checked_sub(label.generation) {
            Some(0 | 1) => Ok(found),
            _ => Err(CacheError::Outdated),
        }
    }

    fn assemble(members: Vec<Member>) -> Result<Self, CacheError> {
        let first = members.first().ok_or(CacheError::Incomplete)?.superblock;
        let segment_slots = u64::from(first.segment_slots.get());
        let slots_of = |member: &Member| member.superblock.segments.get().saturating_mul(segment_slots);
        let fits = |(member, index): (&Member, u32)| {
            member.superblock.index == index && slots_of(member) <= member.slots()
        };
        if members.len() != first.disks.get() as usize || !members.iter().zip(0..).all(fits) {
            return Err(CacheError::Incomplete);
        }
        let map = SlotMap(members.iter().map(slots_of).collect());
        let (slots, tail) = (map.0.iter().sum(), first.tail.get());
        let is_sound = SEGMENT_SLOTS.contains(&first.segment_slots.get())
            && (SEGMENTS_MIN * segment_slots..=SLOTS_MAX).contains(&slots)
            && tail.is_multiple_of(segment_slots)
            && tail < 1 << 62
            && (tail..tail + slots).contains(&first.cleaned.get());
        let layout = Layout { id: first.id, segment_slots, slots };
        is_sound.then_some(Self { layout, map, members }).ok_or(CacheError::Damaged)
    }

    /// Reads positions within one segment.
    pub(crate) async fn read(&self, positions: Range<u64>) -> Result<Vec<u8>, CacheError> {
        let (disk, offset) = self.map.locate(positions.start % self.layout.slots);
        self.members[disk].read(offset, (positions.end - positions.start) * LINE_BYTES).await
    }

    /// Writes a record or summary durably.
    pub(crate) async fn write(&self, position: u64, bytes: Buffer) -> Result<(), CacheError> {
        let (disk, offset) = self.map.locate(position % self.layout.slots);
        let (member, write) =
            (&self.members[disk], Operation::Write { fua: !planted!("cache-record-not-durable") });
        let written = member.device.run(write, offset..offset + bytes.len() as u64, bytes.into()).await;
        written.map(drop).map_err(|error| member.fault(error))
    }

    /// Zeroes the disks, until `is_stopped`. The superblocks go last, so a disk with data never looks blank.
    pub(crate) async fn wipe(&self, is_stopped: impl Fn() -> bool) -> Result<(), CacheError> {
        for member in &self.members {
            tracing::info!(disk = member.name, "zeroing a disk of a detached cache");
            let log = MARGIN_BYTES..member.device.info().bytes() - MARGIN_BYTES;
            let goes_on = |_| if is_stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            member.device.zero(log, goes_on).await.map_err(|error| member.fault(error))?;
            member.write_superblock(&[0; LINE]).await?;
        }
        Ok(())
    }
}

impl Member {
    /// Opens a disk. Without a cache on it, its superblock is all zero.
    async fn open(handle: &Handle, FastDisk { name, device }: &FastDisk) -> Result<Self, CacheError> {
        let (info, name) = (device.info(), name.clone());
        let device = Device::open(handle, device).map_err(|error| CacheError::Open(name.clone(), error))?;
        if info.bytes() < DISK_BYTES_MIN
            || u64::from(info.block_size().bytes()) > LINE_BYTES
            || device.transfer_bytes() < to_usize(RECORD_SLOTS_MAX) * LINE
        {
            return Err(CacheError::Unsuitable(name));
        }
        let member = Self { name, device, superblock: Superblock::default() };
        // The last write of a killed process may be visible without being durable.
        if !info.read_only() {
            member.device.flush().await.map_err(|error| member.fault(error))?;
        }
        let mut failure = None;
        for offset in SUPERBLOCK_OFFSETS {
            match member.read(offset, LINE_BYTES).await.map(|page| Superblock::decode(&page)) {
                Ok(Some(superblock)) if superblock.version == VERSION => {
                    return Ok(Self { superblock, ..member });
                }
                Ok(Some(newer)) => return Err(CacheError::Version(member.name, newer.version.get())),
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(member), Err)
    }

    async fn check_free(&self, owner: [u8; 16]) -> Result<(), CacheError> {
        if self.superblock.version == VERSION {
            let is_needed = self.superblock.owner != owner && self.superblock.dirty != 0;
            return if is_needed { Err(CacheError::InUse(self.name.clone())) } else { Ok(()) };
        }
        for offset in [0, self.device.info().bytes() - MARGIN_BYTES] {
            if self.read(offset, MARGIN_BYTES).await? != vec![0; to_usize(MARGIN_BYTES)] {
                return Err(CacheError::NotBlank(self.name.clone()));
            }
        }
        Ok(())
    }

    pub(crate) async fn write_superblock(&self, page: &[u8]) -> Result<(), CacheError> {
        for offset in SUPERBLOCK_OFFSETS {
            self.device.write(offset, page, true).await.map_err(|error| self.fault(error))?;
        }
        Ok(())
    }

    async fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, CacheError> {
        let mut data = vec![0; to_usize(bytes)];
        self.device.read(offset, &mut data).await.map_err(|error| self.fault(error))?;
        Ok(data)
    }

    fn slots(&self) -> u64 {
        (self.device.info().bytes() - 2 * MARGIN_BYTES) / LINE_BYTES
    }

    fn fault(&self, error: IoError) -> CacheError {
        CacheError::Io(self.name.clone(), error)
    }
}
