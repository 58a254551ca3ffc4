//! Exclusive locks on ranges of keys, for the tasks of one reactor. Overlapping ones are granted in order.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::task::{Poll, Waker};

#[derive(Default)]
pub(crate) struct RangeLocks(RefCell<State>);

#[derive(Default)]
struct State {
    /// Ends of the locked ranges, by their starts.
    held: BTreeMap<u64, u64>,
    /// Waiters by their tickets.
    waiting: BTreeMap<u64, (Range<u64>, Waker)>,
    tickets: u64,
}

/// A lock, or a place in the queue for it.
pub(crate) struct Guard<'a> {
    locks: &'a RangeLocks,
    keys: Range<u64>,
    ticket: u64,
}

impl RangeLocks {
    pub(crate) async fn lock(&self, keys: Range<u64>) -> Guard<'_> {
        assert!(!keys.is_empty(), "an empty range locks nothing");
        self.0.borrow_mut().tickets += 1;
        let guard = Guard { locks: self, keys: keys.clone(), ticket: self.0.borrow().tickets };
        poll_fn(|context| {
            let State { held, waiting, .. } = &mut *self.0.borrow_mut();
            if held.range(..keys.end).next_back().is_some_and(|(_, end)| *end > keys.start)
                || waiting.range(..guard.ticket).any(|(_, (earlier, _))| guard.overlaps(earlier))
            {
                waiting.insert(guard.ticket, (keys.clone(), context.waker().clone()));
                return Poll::Pending;
            }
            waiting.remove(&guard.ticket);
            held.insert(keys.start, keys.end);
            Poll::Ready(())
        })
        .await;
        guard
    }
}

impl Guard<'_> {
    fn overlaps(&self, keys: &Range<u64>) -> bool {
        keys.start < self.keys.end && self.keys.start < keys.end
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let State { held, waiting, .. } = &mut *self.locks.0.borrow_mut();
        if waiting.remove(&self.ticket).is_none() {
            held.remove(&self.keys.start);
        }
        waiting.values().filter(|(keys, _)| self.overlaps(keys)).for_each(|(_, waker)| waker.wake_by_ref());
    }
}
