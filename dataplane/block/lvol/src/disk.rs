//! Disk of a pool, for metadata: byte offsets and futures instead of blocks and polling.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;

use basalt_bdev::{
    AsyncChannel, BlockCount, BlockDevice, BlockSize, Capabilities, Completion, IoError, Lba, Operation,
    Request, zero_range,
};
use basalt_dma::{Buffer, BufferPool, Payload};
use basalt_reactor::Handle;
use futures::StreamExt;
use futures::stream;

use crate::error::{DiskFault, DiskRefusal, FaultCause};
use crate::foreign_content::{ForeignContent, PROBE_BYTES, recognise};
use crate::id::DiskId;
use crate::larger_blocks::LargerBlocks;
use crate::layout::{
    CHUNKS, DiskGeometry, EXTENT_BYTES_MAX, PAGE_BYTES, Role, SLOT_OFFSETS, SUPERBLOCK_BYTES, Superblock,
    SuperblockError,
};
use crate::tracked_disk::TrackedDisk;

/// Largest transfer of one read or write in bytes.
const TRANSFER_BYTES_MAX: u64 = 256 << 10;
/// Largest range of one request for zeroes in bytes. Bounds the time for which it keeps a disk busy.
const ZEROES_BYTES_MAX: u64 = 64 << 20;
/// Most requests for zeroes in flight.
const ZEROES_DEPTH: usize = 4;

/// Block device with a name.
#[derive(Clone, Debug)]
pub struct PoolDisk {
    /// Name for messages.
    pub name: String,
    /// Block device. The caller must have exclusive use of it.
    pub device: Arc<dyn BlockDevice>,
}

/// Content of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskContent {
    /// Blank: the first and last megabyte are zero. Nothing is known of the rest.
    Blank,
    /// Data of another system, or a damaged pool.
    Foreign(ForeignContent),
    /// Disk of a pool that this program can read.
    Pool(Box<Superblock>),
    /// Disk of a pool that this program cannot read.
    Unusable(SuperblockError),
}

/// Returns the content of a disk. Writes nothing.
///
/// # Errors
/// A read failed.
pub async fn examine(handle: &Handle, disk: &PoolDisk) -> Result<DiskContent, DiskFault> {
    DiskIo::open(handle, disk)?.examine().await
}

/// Zeroes a whole disk, whatever it holds. `progress` gets the bytes that are done.
///
/// The labels at both ends go last, so an interruption never makes a disk with data look blank. Otherwise it
/// leaves the same states as one of [`remove_labels`].
///
/// # Errors
/// A read or write failed.
pub async fn wipe(handle: &Handle, disk: &PoolDisk, mut progress: impl FnMut(u64)) -> Result<(), DiskFault> {
    let io = DiskIo::open(handle, disk)?;
    io.leave_pool().await?;
    let middle = PROBE_BYTES as u64..io.bytes().saturating_sub(PROBE_BYTES as u64);
    let report = |done| {
        progress(done);
        ControlFlow::Continue(())
    };
    zero_range(&io.channel, io.device.info(), middle, report).await.map_err(io.fault("write zeroes"))?;
    io.flush().await?;
    io.remove_labels().await
}

/// Frees a disk for a pool that is created on it at once. Its old data stays, which no volume of the new pool
/// can read. A disk that goes anywhere else needs [`wipe`].
///
/// A disk of a pool leaves that pool before any of its data changes. After an interruption it is untouched,
/// blank, or like a disk of an interrupted creation, which a new pool accepts.
///
/// # Errors
/// A read or write failed.
pub async fn remove_labels(handle: &Handle, disk: &PoolDisk) -> Result<(), DiskFault> {
    let io = DiskIo::open(handle, disk)?;
    io.leave_pool().await?;
    io.remove_labels().await
}

/// Open disk.
#[derive(Debug)]
pub(crate) struct DiskIo {
    pub(crate) name: String,
    pub(crate) device: Arc<dyn BlockDevice>,
    /// The same device for further channels. A flush would miss a write that does not pass through it.
    pub(crate) tracked: Arc<TrackedDisk>,
    /// True if the device's own blocks are smaller than a unit, so that a power failure may tear one.
    pub(crate) tears_units: bool,
    channel: AsyncChannel,
    buffers: BufferPool,
    block: BlockSize,
}

impl DiskIo {
    pub(crate) fn open(handle: &Handle, disk: &PoolDisk) -> Result<Self, DiskFault> {
        let fault = |source| DiskFault { disk: disk.name.clone(), operation: "open", source };
        let tracked = Arc::new(TrackedDisk::new(Arc::clone(&disk.device)));
        let channel = tracked.open(handle).map_err(|error| fault(FaultCause::Open(error)))?;
        let channel = AsyncChannel::new(handle, channel);
        let block = disk.device.info().block_size();
        let tears_units = block < BlockSize::B4096;
        Ok(Self {
            name: disk.name.clone(),
            device: Arc::clone(&disk.device),
            tracked,
            tears_units,
            channel,
            buffers: handle.buffers().clone(),
            block,
        })
    }

    /// Returns the same disk in blocks of `block`, which must not be smaller than its own.
    pub(crate) fn in_blocks_of(self, handle: &Handle, block: BlockSize) -> Result<Self, DiskFault> {
        if self.block == block {
            return Ok(self);
        }
        let device = Arc::new(LargerBlocks::new(self.device, block));
        let larger = Self::open(handle, &PoolDisk { name: self.name, device })?;
        Ok(Self { tears_units: self.tears_units, ..larger })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.device.info().bytes()
    }

    pub(crate) fn block(&self) -> BlockSize {
        self.block
    }

    /// Returns whether one request can transfer the largest chunk, which copy-on-write needs.
    pub(crate) fn can_transfer_chunk(&self) -> bool {
        let info = self.device.info();
        self.block.bytes_of(info.max_transfer()) >= EXTENT_BYTES_MAX / CHUNKS as u64
    }

    /// Returns the error for a disk that is too small or has an unsupported block size.
    pub(crate) fn unsuitable(&self) -> DiskRefusal {
        DiskRefusal::Unsuitable {
            disk: self.name.clone(),
            bytes: self.bytes(),
            block_bytes: self.block.bytes(),
        }
    }

    pub(crate) fn fault(&self, operation: &'static str) -> impl Fn(IoError) -> DiskFault {
        move |error| DiskFault { disk: self.name.clone(), operation, source: error.into() }
    }

    fn range(&self, offset: u64, bytes: u64) -> (Lba, BlockCount) {
        let block = u64::from(self.block.bytes());
        assert!(offset.is_multiple_of(block) && bytes.is_multiple_of(block), "metadata lies on whole blocks");
        (Lba(self.block.blocks_in(offset).0), self.block.blocks_in(bytes))
    }

    fn transfer_bytes(&self) -> u64 {
        let info = self.device.info();
        self.block.bytes_of(info.max_transfer()).clamp(u64::from(self.block.bytes()), TRANSFER_BYTES_MAX)
    }

    /// Reads whole blocks.
    pub(crate) async fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, DiskFault> {
        let mut content = Vec::new();
        self.read_into(offset, bytes, &mut content).await?;
        Ok(content)
    }

    /// Reads whole blocks, and replaces `content` with them.
    pub(crate) async fn read_into(
        &self,
        offset: u64,
        bytes: u64,
        content: &mut Vec<u8>,
    ) -> Result<(), DiskFault> {
        content.clear();
        content.reserve_exact(usize::try_from(bytes).unwrap_or(0));
        for (at, count) in split_range(offset, bytes, self.transfer_bytes()) {
            let (lba, blocks) = self.range(at, count);
            let buffer =
                self.buffers.take_or_allocate(usize::try_from(count).expect("a transfer fits into memory"));
            let buffer = self.channel.read(lba, blocks, buffer).await.map_err(self.fault("read"))?;
            content.extend_from_slice(&buffer);
        }
        Ok(())
    }

    /// Writes whole blocks. They are durable after the next [`Self::flush`].
    pub(crate) async fn write(&self, offset: u64, content: &[u8]) -> Result<(), DiskFault> {
        self.write_in_parts(offset, content, false).await
    }

    /// Writes whole blocks durably.
    pub(crate) async fn write_durably(&self, offset: u64, content: &[u8]) -> Result<(), DiskFault> {
        self.write_in_parts(offset, content, true).await
    }

    async fn write_in_parts(&self, offset: u64, content: &[u8], fua: bool) -> Result<(), DiskFault> {
        for (at, count) in split_range(offset, content.len() as u64, self.transfer_bytes()) {
            let start = usize::try_from(at - offset).expect("within a slice");
            let end = start + usize::try_from(count).expect("within a slice");
            let (lba, blocks) = self.range(at, count);
            let mut buffer = self.buffers.take_or_allocate(end - start);
            buffer.copy_from_slice(&content[start..end]);
            let written = self.channel.write(lba, blocks, buffer, fua).await;
            drop(written.map_err(self.fault("write"))?);
        }
        Ok(())
    }

    /// Makes all earlier writes durable.
    pub(crate) async fn flush(&self) -> Result<(), DiskFault> {
        self.channel.flush().await.map_err(self.fault("flush"))
    }

    /// Writes zeroes. They are durable after the next [`Self::flush`].
    pub(crate) async fn write_zeroes(&self, offset: u64, bytes: u64) -> Result<(), DiskFault> {
        if self.device.info().capabilities().contains(Capabilities::WRITE_ZEROES) {
            let zeroed = split_range(offset, bytes, ZEROES_BYTES_MAX).map(|(at, count)| {
                let (lba, blocks) = self.range(at, count);
                let operation = Operation::WriteZeroes { unmap: false, fua: false };
                self.channel.run(Request { tag: 0, operation, lba, blocks, payload: Payload::None })
            });
            match self.all(zeroed).await {
                Ok(()) => return Ok(()),
                Err(IoError::Unsupported) => {}
                Err(error) => return Err(self.fault("write zeroes")(error)),
            }
        }
        let zeroed = split_range(offset, bytes, self.transfer_bytes()).map(|(at, count)| {
            let (lba, blocks) = self.range(at, count);
            let buffer = Buffer::zeroed(usize::try_from(count).expect("a transfer fits into memory"));
            self.channel.run(Request::write(0, lba, blocks, buffer))
        });
        self.all(zeroed).await.map_err(self.fault("write zeroes"))
    }

    /// Unmaps a range. A hint: a device that does not support it is no error.
    pub(crate) async fn unmap(&self, offset: u64, bytes: u64) -> Result<(), DiskFault> {
        if !self.device.info().capabilities().contains(Capabilities::UNMAP) {
            return Ok(());
        }
        let unmapped = split_range(offset, bytes, ZEROES_BYTES_MAX).map(|(at, count)| {
            let (lba, blocks) = self.range(at, count);
            self.channel.run(Request::unmap(0, lba, blocks))
        });
        match self.all(unmapped).await {
            Ok(()) | Err(IoError::Unsupported) => Ok(()),
            Err(error) => Err(self.fault("unmap")(error)),
        }
    }

    /// Runs requests, [`ZEROES_DEPTH`] at a time. After an error it starts no more, and waits for those in
    /// flight: none may reach the disk after the space is reused.
    async fn all(
        &self,
        requests: impl Iterator<Item = impl Future<Output = Completion>>,
    ) -> Result<(), IoError> {
        let result = Cell::new(Ok(()));
        let wanted = requests.take_while(|_| result.get().is_ok());
        let mut running = stream::iter(wanted).buffer_unordered(ZEROES_DEPTH);
        while let Some(completion) = running.next().await {
            if completion.result.is_err() && result.get().is_ok() {
                result.set(completion.result);
            }
        }
        result.get()
    }

    pub(crate) async fn examine(&self) -> Result<DiskContent, DiskFault> {
        match self.read_superblock().await? {
            Ok(superblock) => return Ok(DiskContent::Pool(Box::new(superblock))),
            Err(error) if error.is_foreign() => return Ok(DiskContent::Unusable(error)),
            Err(_) => {}
        }
        let probe = self.bytes().min(PROBE_BYTES as u64);
        let first = self.read(0, probe).await?;
        let last = self.read(self.bytes() - probe, probe).await?;
        Ok(recognise(&first, &last).map_or(DiskContent::Blank, DiskContent::Foreign))
    }

    /// Returns the current superblock: the one with the higher sequence number. An unknown version or feature
    /// in either slot takes precedence, because another program has taken the disk over.
    pub(crate) async fn read_superblock(&self) -> Result<Result<Superblock, SuperblockError>, DiskFault> {
        let mut best: Result<Superblock, SuperblockError> = Err(SuperblockError::Absent);
        for slot in 0..2 {
            best = better(best, self.read_slot(slot).await?);
        }
        Ok(best)
    }

    /// Reads one slot. A medium error is reported as a damaged superblock, since the other slot may be
    /// intact. A slot beyond the end of the disk is absent.
    pub(crate) async fn read_slot(
        &self,
        slot: u32,
    ) -> Result<Result<Superblock, SuperblockError>, DiskFault> {
        let offset = SLOT_OFFSETS[slot as usize];
        if self.bytes() < offset + PAGE_BYTES as u64 {
            return Ok(Err(SuperblockError::Absent));
        }
        match self.read(offset, PAGE_BYTES as u64).await {
            Ok(page) => Ok(Superblock::decode(&page, slot)),
            Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => {
                Ok(Err(SuperblockError::Checksum))
            }
            Err(fault) => Err(fault),
        }
    }

    /// Writes a superblock to both slots, and flushes after each. So one slot is intact at any time.
    pub(crate) async fn write_superblock(&self, superblock: &Superblock) -> Result<(), DiskFault> {
        let first = superblock.first_slot();
        for slot in [first, 1 - first] {
            self.write_slot(slot, superblock).await?;
        }
        Ok(())
    }

    /// Writes a superblock to one slot, and flushes.
    pub(crate) async fn write_slot(&self, slot: u32, superblock: &Superblock) -> Result<(), DiskFault> {
        let page = superblock.encode(slot);
        assert!(page.len() >= SUPERBLOCK_BYTES, "a slot is a page");
        self.write(SLOT_OFFSETS[slot as usize], &page).await?;
        self.flush().await
    }

    /// Turns a disk of a pool into a member in creation that the pool does not list, so that no import uses
    /// it.
    pub(crate) async fn leave_pool(&self) -> Result<(), DiskFault> {
        let found = self.read_superblock().await?.ok().filter(|found| found.role != Role::MemberInCreation);
        let Some(found) = found else { return Ok(()) };
        let geometry = DiskGeometry::member(self.bytes(), self.block.bytes(), found.geometry.extent_bytes);
        // No pool accepts a disk without a geometry.
        let Some(geometry) = geometry else { return Ok(()) };
        self.write_superblock(&Superblock {
            disk: DiskId::from_bytes(found.disk.to_bytes().map(|byte| !byte)),
            sequence: found.sequence.saturating_add(1),
            role: Role::MemberInCreation,
            geometry,
            root: None,
            read_only: false,
            ..found
        })
        .await
    }

    /// Zeroes everything by which this and other systems recognise a disk, and flushes. The superblocks go
    /// last: without them, whatever an interruption leaves would count as foreign data.
    pub(crate) async fn remove_labels(&self) -> Result<(), DiskFault> {
        let probe = self.bytes().min(PROBE_BYTES as u64);
        // Cover the largest journals, so that no journal group of an earlier pool survives.
        let (metadata, page) = (33 << 20, PAGE_BYTES as u64);
        let [first, second] = SLOT_OFFSETS;
        let rest = [first + page..second, second + page..metadata, self.bytes() - probe..self.bytes()];
        for ranges in [&rest[..], &[first..first + page, second..second + page]] {
            for range in ranges {
                self.write_zeroes(range.start, range.end.min(self.bytes()).saturating_sub(range.start))
                    .await?;
            }
            self.flush().await?;
        }
        Ok(())
    }
}

fn better(
    a: Result<Superblock, SuperblockError>,
    b: Result<Superblock, SuperblockError>,
) -> Result<Superblock, SuperblockError> {
    let foreign =
        |found: &Result<Superblock, SuperblockError>| found.as_ref().is_err_and(SuperblockError::is_foreign);
    if foreign(&a) {
        return a;
    }
    if foreign(&b) {
        return b;
    }
    match (a, b) {
        (Ok(a), Ok(b)) => {
            // The label is stored in slot 0 first. While only one slot has it, it is still true.
            let (read_only, cache) = (a.read_only || b.read_only, a.cache.or(b.cache));
            Ok(Superblock { read_only, cache, ..if a.sequence > b.sequence { a } else { b } })
        }
        (Ok(found), Err(_)) | (Err(_), Ok(found)) => Ok(found),
        (Err(SuperblockError::Absent), Err(error)) | (Err(error), Err(_)) => Err(error),
    }
}

/// Splits a range into parts of at most `longest` bytes.
fn split_range(offset: u64, bytes: u64, longest: u64) -> impl Iterator<Item = (u64, u64)> {
    let count = bytes.div_ceil(longest);
    (0..count).map(move |index| {
        let done = index * longest;
        (offset + done, longest.min(bytes - done))
    })
}
