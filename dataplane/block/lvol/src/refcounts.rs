//! Reference counts of chunks: how many leaves of extent maps name each, as a source or as a base.
//!
//! A chunk with one reference is writable in place, and one with none is free. Leaves that belong only to
//! trashed volumes are counted a second time: a chunk that only they name is reclaimable.

use std::collections::BTreeMap;

use basalt_clock::planted;

use crate::chunk_counters::ChunkCounters;
use crate::extent_map::ReferenceCounter;
use crate::layout::{Chunk, ChunkAddress, ChunkSet, Chunks, ExtentAddress, mask_of};

/// Unshared sets for which room is kept. The room that a deletion needs beyond that is given back.
const UNSHARED_KEPT_MAX: usize = 1024;

/// Reference counts of all chunks of a pool.
#[derive(Debug, Default)]
pub(crate) struct Refcounts {
    /// Leaves that name a chunk.
    references: ChunkCounters,
    /// Leaves among them that only trashed volumes have.
    trashed: ChunkCounters,
    /// Chunks of each disk that only trashed volumes have.
    reclaimable: Vec<u64>,
    /// Chunks that lost their last reference since the last [`Self::take_freed`].
    freed: BTreeMap<ExtentAddress, u16>,
    /// Chunks that lost a reference, but not their last, since the last [`Self::note_unshared`].
    unshared: Vec<ChunkSet>,
    /// Chunks that lost a reference, with the last map change that did it. Until the change is durable a
    /// power failure brings the reference back, so they count as shared.
    pending: BTreeMap<ExtentAddress, (u16, u64)>,
}

impl Refcounts {
    /// Bits of the chunks of an extent that have references.
    pub(crate) fn live(&self, extent: ExtentAddress) -> u16 {
        let counts = self.references.get(extent);
        mask_of(|chunk| counts[chunk] > 0)
    }

    /// Extents with live chunks, in order.
    pub(crate) fn extents(&self) -> impl Iterator<Item = ExtentAddress> + '_ {
        self.references.extents()
    }

    /// Bits of the chunks whose source exactly one leaf names, now and after a power failure. Then it is
    /// writable in place.
    pub(crate) fn sole(&self, chunks: &Chunks) -> u16 {
        sources_in(chunks, |extent| {
            let counts = self.references.get(extent);
            let pending = self.pending.get(&extent).filter(|_| !planted!("lvol-unshared-before-commit"));
            mask_of(|chunk| counts[chunk] == 1) & !pending.map_or(0, |(chunks, _)| *chunks)
        })
    }

    /// Bits of the chunks whose source one leaf alone would name if the trash were empty.
    pub(crate) fn sole_without_trash(&self, chunks: &Chunks) -> u16 {
        sources_in(chunks, |extent| {
            let (all, trashed) = (self.references.get(extent), self.trashed.get(extent));
            mask_of(|chunk| all[chunk] - trashed[chunk] == 1)
        })
    }

    /// Number of reclaimable chunks of each disk.
    pub(crate) fn reclaimable(&self) -> &[u64] {
        &self.reclaimable
    }

    /// Notes the map change that dropped the references since the last call. Nothing is pending for a change
    /// that is durable already, as a deletion is.
    pub(crate) fn note_unshared(&mut self, change: u64, is_durable: bool) {
        if is_durable {
            self.unshared.clear();
        }
        for set in self.unshared.drain(..) {
            let pending = self.pending.entry(set.extent).or_default();
            *pending = (pending.0 | set.chunks, change);
        }
        self.unshared.shrink_to(UNSHARED_KEPT_MAX);
    }

    /// Notes that all map changes up to this one are durable.
    pub(crate) fn note_durable(&mut self, change: u64) {
        self.pending.retain(|_, (_, pending)| *pending > change);
    }

    /// Returns whether a chunk may become writable in place once map changes are durable.
    pub(crate) fn any_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Takes the chunks that lost their last reference.
    pub(crate) fn take_freed(&mut self) -> Vec<ChunkSet> {
        // One step may drop the last reference of a chunk and add another.
        let freed = std::mem::take(&mut self.freed).into_iter();
        let freed = freed.map(|(extent, chunks)| ChunkSet { extent, chunks: chunks & !self.live(extent) });
        freed.filter(|set| set.chunks != 0).collect()
    }

    fn reclaimable_in(&self, extent: ExtentAddress) -> u64 {
        if self.trashed.is_zero(extent) {
            return 0;
        }
        let (all, trashed) = (self.references.get(extent), self.trashed.get(extent));
        let is_reclaimable = |chunk: usize| {
            trashed[chunk] > 0 && (trashed[chunk] == all[chunk] || planted!("lvol-shared-space-reclaimable"))
        };
        mask_of(is_reclaimable).count_ones().into()
    }

    /// Adds to both counters of some chunks, and keeps the number of reclaimable ones right.
    fn add(&mut self, set: ChunkSet, references: i32, trashed: i32) {
        let before = self.reclaimable_in(set.extent);
        for (counters, more) in [(&mut self.references, references), (&mut self.trashed, trashed)] {
            if more != 0 {
                counters.update(set, |count| {
                    count.checked_add_signed(more).expect("a reference is dropped once")
                });
            }
        }
        let (after, disk) = (self.reclaimable_in(set.extent), set.extent.disk());
        if before != after {
            self.reclaimable.resize(self.reclaimable.len().max(disk + 1), 0);
            self.reclaimable[disk] = self.reclaimable[disk] + after - before;
        }
    }
}

/// Bits of the chunks whose source is among the positions that `of_extent` returns.
fn sources_in(chunks: &Chunks, of_extent: impl Fn(ExtentAddress) -> u16) -> u16 {
    let mut last = None;
    mask_of(|chunk| {
        chunks.0[chunk].source().is_some_and(|source| {
            last.take_if(|(extent, _)| *extent != source.extent());
            let (_, positions) = last.get_or_insert_with(|| (source.extent(), of_extent(source.extent())));
            *positions & 1 << source.position() != 0
        })
    })
}

/// Calls `call` for the chunks that `one` names and `other` does not.
fn each_only_in(one: &Chunks, other: &Chunks, call: impl FnMut(ChunkSet)) {
    let only = |part: fn(Chunk) -> Option<ChunkAddress>| {
        let pairs = one.0.iter().zip(&other.0);
        pairs.filter_map(move |(one, other)| part(*one).filter(|address| !other.names(*address)))
    };
    if !one.is_unmapped() {
        ChunkSet::join(only(Chunk::source).chain(only(Chunk::base))).for_each(call);
    }
}

impl ReferenceCounter for Refcounts {
    fn replace(&mut self, before: &Chunks, after: &Chunks, is_trashed: bool) {
        let trashed = i32::from(is_trashed);
        each_only_in(after, before, |set| self.add(set, 1, trashed));
        each_only_in(before, after, |set| {
            self.add(set, -1, -trashed);
            let live = set.chunks & self.live(set.extent);
            if live != 0 {
                self.unshared.push(ChunkSet { chunks: live, ..set });
            }
            if live != set.chunks {
                *self.freed.entry(set.extent).or_default() |= set.chunks & !live;
            }
        });
    }

    fn set_trashed(&mut self, chunks: &Chunks, is_trashed: bool) {
        let more = if is_trashed { 1 } else { -1 };
        chunks.named().for_each(|set| self.add(set, 0, more));
    }
}

#[cfg(test)]
impl crate::footprint::Footprint for Refcounts {
    fn heap_bytes(&self) -> usize {
        let Self { references, trashed, reclaimable: _, freed, unshared, pending } = self;
        assert!(freed.is_empty() && pending.is_empty(), "the counts are at rest");
        let unshared = crate::footprint::allocation(unshared.capacity() * size_of::<ChunkSet>());
        references.heap_bytes() + trashed.heap_bytes() + unshared
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: &Chunks = &Chunks::UNMAPPED;

    fn address(extent: u64) -> ExtentAddress {
        ExtentAddress::new(1, extent).unwrap()
    }

    /// Returns counts in which two leaves have all of one extent.
    fn shared() -> (Refcounts, Chunks) {
        let (mut refcounts, whole) = (Refcounts::default(), Chunks::whole(address(5000)));
        (0..2).for_each(|_| refcounts.replace(NONE, &whole, false));
        (refcounts, whole)
    }

    #[test]
    fn the_last_reference_frees_its_chunk() {
        let (mut refcounts, whole) = shared();
        let mut rest = whole;
        rest.set(2, None);
        refcounts.replace(&whole, &rest, false);
        assert_eq!(refcounts.take_freed(), []);
        refcounts.replace(&whole, &rest, false);
        assert_eq!(refcounts.take_freed().pop().map(|set| set.chunks), Some(0b100));
        (0..2).for_each(|_| refcounts.replace(&rest, NONE, false));
        refcounts.replace(NONE, &rest, false);
        assert_eq!(refcounts.take_freed(), [], "it was named again");
        refcounts.replace(&rest, NONE, false);
        assert_eq!(refcounts.take_freed(), [ChunkSet { extent: address(5000), chunks: !0b100 }]);
    }

    #[test]
    fn a_base_is_a_reference() {
        let (mut refcounts, whole) = shared();
        let mut written = whole;
        written.0[2] = Chunk::new(address(1).chunk(0), 0).inheriting(whole.0[2].source(), 0xfffe);
        refcounts.replace(&whole, &written, false);
        assert_eq!((refcounts.sole(&whole), refcounts.sole(&written)), (0, 0b100));
        refcounts.replace(&whole, NONE, false);
        assert_eq!(refcounts.take_freed(), []);
    }

    #[test]
    fn chunks_are_reclaimable_while_only_trashed_volumes_have_them() {
        let (mut refcounts, whole) = shared();
        refcounts.set_trashed(&whole, true);
        assert_eq!(refcounts.reclaimable(), []);
        assert_eq!((refcounts.sole(&whole), refcounts.sole_without_trash(&whole)), (0, u16::MAX));
        refcounts.set_trashed(&whole, true);
        assert_eq!(refcounts.reclaimable(), [0, 16]);
        refcounts.set_trashed(&whole, false);
        assert_eq!(refcounts.reclaimable(), [0, 0]);
        refcounts.replace(&whole, NONE, false);
        assert_eq!(refcounts.reclaimable(), [0, 16]);
        refcounts.replace(&whole, NONE, true);
        assert_eq!((refcounts.take_freed().len(), refcounts.reclaimable()), (1, &[0, 0][..]));
    }

    #[test]
    fn a_shared_chunk_becomes_sole_when_the_change_is_durable() {
        let (mut refcounts, whole) = shared();
        assert_eq!(refcounts.sole(&whole), 0);
        refcounts.replace(&whole, NONE, false);
        refcounts.note_unshared(5, false);
        refcounts.note_durable(4);
        assert_eq!(refcounts.sole(&whole), 0);
        refcounts.note_durable(5);
        assert_eq!(refcounts.sole(&whole), u16::MAX);
    }
}
