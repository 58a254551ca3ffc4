//! Deferred frees: chunks without references that must not be reused yet.
//!
//! A chunk waits for two things. The map change that freed it must be durable, or a power failure would
//! bring the old reference back. And its grace period must be over, as a request that began earlier may still
//! touch it.

use std::collections::VecDeque;

use crate::grace_period::GracePeriods;
use crate::layout::ChunkSet;

/// Entries for which an empty queue keeps room. The room that a deletion needs beyond that is given back.
const ENTRIES_KEPT_MAX: usize = 1024;

/// Queue of freed chunks, in the order in which they were freed.
#[derive(Debug, Default)]
pub(crate) struct DeferredFrees {
    queue: VecDeque<Freed>,
    chunks: u64,
}

#[derive(Clone, Copy, Debug)]
struct Freed {
    set: ChunkSet,
    /// Grace period that must be over.
    period: u64,
    /// Map change that must be durable.
    change: u64,
}

impl DeferredFrees {
    /// Adds chunks that a map change has freed.
    pub(crate) fn push(&mut self, sets: Vec<ChunkSet>, period: u64, change: u64) {
        self.chunks += sets.iter().map(|set| set.count()).sum::<u64>();
        self.queue.extend(sets.into_iter().map(|set| Freed { set, period, change }));
    }

    /// Takes the chunks that may be reused. `durable` is the last durable map change.
    pub(crate) fn take(&mut self, periods: &GracePeriods, durable: u64) -> Vec<ChunkSet> {
        let mut ready = Vec::new();
        while let Some(freed) = self.queue.front() {
            if freed.change > durable || !periods.is_over(freed.period) {
                break;
            }
            self.chunks -= freed.set.count();
            ready.push(freed.set);
            self.queue.pop_front();
        }
        if self.queue.is_empty() {
            self.queue.shrink_to(ENTRIES_KEPT_MAX);
        }
        ready
    }

    /// Takes chunks out of the queue, because a map names them again.
    pub(crate) fn withdraw(&mut self, set: ChunkSet) {
        for freed in self.queue.iter_mut().filter(|freed| freed.set.extent == set.extent) {
            self.chunks -= u64::from((freed.set.chunks & set.chunks).count_ones());
            freed.set.chunks &= !set.chunks;
        }
        self.queue.retain(|freed| freed.set.chunks != 0);
    }

    /// Map change that freed the first chunk.
    pub(crate) fn first_change(&self) -> Option<u64> {
        self.queue.front().map(|freed| freed.change)
    }

    /// Map change that freed the last chunk; 0 if the queue is empty.
    pub(crate) fn last_change(&self) -> u64 {
        self.queue.back().map_or(0, |freed| freed.change)
    }

    /// Number of chunks in the queue.
    pub(crate) fn len(&self) -> u64 {
        self.chunks
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn an_extent_waits_for_requests_and_for_the_disk() {
        let periods = Arc::new(GracePeriods::default());
        let mut in_flight = periods.register();
        let mut frees = DeferredFrees::default();
        let begun = in_flight.begin();
        let address = ChunkSet::whole(crate::layout::ExtentAddress::new(0, 3).unwrap());
        frees.push(vec![address], periods.start(), 7);
        assert_eq!(frees.take(&periods, 7), []);
        in_flight.end(begun);
        assert_eq!(frees.take(&periods, 6), []);
        assert_eq!(frees.take(&periods, 7), [address]);
        assert_eq!(frees.len(), 0);
    }

    #[test]
    fn the_queue_gives_back_the_room_of_a_deletion() {
        let (periods, mut frees) = (GracePeriods::default(), DeferredFrees::default());
        let set = ChunkSet::whole(crate::layout::ExtentAddress::new(0, 3).unwrap());
        frees.push(vec![set; 10 * ENTRIES_KEPT_MAX], periods.start(), 7);
        assert_eq!(frees.take(&periods, 7).len(), 10 * ENTRIES_KEPT_MAX);
        assert!(frees.queue.capacity() <= ENTRIES_KEPT_MAX);
    }
}
