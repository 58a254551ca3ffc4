//! Space of a pool: the life of each extent.
//!
//! An extent is free, then allocated, then referenced by leaves of extent maps. After its last reference it
//! is deferred, until that change is durable and a grace period is over. Only then is it free again.

use basalt_clock::planted;

use crate::deferred_frees::DeferredFrees;
use crate::extent_allocator::{ExtentAllocator, ExtentRun, runs_of};
use crate::extent_map::ReferenceCounter;
use crate::extent_refcounts::ExtentRefcounts;
use crate::grace_period::GracePeriods;
use crate::layout::{AllocationBitmap, ExtentAddress};

#[derive(Debug, Default)]
pub(crate) struct Space {
    allocator: ExtentAllocator,
    refcounts: ExtentRefcounts,
    deferred: DeferredFrees,
    /// Extents that a damaged volume may use. They stay allocated until no volume is damaged.
    withheld: Vec<ExtentRun>,
    /// Last durable map change.
    durable: u64,
}

impl Space {
    pub(crate) fn new(allocator: ExtentAllocator) -> Self {
        Self { allocator, ..Self::default() }
    }

    pub(crate) fn allocator(&self) -> &ExtentAllocator {
        &self.allocator
    }

    pub(crate) fn refcounts(&self) -> &ExtentRefcounts {
        &self.refcounts
    }

    /// Number of extents that only trashed volumes have.
    pub(crate) fn reclaimable(&self) -> u64 {
        self.allocator.of_present(self.refcounts.reclaimable())
    }

    /// Number of extents that volumes can get, after purges if need be.
    pub(crate) fn available(&self) -> u64 {
        self.allocator.free() + self.reclaimable()
    }

    /// Number of deferred extents.
    pub(crate) fn deferred(&self) -> u64 {
        self.deferred.len() as u64
    }

    /// Number of withheld extents.
    pub(crate) fn withheld(&self) -> u64 {
        self.withheld.iter().map(|run| u64::from(run.extents)).sum()
    }

    /// Adds a disk without extents.
    pub(crate) fn add_disk(&mut self) {
        self.allocator.add_disk(0, true);
    }

    /// Sets the number of extents of a disk that is new or has grown.
    pub(crate) fn grow_disk(&mut self, index: usize, extents: u64) {
        self.allocator.grow_disk(index, extents);
    }

    /// Allocates extents, all or none. With stripes, `stripe` picks the first disk.
    pub(crate) fn allocate(&mut self, extents: u64, stripe: u64) -> Option<Vec<ExtentRun>> {
        self.allocator.allocate(extents, stripe)
    }

    pub(crate) fn allocate_one(&mut self, stripe: u64) -> Option<ExtentAddress> {
        self.allocator.allocate_one(stripe)
    }

    /// Allocates the last free extent of a disk.
    pub(crate) fn allocate_last_of(&mut self, disk: usize) -> Option<ExtentAddress> {
        self.allocator.allocate_last_of(disk)
    }

    /// Allocates an extent that an imported map names. False if it is not free.
    pub(crate) fn claim(&mut self, address: ExtentAddress) -> bool {
        self.allocator.claim(address)
    }

    /// Frees extents that no map has named, or that [`Self::take_reusable`] has returned.
    pub(crate) fn release(&mut self, runs: &[ExtentRun]) {
        let mut addresses = runs.iter().flat_map(|run| run.addresses());
        debug_assert!(
            addresses.all(|address| self.refcounts.get(address) == 0),
            "no map names a free extent"
        );
        self.allocator.release(runs);
    }

    /// Withholds the free extents that the bitmap has set, or all without a bitmap, and those in `named`.
    pub(crate) fn withhold(&mut self, bitmap: Option<&AllocationBitmap>, mut named: Vec<ExtentAddress>) {
        self.withheld = self.allocator.withhold(bitmap);
        named.retain(|address| self.allocator.claim(*address));
        self.withheld.extend(runs_of(named));
    }

    pub(crate) fn release_withheld(&mut self) {
        self.allocator.release(&std::mem::take(&mut self.withheld));
    }

    /// Handles the extents that lost a reference since the last call, by map changes up to `change`. Those
    /// without references are deferred. The others count as shared until the change is durable.
    pub(crate) fn defer_frees(&mut self, change: u64, periods: &GracePeriods) {
        self.refcounts.note_unshared(change);
        if change <= self.durable {
            self.refcounts.note_durable(change);
        }
        let freed = self.take_unreferenced();
        self.defer(freed, change, periods);
    }

    /// Takes the extents that have lost their last reference. They stay allocated until they are deferred.
    pub(crate) fn take_unreferenced(&mut self) -> Vec<ExtentAddress> {
        self.refcounts.take_freed()
    }

    /// Defers extents until a map change is durable, and the requests that have begun have ended.
    pub(crate) fn defer(&mut self, freed: Vec<ExtentAddress>, change: u64, periods: &GracePeriods) {
        if planted!("lvol-extent-freed-before-commit") {
            self.release(&runs_of(freed));
        } else if !freed.is_empty() {
            self.deferred.push(freed, periods.start(), change);
        }
    }

    /// Notes that all map changes up to this one are durable.
    pub(crate) fn note_durable(&mut self, change: u64) {
        self.durable = self.durable.max(change);
        self.refcounts.note_durable(self.durable);
    }

    /// Returns whether an extent becomes reusable, or writable in place, once all map changes are durable.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.deferred.last_change() > self.durable || self.refcounts.any_pending()
    }

    /// Takes the deferred extents whose wait is over. They stay allocated until they are released.
    pub(crate) fn take_reusable(&mut self, periods: &GracePeriods) -> Vec<ExtentRun> {
        runs_of(self.deferred.take(periods, self.durable))
    }
}

impl ReferenceCounter for Space {
    fn reference(&mut self, address: ExtentAddress) {
        self.refcounts.reference(address);
    }

    fn unreference(&mut self, address: ExtentAddress) {
        self.refcounts.unreference(address);
    }

    fn mark_trashed(&mut self, address: ExtentAddress) {
        self.refcounts.mark_trashed(address);
    }

    fn unmark_trashed(&mut self, address: ExtentAddress) {
        self.refcounts.unmark_trashed(address);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns a space of four extents, of which one has references.
    fn with_references(count: usize) -> (Space, ExtentAddress) {
        let mut space = Space::default();
        space.add_disk();
        space.grow_disk(0, 4);
        let address = space.allocate_one(0).unwrap();
        (0..count).for_each(|_| space.reference(address));
        (space, address)
    }

    #[test]
    fn an_extent_is_reused_after_its_commit_and_after_earlier_requests() {
        for commits_first in [true, false] {
            let ((mut space, address), periods) = (with_references(1), Arc::new(GracePeriods::default()));
            let mut channel = periods.register();
            let request = channel.begin();
            space.unreference(address);
            space.defer_frees(5, &periods);
            for commits in [commits_first, !commits_first] {
                assert_eq!(space.take_reusable(&periods), []);
                if commits { space.note_durable(5) } else { channel.end(request) }
            }
            let reusable = space.take_reusable(&periods);
            space.release(&reusable);
            assert_eq!(space.available(), 4);
        }
    }

    #[test]
    fn an_extent_stays_shared_only_while_a_power_failure_could_bring_a_reference_back() {
        for (change, is_sole) in [(5, true), (6, false)] {
            let (mut space, address) = with_references(2);
            space.note_durable(5);
            space.unreference(address);
            space.defer_frees(change, &GracePeriods::default());
            assert_eq!((space.refcounts().is_sole(address), space.awaits_commit()), (is_sole, !is_sole));
        }
    }

    #[test]
    fn withheld_extents_come_back_without_those_in_use() {
        let (mut space, address) = with_references(1);
        space.withhold(None, vec![address]);
        assert_eq!((space.withheld(), space.available()), (3, 0));
        space.release_withheld();
        assert_eq!((space.withheld(), space.available()), (0, 3));
    }
}
