//! Tests of the memory for each mapped extent (docs/internals/space.md, "Memory"). They count the allocations
//! of extent maps, extent cache and reference counts. A byte for each extent of 1 MiB is a MiB per TiB.

use std::rc::Rc;

use crate::extent_cache::ExtentCache;
use crate::extent_map::{ExtentMap, NotCounted, Seen};
use crate::layout::{CHUNKS, Chunk, ChunkAddress, Chunks, ExtentAddress, LEAF_EXTENTS};
use crate::page_allocator::PageAllocator;
use crate::refcounts::Refcounts;

/// Size of the counts in front of the value of an `Rc` or `Arc`.
pub(crate) const REFCOUNTS_BYTES: usize = 2 * size_of::<usize>();
/// Extents of the smaller volume. The larger one has twice as many.
const EXTENTS: usize = 1024;

/// Memory of a structure.
pub(crate) trait Footprint {
    /// Size of its allocations, with their unused room. Those that it shares count in equal parts.
    fn heap_bytes(&self) -> usize;
}

/// Returns the bytes that glibc's malloc takes for a request: it adds a header of 8, and rounds up to 16.
pub(crate) fn allocation(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { (bytes + 8).next_multiple_of(16).max(32) }
}

/// The same for a value in a box.
pub(crate) fn allocation_of<T: ?Sized>(value: &T) -> usize {
    allocation(size_of_val(value))
}

/// Write to each chunk after a snapshot. Makes the new chunk of its source and of the snapshot's chunk.
type Overwrite = fn(ChunkAddress, ChunkAddress) -> Chunk;

#[test]
fn a_fresh_extent_takes_at_most_24_bytes() {
    assert_at_most(None, 24);
}

#[test]
fn a_scattered_extent_takes_at_most_360_bytes() {
    assert_at_most(Some(|source, _| Chunk::new(source, 0)), 360);
}

#[test]
fn a_scattered_extent_with_bases_takes_at_most_392_bytes() {
    assert_at_most(Some(|source, old| Chunk::new(source, 0).inheriting(Some(old), 0xfffd)), 392);
}

#[test]
fn a_deletion_leaves_no_memory_behind() {
    let (_, scattered) = maps(EXTENTS, |source, _| Chunk::new(source, 0));
    let mut refcounts = Refcounts::default();
    (0..2).for_each(|_| scattered.count_into(&mut Seen::new(), &mut refcounts));
    let before = refcounts.heap_bytes();
    scattered.release(&mut refcounts);
    refcounts.note_unshared(1, true);
    assert!(refcounts.heap_bytes() <= before + (17 << 10), "{} after {before}", refcounts.heap_bytes());
}

/// Checks the slope between two sizes, which leaves out the fixed costs.
fn assert_at_most(overwrite: Option<Overwrite>, bytes_max: usize) {
    let [small, large] = [EXTENTS, 2 * EXTENTS].map(|extents| in_service(extents, overwrite));
    let bytes = (large - small).div_ceil(EXTENTS);
    assert!(bytes <= bytes_max, "an extent takes {bytes} bytes");
}

/// Returns the memory of an imported volume whose whole map is in use. With `overwrite` it has a snapshot.
fn in_service(extents: usize, overwrite: Option<Overwrite>) -> usize {
    let all = match overwrite {
        Some(overwrite) => <[_; 2]>::from(maps(extents, overwrite)).into(),
        None => vec![fresh(extents)],
    };
    let (mut refcounts, mut seen) = (Refcounts::default(), Seen::new());
    all.iter().for_each(|map| map.count_into(&mut seen, &mut refcounts));
    let (cache, volume) = (ExtentCache::default(), &all[all.len() - 1]);
    for first in (0..extents as u64).step_by(LEAF_EXTENTS) {
        cache.fill(first, 1, |index| (volume.get(first + index as u64).0, u16::MAX));
    }
    all.iter().map(ExtentMap::heap_bytes).sum::<usize>() + refcounts.heap_bytes() + cache.heap_bytes()
}

fn fresh(extents: usize) -> ExtentMap {
    let mut map = ExtentMap::new(&Rc::new(PageAllocator::default()));
    (0..extents).for_each(|extent| map.set(extent as u64, &Chunks::whole(address(extent)), &mut NotCounted));
    map
}

/// Returns the maps of a snapshot and its volume. Each new extent holds chunks from all over the volume.
fn maps(extents: usize, overwrite: Overwrite) -> (ExtentMap, ExtentMap) {
    let snapshot = fresh(extents);
    let mut volume = snapshot.share();
    for extent in 0..extents {
        let chunks = Chunks(std::array::from_fn(|at| {
            let source = address(extents + (extent + at * extents / CHUNKS) % extents).chunk(at + 1);
            overwrite(source, address(extent).chunk(at))
        }));
        volume.set(extent as u64, &chunks, &mut NotCounted);
    }
    (snapshot, volume)
}

fn address(extent: usize) -> ExtentAddress {
    ExtentAddress::new(0, extent as u64).unwrap()
}
