//! Writes that a full pool refuses. [`crate::shortage`] has the rules.

use basalt_bdev::{IoError, Operation};
use basalt_dma::Lent;

use super::{Job, POOL_FULL};
use crate::queue::Outcome;
use crate::shared::{Phase, indexes};
use crate::span::Span;

impl Job {
    /// Drops the replicas that had no room for a write, or repeats the write on them until they have. Leaves
    /// those that still refuse it in `outcome`, and returns the host's error for that case.
    ///
    /// The span stays locked and marked dirty, so nobody sees that the replicas differ meanwhile.
    pub(super) async fn await_room(
        &self,
        outcome: &mut Outcome,
        operation: Operation,
        span: Span,
        data: Option<&Lent>,
    ) -> IoError {
        let (shared, handle) = (self.shared(), &self.queue.handle);
        while outcome.refused != 0 && !outcome.is_bad_block {
            self.fail_replicas(outcome.refused & !self.queue.replica_set().in_sync, POOL_FULL);
            outcome.refused &= self.queue.replica_set().live;
            let full: Vec<_> = indexes(outcome.refused).filter_map(|index| self.queue.peer(index)).collect();
            if full.is_empty() || shared.fail_if_spare(&full, POOL_FULL) {
                outcome.refused = 0;
                break;
            }
            if !shared.shortage.may_wait(handle.now()) {
                break;
            }
            let retry_at = handle.now() + shared.settings.tick() / 2;
            let pause = self.wait_for(|replica_set| {
                if replica_set.phase != Phase::Serving || self.is_overdue() {
                    return Some(Err(IoError::Fenced));
                }
                (handle.now() >= retry_at).then_some(Ok(()))
            });
            let paused = pause.await;
            // The index of a replica that has left may belong to another by now, which is not in sync.
            outcome.refused &= self.queue.replica_set().in_sync;
            if let Err(error) = paused {
                return error;
            }
            *outcome = self.send(outcome.refused, operation, span, data).await;
        }
        IoError::CapacityExceeded
    }
}
