//! Group commit: one task writes, and its write serves all tasks that wait.
//!
//! A fair lock would be handed from waiter to waiter, each with one change in its journal group. Here all
//! waiters wake when the lock is released, and check whether the write has covered their change.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Lock of one reactor. Waiters are woken together.
#[derive(Debug, Default)]
pub(crate) struct GroupCommitLock {
    locked: Cell<bool>,
    /// Number of tasks waiting in [`Self::lock`]. They have priority over [`Self::try_lock`].
    priority_waiters: Cell<usize>,
    releases: Cell<u64>,
    wakers: RefCell<Vec<Waker>>,
}

/// Held lock. Dropping it releases the lock and wakes all waiters.
#[derive(Debug)]
pub(crate) struct GroupCommitGuard<'a>(&'a GroupCommitLock);

/// Guard that keeps a task counted in [`GroupCommitLock::priority_waiters`].
struct PriorityWaiter<'a>(&'a GroupCommitLock);

/// Future that ends with the next release.
struct Released<'a> {
    lock: &'a GroupCommitLock,
    seen: u64,
}

impl GroupCommitLock {
    /// Takes the lock if it is free and no task waits in [`Self::lock`].
    pub(crate) fn try_lock(&self) -> Option<GroupCommitGuard<'_>> {
        (self.priority_waiters.get() == 0).then(|| self.lock_if_free()).flatten()
    }

    /// Takes the lock, ahead of all tasks that use [`Self::try_lock`].
    pub(crate) async fn lock(&self) -> GroupCommitGuard<'_> {
        self.priority_waiters.set(self.priority_waiters.get() + 1);
        let _waiter = PriorityWaiter(self);
        loop {
            if let Some(guard) = self.lock_if_free() {
                return guard;
            }
            self.released().await;
        }
    }

    /// Waits for the next release. Then a task whose [`Self::try_lock`] failed checks its change and tries
    /// again.
    pub(crate) fn released(&self) -> impl Future<Output = ()> + '_ {
        Released { lock: self, seen: self.releases.get() }
    }

    fn lock_if_free(&self) -> Option<GroupCommitGuard<'_>> {
        (!self.locked.replace(true)).then(|| GroupCommitGuard(self))
    }

    fn wake_all(&self) {
        self.releases.set(self.releases.get() + 1);
        self.wakers.borrow_mut().drain(..).for_each(Waker::wake);
    }
}

impl Drop for GroupCommitGuard<'_> {
    fn drop(&mut self) {
        self.0.locked.set(false);
        self.0.wake_all();
    }
}

impl Drop for PriorityWaiter<'_> {
    fn drop(&mut self) {
        self.0.priority_waiters.set(self.0.priority_waiters.get() - 1);
        // A waiter that gives up while the lock is free lets the others try.
        if !self.0.locked.get() {
            self.0.wake_all();
        }
    }
}

impl Future for Released<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.lock.releases.get() != self.seen {
            return Poll::Ready(());
        }
        self.lock.wakers.borrow_mut().push(context.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_release_wakes_all_and_the_priority_waiter_is_next() {
        let lock = GroupCommitLock::default();
        let guard = lock.try_lock().unwrap();
        assert!(lock.try_lock().is_none());
        let (mut first, mut second) = (Box::pin(lock.released()), Box::pin(lock.released()));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        let mut priority = Box::pin(lock.lock());
        assert!(priority.as_mut().now_or_never().is_none());
        drop(guard);
        assert!(first.now_or_never().is_some() && second.now_or_never().is_some());
        assert!(lock.try_lock().is_none(), "a priority waiter is next");
        let guard = priority.now_or_never().unwrap();
        let mut third = Box::pin(lock.released());
        assert!(third.as_mut().now_or_never().is_none());
        drop(guard);
        assert!(third.now_or_never().is_some());
        assert!(lock.try_lock().is_some());
    }

    #[test]
    fn a_priority_waiter_that_gives_up_lets_the_others_try() {
        let lock = GroupCommitLock::default();
        let guard = lock.try_lock().unwrap();
        let mut priority = Box::pin(lock.lock());
        assert!(priority.as_mut().now_or_never().is_none());
        drop(guard);
        let mut waits = Box::pin(lock.released());
        assert!(lock.try_lock().is_none() && waits.as_mut().now_or_never().is_none());
        drop(priority);
        assert!(waits.now_or_never().is_some() && lock.try_lock().is_some());
    }
}
