//! Delay of each volume within a run, so that schedules which fire together do not start all work at once.

use sha2::{Digest, Sha256};

/// Number of volumes in a cluster up to which nothing is delayed.
const PROMPT_VOLUMES: usize = 100;
/// Number of further volumes that widen the window by a second.
const VOLUMES_PER_SECOND: usize = 20;
/// Widest window. It leaves a snapshot most of its run's timeout.
const WINDOW_SECONDS_MAX: i64 = 240;

/// Returns the width of a run's window. All `volumes` of the cluster count, because other schedules may fire
/// at the same time. The window takes at most a third of the time between the run's start and the next run.
pub(super) fn window_seconds(volumes: usize, gap_seconds: i64) -> i64 {
    let wanted = i64::from(super::count(volumes.saturating_sub(PROMPT_VOLUMES) / VOLUMES_PER_SECOND));
    wanted.min(gap_seconds / 3).clamp(0, WINDOW_SECONDS_MAX)
}

/// Returns the delay of a volume. It is the same share of each window, so the volume's runs keep their pace.
pub(super) fn delay_seconds(volume: &str, window_seconds: i64) -> i64 {
    i64::from(Sha256::digest(volume)[0]) * window_seconds / 256
}
