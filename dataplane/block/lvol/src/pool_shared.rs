//! State that a pool shares with the channels of its volumes: disks, grace periods, progress of the journal.

use std::hash::Hasher;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use basalt_bdev::provider::{BlockDevice, DeviceInfo};
use basalt_bdev::{BlockSize, DeviceStats, Lba};
use fnv::FnvHasher;

use crate::checksums::Checksums;
use crate::disk::DiskIo;
use crate::extent_changes::ExtentChanges;
use crate::grace_period::GracePeriods;
use crate::id::PoolId;
use crate::layout::checksums::DISK_UNITS;
use crate::layout::{BootId, CHUNKS, ChunkAddress, DISKS_MAX, LEAF_EXTENTS, UNIT_BYTES};
use crate::tracked_disk::TrackedDisk;

/// Disk with the offset of its first extent.
#[derive(Clone, Debug)]
pub(crate) struct MappedDisk {
    pub(crate) device: Arc<TrackedDisk>,
    /// In bytes.
    data_offset: u64,
    tears_units: bool,
}

impl MappedDisk {
    pub(crate) fn of(io: &DiskIo, data_offset: u64) -> Self {
        Self { device: Arc::clone(&io.tracked), data_offset, tears_units: io.tears_units }
    }
}

/// Shared state of one pool.
#[derive(Debug)]
pub(crate) struct PoolShared {
    pub(crate) block: BlockSize,
    pub(crate) extent_bytes: u64,
    pub(crate) grace_periods: Arc<GracePeriods>,
    pub(crate) checksums: Checksums,
    /// Number of the last durable change of any extent map.
    pub(crate) durable_change: AtomicU64,
    pub(crate) extent_changes: ExtentChanges,
    pub(crate) compacted_leaf: CompactedLeaf,
    /// Some disk has a volatile write cache: data and journal groups need a flush to be durable.
    pub(crate) volatile: bool,
    /// Hash of the lifetimes of all write caches. 0: every journal group needs a flush before it.
    cache_lifetime: AtomicU64,
    /// By index. Locked when a channel opens or first uses a disk.
    disks: RwLock<Vec<Option<MappedDisk>>>,
    /// First block of extent 0 of each disk.
    data_starts: [AtomicU64; DISKS_MAX],
    /// Bits of the disks on which a power failure may tear a unit.
    tearing_disks: AtomicU64,
    /// Bits of the members that have failed, and that the pool's flushes leave out.
    suspended: AtomicU64,
    /// Bits of the indexes whose disks were removed.
    vacant: AtomicU64,
}

/// Leaf whose chunks compaction is moving, in whatever family. It is set before the batch's grace period, so
/// a request that has begun either sees it or ends before the first copy.
#[derive(Debug, Default)]
pub(crate) struct CompactedLeaf(AtomicU64);

impl CompactedLeaf {
    /// Names the leaf of an extent, or none.
    pub(crate) fn set(&self, extent: Option<u64>) {
        self.0.store(extent.map_or(0, Self::number), Ordering::SeqCst);
    }

    pub(crate) fn covers(&self, extent: u64) -> bool {
        self.0.load(Ordering::SeqCst) == Self::number(extent)
    }

    fn number(extent: u64) -> u64 {
        extent / LEAF_EXTENTS as u64 + 1
    }
}

/// Hashes the lifetimes of the volatile write caches of some disks, in order. `of` has their bits. The hash
/// (FNV-1a) is written to disks, and never 0.
///
/// `None`: no disk has a cache, a lifetime is unknown, or a disk is missing. A missing disk may be present at
/// the next import, and would change the hash although no cache was lost.
pub(crate) fn cache_lifetime_of<'a>(
    disks: impl Iterator<Item = Option<&'a DeviceInfo>>,
    of: u64,
) -> Option<u64> {
    let (mut hasher, mut any) = (FnvHasher::default(), false);
    for (index, info) in (0_u64..).zip(disks).filter(|(index, _)| of & 1 << index != 0) {
        let info = info?;
        if info.volatile_write_cache() {
            hasher.write(&index.to_le_bytes());
            hasher.write(&info.cache_lifetime()?.to_le_bytes());
            any = true;
        }
    }
    any.then(|| hasher.finish() | 1)
}

/// Sets the entry of a disk in a list by index, which grows for the next index.
pub(crate) fn put<T>(list: &mut Vec<T>, index: usize, entry: T) {
    if index == list.len() { list.push(entry) } else { list[index] = entry }
}

impl PoolShared {
    pub(crate) fn new(
        id: PoolId,
        block: BlockSize,
        extent_bytes: u64,
        disks: Vec<Option<MappedDisk>>,
        vacant: u64,
    ) -> Self {
        let volatile = disks.iter().flatten().any(|disk| disk.device.info().volatile_write_cache());
        let shared = Self {
            block,
            extent_bytes,
            grace_periods: Arc::default(),
            checksums: Checksums::new(id),
            durable_change: AtomicU64::new(0),
            extent_changes: ExtentChanges::new(),
            compacted_leaf: CompactedLeaf::default(),
            volatile,
            cache_lifetime: AtomicU64::new(0),
            disks: RwLock::default(),
            data_starts: std::array::from_fn(|_| AtomicU64::new(0)),
            tearing_disks: AtomicU64::new(0),
            suspended: AtomicU64::new(0),
            vacant: AtomicU64::new(vacant),
        };
        disks.into_iter().enumerate().for_each(|(index, disk)| shared.set_disk(index, disk));
        shared.allow_unflushed_groups(true);
        shared
    }

    /// Lifetime of all write caches. `None`: every journal group needs a flush before it.
    pub(crate) fn cache_lifetime(&self) -> Option<u64> {
        Some(self.cache_lifetime.load(Ordering::Acquire)).filter(|lifetime| *lifetime != 0)
    }

    /// Lifetime of the write caches of some disks. `of` has their bits.
    pub(crate) fn cache_lifetime_of(&self, of: u64) -> Option<u64> {
        let of = of & !self.vacant.load(Ordering::Acquire);
        let disks = self.disks.read().unwrap_or_else(PoisonError::into_inner);
        cache_lifetime_of(disks.iter().map(|disk| disk.as_ref().map(|disk| disk.device.info())), of)
    }

    /// Boot id that outlives the process: the lifetime of all write caches, or 1 without any. `None`: it is
    /// unknown.
    pub(crate) fn lasting_boot_id(&self) -> Option<BootId> {
        let lifetime = if self.volatile { self.cache_lifetime_of(u64::MAX)? } else { 1 };
        NonZeroU64::new(lifetime).map(BootId)
    }

    /// Allows or forbids journal groups without a flush before them. They stay forbidden where a cache's
    /// lifetime is unknown, and while a disk is suspended.
    pub(crate) fn allow_unflushed_groups(&self, allowed: bool) {
        let lifetime = self.cache_lifetime_of(u64::MAX).filter(|_| self.suspended() == 0);
        self.cache_lifetime.store(lifetime.filter(|_| allowed).unwrap_or(0), Ordering::Release);
    }

    /// Sets the disk of the next index, or of a vacant one. `None`: there is none.
    pub(crate) fn set_disk(&self, index: usize, disk: Option<MappedDisk>) {
        let mut disks = self.disks.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(disk) = &disk {
            let start = self.block.blocks_in(disk.data_offset).0;
            self.data_starts[index].store(start, Ordering::Release);
            self.tearing_disks.fetch_or(u64::from(disk.tears_units) << index, Ordering::Release);
            self.vacant.fetch_and(!(1 << index), Ordering::Release);
        }
        put(&mut disks, index, disk);
    }

    /// Makes the index of a member vacant.
    pub(crate) fn vacate(&self, index: usize) {
        self.set_disk(index, None);
        self.vacant.fetch_or(1 << index, Ordering::Release);
        self.suspended.fetch_and(!(1 << index), Ordering::Release);
    }

    /// Bits of the suspended members.
    pub(crate) fn suspended(&self) -> u64 {
        self.suspended.load(Ordering::Acquire)
    }

    /// Suspends the members with these bits.
    pub(crate) fn suspend(&self, disks: u64) {
        self.suspended.fetch_or(disks, Ordering::AcqRel);
        self.allow_unflushed_groups(false);
    }

    /// True if a power failure may tear a unit of a disk.
    pub(crate) fn tears_units(&self, disk: usize) -> bool {
        self.tearing_disks.load(Ordering::Acquire) & 1 << disk != 0
    }

    /// First block of extent 0 of a disk.
    pub(crate) fn data_start(&self, disk: usize) -> u64 {
        self.data_starts[disk].load(Ordering::Acquire)
    }

    /// Byte offset of a disk's block in the numbering of the checksum table's units.
    pub(crate) fn position(&self, disk: usize, lba: Lba) -> u64 {
        disk as u64 * DISK_UNITS * UNIT_BYTES + self.block.offset_of(Lba(lba.0 - self.data_start(disk)))
    }

    /// First unit of a chunk in that numbering.
    pub(crate) fn first_unit(&self, address: ChunkAddress) -> u64 {
        address.disk() as u64 * DISK_UNITS + address.index() * self.chunk_units()
    }

    pub(crate) fn chunk_bytes(&self) -> u64 {
        self.extent_bytes / CHUNKS as u64
    }

    pub(crate) fn chunk_units(&self) -> u64 {
        self.chunk_bytes() / UNIT_BYTES
    }

    /// Bits of all units of a chunk.
    pub(crate) fn all_units(&self) -> u16 {
        u16::MAX >> (u64::from(u16::BITS) - self.chunk_units())
    }

    /// Device of a disk, if it is present.
    pub(crate) fn device(&self, disk: usize) -> Option<Arc<dyn BlockDevice>> {
        let disks = self.disks.read().unwrap_or_else(PoisonError::into_inner);
        disks.get(disk)?.as_ref().map(|disk| Arc::clone(&disk.device) as _)
    }

    /// Devices of all disks that are present.
    pub(crate) fn devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        let disks = self.disks.read().unwrap_or_else(PoisonError::into_inner);
        disks.iter().flatten().map(|disk| Arc::clone(&disk.device) as _).collect()
    }

    pub(crate) fn disks_are_read_only(&self) -> bool {
        let working = (0..DISKS_MAX).filter(|disk| self.suspended() & 1 << disk == 0);
        working.filter_map(|disk| self.device(disk)).any(|disk| disk.info().read_only())
    }

    /// Device statistics that volumes report: the temperature of the hottest disk.
    pub(crate) fn device_stats(&self) -> DeviceStats {
        let temperature = self.devices().iter().filter_map(|disk| disk.info().temperature()).max();
        DeviceStats { temperature, ..DeviceStats::default() }
    }
}

#[cfg(test)]
mod tests {
    use basalt_bdev::BlockCount;
    use uuid::Uuid;

    use super::*;

    fn disk(volatile: bool, lifetime: Option<u64>) -> DeviceInfo {
        DeviceInfo::new("disk", Uuid::nil(), BlockSize::B512, BlockCount(8))
            .with_volatile_write_cache(volatile)
            .with_cache_lifetime(lifetime)
    }

    /// Journals on disks hold these values.
    #[test]
    fn cache_lifetimes_keep_their_hash() {
        let disks = [disk(true, Some(1)), disk(false, None), disk(true, Some(0x1234_5678_9abc_def0))];
        let of = |bits| cache_lifetime_of(disks.iter().map(Some), bits);
        assert_eq!(of(0b001), Some(0x6925_58b0_5610_1a45));
        assert_eq!(of(0b100), Some(0x1161_5c14_5883_2ed7));
        assert_eq!(of(u64::MAX), Some(0x7586_1e6a_a5e2_ff87));
        assert_eq!(of(0b010), None, "no cache");
        assert_eq!(cache_lifetime_of([None, Some(&disks[0])].into_iter(), 0b11), None, "a missing disk");
        assert_eq!(cache_lifetime_of([Some(&disk(true, None))].into_iter(), 1), None, "an unknown lifetime");
    }
}
