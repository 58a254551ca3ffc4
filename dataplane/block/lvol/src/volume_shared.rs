//! State that a volume shares with its channels, and the lookup of blocks on the disks.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use basalt_bdev::provider::{DeviceInfo, DeviceState};
use basalt_bdev::{IoError, Lba};
use basalt_clock::{mark, planted};
use basalt_reactor::sync::AtomicU64;

use crate::checksums::Switch;
use crate::checksums::doubts::Doubts;
use crate::checksums::repairs::Repairs;
use crate::extent_cache::{CachedExtent, ExtentCache};
use crate::id::VolumeId;
use crate::layout::{CHUNKS, ChunkAddress, ExtentAddress, UNIT_BYTES, VolumeRecord};
use crate::metadata_client::MetadataClient;
use crate::pool_shared::PoolShared;
use crate::raised_epoch::RaisedEpoch;

/// Result of a lookup: the first blocks of a range that can be treated alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// Contiguous blocks on a disk. For a write they are writable in place.
    Mapped { disk: usize, lba: Lba, blocks: u64 },
    /// Unmapped blocks. They read as zeroes.
    Unmapped { blocks: u64 },
    /// Blocks of one extent that are not writable in place: a write needs a grant of the pool's owner.
    NeedsGrant { blocks: u64 },
    /// Extent that is not in the cache, or whose entry is being changed.
    NotCached { extent: u64 },
}

/// Shared state of one volume.
pub(crate) struct VolumeShared {
    pub(crate) id: VolumeId,
    pub(crate) info: DeviceInfo,
    pub(crate) pool: Arc<PoolShared>,
    pub(crate) metadata: MetadataClient,
    pub(crate) extent_cache: ExtentCache,
    /// Snapshots that were taken of the volume. Each makes all of its extents shared.
    pub(crate) snapshots: AtomicU64,
    /// Number of the last change of the volume's extent map.
    pub(crate) last_change: AtomicU64,
    /// Bits of the disks that may hold data of the volume.
    pub(crate) disks_used: AtomicU64,
    /// Fence counter: incremented by each fence. A channel that was opened at a lower value is fenced.
    pub(crate) fence_count: AtomicU64,
    pub(crate) raised_epoch: RaisedEpoch,
    /// True while its requests are not to fill a cache below the pool.
    pub(crate) uncached: Arc<AtomicBool>,
    /// True once a suspension has undone one of its acknowledged writes.
    pub(crate) is_rolled_back: AtomicBool,
    /// Number of its map changes that suspensions have undone, acknowledged or not.
    pub(crate) undos: AtomicU64,
    pub(crate) thick: bool,
    pub(crate) is_snapshot: bool,
    pub(crate) checksums: Arc<Switch>,
    /// True unless other replicas vouch for its data.
    is_logged: Arc<AtomicBool>,
    pub(crate) repairs: Repairs,
    pub(crate) doubts: Doubts,
    /// Counters of [`crate::Findings`].
    pub(crate) found: AtomicU64,
    pub(crate) adopted: AtomicU64,
    extent_shift: u32,
    chunk_shift: u32,
    unit_shift: u32,
}

impl VolumeShared {
    pub(crate) fn new(
        record: &VolumeRecord,
        info: DeviceInfo,
        pool: &Arc<PoolShared>,
        metadata: &MetadataClient,
        disks_used: u64,
        checksums: &Arc<Switch>,
        is_logged: &Arc<AtomicBool>,
    ) -> Self {
        let shift = |bytes: u64| pool.block.blocks_in(bytes).0.ilog2();
        Self {
            id: record.id,
            info,
            pool: Arc::clone(pool),
            metadata: metadata.clone(),
            extent_cache: ExtentCache::default(),
            snapshots: AtomicU64::new(1),
            last_change: AtomicU64::new(0),
            disks_used: AtomicU64::new(disks_used),
            fence_count: AtomicU64::new(0),
            raised_epoch: RaisedEpoch::new(record.epoch),
            uncached: Arc::default(),
            is_rolled_back: AtomicBool::new(false),
            undos: AtomicU64::new(0),
            thick: record.flags.thick,
            is_snapshot: record.flags.snapshot,
            checksums: Arc::clone(checksums),
            is_logged: Arc::clone(is_logged),
            repairs: Repairs::default(),
            doubts: Doubts::default(),
            found: AtomicU64::new(0),
            adopted: AtomicU64::new(0),
            extent_shift: shift(pool.extent_bytes),
            chunk_shift: shift(pool.extent_bytes / CHUNKS as u64),
            unit_shift: shift(UNIT_BYTES),
        }
    }

    /// Returns whether a write must log its checksums. Call it after the request has begun.
    #[inline]
    pub(crate) fn logs_writes(&self) -> bool {
        self.checksums.records()
            && self.is_logged.load(Ordering::SeqCst)
            && self.pool.checksums.is_logging.load(Ordering::SeqCst)
    }

    /// Returns whether the extent map has a change that is not durable. A flush then needs the journal as
    /// well.
    pub(crate) fn has_pending_changes(&self) -> bool {
        self.last_change.load(Ordering::Acquire) > self.pool.durable_change.load(Ordering::Acquire)
    }

    /// Returns whether the mapping of some blocks may not be durable. Call it after their lookup.
    pub(crate) fn has_pending_changes_in(&self, blocks: Range<u64>) -> bool {
        if !self.has_pending_changes() || planted!("lvol-fua-ignores-pending-change") {
            return false;
        }
        let durable = self.pool.durable_change.load(Ordering::Acquire);
        let mut extents = self.extent_of(blocks.start)..=self.extent_of(blocks.end - 1);
        if extents.any(|extent| self.pool.extent_changes.last(self.id, extent) > durable) {
            return true;
        }
        mark!("lvol-fua-beside-pending-change");
        false
    }

    /// Returns the error that the volume's users see for a failed request.
    ///
    /// Users hold back all their requests when a device is gone. So a lost disk is reported as a medium error
    /// if the volume also has data on other disks, which stays usable.
    #[cold]
    pub(crate) fn error_for_user(&self, error: IoError) -> IoError {
        let volume_gone = self.info.state() == DeviceState::Removed || self.metadata.is_closed();
        let has_others = self.disks_used.load(Ordering::Acquire).count_ones() > 1;
        if error == IoError::DeviceGone && has_others && !volume_gone { IoError::Medium } else { error }
    }

    /// Indexes of the disks that may hold data of the volume.
    pub(crate) fn disks(&self) -> impl Iterator<Item = usize> + use<> {
        let used = self.disks_used.load(Ordering::Acquire);
        (0..64).filter(move |disk| used & 1 << disk != 0)
    }

    /// Looks up `count` blocks from `block` on. With `write`, [`Lookup::Mapped`] means that they are writable
    /// in place.
    pub(crate) fn lookup(&self, block: u64, count: u64, write: bool) -> Lookup {
        let (extent, offset) = (self.extent_of(block), self.within_extent(block));
        let Some(cached) = self.extent_cache.get(extent, &self.snapshots) else {
            return Lookup::NotCached { extent };
        };
        let blocks = (self.extent_blocks() - offset).min(count);
        match cached.whole() {
            None => self
                .lookup_chunks(cached, offset..offset + blocks, write)
                .unwrap_or(Lookup::NotCached { extent }),
            Some((_, writable)) if write && !writable => Lookup::NeedsGrant { blocks },
            Some((address, _)) => {
                let blocks = self.contiguous(extent, address, blocks, count, write);
                Lookup::Mapped { disk: address.disk(), lba: self.lba_of(address.chunk(0), offset), blocks }
            }
        }
    }

    /// Extends a range of `blocks` at the end of an extent over the following extents that are contiguous on
    /// the disk.
    fn contiguous(&self, extent: u64, address: ExtentAddress, blocks: u64, count: u64, write: bool) -> u64 {
        let (mut extent, mut address, mut blocks) = (extent, address, blocks);
        while blocks < count {
            let next = self.extent_cache.get(extent + 1, &self.snapshots).and_then(|cached| cached.whole());
            match next {
                Some((next, writable))
                    if (writable || !write)
                        && ExtentAddress::new(address.disk(), address.extent() + 1) == Some(next) =>
                {
                    blocks = (blocks + self.extent_blocks()).min(count);
                    (extent, address) = (extent + 1, next);
                }
                _ => break,
            }
        }
        blocks
    }

    /// Looks up blocks, by their offsets in an extent that is not all in one extent of a disk. `None`: its
    /// entry is being changed.
    fn lookup_chunks(&self, cached: CachedExtent<'_>, all: Range<u64>, write: bool) -> Option<Lookup> {
        let (place, mut end) = self.run_at(cached, all.start, write)?;
        if write && place.is_none() {
            return Some(Lookup::NeedsGrant { blocks: all.end - all.start });
        }
        while end < all.end
            && let Some((next, next_end)) = self.run_at(cached, end, write)
            && next == place.map(|(disk, lba)| (disk, Lba(lba.0 + end - all.start)))
        {
            end = next_end;
        }
        let blocks = end.min(all.end) - all.start;
        Some(place.map_or(Lookup::Unmapped { blocks }, |(disk, lba)| Lookup::Mapped { disk, lba, blocks }))
    }

    /// Returns the disk and block of an offset in an extent, and the end of the units of its chunk that are
    /// alike. Zeroes have no place, and for a write only the own units of a writable chunk have one.
    fn run_at(
        &self,
        cached: CachedExtent<'_>,
        offset: u64,
        write: bool,
    ) -> Option<(Option<(usize, Lba)>, u64)> {
        let (chunk, is_writable) = cached.chunk(usize::try_from(offset >> self.chunk_shift).ok()?)?;
        let within = offset & (self.chunk_blocks() - 1);
        let unit = within >> self.unit_shift;
        let (source, alike) = chunk.locate(unit);
        let end = (unit + u64::from((alike >> unit).trailing_ones())) << self.unit_shift;
        let source = source.filter(|source| !write || (is_writable && chunk.source() == Some(*source)));
        let place = source.map(|source| (source.disk(), self.lba_of(source, within)));
        Some((place, offset - within + end.min(self.chunk_blocks())))
    }

    /// Block of a disk for an offset from the start of one of its chunks.
    pub(crate) fn lba_of(&self, address: ChunkAddress, offset: u64) -> Lba {
        Lba(self.pool.data_start(address.disk()) + (address.index() << self.chunk_shift) + offset)
    }

    pub(crate) fn extent_blocks(&self) -> u64 {
        1 << self.extent_shift
    }

    pub(crate) fn chunk_blocks(&self) -> u64 {
        1 << self.chunk_shift
    }

    pub(crate) fn unit_blocks(&self) -> u64 {
        1 << self.unit_shift
    }

    pub(crate) fn extent_of(&self, block: u64) -> u64 {
        block >> self.extent_shift
    }

    /// Offset of a block in its extent.
    pub(crate) fn within_extent(&self, block: u64) -> u64 {
        block & (self.extent_blocks() - 1)
    }

    /// Bits of the units that some blocks of a chunk touch.
    pub(crate) fn units_of(&self, within_chunk: Range<u64>) -> u16 {
        let units = within_chunk.start >> self.unit_shift..within_chunk.end.div_ceil(self.unit_blocks());
        units.fold(0, |bits, unit| bits | 1 << unit)
    }
}

impl fmt::Debug for VolumeShared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeShared").field("id", &self.id).finish_non_exhaustive()
    }
}
