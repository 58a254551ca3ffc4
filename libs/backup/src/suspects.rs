//! Suspects: the part of a history in which a verification has found damage.
//!
//! They are only a hint. A job reads the suspect items again before it takes one for damaged, so the hint may
//! be too wide, or out of date.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Most ranges of a set. Beyond that, the two closest are joined.
const RANGES_MAX: usize = 128;

/// Places and origins of damaged items.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Suspects {
    pub(crate) chunks: Ranges,
    /// Runs that wrote the items. A chunk that was sent again is of another run, and needs no further read.
    pub(crate) runs: Ranges,
}

/// Bounded superset of some numbers. Its ranges ascend, and do not touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Range<u64>>")]
pub(crate) struct Ranges(Vec<Range<u64>>);

impl Suspects {
    /// Makes all items suspect that reach the chunk `first` or a later one.
    pub(crate) fn all_from(first: u64) -> Self {
        let mut all = Self::default();
        all.chunks.insert(first..u64::MAX);
        all.runs.insert(0..u64::MAX);
        all
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.first().is_none()
    }
}

impl Ranges {
    pub(crate) fn insert(&mut self, new: Range<u64>) {
        let from = self.0.partition_point(|it| it.end < new.start);
        let to = self.0.partition_point(|it| it.start <= new.end);
        let joined = self.0.drain(from..to).fold(new, |all, it| all.start.min(it.start)..all.end.max(it.end));
        self.0.insert(from, joined);
        if self.0.len() > RANGES_MAX
            && let Some(at) = (1..self.0.len()).min_by_key(|at| self.0[*at].start - self.0[at - 1].end)
        {
            self.0[at - 1].end = self.0.remove(at).end;
        }
    }

    pub(crate) fn first(&self) -> Option<u64> {
        self.0.first().map(|range| range.start)
    }

    pub(crate) fn overlaps(&self, range: Range<u64>) -> bool {
        self.next_from(range.start).is_some_and(|it| it.start < range.end)
    }

    pub(crate) fn covers(&self, range: Range<u64>) -> bool {
        self.next_from(range.start).is_some_and(|it| it.start <= range.start && range.end <= it.end)
    }

    fn next_from(&self, number: u64) -> Option<&Range<u64>> {
        self.0.get(self.0.partition_point(|it| it.end <= number))
    }
}

impl From<Vec<Range<u64>>> for Ranges {
    fn from(stored: Vec<Range<u64>>) -> Self {
        let mut ranges = Self::default();
        stored.into_iter().filter(|range| !range.is_empty()).for_each(|range| ranges.insert(range));
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_set_joins_its_closest_ranges_and_loses_none() {
        let all = Vec::from_iter((0..300).rev().map(|it| it * it..it * it + 2));
        let ranges = Ranges::from(all.clone());
        assert_eq!(ranges.0.len(), RANGES_MAX);
        assert!(!ranges.overlaps(all[1].end..all[0].start) && !ranges.covers(all[1].start..all[0].end));
        assert!(all.into_iter().all(|range| ranges.covers(range)));
    }
}
