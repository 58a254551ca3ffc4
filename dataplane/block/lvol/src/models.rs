//! Models of grace periods, the extent cache and the checksum cache (docs/internals/memory-ordering.md).
//!
//! A cell stands for the space of an extent. Loom fails a model in which two accesses to it are not ordered.
#![allow(clippy::arc_with_non_send_sync, reason = "loom runs its threads on one")]

use std::sync::Arc;
use std::sync::atomic::Ordering::AcqRel;

use basalt_reactor::sync::{AtomicU64, UnsafeCell, check, thread};

use crate::checksums::cache::{PageCache, UnitLock};
use crate::extent_cache::ExtentCache;
use crate::grace_period::{GracePeriods, InFlight};
use crate::layout::checksums::{Entry, PAGE_ENTRIES};
use crate::layout::{Chunk, ChunkAddress, Chunks, ExtentAddress};

/// Volume whose extent 0 lies at address 1, and is writable in place.
struct Volume {
    periods: Arc<GracePeriods>,
    cache: ExtentCache,
    snapshots: AtomicU64,
    space: UnsafeCell<()>,
}

impl Volume {
    fn new() -> Arc<Self> {
        let cache = ExtentCache::default();
        cache.fill(0, 1, |index| match index {
            0 => (Chunks::whole(address(1)), u16::MAX),
            _ => (Chunks::UNMAPPED, 0),
        });
        let (snapshots, space) = (AtomicU64::new(1), UnsafeCell::new(()));
        Arc::new(Self { periods: Arc::default(), cache, snapshots, space })
    }

    fn chunk(&self, chunk: usize) -> Option<(Chunk, bool)> {
        self.cache.get(0, &self.snapshots).unwrap().chunk(chunk)
    }

    /// Fast path of a write. The request stays in flight; returns its period.
    fn write(&self, channel: &mut InFlight) -> u64 {
        let period = channel.begin();
        if self.chunk(0).is_some_and(|(chunk, is_writable)| is_writable && chunk.own() != 0) {
            self.space.with_mut(|_| ());
        }
        period
    }

    /// Runs two writes on a channel of another thread. With `overlap` the second begins while the first is in
    /// flight.
    fn write_twice(self: &Arc<Self>, overlap: bool) -> thread::JoinHandle<()> {
        let volume = Arc::clone(self);
        thread::spawn(move || {
            let mut channel = volume.periods.register();
            let mut first = Some(volume.write(&mut channel));
            if let Some(period) = first.take_if(|_| !overlap) {
                channel.end(period);
            }
            let second = volume.write(&mut channel);
            first.into_iter().chain([second]).for_each(|period| channel.end(period));
        })
    }

    /// Uses the space as its next owner would, if the grace period is over. Returns the period.
    fn take_space(&self) -> u64 {
        let period = self.periods.start();
        if self.periods.is_over(period) {
            self.space.with_mut(|_| ());
        }
        period
    }
}

fn address(extent: u64) -> ExtentAddress {
    ExtentAddress::new(0, extent).unwrap()
}

#[test]
fn no_write_reaches_an_unmapped_extent_after_its_grace_period() {
    for overlap in [false, true] {
        check(move || {
            let volume = Volume::new();
            let writer = volume.write_twice(overlap);
            volume.cache.update(0, 1, &Chunks::UNMAPPED, 0);
            let period = volume.take_space();
            writer.join().unwrap();
            assert!(volume.periods.is_over(period));
        });
    }
}

#[test]
fn no_write_reaches_a_snapshot_after_its_grace_period() {
    for overlap in [false, true] {
        check(move || {
            let volume = Volume::new();
            let writer = volume.write_twice(overlap);
            volume.snapshots.fetch_add(1, AcqRel);
            volume.take_space();
            writer.join().unwrap();
        });
    }
}

#[test]
fn a_grant_for_a_neighbour_leaves_a_shared_extent_unwritable() {
    check(|| {
        let volume = Volume::new();
        volume.snapshots.fetch_add(1, AcqRel);
        let seen = Arc::clone(&volume);
        let reader = thread::spawn(move || seen.chunk(0));
        volume.cache.update(1, 2, &Chunks::whole(address(2)), u16::MAX);
        let shared = Some((Chunk::new(address(1).chunk(0), 0), false));
        assert_eq!(reader.join().unwrap(), shared);
    });
}

#[test]
fn a_chunk_that_moves_is_found_with_its_data_and_its_neighbour_stays() {
    check(|| {
        let volume = Volume::new();
        let seen = Arc::clone(&volume);
        let reader = thread::spawn(move || {
            let [moved, kept] = [0, 1].map(|chunk| {
                seen.chunk(chunk).unwrap().0.source().expect("a mapped chunk reads as zeroes").extent()
            });
            assert_eq!(kept, address(1));
            if moved == address(2) {
                seen.space.with(|_| ());
            }
        });
        volume.space.with_mut(|_| ());
        let mut chunks = Chunks::whole(address(1));
        chunks.set(0, Some(address(2)));
        volume.cache.update(0, 1, &chunks, 1);
        reader.join().unwrap();
    });
}

/// Returns chunks of which the first has a source in one extent, and a base in another.
fn with_base(source: u64, base: ChunkAddress, inherited: u16) -> Chunks {
    let mut chunks = Chunks::whole(address(1));
    chunks.0[0] = Chunk::new(address(source).chunk(0), 0).inheriting(Some(base), inherited);
    chunks
}

/// Reads the first chunk while its extent passes through some states.
fn check_states<const N: usize>(states: [Chunks; N]) {
    check(move || {
        let volume = Volume::new();
        volume.cache.update(0, 1, &states[0], 0);
        let seen = Arc::clone(&volume);
        let reader = thread::spawn(move || seen.chunk(0));
        states[1..].iter().for_each(|state| volume.cache.update(0, 1, state, 0));
        let found = reader.join().unwrap();
        assert!(found.is_none_or(|(chunk, _)| states.iter().any(|state| state.0[0] == chunk)), "{found:?}");
    });
}

#[test]
fn a_source_is_never_seen_with_the_base_of_another() {
    // A base at position 0 lies in a home, and one at position 1 has a word.
    for (before, after) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        for extent in [1, 4] {
            let first = with_base(2, address(1).chunk(before), 0xfffe);
            check_states([first, with_base(3, address(extent).chunk(after), 0xfffc)]);
        }
    }
}

#[test]
fn an_entry_that_comes_back_is_never_seen_with_the_home_in_between() {
    let states = [(2, 1), (3, 4), (2, 1)];
    check_states(states.map(|(source, home)| with_base(source, address(home).chunk(0), 0xfffe)));
}

/// Runs `owner` as a model, with a cache of two sets whose first slot holds page 0, clean and writable.
fn check_cache(owner: fn(&Arc<PageCache>)) {
    check(move || {
        // A page is too large for loom's default stack.
        let spawned = thread::Builder::new().stack_size(1 << 17).spawn(move || {
            let cache = Arc::new(PageCache::new(0));
            cache.slot(0, 0).fill(0, &[Entry::trusted(0); PAGE_ENTRIES]);
            cache.slot(0, 0).allow_writes();
            owner(&cache);
        });
        spawned.unwrap().join().unwrap();
    });
}

/// Changes the first entry of page 0 on another thread. The result is false if that got no pin.
fn write_entry(cache: &Arc<PageCache>) -> thread::JoinHandle<bool> {
    let cache = Arc::clone(cache);
    thread::spawn(move || {
        let Some(page) = cache.pin(0, true) else { return false };
        let mut lock = UnitLock::new(page, 0);
        assert!(lock.extend(1, false));
        lock.set(0, Entry::trusted(1));
        true
    })
}

#[test]
fn a_pin_never_gets_the_next_page_of_its_slot() {
    check_cache(|cache| {
        let seen = Arc::clone(cache);
        let reader = thread::spawn(move || {
            if let Some(page) = seen.pin(0, false) {
                assert_eq!((page.number(), page.entry(0)), (Some(0), Entry::trusted(0)));
            }
        });
        if cache.slot(0, 0).evict() {
            cache.slot(2, 0).fill(2, &[Entry::trusted(2); PAGE_ENTRIES]);
        }
        reader.join().unwrap();
        assert!(cache.slot(0, 0).evict(), "a pin is left");
    });
}

#[test]
fn an_evicted_page_was_stored_with_every_write() {
    check_cache(|cache| {
        let (writer, page) = (write_entry(cache), cache.slot(0, 0));
        let is_stored = page.take_dirty().is_some_and(|entries| entries[0] == Entry::trusted(1));
        let is_evicted = page.evict();
        let has_written = writer.join().unwrap();
        assert!(!is_evicted || is_stored == has_written);
    });
}

#[test]
fn a_region_closes_only_with_every_write_stored() {
    check_cache(|cache| {
        let (writer, page) = (write_entry(cache), cache.slot(0, 0));
        let closes = page.forbid_writes();
        let is_stored = page.take_dirty().is_some_and(|entries| entries[0] == Entry::trusted(1));
        let has_written = writer.join().unwrap();
        assert!(!closes || is_stored == has_written);
    });
}
