//! Extent allocator: the free extents of a pool's disks. In memory only: an import derives them from the
//! extent maps.

use std::collections::BTreeMap;

#[cfg(test)]
use crate::layout::DamageReason;
use crate::layout::{AllocationBitmap, BitmapSpans, DiskLayout, ExtentAddress};

/// Run of neighbouring extents on one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExtentRun {
    /// Index of the disk in its pool.
    pub(crate) disk: u32,
    /// First extent on that disk.
    pub(crate) first: u64,
    /// Number of extents, never 0.
    pub(crate) extents: u32,
}

impl ExtentRun {
    /// Returns whether an extent directly follows the run.
    fn is_before(self, disk: u32, extent: u64) -> bool {
        self.disk == disk && self.first + u64::from(self.extents) == extent
    }

    /// Addresses of the run's extents.
    pub(crate) fn addresses(self) -> impl Iterator<Item = ExtentAddress> {
        let end = self.first + u64::from(self.extents);
        (self.first..end).filter_map(move |extent| ExtentAddress::new(self.disk as usize, extent))
    }
}

/// Joins extents into runs.
pub(crate) fn runs_of(mut addresses: Vec<ExtentAddress>) -> Vec<ExtentRun> {
    addresses.sort_unstable();
    let mut runs = Vec::new();
    addresses.into_iter().for_each(|address| push_address(&mut runs, address));
    runs
}

/// Sorts runs by disk and offset, and merges adjacent ones.
pub(crate) fn in_order(runs: &[ExtentRun]) -> Vec<ExtentRun> {
    let mut sorted = runs.to_vec();
    sorted.sort_unstable();
    let mut joined: Vec<ExtentRun> = Vec::new();
    for run in sorted {
        match joined.last_mut().filter(|last| last.is_before(run.disk, run.first)) {
            Some(last) if last.extents.checked_add(run.extents).is_some() => last.extents += run.extents,
            _ => joined.push(run),
        }
    }
    joined
}

/// Appends an extent, to the last run if it follows that.
fn push_address(runs: &mut Vec<ExtentRun>, address: ExtentAddress) {
    let disk = u32::try_from(address.disk()).expect("a pool has at most 64 disks");
    match runs.last_mut() {
        Some(run) if run.extents < u32::MAX && run.is_before(disk, address.extent()) => run.extents += 1,
        _ => runs.push(ExtentRun { disk, first: address.extent(), extents: 1 }),
    }
}

/// Free extents of all disks of a pool.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExtentAllocator {
    layout: DiskLayout,
    disks: Vec<FreeExtents>,
    /// Allocated extents in each span of the allocation bitmap.
    allocated: Vec<u32>,
    spans: BitmapSpans,
}

/// Free extents of one disk as runs, first extent to length. Neighbours are always joined.
#[derive(Clone, Debug)]
struct FreeExtents {
    total: u64,
    /// False while the disk is missing or closed: nothing is allocated on it.
    present: bool,
    runs: BTreeMap<u64, u64>,
    free: u64,
}

impl ExtentAllocator {
    /// Returns the allocator of a pool without disks.
    pub(crate) fn new(layout: DiskLayout) -> Self {
        Self { layout, ..Self::default() }
    }

    /// Layout that decides which disk the next extent comes from.
    pub(crate) fn layout(&self) -> DiskLayout {
        self.layout
    }

    /// Adds a disk with `extents` free extents.
    pub(crate) fn add_disk(&mut self, extents: u64, present: bool) {
        let mut runs = BTreeMap::new();
        if extents > 0 {
            runs.insert(0, extents);
        }
        self.disks.push(FreeExtents { total: extents, present, runs, free: extents });
        self.recount_spans();
    }

    /// Sets whether extents of a disk are given out and counted. Returns the former setting.
    pub(crate) fn set_present(&mut self, index: usize, present: bool) -> bool {
        std::mem::replace(&mut self.disks[index].present, present)
    }

    /// Number of the allocated extents of a disk.
    pub(crate) fn allocated_on(&self, index: usize) -> u64 {
        self.disks[index].total - self.disks[index].free
    }

    /// Leaves a disk without extents. None of them may be allocated.
    pub(crate) fn remove_disk(&mut self, index: usize) {
        assert_eq!(self.allocated_on(index), 0, "only an empty disk is removed");
        self.disks[index] = FreeExtents { total: 0, present: false, runs: BTreeMap::new(), free: 0 };
        self.recount_spans();
    }

    /// Counts the allocated extents of each span again, after the spans have changed.
    fn recount_spans(&mut self) {
        self.spans = BitmapSpans::of(&self.extents());
        let mut allocated = vec![0; self.spans.count()];
        for (index, disk) in self.disks.iter().enumerate() {
            for (first, extents) in disk.allocated_runs() {
                let parts = self.spans.parts(index, first, extents);
                parts
                    .for_each(|(span, _, count)| allocated[span] += u32::try_from(count).unwrap_or(u32::MAX));
            }
        }
        self.allocated = allocated;
    }

    /// Number of extents of each disk, present or not.
    pub(crate) fn extents(&self) -> Vec<u64> {
        self.disks.iter().map(|disk| disk.total).collect()
    }

    /// Returns the allocation bitmap for a root whose disks have the given numbers of extents.
    pub(crate) fn allocation_bitmap(&self, extents: &[u64]) -> AllocationBitmap {
        let spans = BitmapSpans::of(extents);
        if spans == self.spans {
            let allocated = (0..self.allocated.len()).filter(|span| self.allocated[*span] > 0);
            return AllocationBitmap::new(spans, allocated);
        }
        // The root lists a new or grown disk before the allocator has it, so the spans differ and must be
        // recomputed.
        let each = self.disks.iter().enumerate();
        let runs = each
            .flat_map(|(index, disk)| disk.allocated_runs().map(move |(first, count)| (index, first, count)));
        let allocated: Vec<usize> = runs
            .flat_map(|(index, first, count)| spans.parts(index, first, count).map(|(span, ..)| span))
            .collect();
        AllocationBitmap::new(spans, allocated.into_iter())
    }

    /// Allocates all free extents that a damaged volume may use, and returns them. Those are the ones that
    /// the bitmap has set, or all of them without a bitmap.
    pub(crate) fn withhold(&mut self, map: Option<&AllocationBitmap>) -> Vec<ExtentRun> {
        let mut withheld = Vec::new();
        for (index, disk) in self.disks.iter().enumerate() {
            for (&first, &extents) in &disk.runs {
                match map {
                    None => push_runs(&mut withheld, index, first, extents),
                    Some(map) => map
                        .spans()
                        .parts(index, first, extents)
                        .filter(|(span, ..)| map.is_set(*span))
                        .for_each(|(_, first, extents)| push_runs(&mut withheld, index, first, extents)),
                }
            }
        }
        for run in &withheld {
            assert!(
                self.allocate_range(run.disk as usize, run.first, u64::from(run.extents)),
                "a free range can be allocated"
            );
        }
        withheld
    }

    /// Allocates a range. False: not all of it is free.
    fn allocate_range(&mut self, index: usize, first: u64, extents: u64) -> bool {
        let allocated = self.disks[index].allocate(first, extents);
        if allocated {
            for (span, _, count) in self.spans.parts(index, first, extents) {
                self.allocated[span] += u32::try_from(count).unwrap_or(u32::MAX);
            }
        }
        allocated
    }

    fn release_range(&mut self, index: usize, first: u64, extents: u64) {
        self.disks[index].release(first, extents);
        for (span, _, count) in self.spans.parts(index, first, extents) {
            self.allocated[span] -= u32::try_from(count).unwrap_or(u32::MAX);
        }
    }

    /// Number of extents on the disks that are present.
    pub(crate) fn total(&self) -> u64 {
        self.disks.iter().filter(|disk| disk.present).map(|disk| disk.total).sum()
    }

    /// Number of free extents on the disks that are present.
    pub(crate) fn free(&self) -> u64 {
        self.disks.iter().filter(|disk| disk.present).map(|disk| disk.free).sum()
    }

    /// Sums up numbers by disk, over the disks that are present.
    pub(crate) fn of_present(&self, extents: &[u64]) -> u64 {
        self.disks.iter().zip(extents).filter(|(disk, _)| disk.present).map(|(_, extents)| extents).sum()
    }

    /// Returns whether all extents of a run exist.
    #[cfg(test)]
    pub(crate) fn contains(&self, run: &ExtentRun) -> bool {
        let end = run.first.checked_add(u64::from(run.extents));
        let disk = self.disks.get(run.disk as usize);
        disk.zip(end).is_some_and(|(disk, end)| end <= disk.total)
    }

    /// Sets the number of extents of a disk that is new or has grown. The additional ones are free.
    pub(crate) fn grow_disk(&mut self, index: usize, extents: u64) {
        let disk = &mut self.disks[index];
        let more = extents - disk.total;
        if more > 0 {
            let first = disk.total;
            disk.total = extents;
            disk.release(first, more);
            self.recount_spans();
        }
    }

    /// Allocates a specific extent. False if it is already allocated, or does not exist.
    pub(crate) fn claim(&mut self, address: ExtentAddress) -> bool {
        let exists = self.disks.get(address.disk()).is_some_and(|disk| address.extent() < disk.total);
        exists && self.allocate_range(address.disk(), address.extent(), 1)
    }

    /// Allocates one extent. `stripe` picks the disk: without stripes, it is the preferred one's index.
    pub(crate) fn allocate_one(&mut self, stripe: u64) -> Option<ExtentAddress> {
        let index = self.disk_for(stripe)?;
        let first = *self.disks[index].runs.first_key_value()?.0;
        assert!(self.allocate_range(index, first, 1), "a free range can be allocated");
        ExtentAddress::new(index, first)
    }

    /// Allocates the last free extent of a disk that is present.
    pub(crate) fn allocate_last_of(&mut self, index: usize) -> Option<ExtentAddress> {
        let (first, count) = self.disks[index].runs.last_key_value().filter(|_| self.free_on(index) > 0)?;
        ExtentAddress::new(index, first + count - 1).filter(|address| self.claim(*address))
    }

    /// Number of free extents of a disk; 0 unless it is present.
    pub(crate) fn free_on(&self, index: usize) -> u64 {
        self.disks.get(index).filter(|disk| disk.present).map_or(0, |disk| disk.free)
    }

    /// Picks the disk for the next extent. `None`: all disks are full.
    fn disk_for(&self, stripe: u64) -> Option<usize> {
        let mut having = self.disks.iter().enumerate().filter(|(_, disk)| disk.present && disk.free > 0);
        let at = match self.layout {
            DiskLayout::Concatenated => {
                having.clone().position(|(index, _)| index as u64 == stripe).unwrap_or(0) as u64
            }
            DiskLayout::Striped => stripe.checked_rem(having.clone().count() as u64)?,
        };
        having.nth(usize::try_from(at).ok()?).map(|(index, _)| index)
    }

    /// Returns whether the disk of an extent is present.
    pub(crate) fn is_present(&self, address: ExtentAddress) -> bool {
        self.disks.get(address.disk()).is_some_and(|disk| disk.present)
    }

    /// Returns whether an extent is free.
    pub(crate) fn is_free(&self, address: ExtentAddress) -> bool {
        let run =
            self.disks.get(address.disk()).and_then(|disk| disk.runs.range(..=address.extent()).next_back());
        run.is_some_and(|(first, count)| address.extent() < first + count)
    }

    /// Number of free runs on the disks that are present: a measure of fragmentation.
    pub(crate) fn free_runs(&self) -> usize {
        self.disks.iter().filter(|disk| disk.present).map(|disk| disk.runs.len()).sum()
    }

    /// Allocates certain runs, all or none.
    ///
    /// # Errors
    /// [`DamageReason::OutOfRange`], or [`DamageReason::Overlap`] with extents that are allocated already.
    #[cfg(test)]
    pub(crate) fn claim_runs(&mut self, runs: &[ExtentRun]) -> Result<(), DamageReason> {
        if !runs.iter().all(|run| self.contains(run)) {
            return Err(DamageReason::OutOfRange);
        }
        for (index, run) in runs.iter().enumerate() {
            if !self.allocate_range(run.disk as usize, run.first, u64::from(run.extents)) {
                self.release(&runs[..index]);
                return Err(DamageReason::Overlap);
            }
        }
        Ok(())
    }

    /// Allocates `extents` extents. `None`: fewer are free.
    ///
    /// Concatenated disks give one run if there is one of that length, else the first free runs. Striped
    /// disks give one extent each in turn. Both begin with the disk that `stripe` picks.
    pub(crate) fn allocate(&mut self, extents: u64, stripe: u64) -> Option<Vec<ExtentRun>> {
        if extents > self.free() {
            return None;
        }
        let mut runs: Vec<ExtentRun> = Vec::new();
        if self.layout == DiskLayout::Striped {
            for stripe in (0..extents).map(|extent| stripe.wrapping_add(extent)) {
                let address = self.allocate_one(stripe).expect("the free extents were counted");
                push_address(&mut runs, address);
            }
            return Some(runs);
        }
        let mut present: Vec<usize> =
            (0..self.disks.len()).filter(|index| self.disks[*index].present).collect();
        present.sort_by_key(|index| *index as u64 != stripe);
        let fits = |index: &usize| Some((*index, self.disks[*index].first_fit(extents)?));
        if let Some((index, first)) = present.iter().find_map(fits) {
            push_runs(&mut runs, index, first, extents);
            assert!(self.allocate_range(index, first, extents), "a free range can be allocated");
            return Some(runs);
        }
        let mut missing = extents;
        for index in present {
            while missing > 0
                && let Some((&first, &count)) = self.disks[index].runs.first_key_value()
            {
                let allocated = count.min(missing);
                push_runs(&mut runs, index, first, allocated);
                assert!(self.allocate_range(index, first, allocated), "a free range can be allocated");
                missing -= allocated;
            }
        }
        assert_eq!(missing, 0, "the free extents were counted");
        Some(runs)
    }

    /// Frees runs.
    pub(crate) fn release(&mut self, runs: &[ExtentRun]) {
        for run in runs {
            self.release_range(run.disk as usize, run.first, u64::from(run.extents));
        }
    }
}

/// Appends a range as runs. The length of a run has 32 bits.
fn push_runs(runs: &mut Vec<ExtentRun>, disk: usize, mut first: u64, mut extents: u64) {
    let disk = u32::try_from(disk).expect("a pool has at most 64 disks");
    while extents > 0 {
        let count = u32::try_from(extents).unwrap_or(u32::MAX);
        runs.push(ExtentRun { disk, first, extents: count });
        first += u64::from(count);
        extents -= u64::from(count);
    }
}

impl FreeExtents {
    /// Allocated ranges, between the free runs: first extent and length.
    fn allocated_runs(&self) -> impl Iterator<Item = (u64, u64)> {
        let starts = std::iter::once(0).chain(self.runs.iter().map(|(first, count)| first + count));
        let ends = self.runs.keys().copied().chain(std::iter::once(self.total));
        starts.zip(ends).filter(|(start, end)| start < end).map(|(start, end)| (start, end - start))
    }

    fn first_fit(&self, extents: u64) -> Option<u64> {
        self.runs.iter().find(|(_, count)| **count >= extents).map(|(first, _)| *first)
    }

    /// Cuts a range out of a free run. False: no free run holds all of it.
    fn allocate(&mut self, first: u64, extents: u64) -> bool {
        let Some((&run, &count)) = self.runs.range(..=first).next_back() else {
            return false;
        };
        let (end, run_end) = (first + extents, run + count);
        if end > run_end {
            return false;
        }
        self.runs.remove(&run);
        if run < first {
            self.runs.insert(run, first - run);
        }
        if end < run_end {
            self.runs.insert(end, run_end - end);
        }
        self.free -= extents;
        true
    }

    fn release(&mut self, first: u64, extents: u64) {
        let (mut start, mut end) = (first, first + extents);
        assert!(end <= self.total, "only extents that exist are freed");
        if let Some((&run, &count)) = self.runs.range(..=first).next_back() {
            assert!(run + count <= first, "an extent is freed once");
            if run + count == first {
                start = run;
            }
        }
        if let Some((&run, &count)) = self.runs.range(first..).next() {
            assert!(end <= run, "an extent is freed once");
            if run == end {
                self.runs.remove(&run);
                end = run + count;
            }
        }
        self.runs.insert(start, end - start);
        self.free += extents;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Range;

    use proptest::prelude::*;

    use super::*;

    fn run(disk: u32, first: u64, extents: u32) -> ExtentRun {
        ExtentRun { disk, first, extents }
    }

    fn two_disks() -> ExtentAllocator {
        let mut allocator = ExtentAllocator::default();
        allocator.add_disk(10, true);
        allocator.add_disk(6, true);
        allocator
    }

    #[test]
    fn one_run_is_preferred_to_several() {
        let mut allocator = two_disks();
        assert_eq!(allocator.allocate(7, 0), Some(vec![run(0, 0, 7)]));
        assert_eq!(allocator.allocate(5, 0), Some(vec![run(1, 0, 5)]));
        assert_eq!(allocator.allocate(4, 0), Some(vec![run(0, 7, 3), run(1, 5, 1)]));
        assert_eq!(allocator.free(), 0);
        assert_eq!(allocator.allocate(1, 0), None);
    }

    #[test]
    fn stripes_take_from_the_disks_in_turn() {
        let mut allocator = ExtentAllocator::new(DiskLayout::Striped);
        for extents in [2, 5, 3] {
            allocator.add_disk(extents, true);
        }
        let runs = [run(1, 0, 1), run(2, 0, 1), run(0, 0, 1), run(1, 1, 1)];
        assert_eq!(allocator.allocate(4, 1), Some(runs.to_vec()));
        assert_eq!(in_order(&runs), [run(0, 0, 1), run(1, 0, 2), run(2, 0, 1)]);
        let address = |disk, extent| ExtentAddress::new(disk, extent);
        assert_eq!(allocator.allocate_one(3), address(0, 1));
        // The first disk is full. The others go on in turn, and the last one alone to its end.
        assert_eq!(allocator.allocate_one(3), address(2, 1));
        assert_eq!(allocator.allocate(4, 3), Some(vec![run(2, 2, 1), run(1, 2, 3)]));
        assert_eq!((allocator.allocate_one(9), allocator.allocate(1, 0)), (None, None));
        // On a single disk the stripes are one run.
        let mut alone = ExtentAllocator::new(DiskLayout::Striped);
        alone.add_disk(8, true);
        assert_eq!(alone.allocate(8, 5), Some(vec![run(0, 0, 8)]));
    }

    #[test]
    fn claims_are_checked_and_atomic() {
        let mut allocator = two_disks();
        assert_eq!(allocator.claim_runs(&[run(0, 0, 4), run(1, 2, 2)]), Ok(()));
        assert_eq!(allocator.claim_runs(&[run(0, 4, 2), run(0, 3, 1)]), Err(DamageReason::Overlap));
        assert_eq!(allocator.claim_runs(&[run(0, 9, 2)]), Err(DamageReason::OutOfRange));
        assert_eq!(allocator.claim_runs(&[run(2, 0, 1)]), Err(DamageReason::OutOfRange));
        assert_eq!(allocator.claim_runs(&[run(1, u64::MAX, 1)]), Err(DamageReason::OutOfRange));
        assert_eq!(allocator.free(), 16 - 6);
    }

    #[test]
    fn a_missing_disk_gives_nothing() {
        let mut allocator = ExtentAllocator::default();
        allocator.add_disk(4, true);
        allocator.add_disk(100, false);
        assert_eq!((allocator.total(), allocator.free()), (4, 4));
        assert_eq!(allocator.allocate(5, 0), None);
        assert_eq!(allocator.claim_runs(&[run(1, 50, 10)]), Ok(()));
        assert_eq!(allocator.free(), 4);
    }

    #[test]
    fn what_may_be_taken_is_withheld_and_comes_back() {
        let mut before = two_disks();
        before.claim_runs(&[run(0, 2, 3), run(1, 5, 1)]).unwrap();
        let map = before.allocation_bitmap(&[10, 6]);
        // One of these extents belongs to an intact volume.
        let mut allocator = two_disks();
        assert!(allocator.claim(ExtentAddress::new(0, 3).unwrap()));
        let withheld = allocator.withhold(Some(&map));
        assert_eq!(withheld, [run(0, 2, 1), run(0, 4, 1), run(1, 5, 1)]);
        assert_eq!((allocator.free(), allocator.allocation_bitmap(&[10, 6])), (12, map));
        let free = |extents: Range<u64>| {
            extents.map(|extent| allocator.is_free(ExtentAddress::new(0, extent).unwrap()))
        };
        assert_eq!(free(1..6).collect::<Vec<_>>(), [true, false, false, false, true]);
        allocator.release(&withheld);
        assert_eq!(allocator.free(), 15);
        assert_eq!(allocator.withhold(None), [run(0, 0, 3), run(0, 4, 6), run(1, 0, 6)]);
        assert_eq!(allocator.free(), 0);
        allocator.grow_disk(1, 8);
        assert_eq!(allocator.allocate(2, 0), Some(vec![run(1, 6, 2)]));
    }

    proptest! {
        #[test]
        fn agrees_with_a_set_of_extents(
            steps in prop::collection::vec((any::<bool>(), 1u64..9), 1..60),
            layout in prop_oneof![Just(DiskLayout::Concatenated), Just(DiskLayout::Striped)],
        ) {
            let mut allocator = ExtentAllocator { layout, ..two_disks() };
            let mut free: BTreeSet<(u32, u64)> = (0..10).map(|e| (0, e)).chain((0..6).map(|e| (1, e))).collect();
            let mut held: Vec<Vec<ExtentRun>> = Vec::new();
            let each = |runs: &[ExtentRun]| -> Vec<(u32, u64)> {
                runs.iter().flat_map(|r| (r.first..r.first + u64::from(r.extents)).map(|e| (r.disk, e))).collect()
            };
            for (claim, amount) in steps {
                if claim {
                    match allocator.allocate(amount, amount) {
                        Some(runs) => {
                            let extents = each(&runs);
                            prop_assert_eq!(extents.len() as u64, amount);
                            prop_assert!(extents.iter().all(|extent| free.remove(extent)));
                            held.push(runs);
                        }
                        None => prop_assert!((free.len() as u64) < amount),
                    }
                } else if !held.is_empty() {
                    let runs = held.swap_remove(usize::try_from(amount).unwrap() % held.len());
                    prop_assert!(each(&runs).into_iter().all(|extent| free.insert(extent)));
                    allocator.release(&runs);
                }
                prop_assert_eq!(allocator.free(), free.len() as u64);
                for sizes in [[10, 6], [20_000, 6]] {
                    let map = allocator.allocation_bitmap(&sizes);
                    for (disk, extent) in (0..10).map(|e| (0, e)).chain((0..6).map(|e| (1, e))) {
                        let allocated = !free.contains(&(disk, extent));
                        let address = ExtentAddress::new(disk as usize, extent).unwrap();
                        prop_assert!(!allocated || map.may_be_allocated(address));
                        prop_assert!(allocated || sizes[0] > 10 || !map.may_be_allocated(address), "small pools are exact");
                    }
                }
            }
        }
    }
}
