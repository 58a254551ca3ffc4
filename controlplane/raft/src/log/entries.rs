//! The log's entries in memory. The log grows by the size of a snapshot before it is cut, so only its newest
//! entries stay whole. Of an older one, the term and the place in its segment stay.

use super::entry_bytes;
use raft::eraftpb::Entry;
use std::collections::VecDeque;

/// Place of an entry's record on the disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    /// Sequence number of the segment.
    pub(super) sequence: u64,
    pub(super) offset: u64,
    pub(super) length: usize,
}

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) term: u64,
    /// `None` until the entry is written.
    pub(super) place: Option<Place>,
    /// `None` once the entry is evicted.
    pub(super) entry: Option<Box<Entry>>,
}

/// Entries with consecutive indexes.
#[derive(Debug, Default)]
pub(super) struct Entries {
    /// Index and term of the entry before the first one.
    before: (u64, u64),
    slots: VecDeque<Slot>,
    /// Index up to which entries are evicted.
    evicted: u64,
    /// Size of the entries that are not evicted.
    held_bytes: u64,
}

impl Entries {
    pub(super) fn after(before: (u64, u64)) -> Self {
        Self { before, ..Self::default() }
    }

    /// Index and term of the entry before the first one.
    pub(super) fn before(&self) -> (u64, u64) {
        self.before
    }

    /// Index and term of the last entry.
    pub(super) fn last(&self) -> (u64, u64) {
        self.slots.back().map_or(self.before, |slot| (self.before.0 + self.slots.len() as u64, slot.term))
    }

    pub(super) fn get(&self, index: u64) -> Option<&Slot> {
        self.slots.get(self.position(index)?)
    }

    /// Returns the entries that are not evicted.
    pub(super) fn held(&self) -> impl Iterator<Item = &Entry> {
        self.slots.iter().filter_map(|slot| slot.entry.as_deref())
    }

    /// Appends an entry. Those at or above its index are replaced.
    pub(super) fn push(&mut self, entry: Entry, place: Option<Place>) {
        let keep = self.position(entry.index).filter(|keep| *keep <= self.slots.len());
        let keep = keep.unwrap_or_else(|| panic!("a hole in the log at {}", entry.index));
        self.held_bytes -= self.slots.drain(keep..).map(|slot| slot.bytes()).sum::<u64>();
        self.held_bytes += entry_bytes(&entry.data);
        self.slots.push_back(Slot { term: entry.term, place, entry: Some(Box::new(entry)) });
    }

    /// Notes where an entry was written. If it was replaced since, its successor is written later.
    pub(super) fn set_place(&mut self, index: u64, place: Place) {
        if let Some(slot) = self.position(index).and_then(|position| self.slots.get_mut(position)) {
            slot.place = Some(place);
        }
    }

    /// Evicts the oldest entries up to `applied`, until the others have at most `bytes_max`.
    pub(super) fn evict(&mut self, applied: u64, bytes_max: u64) {
        self.evicted = self.evicted.max(self.before.0);
        while self.held_bytes > bytes_max
            && self.evicted < applied
            && let Some(slot) = self.position(self.evicted + 1).and_then(|at| self.slots.get_mut(at))
            && slot.place.is_some()
        {
            self.held_bytes -= slot.bytes();
            slot.entry = None;
            self.evicted += 1;
        }
    }

    /// Drops the entries up to `index`.
    pub(super) fn compact(&mut self, index: u64) {
        while self.before.0 < index
            && let Some(slot) = self.slots.pop_front()
        {
            self.held_bytes -= slot.bytes();
            self.before = (self.before.0 + 1, slot.term);
        }
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.before.0 + 1)?).ok()
    }
}

impl Slot {
    fn bytes(&self) -> u64 {
        self.entry.as_ref().map_or(0, |entry| entry_bytes(&entry.data))
    }
}
