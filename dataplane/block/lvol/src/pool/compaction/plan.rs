//! Plan of a compaction: the moves for one extent of a family's volumes. Does no I/O.
//!
//! In a pool that allocates by extent, they let it lie in the fewest extents of disks.
//! A chunk keeps its position, so as many extents are needed as the most used position has live chunks. The
//! fullest ones stay, and the others are emptied into their dead chunks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::id::VolumeId;
use crate::layout::{CHUNKS, Chunk, ChunkAddress, ChunkSet, Chunks, ExtentAddress};
use crate::pool::state::{EXTENT, Space};

/// Holders of an extent of a disk. Chunks move only between extents with equal ones. So a chunk that is
/// writable in place stays so, and the next write does not undo the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holders {
    /// One volume, which writes it in place.
    Volume(VolumeId),
    /// One volume, which a purge would let write it in place.
    VolumeAndTrash(VolumeId),
    /// A snapshot, or several volumes.
    Shared,
    /// Deleted volumes alone. The extent counts as free, and is left as it is.
    Trash,
}

impl Holders {
    pub(super) fn and(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Trash, _) => Self::Trash,
            (Self::Volume(id) | Self::VolumeAndTrash(id), Self::Trash) => Self::VolumeAndTrash(id),
            _ => Self::Shared,
        }
    }
}

/// Copy of some units from one chunk of a disk to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Move {
    /// Chunk of the volumes' extent.
    pub(super) chunk: usize,
    pub(super) from: ChunkAddress,
    pub(super) to: ChunkAddress,
    /// Bits of the units. Nothing needs them in the destination.
    pub(super) units: u16,
    pub(super) kind: Kind,
    /// Holders whose maps change.
    pub(super) holders: Holders,
    pub(super) has_checksums: bool,
}

/// Effect of a move on the maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The destination replaces a source or base.
    Relocate,
    /// The own units of a chunk go into its base, which becomes its source.
    Fold,
    /// The inherited units of a chunk go into its source, and it drops its base.
    Fill,
}

/// Space that the moves of a plan go to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    /// Dead space of the family, which each move names.
    Given,
    /// The chunks' positions in an extent where they are loose.
    Home(ExtentAddress),
    /// Their positions in a free extent.
    NewExtent,
    /// Loose chunks of the fullest extents.
    Loose,
}

/// Plan for one extent of a family's volumes.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) extent: u64,
    pub(super) moves: Vec<Move>,
    /// Number of chunks by which the pool's use falls.
    pub(super) freed: u64,
    pub(super) destination: Destination,
}

/// Live chunks of the extents of disks that hold one extent of a family's volumes.
#[derive(Default)]
pub(super) struct Occupancy(BTreeMap<ExtentAddress, Occupied>);

struct Occupied {
    holders: Holders,
    has_checksums: bool,
    /// Bits of the live chunks.
    live: u16,
    /// Bits of the written units of each.
    units: [u16; CHUNKS],
}

impl Occupancy {
    /// Adds the chunks of one leaf.
    pub(super) fn add(&mut self, chunks: &Chunks, holders: Holders, has_checksums: bool) {
        for address in chunks.extents() {
            let entry = self.0.entry(address).and_modify(|known| known.holders = known.holders.and(holders));
            let occupied = entry.or_insert(Occupied { holders, has_checksums, live: 0, units: [0; CHUNKS] });
            occupied.has_checksums |= has_checksums;
            for chunk in (0..CHUNKS).filter(|chunk| chunks.extent_of(*chunk) == Some(address)) {
                occupied.live |= 1 << chunk;
                occupied.units[chunk] |= chunks.0[chunk].own();
            }
        }
    }

    /// Returns the plan, unless no extent can be freed.
    pub(super) fn plan(self, extent: u64) -> Option<Plan> {
        let kind = |occupied: &Occupied| match occupied.holders {
            Holders::VolumeAndTrash(_) => (Holders::Shared, occupied.has_checksums),
            holders => (holders, occupied.has_checksums),
        };
        let mut all: Vec<_> = self.0.into_iter().filter(|(_, one)| one.holders != Holders::Trash).collect();
        all.sort_by_key(|(_, one)| (kind(one), Reverse(one.live.count_ones())));
        let mut plan = Plan { extent, moves: Vec::new(), freed: 0, destination: Destination::Given };
        for alike in all.chunk_by(|(_, one), (_, next)| kind(one) == kind(next)) {
            let versions = |chunk| alike.iter().filter(|(_, one)| one.has(chunk)).count();
            let (kept, emptied) = alike.split_at((0..CHUNKS).map(versions).max()?);
            plan.freed += emptied.len() as u64 * EXTENT;
            for chunk in 0..CHUNKS {
                let live = emptied.iter().filter(|(_, one)| one.has(chunk));
                let dead = kept.iter().filter(|(_, one)| !one.has(chunk));
                plan.moves.extend(live.zip(dead).map(|((from, source), (to, _))| {
                    let (holders, has_checksums) = kind(source);
                    let (from, to, units) = (from.chunk(chunk), to.chunk(chunk), source.units[chunk]);
                    Move { chunk, from, to, units, kind: Kind::Relocate, holders, has_checksums }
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
    /// Allocates the destinations of the moves, and returns that space. `None`: it is not free.
    pub(super) fn allocate(&mut self, space: &mut Space, stripe: u64) -> Option<Vec<ChunkSet>> {
        let chunks = self.moves.iter().fold(0, |bits, moved| bits | 1 << moved.chunk);
        let sets = match self.destination {
            Destination::Given => return Some(Vec::new()),
            Destination::Home(extent) => {
                vec![Some(ChunkSet { extent, chunks }).filter(|set| space.claim_loose(*set))?]
            }
            Destination::NewExtent => vec![space.allocate_in_new(chunks, stripe)?],
            Destination::Loose => self
                .moves
                .iter()
                .map_while(|_| space.loose().in_fullest().filter(|set| space.claim_loose(*set)))
                .collect(),
        };
        let destinations: Vec<_> = sets.iter().flat_map(|set| set.addresses()).collect();
        self.moves.truncate(destinations.len());
        self.moves.iter_mut().zip(destinations).for_each(|(moved, to)| moved.to = to);
        (!self.moves.is_empty()).then_some(sets)
    }

    /// Returns the chunks of a leaf after the moves, if any of them moves.
    pub(super) fn apply(&self, before: &Chunks) -> Option<Chunks> {
        let mut after = *before;
        for &Move { chunk, from, to, kind, .. } in &self.moves {
            let old = after.0[chunk];
            let Some(source) = old.source() else { continue };
            after.0[chunk] = match kind {
                Kind::Relocate if source == from => {
                    Chunk::new(to, old.holes()).inheriting(old.base(), old.inherited())
                }
                Kind::Relocate if old.base() == Some(from) => old.inheriting(Some(to), old.inherited()),
                Kind::Fold if source == from => Chunk::new(to, old.holes()),
                Kind::Fill if source == to => Chunk::new(to, old.holes()),
                _ => old,
            };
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
                pairs.flat_map(|(a, b)| (0..5).map(|at| a.0[at] == b.0[at])).collect::<Vec<_>>()
            };
            let extents = |leaves: &[(Chunks, Holders)]| {
                leaves.iter().flat_map(|(one, _)| one.extents()).collect::<BTreeSet<_>>().len() as u64
            };
            prop_assert_eq!(equalities(&before), equalities(&after));
            prop_assert_eq!(extents(&before), extents(&after) + planned.freed / EXTENT);
            prop_assert!(plan(&after).is_none());
        }
    }
}
