//! Fair reader-writer lock for the tasks of one reactor.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use basalt_reactor::Signal;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

#[derive(Default)]
pub(crate) struct FileLock {
    /// Tickets of holders and waiters, in the order of arrival.
    queue: RefCell<VecDeque<(u64, Access)>>,
    tickets: Cell<u64>,
    released: Signal,
}

/// A lock, or a ticket in the queue for it.
pub(crate) struct Guard<'a>(&'a FileLock, u64);

impl FileLock {
    pub(crate) async fn acquire(&self, access: Access) -> Guard<'_> {
        let ticket = self.tickets.replace(self.tickets.get() + 1);
        self.queue.borrow_mut().push_back((ticket, access));
        let guard = Guard(self, ticket);
        let shares = |other: &(u64, Access)| access == Access::Read && other.1 == Access::Read;
        self.released
            .until(|| self.queue.borrow().iter().take_while(|other| other.0 < ticket).all(shares))
            .await;
        guard
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.queue.borrow_mut().retain(|(ticket, _)| *ticket != self.1);
        self.0.released.notify();
    }
}
