//! Family: the volumes and snapshots that may share extents. Their maps together tell which chunks are live.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use basalt_clock::planted;

use super::plan::{Holders, Plan};
use super::planner::Versions;
use crate::extent_map::leaf_index;
use crate::id::VolumeId;
use crate::layout::{Leaf, UNIT_BYTES};
use crate::pool::checksum_table::table_id;
use crate::pool::{State, Volume};
use crate::ranges::aligned_parts;

/// Entries of leaves that are examined before other tasks get a turn.
const SLICE_ENTRIES: u64 = 512;

/// Volumes of a family at one moment. The plan of a locked extent holds for as long as they stay the same.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Family(Vec<Relative>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Relative {
    id: VolumeId,
    /// Checkpoint of its creation, as an id can be used again.
    created: u64,
    holders: Holders,
    has_checksums: bool,
}

impl Family {
    pub(super) fn of(state: &State, family: VolumeId) -> Self {
        let relatives = state.volumes.iter().filter_map(|(&id, volume)| {
            let data = volume.data().filter(|data| data.record.family == family)?;
            let holders = match volume {
                // Its map is still empty.
                Volume::Preparing(_) => return None,
                Volume::Trash(..) if planted!("lvol-compaction-forgets-trash") => return None,
                Volume::Trash(..) | Volume::Deleting(_) => Holders::Trash,
                _ if data.record.flags.snapshot => Holders::Shared,
                _ => Holders::Volume(id),
            };
            Some(Relative {
                id,
                created: data.record.created,
                holders,
                has_checksums: data.checksums.records(),
            })
        });
        Self(relatives.collect())
    }

    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = VolumeId> {
        self.0.iter().map(|relative| relative.id)
    }

    /// Cuts extents into parts that take little time to plan.
    pub(super) fn slices(&self, extents: Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
        aligned_parts(extents, SLICE_ENTRIES.div_ceil(self.0.len().max(1) as u64))
    }

    /// Plans some extents of one leaf. Those without a gain are left out.
    pub(super) fn plans(&self, state: &State, extents: Range<u64>) -> Vec<Plan> {
        let leaves = self.leaves(state, extents.start);
        let has_checksums = leaves.iter().any(|(.., has_checksums)| *has_checksums);
        let all_units = u16::MAX >> (u64::from(u16::BITS) - state.chunk_bytes / UNIT_BYTES);
        let plans = extents.filter_map(|extent| {
            let versions = leaves.iter().map(|(leaf, holders, _)| (leaf.get(leaf_index(extent)), *holders));
            let leaves = &versions.collect::<Vec<_>>();
            let versions = Versions { leaves, has_checksums, all_units };
            match state.members.leaving_mask() {
                0 => versions.plan(extent, &state.space),
                // The table is written in place without grants, so it never moves.
                _ if self.ids().any(|id| id == table_id()) => None,
                leaving => versions.leave(extent, leaving),
            }
        });
        plans.collect()
    }

    /// Returns the most pages of maps that plans of one leaf rewrite, and the number of their volumes.
    pub(super) fn pages_for(&self, state: &State, plans: &[Plan]) -> (usize, usize) {
        let (mut leaves, mut pages, mut volumes) = (BTreeSet::<*const Leaf>::new(), 0, 0);
        for map in self.ids().filter_map(|id| Some(&state.volumes.get(&id)?.data()?.map)) {
            let growths = plans.iter().filter_map(|plan| {
                let (before, _) = map.get(plan.extent);
                Some(plan.apply(&before)?.bytes_beside_slot().saturating_sub(before.bytes_beside_slot()))
            });
            if let Some(growth) = growths.reduce(usize::saturating_add)
                && let Some((_, leaf)) = map.leaf_from(plans[0].extent)
            {
                pages +=
                    usize::from(map.levels()) + if leaves.insert(leaf) { leaf.pages_max(growth) } else { 0 };
                volumes += 1;
            }
        }
        (pages, volumes)
    }

    /// Returns each leaf that covers an extent once, with its holders and whether they have checksums. The
    /// order differs between runs, and no result depends on it.
    fn leaves<'a>(&self, state: &'a State, extent: u64) -> Vec<(&'a Leaf, Holders, bool)> {
        let mut leaves: BTreeMap<*const Leaf, (&Leaf, Holders, bool)> = BTreeMap::new();
        for &Relative { id, holders, has_checksums, .. } in &self.0 {
            if let Some(leaf) = state.volumes.get(&id).and_then(|volume| volume.data()?.map.leaf_of(extent)) {
                leaves
                    .entry(leaf)
                    .and_modify(|known| *known = (leaf, known.1.and(holders), known.2 || has_checksums))
                    .or_insert((leaf, holders, has_checksums));
            }
        }
        leaves.into_values().collect()
    }
}
