//! Leadership of one process among several, with a deadline.

use std::future::Future;

use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

/// Right of this process to change anything, until the deadline. Another process may act from the moment at
/// which the lease has expired, so this one stops before: every change goes through [`Leadership::within`].
/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Leadership {
    end: watch::Sender<Option<Instant>>,
}

/// Error: an action has missed its deadline, after which another process may lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the request timed out, or the leader lease expired")]
pub struct LeadershipLost;

impl Leadership {
    /// Leadership that has not begun: no action runs until it is extended.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows actions until `end`, which must be known to be before the lease's expiry.
    pub fn extend(&self, end: Instant) {
        self.end.send_replace(Some(end));
    }

    /// Allows no action from now on.
    pub fn revoke(&self) {
        self.end.send_replace(None);
    }

    /// Time until which actions are allowed; `None` when none are.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.end.borrow().filter(|end| *end > Instant::now())
    }

    /// Waits until actions are allowed.
    pub async fn begun(&self) {
        // The sender is ours, so the channel is open.
        drop(self.end.subscribe().wait_for(|end| end.is_some_and(|end| end > Instant::now())).await);
    }

    /// Waits until actions are no longer allowed.
    pub async fn ended(&self) {
        let mut changes = self.end.subscribe();
        while let Some(end) = self.deadline() {
            drop(tokio::time::timeout_at(end, changes.changed()).await);
        }
    }

    /// Runs a loop while actions are allowed. It is dropped when they end, and begins anew when they resume.
    pub async fn during(&self, mut work: impl AsyncFnMut()) {
        loop {
            self.begun().await;
            tokio::select! {
                biased;
                () = self.ended() => (),
                () = work() => return,
            }
        }
    }

    /// Runs an action, and gives it up at the deadline that holds at its start. A renewal does not extend
    /// that deadline, because callers rely on it as the timeout of a request that hangs.
    ///
    /// # Errors
    /// [`LeadershipLost`] after the deadline. When that passed during the action, it is not known whether the
    /// action took effect.
    pub async fn within<F: Future>(&self, action: F) -> Result<F::Output, LeadershipLost> {
        let end = self.deadline().ok_or(LeadershipLost)?;
        tokio::time::timeout_at(end, action).await.map_err(|_| LeadershipLost)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn nothing_passes_outside_of_the_right() {
        let leadership = Leadership::new();
        assert_eq!(leadership.within(async { 1 }).await, Err(LeadershipLost));
        leadership.extend(Instant::now() + Duration::from_secs(600));
        assert_eq!(leadership.within(async { 1 }).await, Ok(1));
        leadership.revoke();
        assert_eq!(leadership.within(async { 1 }).await, Err(LeadershipLost));
        leadership.extend(Instant::now());
        assert_eq!(leadership.within(async { 1 }).await, Err(LeadershipLost));
    }

    #[tokio::test]
    async fn a_loop_is_dropped_in_a_lapse_and_begins_anew_after_it() {
        let (leadership, held) = (Leadership::new(), std::sync::Arc::new(()));
        let mut work = std::pin::pin!(leadership.during(|| async {
            let _held = std::sync::Arc::clone(&held);
            std::future::pending().await
        }));
        for seconds in [0, 600, 700, 0, 600] {
            leadership.extend(Instant::now() + Duration::from_secs(seconds));
            assert!(futures::FutureExt::now_or_never(&mut work).is_none());
            assert_eq!(std::sync::Arc::strong_count(&held), 1 + usize::from(seconds > 0));
        }
    }

    #[tokio::test]
    async fn what_takes_too_long_is_given_up_when_the_right_ends() {
        let leadership = Leadership::new();
        leadership.extend(Instant::now() + Duration::from_millis(5));
        assert_eq!(leadership.within(std::future::pending::<()>()).await, Err(LeadershipLost));
    }
}
