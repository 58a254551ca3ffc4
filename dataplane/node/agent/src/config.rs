//! Settings of an agent.

use std::time::Duration;

use basalt_lvol::ScrubSettings;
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
    /// Settings of the scrub of open pools' metadata.
    pub scrub: ScrubSettings,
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
            scrub: ScrubSettings::default(),
            mirror: MirrorSettings::default(),
            rebuild_bandwidth: None,
        }
    }
}
