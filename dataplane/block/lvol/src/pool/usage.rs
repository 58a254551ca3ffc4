//! Usage of a pool and of its volumes, and the thresholds that follow from it.

use std::rc::Rc;

use super::state::{EXTENT, Until};
use super::{CompactionStats, Pool};
use crate::id::VolumeId;
use crate::layout::{Chunks, PAGE_BYTES, ones};

/// Threshold in percent of the capacity above which a pool is near full.
const NEAR_FULL: u64 = 85;
/// Limit in percent of the extents for first writes and copy-on-write. The rest is reserved for thick
/// volumes.
pub const RESERVE_LIMIT: u64 = 95;

/// Usage of a pool. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// Space for data on the disks that are present.
    pub capacity: u64,
    /// Allocated space, without what only trashed volumes hold.
    pub used: u64,
    /// Space that only trashed volumes hold. Free for others after a purge.
    pub reclaimable: u64,
    /// Free space that is held for the overwrites of thick volumes.
    pub reserved: u64,
    /// Part of the reserved space that the pool does not have. An older release may have overcommitted it.
    pub reserve_missing: u64,
    /// Free chunks in extents that are in use.
    pub loose: u64,
    /// Part of the used space that holds metadata.
    pub metadata_borrowed: u64,
    /// Expendable snapshots that were deleted for their space since the import.
    pub expendable_dropped: u64,
    /// Space of the checksum table. It is neither used nor free.
    pub checksums: u64,
    /// Size of an extent.
    pub extent: u64,
    /// Part of the used space that is withheld because a damaged volume may use it.
    pub withheld: u64,
    /// Sizes of all volumes, without snapshots and trash. The pool is overcommitted if they exceed its
    /// capacity.
    pub provisioned: u64,
    /// Number of volumes, without snapshots and trash.
    pub volumes: usize,
    /// Number of snapshots, without trash.
    pub snapshots: usize,
    /// Number of volumes and snapshots in the trash.
    pub deleted: usize,
    /// Number of free runs: a measure of fragmentation.
    pub free_runs: usize,
    /// Size of the metadata areas, with the borrowed space.
    pub metadata_capacity: u64,
    /// Used part of the metadata areas.
    pub metadata_used: u64,
    /// Size of one journal.
    pub journal_capacity: u64,
    /// Part of it that is used since the last checkpoint.
    pub journal_used: u64,
    /// Checkpoints over the pool's life.
    pub checkpoints: u64,
    /// Journal groups over the pool's life.
    pub journal_groups: u64,
    /// Work of compaction.
    pub compaction: CompactionStats,
}

impl PoolUsage {
    /// Returns whether more than 85 % of the capacity is used.
    #[must_use]
    pub fn is_near_full(&self) -> bool {
        is_near_full(self.used, self.capacity)
    }

    /// Returns whether more than 90 % is used. Rebuilds onto the pool stop then.
    #[must_use]
    pub fn stops_rebuilds(&self) -> bool {
        exceeds(self.used, self.capacity, 90)
    }

    /// Returns whether first writes get less than an extent more.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let extent = self.extent.max(1);
        self.used.div_ceil(extent) >= extent_limit(self.capacity / extent)
            || self.used + self.checksums + self.reserved + extent > self.capacity
    }
}

pub(super) fn is_near_full(used: u64, capacity: u64) -> bool {
    exceeds(used, capacity, NEAR_FULL)
}

fn exceeds(used: u64, capacity: u64, hundredths: u64) -> bool {
    u128::from(used) * 100 > u128::from(capacity) * u128::from(hundredths)
}

/// Number of extents at which first writes are refused.
fn extent_limit(total: u64) -> u64 {
    u64::try_from(u128::from(total) * u128::from(RESERVE_LIMIT) / 100).unwrap_or(total)
}

/// The same in chunks.
pub(super) fn chunk_limit(total: u64) -> u64 {
    extent_limit(total / EXTENT) * EXTENT
}

/// Usage of a volume in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// Size of the volume.
    pub provisioned: u64,
    /// Mapped chunks, shared or not.
    pub mapped: u64,
    /// Space that it writes in place.
    pub exclusive: u64,
}

impl Pool {
    /// Usage of the pool.
    #[must_use]
    pub fn usage(&self) -> PoolUsage {
        let inner = &self.inner;
        let state = inner.state.borrow();
        let (extent, chunk) = (inner.shared.extent_bytes, inner.shared.chunk_bytes());
        let page = PAGE_BYTES as u64;
        let (total, free) = (inner.pages.total() as u64, inner.pages.free().1 as u64);
        let mut usage = PoolUsage {
            capacity: state.space.allocator().total() * extent,
            used: state.used() * chunk,
            checksums: state.table_extents() * extent,
            reclaimable: state.space.reclaimable() * chunk,
            reserved: state.reserved() * chunk,
            reserve_missing: state.reserve_missing() * chunk,
            loose: state.space.loose().count() * chunk,
            metadata_borrowed: inner.pages.borrowed_pages() as u64 * page,
            expendable_dropped: state.expendable_dropped,
            extent,
            withheld: state.space.withheld() * chunk,
            free_runs: state.space.allocator().free_runs(),
            metadata_capacity: total * page,
            metadata_used: (total - free) * page,
            journal_capacity: state.checkpoints.superblock().geometry.journal_bytes,
            journal_used: state.journal.position().used,
            checkpoints: state.checkpoints.last(),
            journal_groups: state.journal.position().sequence.saturating_sub(1),
            compaction: state.compaction.stats(),
            ..PoolUsage::default()
        };
        for data in state.listed().filter_map(|(_, volume)| volume.data()) {
            match data.record.flags.snapshot {
                _ if data.record.deleted.is_some() => usage.deleted += 1,
                true => usage.snapshots += 1,
                false => {
                    usage.volumes += 1;
                    usage.provisioned += data.record.size;
                }
            }
        }
        usage
    }

    /// Free bytes that are held for the overwrites of thick volumes.
    #[must_use]
    pub fn reserved(&self) -> u64 {
        self.inner.state.borrow().reserved() * self.inner.shared.chunk_bytes()
    }

    /// Bytes of the checksum table.
    #[must_use]
    pub fn checksum_bytes(&self) -> u64 {
        self.inner.state.borrow().table_extents() * self.extent_bytes()
    }

    /// Compacts the pool and reclaims freed space, in the background. Call it periodically.
    pub fn reclaim_idle(&self) {
        self.release_unused_table();
        self.inner.return_borrowed();
        self.inner.drain_if_due();
        self.inner.start_compaction();
        if self.inner.state.borrow().space.deferred() == 0 {
            return;
        }
        let inner = Rc::clone(&self.inner);
        drop(self.inner.handle.spawn(async move {
            // A failure shows in the pool's health.
            if inner.commit_map_changes(Until::Durable).await.is_ok() {
                inner.reclaim().await;
            }
        }));
    }

    /// Mapped bytes of each volume, shared or not, snapshots included. Cheap: it reads no extent map.
    #[must_use]
    pub fn allocated(&self) -> Vec<(VolumeId, u64)> {
        let chunk = self.inner.shared.chunk_bytes();
        let state = self.inner.state.borrow();
        let volumes = state.listed().filter_map(|(id, volume)| Some((*id, volume.data()?)));
        volumes.map(|(id, data)| (id, data.map.mapped_chunks() * chunk)).collect()
    }

    /// Usage of a volume. `None`: it does not exist, or is damaged. Walks over its whole extent map.
    #[must_use]
    pub fn volume_usage(&self, id: VolumeId) -> Option<VolumeUsage> {
        let state = self.inner.state.borrow();
        let data = state.volumes.get(&id)?.data()?;
        let chunk = self.inner.shared.chunk_bytes();
        let mut usage = VolumeUsage { provisioned: data.record.size, ..VolumeUsage::default() };
        data.map.each(|at, chunks| {
            let (_, writable) = data.writable_chunks(at, state.space.refcounts());
            usage.mapped += chunks.mapped() * chunk;
            let mut own = Chunks::UNMAPPED;
            ones(writable).for_each(|at| own.0[at] = chunks.0[at]);
            usage.exclusive += own.named().map(|set| set.count() * chunk).sum::<u64>();
        });
        Some(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_exceeded_and_not_met() {
        let at = |used| PoolUsage { capacity: 1000, used, extent: 1, ..PoolUsage::default() };
        assert!(!at(850).is_near_full() && at(851).is_near_full());
        assert!(!at(900).stops_rebuilds() && at(901).stops_rebuilds());
        assert_eq!((extent_limit(1000), extent_limit(3), extent_limit(0)), (950, 2, 0));
    }

    #[test]
    fn a_pool_is_full_when_its_last_extent_for_first_writes_is_taken() {
        for (extents, limit) in [(1000, 950), (123, 116), (40, 38), (21, 19), (3, 2), (953_674, 905_990)] {
            for extent in [64 << 10, 1 << 20] {
                let at = |used| PoolUsage {
                    capacity: extents * extent,
                    used: used * extent,
                    extent,
                    ..PoolUsage::default()
                };
                assert_eq!(extent_limit(extents), limit);
                assert!(!at(limit - 1).is_full() && at(limit).is_full(), "{extents} extents");
            }
        }
    }
}
