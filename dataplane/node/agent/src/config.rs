//! Settings of an agent.

use std::time::Duration;

use basalt_clock::Instant;
use basalt_lvol::{CHECKSUM_MEMORY_DEFAULT, Owner, ScrubSettings};
use basalt_mirror::MirrorSettings;

/// Settings of an agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// Limit of the jobs (for a pool, a volume, a deletion) that run at a time.
    pub parallel: usize,
    /// Delay before the first retry of a failed job; it doubles with each failure.
    pub retry_min: Duration,
    /// Longest delay before a retry.
    pub retry_max: Duration,
    /// Number of volumes that are checked each second for news without an event, and of snapshots. A node
    /// with more entries also takes more time to measure their space.
    pub sweep_step: usize,
    /// Settings of the scrub of open pools' metadata.
    pub scrub: ScrubSettings,
    /// Settings of the scrubs of data.
    pub data_scrub: DataScrubSettings,
    /// Limit in bytes of the checksums that each pool keeps in memory.
    pub checksum_memory: u64,
    /// Bytes that all pools share to raise that limit, as far as their sizes need it.
    pub checksum_budget: u64,
    /// Reactors that own pools. A pool gets the first of those that have the fewest.
    pub owners: Vec<Owner>,
    /// Settings of the mirrors on this node.
    pub mirror: MirrorSettings,
    /// Limit in bytes per second of all rebuilds and snapshot copies that this node runs.
    pub rebuild_bandwidth: Option<u64>,
}

impl Default for AgentConfig {
    fn default() -> Self {
        Self {
            parallel: 256,
            retry_min: Duration::from_millis(200),
            retry_max: Duration::from_secs(10),
            sweep_step: 128,
            scrub: ScrubSettings::default(),
            data_scrub: DataScrubSettings::default(),
            checksum_memory: CHECKSUM_MEMORY_DEFAULT,
            checksum_budget: 0,
            owners: vec![Owner::Local],
            mirror: MirrorSettings::default(),
            rebuild_bandwidth: None,
        }
    }
}

/// Settings of the scrubs of volumes and snapshots that have checksums.
#[derive(Clone, Copy, Debug)]
pub struct DataScrubSettings {
    /// Limit in bytes per second of all scrubs that this node runs.
    pub rate: Option<u64>,
    /// Interval at which copies are asked for suspect blocks, and at which a scrub saves its progress.
    pub poll: Duration,
    /// Source of seconds since 1970, given the reactor's time. The default counts from a fixed date, which
    /// suits only a simulation.
    pub wall_clock: fn(Instant) -> u64,
}

impl Default for DataScrubSettings {
    fn default() -> Self {
        Self {
            rate: Some(64 << 20),
            poll: Duration::from_secs(30),
            wall_clock: |now| 1_800_000_000 + now.since(Instant::ORIGIN).as_secs(),
        }
    }
}
