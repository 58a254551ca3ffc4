//! Chunk maps: sparse bitmaps over a volume that are much finer than its regions.
//!
//! A map consists of leaves of 4,096 chunks, which exist only where something was marked. Rounding always
//! marks more, never less.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, fence};

use basalt_replica_wire::Regions;

use crate::region_log::Geometry;
use crate::span::{Span, to_usize};

const LEAF_WORDS: usize = 64;
const LEAF_CHUNKS: u64 = 64 * LEAF_WORDS as u64;
/// Entries of each of the two levels above the leaves of a shared map.
const FAN_OUT: usize = 128;
/// Most chunks of a region, as a power of two. A map then has at most 8 MiB.
const REGION_CHUNKS_SHIFT_MAX: u8 = 14;
const _: () = assert!(Regions::MAX << REGION_CHUNKS_SHIFT_MAX == FAN_OUT * FAN_OUT * LEAF_WORDS * 64);

/// Size of a chunk as a power of two: 1/256 of a region, from 4 to 64 KiB. It is larger only above 4 TiB.
fn chunk_shift(geometry: Geometry) -> u8 {
    geometry.shift.saturating_sub(8).clamp(12, 16).max(geometry.shift.saturating_sub(REGION_CHUNKS_SHIFT_MAX))
}

/// Map that the coordinator owns.
#[derive(Clone)]
pub(crate) struct ChunkMap {
    shift: u8,
    leaves: BTreeMap<u64, Box<[u64; LEAF_WORDS]>>,
}

impl ChunkMap {
    pub(crate) fn new(geometry: Geometry) -> Self {
        Self { shift: chunk_shift(geometry), leaves: BTreeMap::new() }
    }

    /// Map in which whole regions are marked.
    pub(crate) fn of_regions(geometry: Geometry, regions: &Regions) -> Self {
        let mut map = Self::new(geometry);
        geometry.spans(regions).into_iter().for_each(|span| map.insert(span));
        map
    }

    /// Marks the chunks that a span touches.
    fn insert(&mut self, span: Span) {
        for (index, chunks) in by_leaf(touched(span, self.shift)) {
            let leaf = self.leaf(index);
            by_word(chunks).for_each(|(word, bits)| leaf[word] |= bits);
        }
    }

    /// Clears the chunks that lie wholly within a span.
    pub(crate) fn remove(&mut self, span: Span) {
        for (index, chunks) in by_leaf(span.start.div_ceil(1 << self.shift)..span.end >> self.shift) {
            if chunks.bytes() == LEAF_CHUNKS {
                self.leaves.remove(&index);
            } else if let Some(leaf) = self.leaves.get_mut(&index) {
                by_word(chunks).for_each(|(word, bits)| leaf[word] &= !bits);
            }
        }
    }

    /// Adds the marks of another map. If the volume grew between the two, the result has the larger chunks.
    pub(crate) fn union_with(&mut self, other: &Self) {
        if self.shift < other.shift {
            let finer = std::mem::replace(self, other.clone());
            self.union_with(&finer);
        } else if self.shift > other.shift {
            other.spans(Span { start: 0, end: u64::MAX }).for_each(|span| self.insert(span));
        } else {
            for (index, more) in &other.leaves {
                self.leaf(*index).iter_mut().zip(more.iter()).for_each(|(word, bits)| *word |= bits);
            }
        }
    }

    /// Runs of marked bytes within a span, ascending.
    pub(crate) fn spans(&self, within: Span) -> impl Iterator<Item = Span> {
        let mut rest = touched(within, self.shift);
        let offset = move |chunk: u64| chunk.saturating_mul(1 << self.shift).clamp(within.start, within.end);
        std::iter::from_fn(move || {
            let first = self.first_marked(rest.clone())?;
            rest.start = self.first_clear(first..rest.end).unwrap_or(rest.end);
            Some(Span { start: offset(first), end: offset(rest.start) })
        })
    }

    /// First marked byte of a span.
    pub(crate) fn first(&self, within: Span) -> Option<u64> {
        Some((self.first_marked(touched(within, self.shift))? << self.shift).max(within.start))
    }

    fn first_marked(&self, chunks: Range<u64>) -> Option<u64> {
        let mut leaves = self.leaves.range(chunks.start / LEAF_CHUNKS..chunks.end.div_ceil(LEAF_CHUNKS));
        leaves.find_map(|(index, leaf)| {
            let (_, part) = by_leaf(chunks.start.max(index * LEAF_CHUNKS)..chunks.end).next()?;
            first_bit(part, |word| leaf[word])
        })
    }

    fn first_clear(&self, chunks: Range<u64>) -> Option<u64> {
        by_leaf(chunks).find_map(|(index, part)| match self.leaves.get(&index) {
            Some(leaf) => first_bit(part, |word| !leaf[word]),
            None => Some(part.start),
        })
    }

    fn leaf(&mut self, index: u64) -> &mut [u64; LEAF_WORDS] {
        self.leaves.entry(index).or_insert_with(|| Box::new([0; LEAF_WORDS]))
    }
}

type Level<T> = [OnceLock<Box<T>>; FAN_OUT];

/// Map in which the writes of all reactors mark their chunks. Only the first write to a leaf allocates. The
/// map must be taken before the geometry changes.
pub(crate) struct AtomicChunkMap(Level<Level<[AtomicU64; LEAF_WORDS]>>);

impl AtomicChunkMap {
    pub(crate) fn new() -> Self {
        Self([const { OnceLock::new() }; FAN_OUT])
    }

    /// Marks the chunks that a span of the volume touches.
    pub(crate) fn insert(&self, geometry: Geometry, span: Span) {
        for (index, chunks) in by_leaf(touched(span, chunk_shift(geometry))) {
            let index = to_usize(index);
            let level =
                self.0[index / FAN_OUT].get_or_init(|| Box::new([const { OnceLock::new() }; FAN_OUT]));
            let leaf =
                level[index % FAN_OUT].get_or_init(|| Box::new([const { AtomicU64::new(0) }; LEAF_WORDS]));
            for (word, bits) in by_word(chunks) {
                if leaf[word].load(SeqCst) & bits != bits {
                    leaf[word].fetch_or(bits, SeqCst);
                }
            }
        }
    }

    pub(crate) fn load(&self, geometry: Geometry) -> ChunkMap {
        self.collect(geometry, |word| word.load(SeqCst))
    }

    /// Clears all marks, and returns them.
    pub(crate) fn take(&self, geometry: Geometry) -> ChunkMap {
        self.collect(geometry, |word| if word.load(SeqCst) == 0 { 0 } else { word.swap(0, SeqCst) })
    }

    fn collect(&self, geometry: Geometry, read: impl Fn(&AtomicU64) -> u64) -> ChunkMap {
        // `OnceLock::get` only acquires. The fence keeps it behind the caller's last store, so that a write
        // which has not seen that store shows here with its new leaf.
        fence(SeqCst);
        let mut map = ChunkMap::new(geometry);
        for (upper, level) in present(&self.0) {
            for (lower, leaf) in present(level) {
                let words = leaf.each_ref().map(&read);
                if words != [0; LEAF_WORDS] {
                    map.leaves.insert(upper * FAN_OUT as u64 + lower, Box::new(words));
                }
            }
        }
        map
    }
}

fn present<T>(level: &Level<T>) -> impl Iterator<Item = (u64, &T)> {
    (0..).zip(level).filter_map(|(index, entry)| Some((index, &**entry.get()?)))
}

fn touched(span: Span, shift: u8) -> Range<u64> {
    if span.start < span.end { span.start >> shift..span.end.div_ceil(1 << shift) } else { 0..0 }
}

/// Cuts a range of chunks into the parts of each leaf, with that leaf's index.
fn by_leaf(chunks: Range<u64>) -> impl Iterator<Item = (u64, Span)> {
    Span::from(chunks).chunks(LEAF_CHUNKS).map(|part| (part.start / LEAF_CHUNKS, part))
}

/// Words of a leaf that hold some chunks, with the bits of those.
fn by_word(chunks: Span) -> impl Iterator<Item = (usize, u64)> {
    let bits = |part: Span| u64::MAX >> (64 - part.bytes()) << (part.start % 64);
    chunks.chunks(64).map(move |part| (to_usize(part.start % LEAF_CHUNKS / 64), bits(part)))
}

/// First of some chunks of one leaf whose bit is set in the words that `read` gives.
fn first_bit(chunks: Span, read: impl Fn(usize) -> u64) -> Option<u64> {
    let (word, bits) =
        by_word(chunks).map(|(word, bits)| (word, read(word) & bits)).find(|(_, bits)| *bits != 0)?;
    Some(chunks.start - chunks.start % LEAF_CHUNKS + word as u64 * 64 + u64::from(bits.trailing_zeros()))
}

#[cfg(test)]
mod tests {
    use basalt_clock::{Random, SeededRandom};

    use super::*;
    use crate::span::{PAGE_BYTES, merged};

    #[test]
    fn maps_agree_with_a_list_of_flags() {
        let geometry = Geometry::new(3 * LEAF_CHUNKS * PAGE_BYTES, 0);
        let pages = || Span::from(0..geometry.size).chunks(PAGE_BYTES);
        let (shared, mut map) = (AtomicChunkMap::new(), ChunkMap::new(geometry));
        let (mut flags, mut random) = (vec![false; pages().count()], SeededRandom::new(1));
        let mut any_span = || {
            let (start, most) = (random.below(geometry.size), 1 << random.within(8..27));
            Span::from(start..(start + 1 + random.below(most)).min(geometry.size))
        };
        for _ in 0..500 {
            let [added, removed, asked] = [(); 3].map(|()| any_span());
            shared.insert(geometry, added);
            map.union_with(&shared.take(geometry));
            map.remove(removed);
            for (page, flag) in pages().zip(&mut flags) {
                *flag |= page.start < added.end && added.start < page.end;
                *flag &= page.start < removed.start || removed.end < page.end;
            }
            let marked = pages().zip(&flags).filter(|(_, flag)| **flag);
            let expected =
                merged(marked.map(|(page, _)| (page.start.max(asked.start)..page.end.min(asked.end)).into()));
            assert_eq!(map.first(asked), expected.first().map(|span| span.start));
            assert_eq!(Vec::from_iter(map.spans(asked)), expected);
        }
    }

    #[test]
    fn marks_outlive_growth_to_any_size() {
        for (size, chunk) in
            [(1 << 30, 16 << 10), (1 << 40, 64 << 10), (1 << 42, 64 << 10), (1 << 62, 1 << 36)]
        {
            let (large, shared) = (Geometry::new(size, 4 << 20), AtomicChunkMap::new());
            let mut map = ChunkMap::of_regions(Geometry::new(1 << 20, 0), &Regions::from_iter([1]));
            shared.insert(large, (size - 512..size).into());
            map.union_with(&shared.load(large));
            assert_eq!(
                Vec::from_iter(map.spans((0..size).into())),
                [0..chunk, size - chunk..size].map(Span::from)
            );
        }
    }
}
