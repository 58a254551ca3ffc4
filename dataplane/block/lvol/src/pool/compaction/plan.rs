//! Plan of a compaction: the moves for one extent of a family's volumes. Does no I/O.

use crate::id::VolumeId;
use crate::layout::{CHUNKS, Chunk, ChunkAddress, ChunkSet, Chunks, ExtentAddress};
use crate::pool::state::Space;

/// Holders of a chunk of a disk. No move makes a chunk shared that is writable in place, so the next write
/// does not undo the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holders {
    /// One volume, which writes it in place.
    Volume(VolumeId),
    /// One volume, which a purge would let write it in place.
    VolumeAndTrash(VolumeId),
    /// A snapshot, or several volumes.
    Shared,
    /// Deleted volumes alone. The chunk counts as free, and is left as it is.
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
    /// Any free space: a free extent for the most of an extent, and otherwise as for small writes.
    Elsewhere,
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
            Destination::Elsewhere => {
                let is_extent =
                    self.moves.len() == chunks.count_ones() as usize && self.moves.len() > CHUNKS / 2;
                match is_extent.then(|| space.allocate_in_new(chunks, stripe)).flatten() {
                    Some(set) => vec![set],
                    None => self.moves.iter().map_while(|_| space.allocate_packed(1, stripe)).collect(),
                }
            }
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

    /// Returns whether a move reads or writes a disk with these bits.
    pub(super) fn touches(&self, disks: u64) -> bool {
        self.moves.iter().any(|moved| disks & (1 << moved.from.disk() | 1 << moved.to.disk()) != 0)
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
