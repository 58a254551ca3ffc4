//! Further imports of a pool that is read-only because a read failed at its import. Only an import reads the
//! metadata again, and it pauses the hosts of the other volumes, so the attempts become rare.

use std::time::Duration;

use basalt_clock::Instant;
use basalt_lvol::{DiskStatus, PoolClient, PoolHealth, ReadOnlyReason};

/// Pause before the first attempt. It doubles with each.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);

/// Timer of the next import.
#[derive(Clone, Copy, Default)]
pub(super) struct Reimport {
    /// Last pause; zero after an import without an error.
    pause: Duration,
    at: Option<Instant>,
    is_due: bool,
}

impl Reimport {
    /// Returns the timer that follows an import. A pool that lacks a disk is imported when that returns.
    pub(super) fn after(self, pool: &PoolClient, now: Instant) -> Self {
        if !is_unreadable(pool) || pool.disks().iter().any(DiskStatus::is_missing) {
            return Self::default();
        }
        let pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        Self { pause, at: Some(now + pause), is_due: false }
    }

    pub(super) fn poll(&mut self, now: Instant) {
        self.is_due = self.at.is_some_and(|at| at <= now);
    }

    pub(super) fn is_due(self) -> bool {
        self.is_due
    }
}

/// True if a pool is read-only because its import could not read all that it needed.
pub(super) fn is_unreadable(pool: &PoolClient) -> bool {
    matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::Unreadable))
}
