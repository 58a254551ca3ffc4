//! Pages of a replica whose intent the import has dropped. Such a write never ended, or it was acknowledged
//! and its data has rotted. So the older content that the page has must not outvote other replicas.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use basalt_replica_wire::{PageCheck, Suspects};

use crate::layout::UNIT_BYTES;

/// Pages by their number in the volume. Only scrubs and repairs look here, and no request of a host.
#[derive(Debug, Default)]
pub(crate) struct Doubts(Mutex<BTreeSet<u64>>);

impl Doubts {
    pub(crate) fn add(&self, pages: impl Iterator<Item = u64>) {
        self.pages().extend(pages);
    }

    pub(crate) fn count(&self) -> u64 {
        self.pages().len() as u64
    }

    /// Reports the doubted pages among those from `first` on as unverified.
    pub(crate) fn apply(&self, first: u64, checks: &mut [PageCheck]) {
        for page in self.pages().range(first..first + checks.len() as u64) {
            let check = &mut checks[super::length(page - first)];
            if let PageCheck::Verified(crc) = *check {
                *check = PageCheck::Unverified(crc);
            }
        }
    }

    /// Adds the doubted pages to the suspects that a search from an offset has found.
    pub(crate) fn merge_into(&self, from: u64, suspects: &mut Suspects) {
        let mut all = std::mem::take(&mut suspects.ranges);
        let searched = from.div_ceil(UNIT_BYTES)..suspects.next.max(from).div_ceil(UNIT_BYTES);
        all.extend(self.pages().range(searched).map(|page| page * UNIT_BYTES..(page + 1) * UNIT_BYTES));
        all.sort_by_key(|range| range.start);
        for range in all {
            let is_full = suspects.ranges.len() == Suspects::RANGES_MAX;
            match suspects.ranges.last_mut() {
                Some(last) if range.start < last.end => last.end = last.end.max(range.end),
                _ if is_full => return suspects.next = range.start,
                _ => suspects.ranges.push(range),
            }
        }
    }

    /// Ends the doubts about the pages from `first` on that were adopted with a checksum.
    pub(crate) fn end(&self, first: u64, crcs: &[Option<u32>]) {
        let is_adopted = |page: &u64| crcs[super::length(page - first)].is_some();
        self.pages().extract_if(first..first + crcs.len() as u64, is_adopted).for_each(drop);
    }

    fn pages(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
