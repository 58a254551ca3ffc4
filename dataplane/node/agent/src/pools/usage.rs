//! Space used by pools and volumes. It is sampled at an interval, because under load it changes with every
//! request, and each change of a report may be a raft command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{Content, DesiredNode, SpaceReport};
use basalt_lvol::id::VolumeId;
use basalt_lvol::{Pool, PoolClient, PoolUsage, VolumeSpace};

/// Time for which a measurement is reported, unless a job has ended or a threshold was crossed meanwhile.
const INTERVAL: Duration = Duration::from_secs(15);
/// Time for each entry by which a large node puts off the measurement after a job. A measurement walks over
/// all entries, so a stream of jobs then spends a fixed share of the time on it.
const PAUSE_PER_ENTRY: Duration = Duration::from_millis(1);
/// Interval between two polls of a pool that has not counted a new or deleted volume yet.
const RECOUNT_POLL: Duration = Duration::from_millis(500);

/// Space of one volume or snapshot in its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceCounts {
    /// Volume or snapshot.
    pub id: VolumeId,
    /// Volume of a snapshot. An import is its own.
    pub snapshot_of: Option<VolumeId>,
    /// Last measurement.
    pub space: SpaceReport,
}

/// Last measurement.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Most entries of a node that measures at once after a job.
    small: usize,
    /// Time of the last measurement of the volumes, and the pause that follows it.
    measured: Option<(Instant, Duration)>,
    /// True if a job has ended since then, or that measurement may have read old views.
    is_outdated: bool,
    /// True if the views of pools on other reactors have just been refreshed for a measurement.
    has_fresh_views: bool,
    /// True if a job has ended since the pools were sampled.
    is_sample_outdated: bool,
    /// Number of measurements and recounts so far.
    version: u64,
    /// Time of the next poll, while `space` is provisional.
    recount_at: Option<Instant>,
    pools: BTreeMap<String, Sample>,
    allocated: BTreeMap<VolumeId, u64>,
    trash: BTreeMap<VolumeId, u64>,
    /// Space of each pool's volumes, ascending by id.
    space: BTreeMap<String, Arc<[SpaceCounts]>>,
}

/// Last measurement of one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    used: u64,
    reclaimable: u64,
    reserved: u64,
    reserve_missing: u64,
    thresholds: [bool; 3],
}

/// Use of a pool's space for data alone, which needs no walk over its volumes.
fn space_of(pool: &PoolClient) -> PoolUsage {
    let (capacity, extent) = (pool.capacity(), pool.extent_bytes());
    let checksums = pool.checksum_bytes();
    PoolUsage {
        capacity,
        used: (capacity - pool.free()).saturating_sub(checksums),
        checksums,
        extent,
        reserved: pool.reserved(),
        ..PoolUsage::default()
    }
}

/// True if a pool takes no more data of thin rebuilds, copies and imports. Reserved space counts as used, so
/// that they leave room for the first writes of hosts.
pub(crate) fn stops_rebuilds(pool: &PoolClient) -> bool {
    let usage = space_of(pool);
    PoolUsage { used: usage.used + usage.reserved, reserved: 0, ..usage }.stops_rebuilds()
}

impl Sample {
    fn of(pool: &PoolClient) -> Self {
        let usage = space_of(pool);
        let thresholds = [usage.is_near_full(), usage.stops_rebuilds(), usage.is_full()];
        let PoolUsage { used, reserved, .. } = usage;
        let reserve_missing = if reserved > pool.free() { pool.usage().reserve_missing } else { 0 };
        Self { used, reclaimable: pool.reclaimable(), reserved, reserve_missing, thresholds }
    }
}

impl Usage {
    pub(super) fn new(small: usize) -> Self {
        Self { small, ..Self::default() }
    }

    /// Asks for a measurement, after something was created, deleted or changed.
    pub(super) fn invalidate(&mut self) {
        (self.is_outdated, self.is_sample_outdated) = (true, true);
    }

    /// Begins a pass. Returns true if its views of the pools must have the volumes' space.
    pub(super) fn begin_pass(&mut self, now: Instant) -> bool {
        self.has_fresh_views = self.is_due(now);
        self.has_fresh_views
    }

    /// True if the volumes' space is to be measured or recounted, whatever the pools' thresholds say.
    fn is_due(&self, now: Instant) -> bool {
        self.is_old(now) || self.recount_at.is_some_and(|at| now >= at)
    }

    fn is_old(&self, now: Instant) -> bool {
        self.measured
            .is_none_or(|(at, pause)| now.since(at) >= if self.is_outdated { pause } else { INTERVAL })
    }

    /// Measures the open pools and their volumes, if that is due.
    pub(super) fn measure(&mut self, now: Instant, open: &[(String, PoolClient)], desired: &DesiredNode) {
        let samples: BTreeMap<_, _> =
            open.iter().map(|(name, pool)| (name.clone(), Sample::of(pool))).collect();
        let crossed = samples.iter().any(|(name, seen)| {
            self.pools.get(name).is_none_or(|before| before.thresholds != seen.thresholds)
        });
        let measures = crossed || self.is_old(now);
        if std::mem::take(&mut self.is_sample_outdated) || measures {
            self.pools = samples;
        }
        let large = Some(desired.volumes.len()).filter(|entries| *entries > self.small);
        let pause = large.map_or(Duration::ZERO, |entries| {
            PAUSE_PER_ENTRY.saturating_mul(u32::try_from(entries).unwrap_or(u32::MAX)).min(INTERVAL)
        });
        if measures || self.is_due(now) {
            self.fetch_counts(open, desired);
            let is_provisional = open.iter().any(|(_, pool)| pool.is_space_provisional());
            self.recount_at = is_provisional.then(|| now + pause.max(RECOUNT_POLL));
        }
        if !measures {
            return;
        }
        (self.measured, self.is_outdated) = (Some((now, pause)), !self.has_fresh_views);
        // Space that hosts have trimmed counts as free in the next measurement.
        open.iter().for_each(|(_, pool)| pool.tell(Pool::reclaim_idle));
        self.allocated = open.iter().flat_map(|(_, pool)| pool.allocated()).collect();
        let trash = open.iter().flat_map(|(_, pool)| pool.trash());
        self.trash = trash.map(|volume| (volume.id, volume.reclaimable)).collect();
    }

    /// Takes the count of each pool. A large change is counted in the background, for a later call.
    fn fetch_counts(&mut self, pools: &[(String, PoolClient)], desired: &DesiredNode) {
        self.version += 1;
        let sources = desired.volumes.iter().filter_map(|volume| match volume.content {
            Content::SnapshotOf(source) => Some((volume.id, source)),
            Content::Imported { .. } => Some((volume.id, volume.id)),
            Content::Blank | Content::RestoredFrom(_) => None,
        });
        let sources: BTreeMap<_, _> = sources.collect();
        let counts = |(id, VolumeSpace { charged, exclusive, reserved, .. })| {
            let space = SpaceReport { charged, exclusive, reserved };
            SpaceCounts { id, snapshot_of: sources.get(&id).copied(), space }
        };
        let of_pool = |(name, pool): &(String, PoolClient)| {
            let mut all: Vec<_> = pool.volume_space().into_iter().map(counts).collect();
            all.sort_unstable_by_key(|counts| counts.id);
            (name.clone(), all.into())
        };
        self.space = pools.iter().map(of_pool).collect();
    }

    /// Number that changes with every measurement of the volumes.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Space of all volumes and snapshots of a pool.
    pub(super) fn space_in(&self, pool: &str) -> Arc<[SpaceCounts]> {
        self.space.get(pool).cloned().unwrap_or_default()
    }

    /// Space of a volume or snapshot, once its pool has counted it.
    pub(crate) fn space_of(&self, pool: &str, id: VolumeId) -> Option<SpaceReport> {
        let all = self.space.get(pool)?;
        Some(all[all.binary_search_by_key(&id, |counts| counts.id).ok()?].space)
    }

    /// Bytes of a pool that are reserved for the overwrites of thick volumes.
    pub(crate) fn reserved(&self, pool: &str) -> u64 {
        self.pools.get(pool).map_or(0, |seen| seen.reserved)
    }

    /// Reserved bytes that a pool does not have.
    pub(crate) fn reserve_missing(&self, pool: &str) -> u64 {
        self.pools.get(pool).map_or(0, |seen| seen.reserve_missing)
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
