//! Space used by pools and volumes. It is sampled at an interval, because under load it changes with every
//! request, and each change of a report is a raft command.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_lvol::id::VolumeId;
use basalt_lvol::{Pool, PoolUsage};

/// Time for which a measurement is reported, unless a job has ended or a threshold was crossed meanwhile.
const INTERVAL: Duration = Duration::from_secs(15);

/// Last measurement.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    measured_at: Option<Instant>,
    pools: BTreeMap<String, Sample>,
    allocated: BTreeMap<VolumeId, u64>,
    trash: BTreeMap<VolumeId, u64>,
}

/// Last measurement of one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    used: u64,
    reclaimable: u64,
    thresholds: [bool; 3],
}

/// Use of a pool's space for data alone, which needs no walk over its volumes.
pub(crate) fn space_of(pool: &Pool) -> PoolUsage {
    let (capacity, extent) = (pool.capacity(), pool.extent_bytes());
    let checksums = pool.checksum_bytes();
    PoolUsage {
        capacity,
        used: (capacity - pool.free()).saturating_sub(checksums),
        checksums,
        extent,
        ..PoolUsage::default()
    }
}

impl Sample {
    fn of(pool: &Pool) -> Self {
        let usage = space_of(pool);
        let thresholds = [usage.is_near_full(), usage.stops_rebuilds(), usage.is_full()];
        Self { used: usage.used, reclaimable: pool.reclaimable(), thresholds }
    }
}

impl Usage {
    /// Discards the measurement, after something was created, deleted or changed.
    pub(super) fn invalidate(&mut self) {
        self.measured_at = None;
    }

    /// Measures the open pools and their volumes, if that is due.
    pub(super) fn measure(&mut self, now: Instant, pools: &[(String, Pool)]) {
        let pools: Vec<_> = pools.iter().map(|(name, pool)| (name, pool, Sample::of(pool))).collect();
        let crossed = pools.iter().any(|(name, _, seen)| {
            self.pools.get(*name).is_none_or(|before| before.thresholds != seen.thresholds)
        });
        if !crossed && self.measured_at.is_some_and(|at| now.since(at) < INTERVAL) {
            return;
        }
        self.measured_at = Some(now);
        // Space that hosts have trimmed counts as free in the next measurement.
        pools.iter().for_each(|(_, pool, _)| pool.reclaim_idle());
        self.allocated = pools.iter().flat_map(|(_, pool, _)| pool.allocated()).collect();
        let trash = pools.iter().flat_map(|(_, pool, _)| pool.trash());
        self.trash = trash.map(|volume| (volume.id, volume.reclaimable)).collect();
        self.pools = pools.into_iter().map(|(name, _, seen)| (name.clone(), seen)).collect();
    }

    /// Bytes of a pool that are used.
    pub(crate) fn of_pool(&self, name: &str) -> u64 {
        self.pools.get(name).map_or(0, |seen| seen.used)
    }

    /// True if a pool allocates no more space for writes.
    pub(crate) fn is_full(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|Sample { thresholds: [.., is_full], .. }| *is_full)
    }

    /// Bytes of a pool that only deleted volumes hold.
    pub(crate) fn reclaimable(&self, pool: &str) -> u64 {
        self.pools.get(pool).map_or(0, |seen| seen.reclaimable)
    }

    /// Bytes that the purge of a deleted volume would free.
    pub(crate) fn of_trash(&self, id: VolumeId) -> u64 {
        self.trash.get(&id).copied().unwrap_or(0)
    }

    /// Bytes of a volume that are allocated on disks.
    pub(crate) fn of_volume(&self, id: VolumeId) -> u64 {
        self.allocated.get(&id).copied().unwrap_or(0)
    }
}
