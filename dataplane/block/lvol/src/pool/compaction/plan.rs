//! Plan of a compaction: the moves that let one extent of a family's volumes lie in the fewest extents of
//! disks. Does no I/O.
//!
//! A chunk keeps its position, so as many extents are needed as the most used position has live chunks. The
//! fullest ones stay, and the others are emptied into their dead chunks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::id::VolumeId;
use crate::layout::{CHUNKS, Chunks, ExtentAddress};

/// Holders of an extent of a disk. Chunks move only between extents with equal ones. So a chunk that is
/// writable in place stays so, and the next write does not undo the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holders {
    /// One volume, which writes it in place.
    Volume(VolumeId),
    /// A snapshot, or several volumes.
    Shared,
    /// Deleted volumes alone. The extent counts as free, and is left as it is.
    Trash,
}

impl Holders {
    pub(super) fn and(self, other: Self) -> Self {
        if (self, other) == (Self::Trash, Self::Trash) { Self::Trash } else { Self::Shared }
    }
}

/// Move of a chunk to the same position of another extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) chunk: usize,
    pub(super) from: ExtentAddress,
    pub(super) to: ExtentAddress,
    /// Bits of the units that were never written.
    pub(super) holes: u16,
    pub(super) holders: Holders,
    pub(super) has_checksums: bool,
}

/// Plan for one extent of a family's volumes.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) extent: u64,
    pub(super) moves: Vec<Move>,
    /// Number of extents that the moves empty.
    pub(super) freed: u64,
}

/// Live chunks of the extents of disks that hold one extent of a family's volumes.
#[derive(Default)]
pub(super) struct Occupancy(BTreeMap<ExtentAddress, Occupied>);

struct Occupied {
    holders: Holders,
    has_checksums: bool,
    /// Bits of the live chunks.
    live: u16,
    holes: [u16; CHUNKS],
}

impl Occupancy {
    /// Adds the chunks of one leaf.
    pub(super) fn add(&mut self, chunks: &Chunks, holders: Holders, has_checksums: bool) {
        for address in chunks.addresses() {
            let entry = self.0.entry(address).and_modify(|known| known.holders = known.holders.and(holders));
            let occupied =
                entry.or_insert(Occupied { holders, has_checksums, live: 0, holes: [u16::MAX; CHUNKS] });
            occupied.has_checksums |= has_checksums;
            for chunk in (0..CHUNKS).filter(|chunk| chunks.get(*chunk) == Some(address)) {
                occupied.live |= 1 << chunk;
                occupied.holes[chunk] &= chunks.holes(chunk);
            }
        }
    }

    /// Returns the plan, unless no extent can be freed.
    pub(super) fn plan(self, extent: u64) -> Option<Plan> {
        let kind = |occupied: &Occupied| (occupied.holders, occupied.has_checksums);
        let mut all: Vec<_> = self.0.into_iter().filter(|(_, one)| one.holders != Holders::Trash).collect();
        all.sort_by_key(|(_, one)| (kind(one), Reverse(one.live.count_ones())));
        let mut plan = Plan { extent, moves: Vec::new(), freed: 0 };
        for alike in all.chunk_by(|(_, one), (_, next)| kind(one) == kind(next)) {
            let versions = |chunk| alike.iter().filter(|(_, one)| one.has(chunk)).count();
            let (kept, emptied) = alike.split_at((0..CHUNKS).map(versions).max()?);
            plan.freed += emptied.len() as u64;
            for chunk in 0..CHUNKS {
                let live = emptied.iter().filter(|(_, one)| one.has(chunk));
                let dead = kept.iter().filter(|(_, one)| !one.has(chunk));
                plan.moves.extend(live.zip(dead).map(|((from, source), (to, _))| {
                    let (holders, has_checksums) = kind(source);
                    Move { chunk, from: *from, to: *to, holes: source.holes[chunk], holders, has_checksums }
                }));
            }
        }
        (plan.freed > 0).then_some(plan)
    }
}

impl Occupied {
    fn has(&self, chunk: usize) -> bool {
        self.live & 1 << chunk != 0
    }
}

impl Plan {
    /// Returns the chunks of a leaf after the moves, if any of them moves.
    pub(super) fn apply(&self, before: &Chunks) -> Option<Chunks> {
        let mut after = *before;
        for moved in self.moves.iter().filter(|moved| before.get(moved.chunk) == Some(moved.from)) {
            after.set_partly(moved.chunk, moved.to, before.holes(moved.chunk));
        }
        (after != *before).then_some(after)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const VOLUME: Holders = Holders::Volume(VolumeId(uuid::Uuid::nil()));

    /// Returns chunks in these extents. 0 is unmapped.
    fn chunks(extents: &[u64]) -> Chunks {
        let mut chunks = Chunks::UNMAPPED;
        for (chunk, extent) in extents.iter().enumerate().filter(|(_, extent)| **extent != 0) {
            chunks.set(chunk, ExtentAddress::new(0, *extent));
        }
        chunks
    }

    fn plan(leaves: &[(Chunks, Holders)]) -> Option<Plan> {
        let mut occupancy = Occupancy::default();
        leaves.iter().for_each(|(chunks, holders)| occupancy.add(chunks, *holders, true));
        occupancy.plan(0)
    }

    #[test]
    fn the_extent_that_needs_the_least_copying_stays() {
        let before = chunks(&[1, 2, 2, 0, 3]);
        assert_eq!(plan(&[(before, VOLUME)]).unwrap().apply(&before), Some(chunks(&[2, 2, 2, 0, 2])));
    }

    #[test]
    fn writable_chunks_join_no_shared_ones_and_the_trash_alone_is_not_compacted() {
        for other in [Holders::Shared, Holders::Trash] {
            assert!(plan(&[(chunks(&[1, 2]), VOLUME), (chunks(&[1]), other)]).is_none());
        }
        assert!(plan(&[(chunks(&[1, 2]), Holders::Trash)]).is_none());
    }

    proptest! {
        #[test]
        fn moves_keep_what_is_shared_and_what_differs_and_leave_nothing_to_do(
            leaves in prop::collection::vec(prop::collection::vec(0..9_u64, 5), 1..5),
        ) {
            let holders = [VOLUME, Holders::Shared, Holders::Trash, Holders::Shared];
            let before: Vec<_> = leaves.iter().map(|leaf| chunks(leaf)).zip(holders).collect();
            let Some(planned) = plan(&before) else { return Ok(()) };
            let after: Vec<_> = before.iter().map(|(one, of)| (planned.apply(one).unwrap_or(*one), *of)).collect();
            let equalities = |leaves: &[(Chunks, Holders)]| {
                let pairs = leaves.iter().flat_map(|(a, _)| leaves.iter().map(move |(b, _)| (a, b)));
                pairs.flat_map(|(a, b)| (0..5).map(|at| a.get(at) == b.get(at))).collect::<Vec<_>>()
            };
            let extents = |leaves: &[(Chunks, Holders)]| {
                leaves.iter().flat_map(|(one, _)| one.addresses()).collect::<BTreeSet<_>>().len() as u64
            };
            prop_assert_eq!(equalities(&before), equalities(&after));
            prop_assert_eq!(extents(&before), extents(&after) + planned.freed);
            prop_assert!(plan(&after).is_none());
        }
    }
}
