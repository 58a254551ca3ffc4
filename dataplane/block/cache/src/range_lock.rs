//! Exclusive locks on ranges of keys, for the tasks of one reactor.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::task::{Poll, Waker};

/// Locked ranges by their starts, each with its end and its waiters.
#[derive(Default)]
pub(crate) struct RangeLocks(RefCell<BTreeMap<u64, (u64, Vec<Waker>)>>);

pub(crate) struct Guard<'a> {
    locks: &'a RangeLocks,
    start: u64,
}

impl RangeLocks {
    pub(crate) async fn lock(&self, keys: Range<u64>) -> Guard<'_> {
        assert!(!keys.is_empty(), "an empty range locks nothing");
        poll_fn(|context| {
            let mut held = self.0.borrow_mut();
            if let Some((_, (end, waiters))) = held.range_mut(..keys.end).next_back()
                && *end > keys.start
            {
                waiters.push(context.waker().clone());
                return Poll::Pending;
            }
            held.insert(keys.start, (keys.end, Vec::new()));
            Poll::Ready(Guard { locks: self, start: keys.start })
        })
        .await
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let released = self.locks.0.borrow_mut().remove(&self.start);
        released.into_iter().flat_map(|(_, waiters)| waiters).for_each(Waker::wake);
    }
}
