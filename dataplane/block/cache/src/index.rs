//! Index from keys to slots: a chained hash table whose nodes are the slots themselves.
//!
//! Only the engine changes it, and any reactor may search it. A search that races a change can miss, and its
//! request then goes to the engine. It cannot find an outdated slot, because a slot's word is cleared first.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64};

use crate::format::KEY_BITS;
use crate::to_usize;

/// Flag of a line that the slow disk may lack.
pub(crate) const DIRTY: u64 = 1 << 62;
/// Flag of a dirty line that was written to the slow disk, and awaits the flush.
pub(crate) const WRITTEN: u64 = 1 << 61;
/// Flag of a line whose checksum is known. Lines of summaries that release 0.2.0 has written lack it.
const SUMMED: u64 = 1 << 60;
const VALID: u64 = 1 << 63;
const KEY_MASK: u64 = (1 << KEY_BITS) - 1;
/// Highest count of hits. It is stored above the key.
const HITS_MAX: u64 = 7;
const SLOTS_PER_BUCKET: u64 = 3;
/// Elements that are allocated together, at their first use. So a large cache opens at once.
const PAGE: usize = 16_384;

pub(crate) struct Index {
    words: Paged<AtomicU64>,
    /// CRC32C of the line that was last put into each slot.
    sums: Paged<AtomicU32>,
    /// Links hold a slot plus one, and 0 at the end of a chain.
    next: Paged<AtomicU32>,
    buckets: Paged<AtomicU32>,
    bucket_count: u64,
    pub(crate) used: AtomicU64,
    pub(crate) dirty: AtomicU64,
}

/// Key, flags and hits of the line in a slot.
#[derive(Clone, Copy)]
pub(crate) struct Line(u64);

impl Line {
    pub(crate) fn new(key: u64, is_dirty: bool, hits: u64) -> Self {
        Self(VALID | key | hits << KEY_BITS | if is_dirty { DIRTY } else { 0 })
    }

    pub(crate) fn key(self) -> u64 {
        self.0 & KEY_MASK
    }

    pub(crate) fn has(self, flag: u64) -> bool {
        self.0 & flag != 0
    }

    pub(crate) fn hits(self) -> u64 {
        self.0 >> KEY_BITS & HITS_MAX
    }
}

impl Index {
    pub(crate) fn new(slots: u64) -> Self {
        let bucket_count = slots.div_ceil(SLOTS_PER_BUCKET);
        let (words, next, buckets) = (Paged::new(slots), Paged::new(slots), Paged::new(bucket_count));
        Self { words, sums: Paged::new(slots), next, buckets, bucket_count, used: 0.into(), dirty: 0.into() }
    }

    #[inline]
    pub(crate) fn line(&self, slot: u64) -> Option<Line> {
        Some(Line(self.words.get(slot)?.load(Acquire))).filter(|line| line.has(VALID))
    }

    /// Checksum of the line in a slot, if there is one and it is known.
    #[inline]
    pub(crate) fn sum(&self, slot: u64) -> Option<u32> {
        self.line(slot).filter(|line| line.has(SUMMED)).map(|_| self.last_sum(slot))
    }

    /// Checksum of the line that a slot had last, whether or not that is still current.
    #[inline]
    pub(crate) fn last_sum(&self, slot: u64) -> u32 {
        self.sums.get(slot).map_or(0, |sum| sum.load(Relaxed))
    }

    #[inline]
    pub(crate) fn find(&self, key: u64) -> Option<u64> {
        let mut link = self.buckets.get(spread(key, self.bucket_count))?;
        loop {
            let slot = u64::from(link.load(Acquire)).checked_sub(1)?;
            if self.line(slot).is_some_and(|line| line.key() == key) {
                return Some(slot);
            }
            link = self.next.get(slot)?;
        }
    }

    /// Counts a hit. One that races a change is not counted.
    #[inline]
    pub(crate) fn note_hit(&self, slot: u64) {
        if let Some(Line(word)) = self.line(slot).filter(|line| line.hits() < HITS_MAX) {
            let _raced = self.words.at(slot).compare_exchange(word, word + (1 << KEY_BITS), Relaxed, Relaxed);
        }
    }

    /// Puts a line into a slot, in place of its earlier version.
    pub(crate) fn insert(&self, slot: u64, line: Line, sum: Option<u32>) {
        self.find(line.key()).into_iter().chain([slot]).for_each(|old| self.remove(old));
        let bucket = self.buckets.at(spread(line.key(), self.bucket_count));
        self.next.at(slot).store(bucket.load(Relaxed), Release);
        self.sums.at(slot).store(sum.unwrap_or(0), Relaxed);
        self.words.at(slot).store(line.0 | sum.map_or(0, |_| SUMMED), Release);
        bucket.store(u32::try_from(slot + 1).expect("a cache has at most 2^31 slots"), Release);
        self.used.fetch_add(1, Relaxed);
        self.dirty.fetch_add(line.has(DIRTY).into(), Relaxed);
    }

    /// Empties a slot.
    pub(crate) fn remove(&self, slot: u64) {
        let Some(line) = self.line(slot) else { return };
        self.clear(slot, u64::MAX);
        self.used.fetch_sub(1, Relaxed);
        let mut link = self.buckets.at(spread(line.key(), self.bucket_count));
        while u64::from(link.load(Relaxed)) != slot + 1 {
            link = self.next.at(u64::from(link.load(Relaxed)) - 1);
        }
        link.store(self.next.at(slot).load(Relaxed), Release);
    }

    pub(crate) fn mark_written(&self, slot: u64) {
        self.words.at(slot).fetch_or(WRITTEN, Release);
    }

    pub(crate) fn clear(&self, slot: u64, flags: u64) {
        let cleared = Line(self.words.at(slot).fetch_and(!flags, Release) & flags);
        self.dirty.fetch_sub(cleared.has(DIRTY).into(), Relaxed);
    }
}

/// Hashes a key to a number below `bound`, by the finalizer of SplitMix64.
#[inline]
pub(crate) fn spread(key: u64, bound: u64) -> u64 {
    let mixed = (key ^ key >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    ((u128::from(mixed) * u128::from(bound)) >> 64) as u64
}

struct Paged<T>(Box<[OnceLock<Box<[T]>>]>);

impl<T: Default> Paged<T> {
    fn new(len: u64) -> Self {
        Self((0..to_usize(len).div_ceil(PAGE)).map(|_| OnceLock::new()).collect())
    }

    #[inline]
    fn get(&self, at: u64) -> Option<&T> {
        Some(&self.0.get(to_usize(at) / PAGE)?.get()?[to_usize(at) % PAGE])
    }

    fn at(&self, at: u64) -> &T {
        let page = self.0[to_usize(at) / PAGE].get_or_init(|| (0..PAGE).map(|_| T::default()).collect());
        &page[to_usize(at) % PAGE]
    }
}
