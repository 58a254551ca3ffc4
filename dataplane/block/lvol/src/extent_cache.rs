//! Extent cache: addresses of a volume's extents for the fast path. All reactors read it without a lock; only
//! the pool's owner changes it.
//!
//! A cache leaf holds 256 extents, and is filled from the volume's extent map when a request first needs it.
//! An entry tells where the chunks of an extent lie, and which of them are writable in place. After a
//! snapshot none is, because all are shared. To avoid a walk over the cache at that moment, each leaf records
//! the volume's snapshot count at which its `WRITABLE` marks were set. A leaf with an older count still gives
//! valid addresses, but nothing in it is writable.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use basalt_reactor::sync::AtomicU64;

use crate::layout::{CHUNKS, Chunk, Chunks, ExtentAddress, LEAF_EXTENTS, VOLUME_EXTENTS_MAX};

/// Entries of a table. Two levels of tables lead to a leaf.
const TABLE_ENTRIES: usize = 1024;
const _: () = assert!((TABLE_ENTRIES * TABLE_ENTRIES * LEAF_EXTENTS) as u64 == VOLUME_EXTENTS_MAX);

// Entry of an extent: its slot (an address of 40 bits, and the bits of the chunks that lie there) and
// `WRITABLE`, or `SCATTERED`. Entry of a chunk: the word of its source, `WRITABLE`, `HAS_BASE`, `CHANGING`.
const MAPPED_SHIFT: u32 = 40;
const CHUNKS_MASK: u64 = 0xffff;
/// No slot describes the chunks: each has an entry of its own.
const SCATTERED: u64 = 1 << 56;
/// The volume alone uses the space, so a request may overwrite it in place.
const WRITABLE: u64 = 1 << 61;
/// The chunk has a base, in a word of its own.
const HAS_BASE: u64 = 1 << 62;
/// The word of the base is being replaced.
const CHANGING: u64 = 1 << 63;
const _: () = assert!(Chunk::WORD_MASK < WRITABLE);

type Lazy<T> = OnceLock<Box<T>>;
/// One word for each chunk of some extents of a leaf.
type ChunkWords = Lazy<[Lazy<[AtomicU64; CHUNKS]>]>;

/// Cache of one volume.
#[derive(Debug, Default)]
pub(crate) struct ExtentCache {
    tables: Lazy<[Lazy<[Lazy<CacheLeaf>]>]>,
}

/// Entries of 256 neighbouring extents.
#[derive(Debug)]
struct CacheLeaf {
    /// Snapshot count of the volume when the leaf's `WRITABLE` marks were set.
    snapshots: AtomicU64,
    extents: Box<[AtomicU64]>,
    /// By extent: entries of its chunks, for scattered extents.
    chunks: ChunkWords,
    /// By extent: words of the bases of its chunks, once one has had a base.
    bases: ChunkWords,
}

/// Cached extent.
#[derive(Clone, Copy)]
pub(crate) struct CachedExtent<'a> {
    leaf: &'a CacheLeaf,
    index: usize,
    entry: u64,
    /// True if no snapshot was taken since the leaf's `WRITABLE` marks were set.
    marks_valid: bool,
}

fn words_of(words: &ChunkWords, index: usize) -> &[AtomicU64; CHUNKS] {
    let words = &words.get_or_init(|| lazies(LEAF_EXTENTS))[index];
    words.get_or_init(|| Box::new(std::array::from_fn(|_| AtomicU64::new(0))))
}

fn lazies<T: ?Sized>(count: usize) -> Box<[Lazy<T>]> {
    (0..count).map(|_| OnceLock::new()).collect()
}

fn zeroes(count: usize) -> Box<[AtomicU64]> {
    (0..count).map(|_| AtomicU64::new(0)).collect()
}

/// Indexes in the two tables and in the leaf.
fn split(extent: u64) -> (usize, usize, usize) {
    let at = usize::try_from(extent).unwrap_or(usize::MAX);
    let leaf = at / LEAF_EXTENTS;
    (leaf / TABLE_ENTRIES, leaf % TABLE_ENTRIES, at % LEAF_EXTENTS)
}

impl ExtentCache {
    fn leaf(&self, extent: u64) -> Option<(&CacheLeaf, usize)> {
        let (top, middle, index) = split(extent);
        let leaf = self.tables.get()?.get(top)?.get()?.get(middle)?.get()?;
        Some((leaf, index))
    }

    /// Looks an extent up. `None` if its leaf is not filled. `snapshots` is the volume's snapshot count.
    pub(crate) fn get(&self, extent: u64, snapshots: &AtomicU64) -> Option<CachedExtent<'_>> {
        let (leaf, index) = self.leaf(extent)?;
        // Read the leaf's snapshot count first: marks that are read after it are at least as new.
        let marked_at = leaf.snapshots.load(Ordering::Acquire);
        let entry = leaf.extents[index].load(Ordering::Acquire);
        Some(CachedExtent { leaf, index, entry, marks_valid: marked_at == snapshots.load(Ordering::Acquire) })
    }

    /// Fills the leaf of an extent. `of` returns the chunks of an extent by its index in the leaf, and a mask
    /// of the writable ones.
    pub(crate) fn fill(&self, extent: u64, snapshots: u64, of: impl Fn(usize) -> (Chunks, u16)) {
        let (top, middle, _) = split(extent);
        let top = &self.tables.get_or_init(|| lazies(TABLE_ENTRIES))[top];
        let middle = &top.get_or_init(|| lazies(TABLE_ENTRIES))[middle];
        middle.get_or_init(|| {
            let leaf = CacheLeaf {
                snapshots: AtomicU64::new(snapshots),
                extents: zeroes(LEAF_EXTENTS),
                chunks: OnceLock::new(),
                bases: OnceLock::new(),
            };
            for index in 0..LEAF_EXTENTS {
                let (chunks, writable) = of(index);
                leaf.set(index, &chunks, writable);
            }
            Box::new(leaf)
        });
    }

    /// Replaces the entry of an extent, if its leaf is filled. `writable` is the mask of the chunks that are
    /// writable in place.
    pub(crate) fn update(&self, extent: u64, snapshots: u64, chunks: &Chunks, writable: u16) {
        let Some((leaf, index)) = self.leaf(extent) else { return };
        if leaf.snapshots.load(Ordering::Relaxed) != snapshots {
            leaf.clear_writable();
            leaf.snapshots.store(snapshots, Ordering::Release);
        }
        leaf.set(index, chunks, writable);
    }
}

impl CacheLeaf {
    fn set(&self, index: usize, chunks: &Chunks, writable: u16) {
        let entry = match chunks.to_slot() {
            Some(slot) if slot != 0 && chunks.mapped_mask() & !writable == 0 => slot | WRITABLE,
            Some(slot) if chunks.mapped_mask() & writable == 0 => slot,
            _ => {
                (0..CHUNKS).for_each(|at| self.set_chunk(index, at, chunks.0[at], writable & 1 << at != 0));
                SCATTERED
            }
        };
        self.extents[index].store(entry, Ordering::Release);
    }

    /// Stores a chunk. Its entry guards the word of its base like a sequence lock.
    fn set_chunk(&self, index: usize, at: usize, chunk: Chunk, is_writable: bool) {
        let (entry, [mut source, base]) = (&words_of(&self.chunks, index)[at], chunk.to_words());
        if base != 0 {
            let word = &words_of(&self.bases, index)[at];
            if word.load(Ordering::Relaxed) != base {
                entry.store(entry.load(Ordering::Relaxed) | CHANGING, Ordering::Release);
                word.store(base, Ordering::Release);
            }
            source |= HAS_BASE;
        }
        entry.store(if is_writable { source | WRITABLE } else { source }, Ordering::Release);
    }

    fn clear_writable(&self) {
        for entry in &self.extents {
            entry.fetch_and(!WRITABLE, Ordering::AcqRel);
        }
        let chunks = self.chunks.get().into_iter().flat_map(|chunks| chunks.iter().filter_map(OnceLock::get));
        for entry in chunks.flat_map(|chunks| chunks.iter()) {
            entry.fetch_and(!WRITABLE, Ordering::AcqRel);
        }
    }
}

impl CachedExtent<'_> {
    /// Address of the extent if all 16 chunks lie there, and whether it is writable in place.
    pub(crate) fn whole(&self) -> Option<(ExtentAddress, bool)> {
        let whole = self.entry & SCATTERED == 0 && self.entry >> MAPPED_SHIFT & CHUNKS_MASK == CHUNKS_MASK;
        whole.then(|| (ExtentAddress::from_bits(self.entry), self.marks_valid && self.entry & WRITABLE != 0))
    }

    /// Returns one chunk of the extent, and whether its source is writable in place. `None`: the owner is
    /// changing it just now.
    pub(crate) fn chunk(&self, at: usize) -> Option<(Chunk, bool)> {
        let is_writable = |entry: u64| self.marks_valid && entry & WRITABLE != 0;
        if self.entry & SCATTERED == 0 {
            return Some((Chunks::chunk_of_slot(self.entry, at), is_writable(self.entry)));
        }
        let load = |words: &ChunkWords| Some(words.get()?[self.index].get()?[at].load(Ordering::Acquire));
        let entry = load(&self.leaf.chunks)?;
        if entry & HAS_BASE == 0 {
            return Some((Chunk::from_words([entry, 0]), is_writable(entry)));
        }
        let base = load(&self.leaf.bases)?;
        let is_consistent = entry & CHANGING == 0 && load(&self.leaf.chunks)? == entry;
        is_consistent.then(|| (Chunk::from_words([entry, base]), is_writable(entry)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(extent: u64) -> ExtentAddress {
        ExtentAddress::new(2, extent).unwrap()
    }

    #[test]
    fn a_snapshot_ends_writes_in_place() {
        let (cache, snapshots) = (ExtentCache::default(), AtomicU64::new(1));
        assert!(cache.get(700, &snapshots).is_none());
        cache.fill(700, 1, |index| (Chunks::whole(address(index as u64)), u16::MAX));
        let index = 700 % 256;
        assert_eq!(cache.get(700, &snapshots).unwrap().whole(), Some((address(index), true)));
        snapshots.store(2, Ordering::Release);
        assert_eq!(cache.get(700, &snapshots).unwrap().whole(), Some((address(index), false)));
        // Another extent of the leaf becomes writable again; this one does not.
        cache.update(701, 2, &Chunks::whole(address(9)), u16::MAX);
        assert_eq!(cache.get(701, &snapshots).unwrap().whole(), Some((address(9), true)));
        assert_eq!(cache.get(700, &snapshots).unwrap().whole(), Some((address(index), false)));
    }

    #[test]
    fn chunks_may_be_scattered() {
        let (cache, snapshots) = (ExtentCache::default(), AtomicU64::new(1));
        cache.fill(0, 1, |_| (Chunks::UNMAPPED, 0));
        let check = |chunks: &Chunks, writable: u16| {
            cache.update(3, 1, chunks, writable);
            let cached = cache.get(3, &snapshots).unwrap();
            assert_eq!(cached.whole(), None);
            for at in 0..CHUNKS {
                let (chunk, is_writable) = cached.chunk(at).unwrap();
                assert_eq!((chunk, is_writable && chunk.own() != 0), (chunks.0[at], writable & 1 << at != 0));
            }
        };
        let mut chunks = Chunks::UNMAPPED;
        check(&chunks, 0);
        chunks.set(4, Some(address(1)));
        check(&chunks, 1 << 4);
        chunks.set(5, Some(address(1)));
        check(&chunks, 1 << 5);
        chunks.0[6] = Chunk::new(address(3).chunk(0), 0x8001).inheriting(Some(address(1).chunk(6)), 0x00f0);
        check(&chunks, 1 << 6);
        chunks.0[6] = chunks.0[6].inheriting(None, 0);
        check(&chunks, 0);
        assert!(cache.get(1 << 40, &snapshots).is_none());
    }
}
