//! Write plan: which chunks of a write move, where to, and what they look like afterwards. Does no I/O.
//!
//! A chunk that is writable in place stays where it is. Any other one may move anywhere, and inherits the
//! units that the write does not touch.

use basalt_clock::{mark, planted};
use smallvec::smallvec;

use super::state::Space;
use crate::layout::{CHUNKS, Chunk, ChunkAddress, ChunkSet, Chunks, ones};
use crate::metadata_client::{Few, GrantedChunk, Wanted};

/// Chunks of an extent that a write must cover, or that must be written before it, to count as sequential.
pub(super) const SEQUENTIAL_CHUNKS: u32 = 8;

/// Plan of a write to one extent of a volume.
pub(super) struct WritePlan {
    chunks: Chunks,
    writable: u16,
    wanted: Wanted,
    /// Bits of all units of a chunk.
    all_units: u16,
    /// All wanted chunks move together, to become adjacent.
    moves_all: bool,
}

/// New sources of the chunks that move.
#[derive(Default)]
pub(super) struct Destinations {
    /// In the order of the chunks.
    sources: Few<ChunkAddress>,
    /// Space that was allocated for them.
    pub(super) allocated: Few<ChunkSet>,
}

impl WritePlan {
    /// `writable` has the bits of the chunks that are writable in place.
    pub(super) fn new((chunks, writable): (Chunks, u16), wanted: Wanted, all_units: u16) -> Self {
        let sources = ones(wanted.chunks & writable).filter_map(|chunk| chunks.0[chunk].source());
        let is_adjacent = ChunkSet::join(sources).next().is_some_and(|set| {
            set.chunks >> set.chunks.trailing_zeros() == wanted.chunks >> wanted.chunks.trailing_zeros()
        });
        let moves_all = wanted.contiguous && !wanted.chunks.is_power_of_two() && !is_adjacent;
        Self { chunks, writable, wanted, all_units, moves_all }
    }

    /// Bits of the chunks that get a new source.
    fn moving(&self) -> u16 {
        if self.moves_all { self.wanted.chunks } else { self.wanted.chunks & !self.writable }
    }

    /// Returns whether chunks move although they are writable in place. Requests that write them directly
    /// must end first.
    pub(super) fn moves_writable(&self) -> bool {
        self.moving() & self.writable != 0
    }

    pub(super) fn changes_map(&self) -> bool {
        self.moving() != 0
            || ones(self.wanted.chunks).any(|at| self.touched(at) & !self.chunks.0[at].own() != 0)
    }

    /// Number of chunks that the write takes from the pool, beyond those in the bits of `reserved`.
    pub(super) fn needs(&self, reserved: u16) -> u64 {
        (self.moving() & !reserved).count_ones().into()
    }

    /// Allocates the destinations. `follows` tells whether the extent before is mostly written.
    pub(super) fn place(
        &self,
        space: &mut Space,
        stripe: u64,
        follows: impl FnOnce(&Space) -> bool,
    ) -> Option<Destinations> {
        let moving = self.moving();
        if moving == 0 {
            return Some(Destinations::default());
        }
        // The chunks' own positions beside their neighbours keep the extent contiguous.
        let homes = ones(self.chunks.in_position()).filter_map(|chunk| self.chunks.extent_of(chunk));
        let mut set =
            homes.map(|extent| ChunkSet { extent, chunks: moving }).find(|set| space.claim_loose(*set));
        if set.is_none() && self.is_sequential(|| follows(space)) {
            set = space.allocate_in_new(moving, stripe);
        }
        let allocated: Few<_> = match set {
            Some(set) => smallvec![set],
            None if self.moves_all => smallvec![space.allocate_packed(moving.count_ones(), stripe)?],
            None => ones(moving).map_while(|_| space.allocate_packed(1, stripe)).collect(),
        };
        let sources: Few<_> = allocated.iter().flat_map(|set| set.addresses()).collect();
        if sources.len() < moving.count_ones() as usize {
            space.release_chunks(&allocated);
            return None;
        }
        Some(Destinations { sources, allocated })
    }

    /// Returns whether the rest of the extent is likely to be written next.
    fn is_sequential(&self, follows: impl FnOnce() -> bool) -> bool {
        let begins = self.moving() & 1 != 0 && self.touched(0) & 1 != 0;
        self.moving().count_ones() >= SEQUENTIAL_CHUNKS
            || (begins && (self.touched(0) == self.all_units || follows()))
    }

    /// Bits of the units of a wanted chunk that the write touches.
    fn touched(&self, chunk: usize) -> u16 {
        let Wanted { chunks, head, tail, .. } = self.wanted;
        let of_first = if chunk == chunks.trailing_zeros() as usize { head } else { u16::MAX };
        let of_last = if chunks >> chunk == 1 { tail } else { u16::MAX };
        of_first & of_last & self.all_units
    }

    /// Returns the change of each wanted chunk.
    pub(super) fn granted(&self, destinations: &Destinations) -> Few<GrantedChunk> {
        let mut sources = destinations.sources.iter().copied();
        let granted = (0..CHUNKS).filter(|chunk| self.wanted.chunks & 1 << chunk != 0).filter_map(|chunk| {
            let (before, untouched) = (self.chunks.0[chunk], !self.touched(chunk) & self.all_units);
            let source = if self.moving() & 1 << chunk == 0 { before.source() } else { sources.next() }?;
            let kept = Chunk::new(source, before.holes() & untouched);
            let after = match before.source() {
                None => Chunk::new(source, untouched),
                Some(old) if old != source && before.base().is_none() => {
                    kept.inheriting(Some(old), before.own() & untouched)
                }
                // A chunk that moves with a base keeps it, and its own units are copied.
                Some(_) => kept.inheriting(before.base(), before.inherited() & untouched),
            };
            Some(GrantedChunk { chunk, before, after })
        });
        granted.collect()
    }
}

/// Extends an append to the end of its last chunk. The channel fills those holes with zeroes in the same
/// write, so the next appends are writes in place and need no commit.
///
/// An append is a small write that directly follows data, and has only holes ahead in its chunk. `previous`
/// returns the extent before.
pub(super) fn with_zeroes_ahead(
    wanted: Wanted,
    chunks: &Chunks,
    all_units: u16,
    previous: impl FnOnce() -> Chunks,
) -> Wanted {
    let data = |chunk: Chunk| (chunk.own() | chunk.inherited()) & all_units;
    let (first, last) = (wanted.chunks.trailing_zeros() as usize, wanted.chunks.ilog2() as usize);
    let has_data_ahead =
        data(chunks.0[last]) >> wanted.tail.ilog2() != 0 && !planted!("lvol-zeroes-over-data");
    if !wanted.is_small || wanted.tail == all_units || has_data_ahead {
        return wanted;
    }
    let (chunk, unit) = match (first, wanted.head.trailing_zeros()) {
        (0, 0) => (previous().0[CHUNKS - 1], all_units.ilog2()),
        (_, 0) => (chunks.0[first - 1], all_units.ilog2()),
        (_, unit) => (chunks.0[first], unit - 1),
    };
    if data(chunk) & 1 << unit == 0 {
        return wanted;
    }
    mark!("lvol-zeroes-ahead");
    Wanted { tail: all_units, ..wanted }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes units of chunk 1 of an extent, and returns its change.
    fn write(space: &mut Space, chunks: &mut Chunks, writable: u16, units: u16) -> GrantedChunk {
        let wanted =
            Wanted { chunks: 0b10, head: units, tail: units, contiguous: false, is_small: false, avoided: 0 };
        let plan = WritePlan::new((*chunks, writable), wanted, u16::MAX);
        let granted = plan.granted(&plan.place(space, 0, |_| false).unwrap())[0];
        chunks.0[1] = granted.after;
        granted
    }

    #[test]
    fn a_shared_chunk_is_inherited_and_never_gets_a_third_source() {
        let mut space = Space::default();
        space.add_disk(0);
        space.grow_disk(0, 4);
        let home = space.allocate_one(0).unwrap();
        let mut chunks = Chunks::whole(home);
        let first = write(&mut space, &mut chunks, 0, 0b100);
        assert_eq!((first.missing(), first.after.base(), space.free()), (0b100, Some(home.chunk(1)), 47));
        let second = write(&mut space, &mut chunks, 0b10, 0b110);
        assert_eq!((second.missing(), second.destination()), (0b10, first.destination()));
        let third = write(&mut space, &mut chunks, 0, 0b1);
        assert_eq!((third.missing(), third.after.base(), space.free()), (0b111, Some(home.chunk(1)), 46));
        assert_eq!(write(&mut space, &mut chunks, 0b10, !0b111).after, Chunk::new(third.destination(), 0));
    }
}
