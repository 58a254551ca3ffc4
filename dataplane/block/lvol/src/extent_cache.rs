//! Extent cache: addresses of a volume's extents for the fast path. All reactors read it without a lock; only
//! the pool's owner changes it.
//!
//! A cache leaf holds 256 extents, and is filled from the volume's extent map when a request first needs it.
//! An entry tells where the chunks of an extent lie, and which of them are writable in place. After a
//! snapshot none is, because all are shared. To avoid a walk over the cache at that moment, each leaf records
//! the volume's snapshot count at which its `WRITABLE` marks were set. A leaf with an older count still gives
//! valid addresses, but nothing in it is writable.
//!
//! A scattered extent has an entry for each chunk. Its bases mostly lie at their own positions in one extent
//! of a disk, its *home*, which is stored once. Only other bases take a second word for each chunk.

use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use basalt_reactor::sync::AtomicU64;

use crate::layout::{CHUNKS, Chunk, ChunkAddress, Chunks, ExtentAddress, LEAF_EXTENTS, VOLUME_EXTENTS_MAX};

/// Entries of a table. Two levels of tables lead to a leaf.
const TABLE_ENTRIES: usize = 1024;
const _: () = assert!((TABLE_ENTRIES * TABLE_ENTRIES * LEAF_EXTENTS) as u64 == VOLUME_EXTENTS_MAX);

// Entry of an extent: its slot (an address of 40 bits, and the bits of the chunks that lie there) and
// `WRITABLE`, or `SCATTERED`. Entry of a chunk: the word of its source, `WRITABLE`, and the kind of its base.
const MAPPED_SHIFT: u32 = 40;
const CHUNKS_MASK: u64 = 0xffff;
/// No slot describes the chunks: each has an entry of its own.
const SCATTERED: u64 = 1 << 56;
/// The volume alone uses the space, so a request may overwrite it in place.
const WRITABLE: u64 = 1 << 61;
/// Bits of the kind of a chunk's base.
const BASE_MASK: u64 = 3 << 62;
const NO_BASE: u64 = 0;
/// The base has a word of its own.
const BASE_IN_WORD: u64 = 1 << 62;
/// The base lies in the home. The chunk has no holes, and its entry has the inherited units in their place.
const BASE_AT_HOME: u64 = 2 << 62;
/// The word of the base, or the home, is being replaced.
const CHANGING: u64 = 3 << 62;
/// Shift of the number of changes in the word of a home, above its address.
const VERSION_SHIFT: u32 = 40;
const _: () = assert!(Chunk::WORD_MASK < WRITABLE);

type Lazy<T> = OnceLock<Box<T>>;
/// Values for some extents of a leaf.
type ByExtent<T> = Lazy<[Lazy<T>]>;
type ChunkWords = [AtomicU64; CHUNKS];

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
    scattered: ByExtent<ScatteredExtent>,
    /// Words of the bases of an extent's chunks, once one has needed its word.
    bases: ByExtent<ChunkWords>,
}

/// Entries of the chunks of an extent that no slot describes.
#[derive(Debug)]
struct ScatteredExtent {
    entries: ChunkWords,
    /// Address of the home, and a version. Changes only while no entry has [`BASE_AT_HOME`].
    home: AtomicU64,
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

fn get_or_insert<T>(values: &ByExtent<T>, index: usize, new: impl FnOnce() -> T) -> &T {
    values.get_or_init(|| lazies(LEAF_EXTENTS))[index].get_or_init(|| Box::new(new()))
}

fn present<T: ?Sized>(values: &Lazy<[Lazy<T>]>) -> impl Iterator<Item = &T> {
    values.get().into_iter().flatten().filter_map(|value| Some(&**value.get()?))
}

fn chunk_words() -> ChunkWords {
    std::array::from_fn(|_| AtomicU64::new(0))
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
                scattered: OnceLock::new(),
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
                self.set_scattered(index, chunks, writable);
                SCATTERED
            }
        };
        self.extents[index].store(entry, Ordering::Release);
    }

    fn set_scattered(&self, index: usize, chunks: &Chunks, writable: u16) {
        let new = || ScatteredExtent { entries: chunk_words(), home: AtomicU64::new(0) };
        let extent = get_or_insert(&self.scattered, index, new);
        let home = extent.choose_home(chunks);
        for (at, entry) in extent.entries.iter().enumerate() {
            let value = match chunks.0[at].to_words() {
                [source, 0] => source | NO_BASE,
                _ if home_of(chunks, at) == Some(home) => chunks.0[at].to_inheriting_word() | BASE_AT_HOME,
                [source, base] => {
                    // The entry guards the word of its base like a sequence lock.
                    let word = &get_or_insert(&self.bases, index, chunk_words)[at];
                    if word.load(Ordering::Relaxed) != base {
                        begin_change(entry, BASE_IN_WORD);
                        word.store(base, Ordering::Release);
                    }
                    source | BASE_IN_WORD
                }
            };
            entry.store(if writable & 1 << at != 0 { value | WRITABLE } else { value }, Ordering::Release);
        }
    }

    fn clear_writable(&self) {
        for entry in &self.extents {
            entry.fetch_and(!WRITABLE, Ordering::AcqRel);
        }
        for entry in present(&self.scattered).flat_map(|extent| &extent.entries) {
            entry.fetch_and(!WRITABLE, Ordering::AcqRel);
        }
    }
}

impl ScatteredExtent {
    /// Returns the home for new chunks. The present one stays while it has one of their bases.
    fn choose_home(&self, chunks: &Chunks) -> ExtentAddress {
        let word = self.home.load(Ordering::Relaxed);
        let (present, mut homes) =
            (ExtentAddress::from_bits(word), (0..CHUNKS).filter_map(|at| home_of(chunks, at)));
        let Some(home) = homes.clone().next().filter(|_| !homes.any(|home| home == present)) else {
            return present;
        };
        self.entries.iter().for_each(|entry| begin_change(entry, BASE_AT_HOME));
        let version = (word >> VERSION_SHIFT) + 1;
        self.home.store(version << VERSION_SHIFT | home.to_bits(), Ordering::Release);
        home
    }

    /// Returns the home that belongs to a chunk's entry. `None`: one of them has just changed.
    fn home_for(&self, at: usize, entry: u64) -> Option<ExtentAddress> {
        // Sequence lock: the entry is seen while the home has one version.
        let word = self.home.load(Ordering::Acquire);
        let is_consistent =
            self.entries[at].load(Ordering::Acquire) == entry && self.home.load(Ordering::Acquire) == word;
        is_consistent.then(|| ExtentAddress::from_bits(word))
    }
}

/// Returns the home with which a chunk's base would need no word.
fn home_of(chunks: &Chunks, at: usize) -> Option<ExtentAddress> {
    let chunk = chunks.0[at];
    chunk.base().filter(|base| base.position() == at && chunk.holes() == 0).map(ChunkAddress::extent)
}

/// Turns readers away from an entry with this kind of base.
fn begin_change(entry: &AtomicU64, kind: u64) {
    let value = entry.load(Ordering::Relaxed);
    if value & BASE_MASK == kind {
        entry.store(value | CHANGING, Ordering::Release);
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
        let extent = self.leaf.scattered.get()?[self.index].get()?;
        let entry = extent.entries[at].load(Ordering::Acquire);
        let chunk = match entry & BASE_MASK {
            NO_BASE => Chunk::from_words([entry, 0]),
            BASE_AT_HOME => Chunk::from_inheriting_word(entry, extent.home_for(at, entry)?.chunk(at)),
            BASE_IN_WORD => {
                let base = self.leaf.bases.get()?[self.index].get()?[at].load(Ordering::Acquire);
                (extent.entries[at].load(Ordering::Acquire) == entry)
                    .then(|| Chunk::from_words([entry, base]))?
            }
            _ => return None,
        };
        Some((chunk, is_writable(entry)))
    }
}

#[cfg(test)]
impl crate::footprint::Footprint for ExtentCache {
    fn heap_bytes(&self) -> usize {
        use crate::footprint::allocation_of;

        fn table<T: ?Sized>(table: &Lazy<[Lazy<T>]>, below: impl Fn(&T) -> usize) -> usize {
            let values: usize = present(table).map(|value| allocation_of(value) + below(value)).sum();
            table.get().map_or(0, |table| allocation_of(&**table)) + values
        }
        let leaf = |CacheLeaf { snapshots: _, extents, scattered, bases }: &CacheLeaf| {
            allocation_of(&**extents) + table(scattered, |_| 0) + table(bases, |_| 0)
        };
        table(&self.tables, |middle| {
            middle.iter().filter_map(OnceLock::get).map(|it| allocation_of(&**it) + leaf(it)).sum()
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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

    #[test]
    fn bases_in_one_extent_take_no_words_also_after_a_move() {
        let (cache, snapshots) = (ExtentCache::default(), AtomicU64::new(1));
        cache.fill(0, 1, |_| (Chunks::UNMAPPED, 0));
        for home in [1, 2] {
            let chunk =
                |at| Chunk::new(address(9).chunk(15 - at), 0).inheriting(Some(address(home).chunk(at)), 6);
            cache.update(0, 1, &Chunks(std::array::from_fn(chunk)), u16::MAX);
            let cached = cache.get(0, &snapshots).unwrap();
            assert!((0..CHUNKS).all(|at| cached.chunk(at) == Some((chunk(at), true))));
            assert!(cached.leaf.bases.get().is_none());
        }
    }

    proptest! {
        #[test]
        fn each_update_is_read_back(updates in any::<[([(u8, u16); CHUNKS], u16); 6]>()) {
            let (cache, snapshots) = (ExtentCache::default(), AtomicU64::new(1));
            cache.fill(0, 1, |_| (Chunks::UNMAPPED, 0));
            for (parts, writable) in updates {
                let chunks = Chunks(std::array::from_fn(|at| {
                    let (choice, inherited) = parts[at];
                    let base = address((choice % 8).into()).chunk(at + usize::from(choice >> 3 & 1));
                    let chunk = Chunk::new(address(9).chunk(15 - at), u16::from(choice >> 4 & 1));
                    chunk.inheriting((choice >> 5 & 1 == 0).then_some(base), inherited & !3)
                }));
                cache.update(0, 1, &chunks, writable);
                let cached = cache.get(0, &snapshots).unwrap();
                for at in 0..CHUNKS {
                    prop_assert_eq!(cached.chunk(at), Some((chunks.0[at], writable & 1 << at != 0)));
                }
            }
        }
    }
}
