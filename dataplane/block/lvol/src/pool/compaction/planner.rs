//! Planner of compaction. Does no I/O.
//!
//! An extent of a family's volumes needs the first of these that applies:
//!
//! 1. **Merge** a base that no volume in service has as its source with the chunks that inherit from it.
//! 2. **Evacuate** its chunks from the sparse extents that are being drained.
//! 3. **Gather** its chunks in one extent of a disk, if all volumes in service have the same ones.
//!
//! While a disk is being emptied, the only plan is to **leave** it.

use std::collections::BTreeMap;

use basalt_clock::planted;

use super::plan::{Destination, Holders, Kind, Move, Plan};
use crate::layout::{CHUNKS, Chunk, ChunkAddress, ChunkSet, Chunks, ones};
use crate::pool::state::{EXTENT, Space};

/// Fewest mapped chunks of an extent that is gathered.
const GATHERED_MIN: u64 = 9;
/// One in this many free chunks may be loose after an extent with gaps was gathered. Fewer than start a
/// draining, so the two do not undo each other.
const LOOSE_SHARE: u64 = 4;

/// Chunks of one extent in all leaves of a family.
pub(super) struct Versions<'a> {
    /// Each with the holders of its leaf.
    pub(super) leaves: &'a [(Chunks, Holders)],
    pub(super) has_checksums: bool,
    /// Bits of all units of a chunk.
    pub(super) all_units: u16,
}

impl Versions<'_> {
    /// Returns the plan, unless there is nothing to do.
    pub(super) fn plan(&self, extent: u64, space: &Space) -> Option<Plan> {
        let (mut moves, mut freed) = (Vec::new(), 0);
        for chunk in
            (0..CHUNKS).filter(|chunk| self.leaves.iter().any(|(of, _)| of.0[*chunk].base().is_some()))
        {
            freed += self.merge(chunk, &mut moves);
        }
        let (moves, destination) = match moves.is_empty() {
            true => self.evacuate(space).or_else(|| self.gather(space))?,
            false => (moves, Destination::Given),
        };
        Some(Plan { extent, moves, freed, destination })
    }

    /// Returns the plan that moves all chunks off the disks with these bits, unless they have none.
    pub(super) fn leave(&self, extent: u64, disks: u64) -> Option<Plan> {
        let moves = self.relocations(|set| disks & 1 << set.extent.disk() != 0)?;
        Some(Plan { extent, moves, freed: 0, destination: Destination::Elsewhere })
    }

    /// Versions of a chunk with their holders, by source. A source has the same state in all leaves.
    fn of_chunk(&self, chunk: usize) -> BTreeMap<ChunkAddress, (Chunk, Holders)> {
        let mut versions: BTreeMap<_, (Chunk, Holders)> = BTreeMap::new();
        for (version, holders) in self.leaves.iter().map(|(chunks, holders)| (chunks.0[chunk], *holders)) {
            if let Some(source) = version.source() {
                versions
                    .entry(source)
                    .and_modify(|known| known.1 = known.1.and(holders))
                    .or_insert((version, holders));
            }
        }
        versions
    }

    /// Adds the merges of a chunk, and returns the number of chunks that they free or leave to the trash.
    fn merge(&self, chunk: usize, moves: &mut Vec<Move>) -> u64 {
        let versions = self.of_chunk(chunk);
        let mut heirs: BTreeMap<ChunkAddress, Vec<(ChunkAddress, Chunk, Holders)>> = BTreeMap::new();
        for (source, (version, holders)) in &versions {
            if let Some(base) = version.base() {
                heirs.entry(base).or_default().push((*source, *version, *holders));
            }
        }
        let mut freed = 0;
        for (base, heirs) in heirs {
            let head = versions.get(&base).map(|(_, holders)| *holders);
            let active = heirs.iter().filter(|(.., holders)| *holders != Holders::Trash);
            if head.is_some_and(|holders| holders != Holders::Trash) || active.clone().next().is_none() {
                continue;
            }
            // A fold overwrites units of the base, which no other may inherit. It must not make a writable
            // chunk shared either.
            let can_fold = |(source, version, holders): &&(ChunkAddress, Chunk, Holders)| {
                let mut others = heirs.iter().filter(|(other, ..)| other != source);
                let is_dead = |(_, other, _): &(_, Chunk, _)| other.inherited() & version.own() == 0;
                (heirs.len() == 1 || *holders == Holders::Shared)
                    && (others.all(is_dead) || planted!("lvol-fold-over-inherited"))
            };
            let (has_checksums, can_overwrite) =
                (self.has_checksums, head.is_none() || planted!("lvol-fold-over-trash"));
            match active.clone().find(can_fold).filter(|_| can_overwrite) {
                Some(&(from, version, holders)) => {
                    let units = version.own() & self.all_units;
                    moves.push(Move {
                        chunk,
                        from,
                        to: base,
                        units,
                        kind: Kind::Fold,
                        holders,
                        has_checksums,
                    });
                }
                None => moves.extend(active.map(|&(to, version, holders)| {
                    let units = version.inherited() & self.all_units;
                    Move { chunk, from: base, to, units, kind: Kind::Fill, holders, has_checksums }
                })),
            }
            freed += 1;
        }
        freed
    }

    /// Moves the chunks beside their neighbours if that place is free. Only the volume that has them alone
    /// gets a new extent: under snapshots it would be scattered again soon.
    fn gather(&self, space: &Space) -> Option<(Vec<Move>, Destination)> {
        let mut active = self
            .leaves
            .iter()
            .filter(|(chunks, holders)| *holders != Holders::Trash && !chunks.is_unmapped());
        let (chunks, holders) = active.next()?;
        let (mapped, in_position) = (chunks.mapped_mask(), chunks.in_position());
        let mut homes = chunks.extents().map(|home| (home, mapped & !(chunks.within(home) & in_position)));
        let is_alone = *holders != Holders::Shared && active.clone().next().is_none();
        if chunks.mapped() < GATHERED_MIN || active.any(|(other, _)| other != chunks) {
            return None;
        }
        let loose = space.loose();
        let (away, destination) = match homes.find(|(home, away)| away & !loose.of(*home) == 0) {
            Some((_, 0)) => return None,
            Some((home, away)) => (away, Destination::Home(home)),
            None if is_alone && (chunks.mapped() == EXTENT || space.has_few_loose(EXTENT, LOOSE_SHARE)) => {
                (mapped, Destination::NewExtent)
            }
            None => return None,
        };
        Some((
            ones(away).filter_map(|chunk| self.relocation(chunk, chunks.0[chunk].source()?)).collect(),
            destination,
        ))
    }

    fn evacuate(&self, space: &Space) -> Option<(Vec<Move>, Destination)> {
        Some((self.relocations(|set| space.loose().is_draining(set.extent))?, Destination::Loose))
    }

    /// Returns the moves of all sources and bases in the chosen extents of disks, unless there is none.
    fn relocations(&self, is_chosen: impl Fn(ChunkSet) -> bool) -> Option<Vec<Move>> {
        let mut sources = Vec::new();
        for (chunks, _) in self.leaves.iter().filter(|(chunks, _)| chunks.named().any(&is_chosen)) {
            let all = (0..CHUNKS)
                .flat_map(|at| [chunks.0[at].source(), chunks.0[at].base()].map(|of| Some((at, of?))));
            sources.extend(all.flatten().filter(|(_, source)| is_chosen((*source).into())));
        }
        sources.sort_unstable();
        sources.dedup();
        let moves: Vec<_> =
            sources.into_iter().filter_map(|(chunk, source)| self.relocation(chunk, source)).collect();
        (!moves.is_empty()).then_some(moves)
    }

    /// Returns the move of all needed units of a source or base. It has no destination yet.
    fn relocation(&self, chunk: usize, from: ChunkAddress) -> Option<Move> {
        let versions = self.leaves.iter().map(|(chunks, holders)| (chunks.0[chunk], *holders));
        let needed = versions.filter(|(version, _)| version.names(from)).map(|(version, holders)| {
            (if version.source() == Some(from) { version.own() } else { version.inherited() }, holders)
        });
        let (units, holders) = needed.reduce(|all, one| (all.0 | one.0, all.1.and(one.1)))?;
        let (units, has_checksums) = (units & self.all_units, self.has_checksums);
        Some(Move { chunk, from, to: from, units, kind: Kind::Relocate, holders, has_checksums })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::VolumeId;
    use crate::layout::ExtentAddress;

    const VOLUME: Holders = Holders::Volume(VolumeId(uuid::Uuid::nil()));

    /// Plans versions of one chunk, each given by its own units. All of them: it is the others' base.
    fn merges(versions: &[(u16, Holders)]) -> Vec<(Kind, u16)> {
        let at = |position| ExtentAddress::new(0, 1).unwrap().chunk(position);
        let leaves = (1..).zip(versions).map(|(position, &(own, holders))| {
            let mut chunks = Chunks::UNMAPPED;
            chunks.0[0] =
                Chunk::new(at(if own == u16::MAX { 0 } else { position }), 0).inheriting(Some(at(0)), !own);
            (chunks, holders)
        });
        let versions =
            Versions { leaves: &leaves.collect::<Vec<_>>(), has_checksums: true, all_units: u16::MAX };
        let moves = versions.plan(0, &Space::default()).into_iter().flat_map(|plan| plan.moves);
        moves.map(|moved| (moved.kind, moved.units)).collect()
    }

    #[test]
    fn the_oldest_heir_is_folded_into_a_base_that_nobody_has() {
        assert_eq!(merges(&[(1, VOLUME)]), [(Kind::Fold, 1)]);
        assert_eq!(merges(&[(3, Holders::Shared), (1, Holders::Shared), (7, VOLUME)]), [(Kind::Fold, 1)]);
        assert_eq!(merges(&[(u16::MAX, Holders::Shared), (1, VOLUME)]), []);
    }

    #[test]
    fn heirs_are_filled_where_a_fold_would_harm_another() {
        assert_eq!(
            merges(&[(1, Holders::Shared), (2, Holders::Shared)]),
            [(Kind::Fill, !1), (Kind::Fill, !2)]
        );
        assert_eq!(merges(&[(u16::MAX, Holders::Trash), (1, VOLUME)]), [(Kind::Fill, !1)]);
        assert_eq!(merges(&[(3, Holders::Trash), (1, VOLUME)]), [(Kind::Fill, !1)], "it stays writable");
    }
}
