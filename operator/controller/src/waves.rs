//! Batching of creations and deletions of volumes while the operator has a backlog.
//!
//! Every new desired state costs a node a pass over all its volumes, however few have changed. Requests that
//! arrive together share those passes. An operator with little to do holds nothing back.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// Number of reconciliations at work from which requests are held back.
const BUSY: usize = 8;
/// Longest time for which a request is held back.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Gate at which requests wait for each other.
#[derive(Debug, Default)]
pub struct Waves {
    working: AtomicUsize,
    start: Notify,
}

impl Waves {
    /// Counts a reconciliation as at work until the result is dropped.
    pub(crate) fn enter(&self) -> Working<'_> {
        self.working.fetch_add(1, Ordering::SeqCst);
        Working(self)
    }
}

/// A reconciliation that is at work.
pub(crate) struct Working<'a>(&'a Waves);

impl Working<'_> {
    /// Waits until few others are at work, or until the oldest request has waited for [`WAIT_MAX`].
    pub(crate) async fn wait_for_wave(self) -> Self {
        let waves = self.0;
        // The future is made first, because the drop may start the wave.
        let started = waves.start.notified();
        drop(self);
        if tokio::time::timeout(WAIT_MAX, started).await.is_err() {
            waves.start.notify_waiters();
        }
        waves.enter()
    }
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        if self.0.working.fetch_sub(1, Ordering::SeqCst) <= BUSY {
            self.0.start.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn requests_wait_only_during_a_backlog_and_leave_together() {
        let waves = Waves::default();
        assert!(waves.enter().wait_for_wave().now_or_never().is_some());
        let mut others: Vec<_> = (0..BUSY).map(|_| waves.enter()).collect();
        let mut both = Box::pin(futures::future::join_all((0..2).map(|_| waves.enter().wait_for_wave())));
        assert!(both.as_mut().now_or_never().is_none());
        drop(others.pop());
        assert!(both.now_or_never().is_some());
    }
}
