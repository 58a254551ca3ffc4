//! Writes of one reactor that share the next sync of a disk.
//!
//! The first write that ends closes the batch, and the sync begins when all writes that were under way then
//! have ended. So a write and its journal record take one sync, although they never end at the same moment.
//! Later writes join if they end in time, and never delay it.

/// Batches of one disk.
#[derive(Debug, Default)]
pub(super) struct SyncBatch {
    /// Number of the batch that new writes enter.
    number: u64,
    /// Its writes that are under way.
    entered: usize,
    /// Writes under way of the batch before.
    awaited: usize,
    /// Head of the list of writes that have ended and need a sync.
    unsynced: Option<usize>,
}

impl SyncBatch {
    /// Counts a write that begins, and returns its batch.
    pub(super) fn enter(&mut self) -> u64 {
        self.entered += 1;
        self.number
    }

    /// Counts the end of a write, with or without success.
    pub(super) fn leave(&mut self, batch: u64) {
        if batch != self.number {
            self.awaited -= 1;
            return;
        }
        self.entered -= 1;
        if self.awaited == 0 && self.unsynced.is_none() {
            (self.number, self.awaited) = (self.number + 1, std::mem::take(&mut self.entered));
        }
    }

    /// Puts a write that has left at the head of the list, and returns the former head.
    pub(super) fn push(&mut self, key: usize) -> Option<usize> {
        self.unsynced.replace(key)
    }

    /// Returns the head of the list, whose sync will never begin.
    pub(super) fn into_list(self) -> Option<usize> {
        self.unsynced
    }

    /// Takes the list if its sync is due.
    pub(super) fn take_due(&mut self) -> Option<usize> {
        self.unsynced.take_if(|_| self.awaited == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_waits_for_the_writes_that_were_under_way_and_for_no_later_one() {
        let mut batch = SyncBatch::default();
        let [data, record, failed] = [(); 3].map(|()| batch.enter());
        batch.leave(data);
        assert_eq!((batch.push(1), batch.take_due()), (None, None));
        let [fast, slow] = [(); 2].map(|()| batch.enter());
        batch.leave(fast);
        assert_eq!((batch.push(2), batch.take_due()), (Some(1), None));
        batch.leave(record);
        assert_eq!((batch.push(3), batch.take_due()), (Some(2), None));
        batch.leave(failed);
        assert_eq!([batch.take_due(), batch.take_due()], [Some(3), None]);
        batch.leave(slow);
        assert_eq!((batch.push(4), batch.take_due()), (None, Some(4)));
    }
}
