//! The commit task: the only writer of the journal.
//!
//! Metadata grows only within the journal's reserve, so a full thin pool takes the commit of a delete. A
//! snapshot shares that reserve. A commit that the pool refuses then stays due, and is tried again.

use std::mem;
use std::rc::Rc;
use std::time::Duration;

use super::{Batch, Phase, State, Store};
use crate::error::{FilesError, Result};
use crate::format::{HEADER_BYTES, MIB};
use crate::journal::Journal;

/// Time after which changes are committed without a sync.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Least data between two renewals of the reserve. It bounds the data that a delete cannot give back to a
/// pool that has become full after a snapshot.
const RENEWAL_BYTES_MIN: u64 = 16 * MIB;
/// Least data between two renewals for each byte of the reserve. It bounds their cost.
const RENEWAL_FACTOR: u64 = 64;

impl Store {
    pub(super) async fn run_commits(self: Rc<Self>, mut journal: Journal) {
        let mut batch = Batch::new();
        let is_urgent = |state: &State| state.wanted > state.committed || state.reserve.wanted.is_some();
        while self.until(|state| state.changes > state.committed || is_urgent(state)).await.is_ok() {
            self.disk.handle.timeout(COMMIT_INTERVAL, self.until(is_urgent)).await;
            if self.is_stopped() {
                return;
            }
            if let Err(error) = self.round(&mut journal, &mut batch).await {
                tracing::error!(device = self.disk.info().name(), %error, "cannot write the journal of the files");
                return self.stop(error);
            }
        }
    }

    async fn round(&self, journal: &mut Journal, batch: &mut Batch) -> Result<()> {
        journal.check_owner(&self.disk).await?;
        let (round, commits, wanted_bytes) = {
            let state = &mut *self.state.borrow_mut();
            state.rounds.begun += 1;
            state.wanted = state.committed;
            (state.rounds.begun, state.changes > state.committed, state.reserve.wanted.take())
        };
        if commits {
            let mut outcome = self.commit(journal, batch).await;
            if outcome == Err(FilesError::NoSpace) && self.return_space().await {
                outcome = self.commit(journal, batch).await;
            }
            match outcome {
                Err(FilesError::NoSpace) => self.note_refusal(round),
                outcome => outcome?,
            }
        }
        if let Some(bytes) = wanted_bytes
            && !self.reserve(journal, bytes).await?
            && self.return_space().await
        {
            self.reserve(journal, bytes).await?;
        }
        self.state.borrow_mut().rounds.ended = round;
        self.signal.notify();
        Ok(())
    }

    /// Discards all free space, and waits for that. False if there was nothing to discard.
    async fn return_space(&self) -> bool {
        self.note_full_pool();
        let has_discards = !self.state.borrow().discards.is_empty();
        has_discards && self.until(|state| state.discards.is_empty()).await.is_ok() && !self.is_stopped()
    }

    fn note_refusal(&self, round: u64) {
        if mem::replace(&mut self.state.borrow_mut().rounds.refused, round) == 0 {
            tracing::warn!(
                device = self.disk.info().name(),
                "the pool has no space for the journal of the files, so their latest changes are not \
                 durable; delete a snapshot or another volume, or grow the pool"
            );
        }
    }

    /// Extends the reserve. False if it does not reach this size.
    async fn reserve(&self, journal: &mut Journal, bytes: u64) -> Result<bool> {
        let device_bytes = self.state.borrow().device_bytes;
        journal.reserve(&self.disk, bytes, device_bytes).await?;
        self.state.borrow_mut().reserve.bytes = journal.reserved_bytes();
        Ok(journal.reserved_bytes() >= bytes)
    }

    /// Commits the pending changes. `batch` is empty before and after; it keeps its memory.
    async fn commit(&self, journal: &mut Journal, batch: &mut Batch) -> Result<()> {
        let changes = loop {
            mem::swap(batch, &mut self.state.borrow_mut().pending);
            self.signal.notify();
            let changes = self.state.borrow().changes;
            let outcome = self.store(journal, batch).await;
            batch.frame.truncate(HEADER_BYTES);
            batch.has_extents = false;
            if outcome == Ok(true) {
                break changes;
            }
            // The next attempt is a checkpoint, which includes these changes.
            journal.require_checkpoint();
            self.state.borrow_mut().pending.released.append(&mut batch.released);
            outcome?;
            self.until(|_| !self.is_stopped()).await?;
        };
        let mut state = self.state.borrow_mut();
        batch.released.drain(..).for_each(|run| state.reclaim(run));
        if journal.take_crash() {
            // The crash may have cut off discards.
            state.discard_free_space();
        }
        (state.committed, state.rounds.refused) = (changes, 0);
        self.signal.notify();
        Ok(())
    }

    /// Makes a batch durable, as a checkpoint or a frame. False if the frame has failed.
    async fn store(&self, journal: &mut Journal, batch: &mut Batch) -> Result<bool> {
        let State { device_bytes, phase, .. } = *self.state.borrow();
        if phase == Phase::Finishing {
            journal.mark_closed(&self.disk, device_bytes).await;
            return Ok(true);
        }
        let (is_closing, renews) =
            (phase == Phase::Closing, self.state.borrow().reserve.data_bytes_left == 0);
        if is_closing || renews || !journal.can_append(batch.frame.len(), device_bytes) {
            let mut frame = self.state.borrow().tree.checkpoint();
            match journal.checkpoint(&self.disk, &mut frame, device_bytes).await {
                Ok(()) if renews && !is_closing => return self.renew_reserve(journal).await.map(|()| true),
                Err(FilesError::NoSpace) if journal.can_append(batch.frame.len(), device_bytes) => {}
                outcome => return outcome.map(|()| true),
            }
        }
        if batch.has_extents {
            // A failed flush may have dropped data, and a second one would not say so. There is no retry.
            self.disk.flush().await.map_err(FilesError::Failed)?;
        }
        Ok(batch.frame.len() == HEADER_BYTES || journal.append(&self.disk, &mut batch.frame).await.is_ok())
    }

    /// Writes the reserve again, as a snapshot may share it. The checkpoint before has written the rest.
    async fn renew_reserve(&self, journal: &mut Journal) -> Result<()> {
        journal.forget_reserve();
        let bytes = self.state.borrow().tree.checkpoint_bytes;
        self.reserve(journal, bytes).await?;
        let data_bytes = RENEWAL_BYTES_MIN.max(RENEWAL_FACTOR * journal.reserved_bytes());
        self.state.borrow_mut().reserve.data_bytes_left = data_bytes;
        Ok(())
    }
}
