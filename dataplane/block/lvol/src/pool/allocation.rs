//! Switch of a pool from allocation by extent to allocation by chunk (docs/internals/space.md).
//!
//! First a checkpoint sets the incompat bit. Then grants and compaction pause until nothing needs a dead
//! chunk any more: no grant, no request, and no state on disk. No data or map is rewritten.

use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{mark, planted};
use futures::future::{Either, select};

use super::quiesce::POLL_MAX;
use super::state::Until;
use super::{Inner, Pool, Volume};
use crate::error::VolumeError;

/// Longest pause of the writes that need a grant.
const PAUSE_MAX: Duration = Duration::from_secs(2);

impl Pool {
    /// Returns whether small writes take a chunk, and not an extent.
    #[must_use]
    pub fn allocates_by_chunk(&self) -> bool {
        self.inner.state.borrow().space.is_by_chunk()
    }

    /// Lets the pool allocate by chunk, permanently. Releases before 0.3.0 refuse it afterwards.
    ///
    /// # Errors
    /// The pool is read-only, a volume is damaged, or a request hangs. The call can be repeated.
    pub async fn allocate_by_chunk(&self) -> Result<(), VolumeError> {
        let inner = Rc::clone(&self.inner);
        // Run as a task, so that a caller that is cancelled does not leave the grants paused.
        self.inner.handle.spawn(async move { inner.switch_to_chunks().await }).await
    }
}

impl Inner {
    async fn switch_to_chunks(self: &Rc<Self>) -> Result<(), VolumeError> {
        if self.state.borrow().space.is_by_chunk() {
            return Ok(());
        }
        let _lock = self.compaction_lock.lock().await;
        self.check_writable()?;
        // A damaged map may own chunks that look dead.
        if let Some(id) = self.state.borrow().damaged() {
            return Err(VolumeError::Busy(id));
        }
        self.state.borrow_mut().checkpoints.allocate_by_chunk();
        self.commit().await?;
        self.state.borrow_mut().grants.pause(true);
        let drained = self.drain_grants().await;
        if drained.is_ok() {
            self.defer_frees();
            let state = &mut *self.state.borrow_mut();
            state.space.switch_to_chunks();
            state
                .volumes
                .values()
                .filter_map(Volume::data)
                .for_each(|data| data.note_scattered_leaves(&mut state.compaction));
            mark!("lvol-switched-to-chunks");
        }
        self.count_all_reservations();
        self.state.borrow_mut().grants.pause(false);
        let ids: Vec<_> = self.state.borrow().volumes.keys().copied().collect();
        ids.into_iter().for_each(|id| self.retry_waiting(id));
        drained
    }

    /// Waits for the open grants and for all requests, and makes the map changes durable.
    async fn drain_grants(self: &Rc<Self>) -> Result<(), VolumeError> {
        let requests = std::pin::pin!(async {
            while self.state.borrow().grants.any_up_to(u64::MAX) {
                self.handle.sleep(POLL_MAX).await;
            }
            self.wait_grace_period().await;
        });
        if let Either::Right(_) = select(requests, self.handle.sleep(PAUSE_MAX)).await {
            return Err(VolumeError::RequestHangs);
        }
        if !planted!("lvol-switch-before-commit") {
            self.commit_map_changes(Until::Durable).await?;
        }
        Ok(())
    }
}
