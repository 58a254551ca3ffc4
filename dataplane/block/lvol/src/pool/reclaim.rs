//! Reclaim: freed chunks become loose, and empty extents are unmapped on their disks and go back to the
//! allocator.

use std::rc::Rc;

use basalt_clock::mark;

use super::Inner;
use super::quiesce::{POLL_MAX, POLL_MIN};
use super::space_waiters::InProgress;
use crate::disk::DiskIo;
use crate::extent_allocator::ExtentRun;

/// Polls after which a reclaim leaves the rest for later.
const RECLAIM_POLLS: u32 = 12;

impl Inner {
    /// Handles the chunks that lost a reference with the last map changes. Call it after each. Chunks
    /// without references become deferred frees; the others become writable in place once the change is
    /// durable.
    pub(super) fn defer_frees(&self) {
        let mut state = self.state.borrow_mut();
        // A deletion is durable by now, but another volume may have dropped its reference earlier with a
        // change that is not. So wait for the latest change.
        let change = state.journal.last();
        state.space.defer_frees(change, &self.shared.grace_periods);
    }

    /// Reclaims deferred frees, and waits briefly for requests that hold up their grace period. The next
    /// checkpoint, a space waiter or [`super::Pool::reclaim_idle`] reclaims the rest.
    pub(super) async fn reclaim(&self) {
        let mut interval = POLL_MIN;
        for _ in 0..RECLAIM_POLLS {
            if self.reclaim_ready().await == 0 {
                return;
            }
            self.handle.sleep(interval).await;
            interval = (2 * interval).min(POLL_MAX);
        }
        mark!("lvol-reclaim-later");
    }

    /// Reclaims the chunks that may be reused, and returns how many others wait.
    pub(super) async fn reclaim_ready(&self) -> u64 {
        let (ready, left) = {
            let mut state = self.state.borrow_mut();
            (state.space.take_reusable(&self.shared.grace_periods), state.space.deferred())
        };
        self.unmap_and_free(ready).await;
        left
    }

    /// Unmaps extents, then frees them. A failed unmap is counted and does no harm.
    async fn unmap_and_free(&self, runs: Vec<ExtentRun>) {
        let _in_progress = InProgress::begin(&self.unmapping);
        for run in runs {
            let is_dead = self.dead_disks(&self.state.borrow()) & 1 << run.disk != 0;
            if let Some((disk, offset, bytes)) = self.locate(&run).filter(|_| !is_dead)
                && disk.unmap(offset, bytes).await.is_err()
            {
                self.unmap_failures.set(self.unmap_failures.get() + 1);
            }
            self.state.borrow_mut().space.release(&[run]);
        }
    }

    /// Returns the disk, offset and size of a run in bytes. `None`: the disk is missing.
    pub(super) fn locate(&self, run: &ExtentRun) -> Option<(Rc<DiskIo>, u64, u64)> {
        let index = run.disk as usize;
        let disk = self.disk(index)?;
        let extent_bytes = self.shared.extent_bytes;
        let offset = self.records.borrow()[index].data_offset + run.first * extent_bytes;
        Some((disk, offset, u64::from(run.extents) * extent_bytes))
    }
}
