//! Progress of checkpoints: the state on disk, the changes that wait for the next one, and what a failed one
//! has left. [`crate::pool::checkpoint`] writes them.

use std::rc::Rc;

use crate::layout::{DiskGeometry, Superblock};
use crate::pool::checkpoint::{Checkpoint, DurableState};
use crate::pool::page_encoder::PageBytes;

pub(crate) struct Checkpoints {
    superblock: Superblock,
    /// Last durable checkpoint. Holds its pages.
    on_disk: Rc<DurableState>,
    /// Number of the last change that needs a checkpoint.
    requested: u64,
    /// Number of the last one that is durable.
    durable: u64,
    /// Checkpoint whose write failed.
    unfinished: Option<Checkpoint>,
    /// Encoded pages of a checkpoint that ran out of metadata space.
    leftover_pages: PageBytes,
}

impl Checkpoints {
    pub(crate) fn new(superblock: Superblock) -> Self {
        let (on_disk, leftover_pages) = Default::default();
        Self { superblock, on_disk, requested: 0, durable: 0, unfinished: None, leftover_pages }
    }

    /// Superblock of the lead as it was written last, with the geometry of the next one.
    pub(crate) fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Number of the last durable checkpoint.
    pub(crate) fn last(&self) -> u64 {
        self.superblock.sequence
    }

    pub(crate) fn on_disk(&self) -> &Rc<DurableState> {
        &self.on_disk
    }

    /// Sets the lead's geometry for later checkpoints.
    pub(crate) fn grow_lead(&mut self, geometry: DiskGeometry) {
        self.superblock.geometry = geometry;
    }

    /// Sets the ro-compat bit of the checksum log for later checkpoints.
    pub(crate) fn log_checksums(&mut self) {
        self.superblock.logs_checksums = true;
    }

    /// Counts a change that needs a checkpoint, and returns its number.
    pub(crate) fn request(&mut self) -> u64 {
        self.requested += 1;
        self.requested
    }

    /// Number of the last change. A checkpoint that is captured now has it.
    pub(crate) fn requested(&self) -> u64 {
        self.requested
    }

    pub(crate) fn is_durable(&self, change: u64) -> bool {
        change <= self.durable
    }

    /// Returns whether no change waits for a checkpoint.
    pub(crate) fn is_current(&self) -> bool {
        self.is_durable(self.requested)
    }

    /// Notes a durable checkpoint with the changes up to `change`. Pages that only the one before names are
    /// free then.
    pub(crate) fn note_durable(&mut self, superblock: Superblock, change: u64, state: DurableState) {
        // These may have changed since the capture.
        let Superblock { geometry, logs_checksums, .. } = self.superblock;
        self.superblock = Superblock { geometry, logs_checksums, ..superblock };
        self.durable = self.durable.max(change);
        self.on_disk = Rc::new(state);
    }

    /// Keeps a checkpoint whose write failed. It must be repeated before any other.
    pub(crate) fn keep_unfinished(&mut self, checkpoint: Checkpoint) {
        assert!(self.unfinished.replace(checkpoint).is_none(), "no checkpoint overtakes a failed one");
    }

    pub(crate) fn take_unfinished(&mut self) -> Option<Checkpoint> {
        self.unfinished.take()
    }

    /// Keeps pages that nodes already point to, and that were never written. The next checkpoint takes them.
    pub(crate) fn keep_leftover_pages(&mut self, pages: PageBytes) {
        self.leftover_pages = pages;
    }

    pub(crate) fn take_leftover_pages(&mut self) -> PageBytes {
        std::mem::take(&mut self.leftover_pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn imported() -> (Checkpoints, Superblock) {
        let superblock = Superblock::decode(include_bytes!("../../../tests/golden/v1-cache-label.bin"), 0);
        let superblock = superblock.unwrap();
        (Checkpoints::new(superblock.clone()), Superblock { sequence: superblock.sequence + 1, ..superblock })
    }

    #[test]
    fn a_change_after_the_capture_waits_for_the_next_checkpoint() {
        let (mut checkpoints, next) = imported();
        let (early, captured, late) = (checkpoints.request(), checkpoints.requested(), checkpoints.request());
        let before = Rc::downgrade(checkpoints.on_disk());
        checkpoints.note_durable(next.clone(), captured, DurableState::default());
        assert!(checkpoints.is_durable(early) && !checkpoints.is_durable(late) && !checkpoints.is_current());
        assert_eq!((checkpoints.last(), before.strong_count()), (next.sequence, 0));
    }

    #[test]
    fn a_running_checkpoint_does_not_undo_the_growth_of_the_lead() {
        let (mut checkpoints, next) = imported();
        let grown = next.geometry.grown(10 * next.geometry.device_bytes).unwrap();
        checkpoints.grow_lead(grown);
        checkpoints.note_durable(next, 0, DurableState::default());
        assert_eq!(checkpoints.superblock().geometry, grown);
    }
}
