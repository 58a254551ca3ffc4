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

use crate::layout::{CHUNKS, Chunks, ExtentAddress, LEAF_EXTENTS, VOLUME_EXTENTS_MAX};

/// Entries of a table. Two levels of tables lead to a leaf.
const TABLE_ENTRIES: usize = 1024;
const _: () = assert!((TABLE_ENTRIES * TABLE_ENTRIES * LEAF_EXTENTS) as u64 == VOLUME_EXTENTS_MAX);

// Entry of an extent: address (40 bits), bits of the chunks that lie there (16), `SCATTERED`, `WRITABLE`.
// Entry of a chunk: address (40 bits), 1 if it is mapped, bits of its holes (16), `WRITABLE`.
const MAPPED_SHIFT: u32 = 40;
const CHUNKS_MASK: u64 = 0xffff;
const HOLES_SHIFT: u32 = MAPPED_SHIFT + 1;
/// The chunks lie in several extents of disks, or have holes: each has an entry of its own.
const SCATTERED: u64 = 1 << 56;
/// The volume alone uses the space, so a request may overwrite it in place.
const WRITABLE: u64 = 1 << 57;

type Lazy<T> = OnceLock<Box<T>>;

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
    chunks: Lazy<[Lazy<[AtomicU64]>]>,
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

/// Cached chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CachedChunk {
    /// Reads as zeroes.
    Unmapped,
    Mapped {
        address: ExtentAddress,
        writable: bool,
        /// Bits of the units that were never written.
        holes: u16,
    },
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
        let mut addresses = chunks.addresses();
        let (first, second) = (addresses.next(), addresses.next());
        let entry = match (first, second) {
            (None, _) => 0,
            (Some(address), None) if chunks.holed() == 0 => {
                let mapped = chunks.within(address);
                let mark = if writable & mapped == mapped { WRITABLE } else { 0 };
                address.to_bits() | u64::from(mapped) << MAPPED_SHIFT | mark
            }
            _ => {
                let entries = &self.chunks.get_or_init(|| lazies(LEAF_EXTENTS))[index];
                let entries = entries.get_or_init(|| zeroes(CHUNKS));
                for (chunk, entry) in entries.iter().enumerate() {
                    let mark = if writable & 1 << chunk != 0 { WRITABLE } else { 0 };
                    let holes = u64::from(chunks.holes(chunk)) << HOLES_SHIFT;
                    let bits = chunks
                        .get(chunk)
                        .map_or(0, |address| address.to_bits() | 1 << MAPPED_SHIFT | holes | mark);
                    entry.store(bits, Ordering::Release);
                }
                SCATTERED
            }
        };
        self.extents[index].store(entry, Ordering::Release);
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

    /// Returns one chunk of the extent.
    pub(crate) fn chunk(&self, chunk: usize) -> CachedChunk {
        let (bits, mapped, holes) = match self.entry & SCATTERED {
            0 => (self.entry, self.entry >> MAPPED_SHIFT & 1 << chunk != 0, 0),
            _ => {
                let entries = self.leaf.chunks.get().and_then(|chunks| chunks[self.index].get());
                let bits = entries.map_or(0, |entries| entries[chunk].load(Ordering::Acquire));
                (bits, bits != 0, u16::try_from(bits >> HOLES_SHIFT & CHUNKS_MASK).unwrap_or(0))
            }
        };
        match mapped {
            true => CachedChunk::Mapped {
                address: ExtentAddress::from_bits(bits),
                writable: self.marks_valid && bits & WRITABLE != 0,
                holes,
            },
            false => CachedChunk::Unmapped,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(extent: u64) -> ExtentAddress {
        ExtentAddress::new(2, extent).unwrap()
    }

    fn mapped(extent: u64, writable: bool, holes: u16) -> CachedChunk {
        CachedChunk::Mapped { address: address(extent), writable, holes }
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
        assert_eq!(cache.get(3, &snapshots).unwrap().chunk(0), CachedChunk::Unmapped);
        let mut chunks = Chunks::UNMAPPED;
        chunks.set(4, Some(address(1)));
        cache.update(3, 1, &chunks, 1 << 4);
        let cached = cache.get(3, &snapshots).unwrap();
        assert_eq!(cached.whole(), None);
        assert_eq!((cached.chunk(4), cached.chunk(5)), (mapped(1, true, 0), CachedChunk::Unmapped));
        chunks.set(5, Some(address(2)));
        cache.update(3, 1, &chunks, 1 << 5);
        let cached = cache.get(3, &snapshots).unwrap();
        assert_eq!(cached.chunk(4), mapped(1, false, 0));
        assert_eq!(cached.chunk(5), mapped(2, true, 0));
        assert_eq!(cached.chunk(6), CachedChunk::Unmapped);
        let mut holed = Chunks::UNMAPPED;
        holed.set_partly(6, address(3), 0x8001);
        cache.update(4, 1, &holed, 1 << 6);
        let cached = cache.get(4, &snapshots).unwrap();
        assert_eq!((cached.chunk(6), cached.chunk(5)), (mapped(3, true, 0x8001), CachedChunk::Unmapped));
        assert!(cache.get(1 << 40, &snapshots).is_none());
    }
}
