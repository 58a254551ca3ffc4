//! The disk as the layer uses it: addresses, slices and futures.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, IoError, Lba, zero_range};
use basalt_reactor::Handle;
use futures::stream::{FuturesUnordered, StreamExt};

use crate::disk::{Zone, ZoneState, ZonedDisk};
use crate::error::ZonedError;
use crate::format::{BLOCK_BYTES, Layout, NO_KEY, Trailer};
use crate::scan::is_blank;
use crate::to_usize;

/// Blocks that a scan reads at once.
pub(crate) const SCAN_BLOCKS: usize = 256;
/// Tries of a read, a record or a zone command. The last error counts.
pub(crate) const ATTEMPTS: usize = 4;
/// Reads in flight for one request or one step of the collector. Further ones wait.
const READS_MAX: usize = 32;
/// Unreadable blocks in a row after which the disk has to show that it still answers.
const BAD_RUN_MAX: usize = 8;
const ZONE_SLOTS: Range<usize> = 32..1 << 32;

/// Zeroes the conventional zones of a disk and resets the others, whatever they hold. The disk must not be
/// open. `progress` gets the offset that the zeroing has reached.
///
/// # Errors
/// The disk is unsuitable or failed. It may be partly erased then.
pub async fn erase(
    handle: &Handle,
    disk: &dyn ZonedDisk,
    mut progress: impl FnMut(u64),
) -> Result<(), ZonedError> {
    let medium = Medium::open(handle, disk).await?;
    for (index, zone) in medium.zones.iter().enumerate() {
        // Left alone on the disk, such a zone could open as an older state.
        if zone.state == ZoneState::ReadOnly && is_blank(&medium, index, 0..BLOCK_BYTES).await == Ok(false) {
            return Err(ZonedError::Unsuitable("a read-only zone cannot be erased; replace the disk"));
        }
    }
    // The ends of a conventional zone go last, because they decide whether the disk looks blank.
    for (index, zone) in medium.zones.iter().enumerate().filter(|(_, it)| it.state == ZoneState::Conventional)
    {
        let (info, [first, last]) = (medium.device.info(), medium.ends(index));
        let offset = |slot: usize| info.block_size().offset_of(zone.start) + (slot * BLOCK_BYTES) as u64;
        let report = |done| {
            progress(done);
            ControlFlow::Continue(())
        };
        zero_range(&medium.channel, info, offset(first.end)..offset(last.start), report).await?;
        medium.flush().await?;
    }
    let mut written = Vec::new();
    for (index, zone) in medium.zones.iter().enumerate() {
        match zone.state {
            ZoneState::Active { .. } | ZoneState::Full => {
                let slots = 0..usize::from(medium.readable_bytes(zone) >= BLOCK_BYTES);
                let label = medium.read(index, slots).await.ok().and_then(|bytes| Trailer::parse(&bytes));
                written.push((label.map(|label| label.sequence.get()), zone.start));
            }
            ZoneState::Conventional => {
                for slots in medium.ends(index) {
                    medium
                        .write(index, slots.start * BLOCK_BYTES, &vec![0; slots.len() * BLOCK_BYTES])
                        .await?;
                }
            }
            ZoneState::Empty | ZoneState::ReadOnly | ZoneState::Offline => {}
        }
    }
    // Oldest first: after an interruption, the last record still tells that blocks are missing.
    written.sort_unstable();
    for (_, start) in written {
        medium.flush().await?;
        retry(|| disk.reset(start)).await?;
    }
    Ok(medium.flush().await?)
}

pub(crate) struct Medium {
    pub(crate) handle: Handle,
    pub(crate) device: Arc<dyn BlockDevice>,
    /// Zones as they were at the opening.
    pub(crate) zones: Vec<Zone>,
    pub(crate) layout: Layout,
    channel: AsyncChannel,
    /// Zone and offset of the last successful read, unless that zone may have been reset.
    last_read: Cell<Option<(usize, usize)>>,
    /// Blocks that were passed over since that read.
    bad_run: Cell<usize>,
}

impl Medium {
    pub(crate) async fn open(handle: &Handle, disk: &dyn ZonedDisk) -> Result<Self, ZonedError> {
        let (device, zones) = (disk.device(), disk.report().await?);
        let block = device.info().block_size();
        let sequential = zones.iter().filter(|zone| zone.state != ZoneState::Conventional);
        let bytes = sequential.map(|zone| block.bytes_of(zone.capacity)).max().unwrap_or(0);
        let slots = to_usize(bytes) / BLOCK_BYTES;
        let transfer_bytes = to_usize(block.bytes_of(device.info().max_transfer()));
        if block.bytes() as usize > BLOCK_BYTES || transfer_bytes < BLOCK_BYTES {
            return Err(ZonedError::Unsuitable("it must take writes of 4 KiB"));
        }
        if !ZONE_SLOTS.contains(&slots) || slots.saturating_mul(zones.len()) >= NO_KEY {
            return Err(ZonedError::Unsuitable(
                "it needs zones of 128 KiB to 16 TiB, and less than 4 PiB in all",
            ));
        }
        let channel = AsyncChannel::new(handle, device.open(handle)?);
        Ok(Self {
            handle: handle.clone(),
            device,
            zones,
            layout: Layout { slots },
            channel,
            last_read: None.into(),
            bad_run: 0.into(),
        })
    }

    pub(crate) fn bytes_of(&self, blocks: BlockCount) -> usize {
        to_usize(self.device.info().block_size().bytes_of(blocks))
    }

    /// Bytes of a zone that may be read.
    pub(crate) fn readable_bytes(&self, zone: &Zone) -> usize {
        match zone.state {
            ZoneState::Empty | ZoneState::Offline => 0,
            ZoneState::Active { written } => self.bytes_of(written),
            ZoneState::Conventional | ZoneState::Full | ZoneState::ReadOnly => self.bytes_of(zone.capacity),
        }
    }

    /// True if the log can write to the zone.
    pub(crate) fn is_usable(&self, zone: &Zone) -> bool {
        matches!(zone.state, ZoneState::Empty | ZoneState::Active { .. } | ZoneState::Full)
            && self.bytes_of(zone.capacity) / BLOCK_BYTES == self.layout.slots
    }

    /// First and last slots of a conventional zone, where other software has its signatures.
    pub(crate) fn ends(&self, zone: usize) -> [Range<usize>; 2] {
        let slots = self.bytes_of(self.zones[zone].capacity) / BLOCK_BYTES;
        [0..slots.min(SCAN_BLOCKS), slots.saturating_sub(SCAN_BLOCKS)..slots]
    }

    pub(crate) async fn read(&self, zone: usize, slots: Range<usize>) -> Result<Vec<u8>, IoError> {
        let mut bytes = vec![0; slots.len() * BLOCK_BYTES];
        self.read_into(zone, slots.start * BLOCK_BYTES, &mut bytes).await?;
        Ok(bytes)
    }

    /// Reads each block of `target` that has an address. All reads have ended when this returns.
    pub(crate) async fn gather(
        &self,
        sources: &[Option<usize>],
        mut target: &mut [u8],
    ) -> Result<(), IoError> {
        // A run never leaves its zone, because a summary and a label lie between.
        let runs = sources.chunk_by(|left, right| left.map(|address| address + 1) == *right);
        let mut parts = runs.filter_map(|run| {
            let part = target.split_off_mut(..run.len() * BLOCK_BYTES).expect("a block for each source");
            let address = run[0]?;
            Some(self.read_into(
                self.layout.zone_of(address),
                address % self.layout.slots * BLOCK_BYTES,
                part,
            ))
        });
        // A single read needs no allocation.
        let Some(first) = parts.next() else { return Ok(()) };
        let Some(second) = parts.next() else { return first.await };
        let (mut reads, mut result) = (FuturesUnordered::from_iter([first, second]), Ok(()));
        for part in parts {
            if reads.len() == READS_MAX {
                result = result.and(reads.next().await.unwrap_or(Ok(())));
            }
            reads.push(part);
        }
        while let Some(outcome) = reads.next().await {
            result = result.and(outcome);
        }
        result
    }

    /// Like [`Self::gather`], but passes over up to `bad_max` unreadable blocks. Returns their indices.
    pub(crate) async fn salvage(
        &self,
        sources: &[Option<usize>],
        target: &mut [u8],
        bad_max: usize,
    ) -> Result<Vec<usize>, IoError> {
        let mut bad = Vec::new();
        match self.gather(sources, target).await {
            Err(IoError::Medium) => {}
            result => return result.map(|()| bad),
        }
        for (index, (&source, block)) in sources.iter().zip(target.chunks_mut(BLOCK_BYTES)).enumerate() {
            match self.gather(&[source], block).await {
                Err(IoError::Medium) if bad.len() < bad_max => {
                    bad.push(index);
                    self.rule_out_outage().await?;
                }
                result => result?,
            }
        }
        Ok(bad)
    }

    /// Counts an unreadable block. Fails after a run of them if a block that was readable is not any more, so
    /// that an outage is not recorded as a loss.
    pub(crate) async fn rule_out_outage(&self) -> Result<(), IoError> {
        self.bad_run.update(|count| count + 1);
        if self.bad_run.get() <= BAD_RUN_MAX {
            return Ok(());
        }
        let (zone, offset) = self.last_read.get().ok_or(IoError::Medium)?;
        self.read_into(zone, offset, &mut vec![0; BLOCK_BYTES]).await
    }

    /// Notes that a zone is about to be reset.
    pub(crate) fn forget(&self, zone: usize) {
        self.last_read.update(|last| last.filter(|(own, _)| *own != zone));
    }

    pub(crate) async fn read_into(
        &self,
        zone: usize,
        mut offset: usize,
        target: &mut [u8],
    ) -> Result<(), IoError> {
        for part in target.chunks_mut(self.transfer_bytes()) {
            let len = part.len();
            let (lba, blocks) = self.locate(zone, offset, len);
            let read = || self.channel.read(lba, blocks, self.handle.buffers().take_or_allocate(len));
            part.copy_from_slice(&retry(read).await?);
            self.last_read.set(Some((zone, offset)).filter(|_| len >= BLOCK_BYTES));
            self.bad_run.set(0);
            offset += len;
        }
        Ok(())
    }

    /// Writes at a byte offset of a zone, with one request in flight.
    pub(crate) async fn write(&self, zone: usize, mut offset: usize, data: &[u8]) -> Result<(), IoError> {
        for part in data.chunks(self.transfer_bytes()) {
            let mut buffer = self.handle.buffers().take_or_allocate(part.len());
            buffer.copy_from_slice(part);
            let (lba, blocks) = self.locate(zone, offset, part.len());
            self.channel.write(lba, blocks, buffer, false).await?;
            offset += part.len();
        }
        Ok(())
    }

    pub(crate) async fn flush(&self) -> Result<(), IoError> {
        retry(|| self.channel.flush()).await
    }

    fn locate(&self, zone: usize, offset: usize, len: usize) -> (Lba, BlockCount) {
        let block = self.device.info().block_size();
        (Lba(self.zones[zone].start.0 + block.blocks_in(offset as u64).0), block.blocks_in(len as u64))
    }

    fn transfer_bytes(&self) -> usize {
        self.bytes_of(self.device.info().max_transfer()) / BLOCK_BYTES * BLOCK_BYTES
    }
}

/// Repeats an idempotent command after transient errors, such as those of a controller reset.
pub(crate) async fn retry<T, F: Future<Output = Result<T, IoError>>>(
    command: impl Fn() -> F,
) -> Result<T, IoError> {
    for _ in 1..ATTEMPTS {
        match command().await {
            Err(error) if error.is_transient() => {}
            result => return result,
        }
    }
    command().await
}

pub(crate) fn count_offline(zones: &[Zone]) -> u32 {
    zones.iter().filter(|zone| zone.state == ZoneState::Offline).count().try_into().unwrap_or(u32::MAX)
}
