//! Order of overlapping writes across a volume's controllers and sessions.
//!
//! A host may give up a connection unnoticed and repeat its writes on another. The originals must not leave
//! their throttle after the repeats, or they would overwrite newer data.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

use basalt_clock::planted;

/// Queues that a host gives up together. Their writes need no order among themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Queue(u64),
    Controller(usize),
}

/// Blocks that a write changes: the first, and the one after the last.
pub(super) type Blocks = (u64, u64);

type Writes = BTreeMap<Source, BTreeMap<u64, Blocks>>;

/// Waiting writes of one volume, by source and ticket. The lock is taken only while there are any.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct WriteOrder {
    has_writes: AtomicBool,
    tickets: AtomicU64,
    writes: Mutex<Writes>,
}

impl WriteOrder {
    /// Returns a number above all earlier ones.
    pub(super) fn next_ticket(&self) -> u64 {
        self.tickets.fetch_add(1, Relaxed)
    }

    /// Adds a write, and returns its ticket.
    pub(super) fn insert(&self, source: Source, blocks: Blocks) -> u64 {
        let mut writes = self.lock();
        let ticket = self.next_ticket();
        writes.entry(source).or_default().insert(ticket, blocks);
        self.has_writes.store(true, Release);
        ticket
    }

    pub(super) fn remove(&self, source: Source, ticket: u64) {
        let mut writes = self.lock();
        let Some(own) = writes.get_mut(&source) else { return };
        own.remove(&ticket);
        if own.is_empty() {
            writes.remove(&source);
            self.has_writes.store(!writes.is_empty(), Release);
        }
    }

    /// True if another source has a write with a lower ticket that overlaps `blocks`.
    #[inline]
    pub(super) fn holds(&self, source: Source, ticket: u64, blocks: Blocks) -> bool {
        self.has_writes.load(Acquire) && self.has_overlap(source, ticket, blocks)
    }

    #[cold]
    fn has_overlap(&self, source: Source, ticket: u64, (start, end): Blocks) -> bool {
        let writes = self.lock();
        let others = writes.iter().filter(|(other, _)| **other != source);
        let mut older = others.flat_map(|(_, writes)| writes.range(..ticket));
        older.any(|(_, other)| start.max(other.0) < end.min(other.1)) && !planted!("limit-write-overtakes")
    }

    fn lock(&self) -> MutexGuard<'_, Writes> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
