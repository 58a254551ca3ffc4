//! Semaphore with priorities, which limits the background work of a node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use basalt_clock::Instant;
use basalt_ids::VolumeId;

use crate::notify::Notify;

/// Priority of a waiter, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    High,
    Normal,
    Low,
}

/// Rank of a waiter: by priority, then by the time since which it waits.
type Rank = (Priority, Instant, VolumeId);

/// Semaphore. Each volume waits at most once at a time.
pub(super) struct Slots {
    free: Cell<usize>,
    waiting: RefCell<BTreeMap<Rank, Rc<Notify>>>,
}

/// Slot, or a place in the queue for one. Dropping it lets the next waiter in.
pub(super) struct Slot<'a> {
    slots: &'a Slots,
    rank: Rank,
    is_held: bool,
}

impl Slots {
    pub(super) fn new(count: usize) -> Self {
        Self { free: Cell::new(count), waiting: RefCell::default() }
    }

    /// Waits for a slot. The future may be dropped.
    pub(super) async fn acquire(&self, rank: Rank) -> Slot<'_> {
        let (mut slot, doorbell) = (Slot { slots: self, rank, is_held: false }, Rc::<Notify>::default());
        self.waiting.borrow_mut().insert(rank, Rc::clone(&doorbell));
        while self.free.get() == 0 || self.first() != Some(rank) {
            doorbell.wait().await;
        }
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
            next.ring();
        }
    }
}

impl Slot<'_> {
    /// True if the holder should make way for a waiter with a high priority.
    pub(super) fn is_preempted(&self) -> bool {
        self.rank.0 != Priority::High && matches!(self.slots.first(), Some((Priority::High, ..)))
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots.free.update(|free| free + usize::from(self.is_held));
        self.slots.dequeue(self.rank);
    }
}
