//! Free space as runs of bytes, allocated by best fit. It is not stored: opening derives it from the extents.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[derive(Default)]
pub(crate) struct FreeList {
    /// Ends of the runs, by their starts.
    ends: BTreeMap<u64, u64>,
    /// Length and start of each run.
    by_length: BTreeSet<(u64, u64)>,
    pub(crate) bytes: u64,
}

impl FreeList {
    /// Frees a range, and returns the run that it has become part of.
    pub(crate) fn insert(&mut self, mut range: Range<u64>) -> Range<u64> {
        if let Some((&start, &end)) = self.ends.range(..range.end).next_back() {
            assert!(end <= range.start, "space is freed once");
            if end == range.start {
                self.remove_run(start..end);
                range.start = start;
            }
        }
        if let Some(&end) = self.ends.get(&range.end) {
            self.remove_run(range.end..end);
            range.end = end;
        }
        self.add_run(range.clone());
        range
    }

    /// Takes a range. False if a part of it is not free.
    pub(crate) fn take(&mut self, range: Range<u64>) -> bool {
        let run = self.ends.range(..=range.start).next_back().filter(|(_, end)| **end >= range.end);
        let Some((&start, &end)) = run else { return false };
        self.remove_run(start..end);
        self.add_run(start..range.start);
        self.add_run(range.end..end);
        true
    }

    /// Takes `bytes` in as few runs as possible.
    pub(crate) fn allocate(&mut self, bytes: u64) -> Option<Vec<Range<u64>>> {
        let (remaining, mut runs) = (self.bytes.checked_sub(bytes)?, Vec::new());
        while let missing @ 1.. = self.bytes - remaining {
            let &(length, start) = self.by_length.range((missing, 0)..).next().or(self.by_length.last())?;
            let run = start..start + length.min(missing);
            self.take(run.clone());
            runs.push(run);
        }
        Some(runs)
    }

    pub(crate) fn runs(&self) -> Vec<Range<u64>> {
        self.ends.iter().map(|(&start, &end)| start..end).collect()
    }

    fn add_run(&mut self, Range { start, end }: Range<u64>) {
        if start < end {
            self.ends.insert(start, end);
            self.by_length.insert((end - start, start));
            self.bytes += end - start;
        }
    }

    fn remove_run(&mut self, Range { start, end }: Range<u64>) {
        self.ends.remove(&start);
        self.by_length.remove(&(end - start, start));
        self.bytes -= end - start;
    }
}
