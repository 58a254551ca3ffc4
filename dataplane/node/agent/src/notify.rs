//! Doorbell of a task, such as the reconciler.

use std::cell::{Cell, RefCell};
use std::task::{Context, Poll, Waker};

/// Wakes the one task that waits. A ring is remembered until that task polls.
#[derive(Debug, Default)]
pub(crate) struct Notify {
    rung: Cell<bool>,
    waiting: RefCell<Option<Waker>>,
}

impl Notify {
    /// Wakes the waiting task, or the next one that waits.
    pub(crate) fn ring(&self) {
        self.rung.set(true);
        if let Some(waker) = self.waiting.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Consumes a ring. Returns false if there was none.
    pub(crate) fn take_ring(&self) -> bool {
        self.rung.take()
    }

    /// Waits for a ring.
    pub(crate) async fn wait(&self) {
        std::future::poll_fn(|context| self.poll(context)).await;
    }

    /// Ready if it was rung since the last poll.
    pub(crate) fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.take_ring() {
            return Poll::Ready(());
        }
        *self.waiting.borrow_mut() = Some(context.waker().clone());
        Poll::Pending
    }
}
