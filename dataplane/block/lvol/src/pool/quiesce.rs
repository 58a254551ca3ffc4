//! Quiescing: waits until requests that began earlier have ended. Comes before a snapshot, a deletion, a new
//! epoch.

use std::time::Duration;

use super::Inner;
use crate::id::VolumeId;

/// Interval between two polls. Doubles up to the maximum.
pub(super) const POLL_MIN: Duration = Duration::from_micros(5);
pub(super) const POLL_MAX: Duration = Duration::from_millis(1);

impl Inner {
    /// Waits for a grace period: until every request that began before this call has ended, on any volume of
    /// the pool.
    pub(super) async fn wait_grace_period(&self) {
        let period = self.shared.grace_periods.start();
        let mut interval = POLL_MIN;
        while !self.shared.grace_periods.is_over(period) {
            self.handle.sleep(interval).await;
            interval = (2 * interval).min(POLL_MAX);
        }
    }

    /// Waits for every write that began before this call, with or without a grant. New ones go on.
    pub(super) async fn drain_writes(&self) {
        self.wait_grace_period().await;
        let (last, mut interval) = (self.state.borrow().grants.last(), POLL_MIN);
        while self.state.borrow().grants.any_up_to(last) {
            self.handle.sleep(interval).await;
            interval = (2 * interval).min(POLL_MAX);
        }
    }

    /// Waits for a grace period and for all open grants of a volume to end. The caller must prevent new
    /// grants.
    pub(super) async fn quiesce(&self, id: VolumeId) {
        self.wait_grace_period().await;
        let mut interval = POLL_MIN;
        while self.state.borrow().grants.any_of(id) {
            self.handle.sleep(interval).await;
            interval = (2 * interval).min(POLL_MAX);
        }
    }
}
