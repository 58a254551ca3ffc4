//! Semaphore with priorities, which limits the background work of a node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use basalt_clock::Instant;
use basalt_ids::VolumeId;

/// Priority of a waiter, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Work that somebody waits for.
    High,
    /// Routine work.
    Normal,
    /// Work that may take long.
    Low,
}

/// Rank of a waiter: by priority, then by the time since which it waits.
type Rank = (Priority, Instant, VolumeId);

/// Semaphore. Each volume waits at most once at a time.
pub struct Slots {
    free: Cell<usize>,
    waiting: RefCell<BTreeMap<Rank, Waker>>,
}

/// Slot, or a place in the queue for one. Dropping it lets the next waiter in.
pub struct Slot<'a> {
    slots: &'a Slots,
    rank: Rank,
    is_held: bool,
}

impl Slots {
    /// Semaphore with `count` slots.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self { free: Cell::new(count), waiting: RefCell::default() }
    }

    /// Waits for a slot. The future may be dropped.
    pub async fn acquire(&self, rank: Rank) -> Slot<'_> {
        let mut slot = Slot { slots: self, rank, is_held: false };
        poll_fn(|context| {
            self.waiting.borrow_mut().insert(rank, context.waker().clone());
            if self.free.get() > 0 && self.first() == Some(rank) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        self.free.update(|free| free - 1);
        slot.is_held = true;
        self.dequeue(rank);
        slot
    }

    fn first(&self) -> Option<Rank> {
        self.waiting.borrow().keys().next().copied()
    }

    fn dequeue(&self, rank: Rank) {
        let mut waiting = self.waiting.borrow_mut();
        waiting.remove(&rank);
        if let Some(next) = waiting.values().next() {
            next.wake_by_ref();
        }
    }
}

impl Slot<'_> {
    /// True if the holder should make way for a waiter with a high priority.
    #[must_use]
    pub fn is_preempted(&self) -> bool {
        self.rank.0 != Priority::High && matches!(self.slots.first(), Some((Priority::High, ..)))
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots.free.update(|free| free + usize::from(self.is_held));
        self.slots.dequeue(self.rank);
    }
}
