//! Space of a pool: the life of each chunk. All amounts are chunks.
//!
//! A chunk is free, then allocated, then referenced by leaves of extent maps. After its last reference it is
//! deferred, until that change is durable and a grace period is over. Only then is it free again.

use std::collections::BTreeMap;

use basalt_clock::planted;

use crate::chunk_counters::ChunkCounters;
use crate::deferred_frees::DeferredFrees;
use crate::extent_allocator::{ExtentAllocator, ExtentRun, runs_of};
use crate::extent_map::ReferenceCounter;
use crate::grace_period::GracePeriods;
use crate::layout::{
    AllocationBitmap, CHUNKS, ChunkAddress, ChunkSet, Chunks, DiskLayout, ExtentAddress, ones,
};
use crate::loose_chunks::LooseChunks;
use crate::refcounts::Refcounts;

/// Chunks of an extent, as an amount.
pub(crate) const EXTENT: u64 = CHUNKS as u64;
/// One in this many free chunks may be loose before small writes stop taking new extents.
const LOOSE_SHARE: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Space {
    allocator: ExtentAllocator,
    loose: LooseChunks,
    /// Loose chunks of the disks that are missing or closed.
    closed: LooseChunks,
    /// Extent that small writes are filling, for each home disk. A striped pool has one.
    packed: BTreeMap<u64, ExtentAddress>,
    refcounts: Refcounts,
    deferred: DeferredFrees,
    /// Space that a damaged volume may use. It stays allocated until no volume is damaged.
    withheld: Vec<ExtentRun>,
    /// Dead chunks of extents in use, while a volume is damaged.
    withheld_chunks: Option<Vec<ChunkSet>>,
    /// Hashes of the owners of the chunks that the running scrub has seen, and that were not freed since.
    owners: Option<ChunkCounters>,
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

    pub(crate) fn loose(&self) -> &LooseChunks {
        &self.loose
    }

    pub(crate) fn refcounts(&self) -> &Refcounts {
        &self.refcounts
    }

    /// Number of chunks on the disks that are present.
    pub(crate) fn total(&self) -> u64 {
        self.allocator.total() * EXTENT
    }

    /// Number of chunks that can be allocated now.
    pub(crate) fn free(&self) -> u64 {
        self.allocator.free() * EXTENT + self.loose.count()
    }

    /// Number of chunks that only trashed volumes have.
    pub(crate) fn reclaimable(&self) -> u64 {
        self.allocator.of_present(self.refcounts.reclaimable())
    }

    /// Number of chunks that volumes can get, after purges if need be.
    pub(crate) fn available(&self) -> u64 {
        self.free() + self.reclaimable()
    }

    /// Number of deferred chunks.
    pub(crate) fn deferred(&self) -> u64 {
        self.deferred.len()
    }

    /// Number of withheld chunks.
    pub(crate) fn withheld(&self) -> u64 {
        let extents: u64 = self.withheld.iter().map(|run| u64::from(run.extents)).sum();
        extents * EXTENT + self.withheld_chunks.iter().flatten().map(|set| set.count()).sum::<u64>()
    }

    /// Returns whether any of these chunks is free.
    pub(crate) fn is_free(&self, set: ChunkSet) -> bool {
        self.allocator.is_free(set.extent) || self.loose.of(set.extent) & set.chunks != 0
    }

    /// Returns whether less than one in `share` free chunks would be loose, with `more` of them.
    pub(crate) fn has_few_loose(&self, more: u64, share: u64) -> bool {
        (self.loose.count() + more) * share < self.free()
    }

    /// Begins or ends a scrub's search for chunks with two owners.
    pub(crate) fn watch_owners(&mut self, is_watching: bool) {
        self.owners = is_watching.then(ChunkCounters::default);
    }

    /// Notes a hash of the owner of some chunks, of 31 bits and not 0. False if one has another.
    pub(crate) fn note_owner(&mut self, set: ChunkSet, owner: u32) -> bool {
        let Some(owners) = &mut self.owners else { return true };
        let known = owners.get(set.extent);
        owners.update(set, |_| owner);
        ones(set.chunks).all(|chunk| [0, owner].contains(&known[chunk]))
    }

    /// Adds a disk without extents, at the next index or a vacant one.
    pub(crate) fn add_disk(&mut self, index: usize) {
        if index == self.allocator.extents().len() {
            self.allocator.add_disk(0, true);
        }
        self.set_open(index, true);
    }

    /// Opens or closes a disk. A closed one gives out no space, and its space is not counted.
    pub(crate) fn set_open(&mut self, disk: usize, is_open: bool) {
        if self.allocator.set_present(disk, is_open) == is_open {
            return;
        }
        let (from, to) =
            if is_open { (&mut self.closed, &mut self.loose) } else { (&mut self.loose, &mut self.closed) };
        for set in from.on(disk).collect::<Vec<_>>() {
            assert!(from.claim(set) && !to.add(set), "loose chunks are a part of their extent");
        }
    }

    /// Number of the allocated chunks of a closed disk.
    pub(crate) fn allocated_on(&self, disk: usize) -> u64 {
        self.allocator.allocated_on(disk) * EXTENT - self.closed.on(disk).map(ChunkSet::count).sum::<u64>()
    }

    /// Leaves an empty disk without extents.
    pub(crate) fn remove_disk(&mut self, disk: usize) {
        self.allocator.remove_disk(disk);
    }

    /// Sets the number of extents of a disk that is new or has grown.
    pub(crate) fn grow_disk(&mut self, index: usize, extents: u64) {
        self.allocator.grow_disk(index, extents);
    }

    /// Allocates the space that the imported maps name, and the chunks that the metadata has borrowed.
    pub(crate) fn adopt(&mut self, borrowed: &[ChunkAddress]) {
        for extent in self.refcounts.extents() {
            assert!(self.allocator.claim(extent), "an extent that a map names exists");
        }
        self.find_loose();
        for chunk in borrowed {
            assert!(self.claim(*chunk), "no map names a borrowed chunk");
        }
    }

    /// Allocates a certain chunk. False if it is not free.
    pub(crate) fn claim(&mut self, chunk: ChunkAddress) -> bool {
        let set = ChunkSet::from(chunk);
        if !self.allocator.is_present(set.extent) || !self.allocator.claim(set.extent) {
            return self.loose.claim(set);
        }
        self.loose.add(ChunkSet { chunks: !set.chunks, ..set });
        true
    }

    fn find_loose(&mut self) {
        for extent in self.refcounts.extents() {
            let chunks = !self.refcounts.live(extent);
            let list = if self.allocator.is_present(extent) { &mut self.loose } else { &mut self.closed };
            if chunks != 0 {
                list.add(ChunkSet { extent, chunks });
            }
        }
    }

    /// Allocates extents, all or none. `stripe` picks the first disk.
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

    /// Allocates some positions of a free extent. Its other chunks are loose then.
    pub(crate) fn allocate_in_new(&mut self, chunks: u16, stripe: u64) -> Option<ChunkSet> {
        let extent = self.allocator.allocate_one(stripe)?;
        self.loose.add(ChunkSet { extent, chunks: !chunks });
        Some(ChunkSet { extent, chunks })
    }

    /// Allocates 1 to 16 adjacent chunks anywhere. Small writes fill one extent after the other. They leave
    /// the gaps of other extents to the chunks that belong there, until too many chunks are loose.
    pub(crate) fn allocate_packed(&mut self, count: u32, stripe: u64) -> Option<ChunkSet> {
        let home = if self.allocator.layout() == DiskLayout::Striped { 0 } else { stripe };
        let open = self.packed.get(&home).copied().filter(|extent| !self.loose.is_draining(*extent));
        let set = open.and_then(|extent| self.loose.adjacent_in(extent, count));
        let set =
            set.or_else(|| self.loose.in_emptiest(count).filter(|_| !self.has_few_loose(0, LOOSE_SHARE)));
        let set = set.filter(|set| self.loose.claim(*set));
        let set = set.or_else(|| self.allocate_in_new(u16::MAX >> (u16::BITS - count), stripe));
        let set = set.or_else(|| self.loose.in_draining(count).filter(|set| self.loose.claim(*set)))?;
        self.packed.insert(home, set.extent);
        Some(set)
    }

    /// Allocates certain loose chunks. False unless all of them are free.
    pub(crate) fn claim_loose(&mut self, set: ChunkSet) -> bool {
        self.loose.claim(set)
    }

    /// Picks sparse extents for compaction to empty, each with at most `used_max` chunks, all of which maps
    /// name. False if there is none.
    pub(crate) fn begin_draining(&mut self, used_max: u32) -> bool {
        self.loose.begin_draining(used_max, |used| self.refcounts.live(used.extent) == used.chunks)
    }

    pub(crate) fn end_draining(&mut self) {
        self.loose.end_draining();
    }

    /// Frees extents that no map has named, or that [`Self::take_reusable`] has returned.
    pub(crate) fn release(&mut self, runs: &[ExtentRun]) {
        let mut addresses = runs.iter().flat_map(|run| run.addresses());
        debug_assert!(
            addresses.all(|address| self.refcounts.live(address) == 0),
            "no map names a free extent"
        );
        self.allocator.release(runs);
    }

    /// Frees chunks that no map has named.
    pub(crate) fn release_chunks(&mut self, sets: &[ChunkSet]) {
        let emptied = self.loosen(sets);
        self.release(&emptied);
    }

    /// Makes chunks loose, and returns the extents that they complete. These stay allocated.
    fn loosen(&mut self, sets: &[ChunkSet]) -> Vec<ExtentRun> {
        let mut emptied = Vec::new();
        for set in sets {
            debug_assert_eq!(self.refcounts.live(set.extent) & set.chunks, 0, "no map names a free chunk");
            self.owners.iter_mut().for_each(|owners| owners.update(*set, |_| 0));
            let list = if self.allocator.is_present(set.extent) { &mut self.loose } else { &mut self.closed };
            if list.add(*set) {
                emptied.push(set.extent);
            }
        }
        runs_of(emptied)
    }

    /// Withholds the loose chunks, the free extents that the bitmap has set, or all without a bitmap, and
    /// those in `named`.
    pub(crate) fn withhold(&mut self, bitmap: Option<&AllocationBitmap>, mut named: Vec<ExtentAddress>) {
        self.withheld = self.allocator.withhold(bitmap);
        named.retain(|address| self.allocator.claim(*address));
        self.withheld.extend(runs_of(named));
        if !planted!("lvol-chunks-reused-beside-damage") {
            self.withheld_chunks = Some(self.loose.take_all());
        }
    }

    pub(crate) fn release_withheld(&mut self) {
        self.allocator.release(&std::mem::take(&mut self.withheld));
        let chunks = self.withheld_chunks.take().unwrap_or_default();
        self.release_chunks(&chunks);
    }

    /// Handles the chunks that lost a reference since the last call, by map changes up to `change`. Those
    /// without references are deferred. The others count as shared until the change is durable.
    pub(crate) fn defer_frees(&mut self, change: u64, periods: &GracePeriods) {
        self.refcounts.note_unshared(change, change <= self.durable);
        let freed = self.take_unreferenced();
        self.defer(freed, change, periods);
    }

    /// Takes the chunks that have lost their last reference. They stay allocated until they are deferred.
    pub(crate) fn take_unreferenced(&mut self) -> Vec<ChunkSet> {
        self.refcounts.take_freed()
    }

    /// Defers chunks until a map change is durable, and the requests that have begun have ended.
    pub(crate) fn defer(&mut self, freed: Vec<ChunkSet>, change: u64, periods: &GracePeriods) {
        if planted!("lvol-extent-freed-before-commit") {
            self.release_chunks(&freed);
        } else if !freed.is_empty() {
            self.deferred.push(freed, periods.start(), change);
        }
    }

    /// Ends the wait of a chunk that a map names again, if it is deferred.
    pub(crate) fn undefer(&mut self, chunk: ChunkAddress) {
        self.deferred.withdraw(chunk.into());
    }

    /// Notes that all map changes up to this one are durable.
    pub(crate) fn note_durable(&mut self, change: u64) {
        self.durable = self.durable.max(change);
        self.refcounts.note_durable(self.durable);
    }

    /// Returns whether a chunk becomes reusable, or writable in place, once all map changes are durable.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.deferred.last_change() > self.durable || self.refcounts.any_pending()
    }

    /// Returns whether the map changes up to this one may still make a chunk reusable, or writable in place.
    pub(crate) fn is_freed_by(&self, change: u64) -> bool {
        self.deferred.first_change().is_some_and(|first| first <= change)
            || (self.durable < change && self.awaits_commit())
    }

    /// Frees the deferred chunks whose wait is over. Returns the extents that they leave empty, which stay
    /// allocated until they are released.
    pub(crate) fn take_reusable(&mut self, periods: &GracePeriods) -> Vec<ExtentRun> {
        let mut ready = self.deferred.take(periods, self.durable);
        if let Some(withheld) = &mut self.withheld_chunks {
            withheld.extend(ready.extract_if(.., |set| set.chunks != u16::MAX));
        }
        self.loosen(&ready)
    }
}

impl ReferenceCounter for Space {
    fn replace(&mut self, before: &Chunks, after: &Chunks, is_trashed: bool) {
        self.refcounts.replace(before, after, is_trashed);
    }

    fn set_trashed(&mut self, chunks: &Chunks, is_trashed: bool) {
        self.refcounts.set_trashed(chunks, is_trashed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const NONE: &Chunks = &Chunks::UNMAPPED;

    /// Returns a space of four extents, and one chunk of it that has references.
    fn with_references(count: usize) -> (Space, Chunks) {
        let (mut space, mut chunks) = (Space::default(), Chunks::UNMAPPED);
        space.add_disk(0);
        space.grow_disk(0, 4);
        chunks.set(0, ExtentAddress::new(0, 0));
        (0..count).for_each(|_| space.replace(NONE, &chunks, false));
        space.adopt(&[]);
        (space, chunks)
    }

    #[test]
    fn space_is_reused_after_its_commit_and_after_earlier_requests() {
        for commits_first in [true, false] {
            let ((mut space, chunks), periods) = (with_references(1), Arc::new(GracePeriods::default()));
            let (mut channel, before) = (periods.register(), space.available());
            let request = channel.begin();
            space.replace(&chunks, NONE, false);
            space.defer_frees(5, &periods);
            for commits in [commits_first, !commits_first] {
                assert_eq!((space.take_reusable(&periods), space.available()), (vec![], before));
                if commits { space.note_durable(5) } else { channel.end(request) }
            }
            let reusable = space.take_reusable(&periods);
            space.release(&reusable);
            assert_eq!(space.allocator().free(), 4);
        }
    }

    #[test]
    fn a_chunk_stays_shared_only_while_a_power_failure_could_bring_a_reference_back() {
        for (change, sole) in [(5, 1), (6, 0)] {
            let (mut space, chunks) = with_references(2);
            space.note_durable(5);
            space.replace(&chunks, NONE, false);
            space.defer_frees(change, &GracePeriods::default());
            assert_eq!((space.refcounts().sole(&chunks), space.awaits_commit()), (sole, sole == 0));
        }
    }

    #[test]
    fn withheld_space_comes_back_without_that_in_use() {
        let (mut space, chunks) = with_references(1);
        space.withhold(None, chunks.extents().collect());
        assert_eq!((space.withheld(), space.available()), (63, 0));
        space.release_withheld();
        assert_eq!((space.withheld(), space.available()), (0, 63));
        space.withhold(None, Vec::new());
        space.replace(&chunks, NONE, false);
        space.defer_frees(0, &GracePeriods::default());
        let emptied = space.take_reusable(&GracePeriods::default()).len();
        assert_eq!((emptied, space.loose().count()), (0, 0));
    }

    #[test]
    fn a_chunk_has_one_owner_until_it_is_freed() {
        let (mut space, _) = with_references(1);
        let [one, other] = [0; 2].map(|_| space.allocate_packed(1, 0).unwrap());
        space.watch_owners(true);
        assert!(space.note_owner(one, 1) && space.note_owner(one, 1) && space.note_owner(other, 3));
        assert!(!space.note_owner(one, 3));
        space.release_chunks(&[one]);
        assert!(space.note_owner(one, 5));
    }

    #[test]
    fn small_writes_get_every_chunk_once() {
        let (mut space, chunks) = with_references(1);
        let mut sets: Vec<_> = std::iter::from_fn(|| space.allocate_packed(1, 0)).collect();
        sets.extend(chunks.sources());
        sets.sort_unstable();
        sets.dedup();
        assert_eq!((sets.len(), space.free()), (64, 0));
    }
}
