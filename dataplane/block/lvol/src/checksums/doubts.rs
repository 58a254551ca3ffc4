//! Pages of a replica whose intent the import has dropped. Such a write never ended, or it was acknowledged
//! and its data has rotted. So the older content that the page has must not outvote other replicas.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use basalt_replica_wire::PageCheck;

/// Pages by their number in the volume. Only scrubs and repairs look here, and no request of a host.
#[derive(Debug, Default)]
pub(crate) struct Doubts(Mutex<BTreeSet<u64>>);

impl Doubts {
    pub(crate) fn add(&self, pages: impl Iterator<Item = u64>) {
        self.pages().extend(pages);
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

    /// Ends the doubts about pages.
    pub(crate) fn end(&self, pages: Range<u64>, is_settled: impl Fn(u64) -> bool) {
        self.pages().extract_if(pages, |page| is_settled(*page)).for_each(drop);
    }

    fn pages(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
