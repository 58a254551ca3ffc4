//! Entries of neighbouring units in memory: a word for each CRC, and one for all their states and locks.
//!
//! Only the holder of a unit's lock changes its entry, but anybody reads it. So a CRC is stored before the
//! state that trusts it, and after one that does not. No reader then trusts a CRC that the unit never had.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use crate::layout::checksums::Entry;

pub(super) const GROUP_ENTRIES: usize = 6;

// Bits of one unit in the word of states.
const STATE: u32 = 0b111;
const LOCKED: u32 = 1 << 3;
/// A task waits for the lock. Newcomers leave it to that one.
const WANTED: u32 = 1 << 4;
const UNIT_BITS: usize = 5;

#[derive(Default)]
pub(super) struct EntryGroup {
    states: AtomicU32,
    /// One whose entry has no CRC keeps its last value.
    crcs: [AtomicU32; GROUP_ENTRIES],
}

/// Place of one unit in its group.
#[derive(Clone, Copy)]
pub(super) struct EntryCell<'a> {
    states: &'a AtomicU32,
    crc: &'a AtomicU32,
    shift: usize,
}

impl EntryGroup {
    pub(super) fn cell(&self, nth: usize) -> EntryCell<'_> {
        EntryCell { states: &self.states, crc: &self.crcs[nth], shift: nth * UNIT_BITS }
    }

    /// Replaces the entries of a group that nobody uses.
    pub(super) fn fill(&self, entries: &[Entry]) {
        let mut states = 0;
        for (nth, (crc, entry)) in self.crcs.iter().zip(entries).enumerate() {
            crc.store(entry.crc().unwrap_or(0), Relaxed);
            states |= entry.state() << (nth * UNIT_BITS);
        }
        self.states.store(states, Relaxed);
    }
}

impl EntryCell<'_> {
    fn state(self) -> u32 {
        self.states.load(SeqCst) >> self.shift & STATE
    }

    #[inline]
    pub(super) fn get(self) -> Entry {
        loop {
            let (state, crc) = (self.state(), self.crc.load(SeqCst));
            if self.state() == state {
                return Entry::from_parts(state, crc);
            }
        }
    }

    /// Replaces the entry. The caller holds the lock.
    #[inline]
    pub(super) fn set(self, entry: Entry) {
        let store_crc = || entry.crc().into_iter().for_each(|crc| self.crc.store(crc, SeqCst));
        if entry.is_trusted() {
            store_crc();
        }
        let difference = self.state() ^ entry.state();
        if difference != 0 {
            self.states.fetch_xor(difference << self.shift, SeqCst);
        }
        if !entry.is_trusted() {
            store_crc();
        }
    }

    /// Takes the lock. False if it is taken, or is wanted by another and the caller has not waited.
    #[inline]
    pub(super) fn try_lock(self, has_waited: bool) -> bool {
        let [locked, wanted] = [LOCKED, WANTED].map(|bit| bit << self.shift);
        let busy = if has_waited { locked } else { locked | wanted };
        let lock = |word| (word & busy == 0).then_some(word & !wanted | locked);
        self.states.fetch_update(SeqCst, SeqCst, lock).is_ok()
    }

    pub(super) fn want(self) {
        self.states.fetch_or(WANTED << self.shift, SeqCst);
    }

    #[inline]
    pub(super) fn unlock(self) {
        self.states.fetch_and(!(LOCKED << self.shift), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unit_keeps_its_own_entry_and_lock() {
        let whole = Entry::trusted(u32::MAX);
        let entries =
            [whole, whole.doubted(), whole.with_bad(true), Entry::UNKNOWN.with_bad(true), Entry::UNKNOWN];
        let group = EntryGroup::default();
        for nth in 0..GROUP_ENTRIES {
            group.fill(&[Entry::trusted(7); GROUP_ENTRIES]);
            let (cell, others) = (group.cell(nth), || (0..GROUP_ENTRIES).filter(move |other| *other != nth));
            assert!(cell.try_lock(false) && !cell.try_lock(true));
            cell.want();
            for entry in entries {
                cell.set(entry);
                assert_eq!(cell.get(), entry);
                assert!(others().all(|other| group.cell(other).get() == Entry::trusted(7)));
            }
            cell.unlock();
            assert!(others().all(|other| group.cell(other).try_lock(false)));
            assert!(!cell.try_lock(false) && cell.try_lock(true));
        }
    }

    #[test]
    fn a_reader_never_trusts_a_crc_that_was_not_trusted() {
        let group = EntryGroup::default();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for crc in 1..200_000 {
                    group.cell(0).set(if crc % 2 == 0 { Entry::UNKNOWN } else { Entry::trusted(crc) });
                }
            });
            while !writer.is_finished() {
                let entry = group.cell(0).get();
                assert!(entry == Entry::UNKNOWN || entry.crc().is_some_and(|crc| crc % 2 == 1), "{entry:?}");
            }
        });
    }
}
