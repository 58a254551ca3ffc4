//! Chunk log: the in-memory refinement of the [region log](crate::region_log).
//!
//! The region log decides which regions a rebuild or resync visits, and this log narrows them down to chunks.
//! A chunk goes through these states:
//!
//! 1. **Written**: a write has marked it in the shared map, under its range lock and before it is sent.
//! 2. **Unflushed**: the cleaner has taken it from there, and is about to drain and flush.
//! 3. **Missed**, by each replica that was not required at the end of that flush. The others have it durably.
//!
//! So a replica lacks at most its missed chunks, plus the written and unflushed ones. A replica without a map
//! of missed chunks may lack anything. A takeover begins with whole regions, and clears what a handover
//! vouches for.

use std::collections::{BTreeMap, BTreeSet};

use basalt_clock::planted;
use basalt_ids::ReplicaId;
use basalt_replica_wire::{HandoverPart, Regions};

use crate::chunk_map::ChunkMap;
use crate::region_log::{Geometry, RegionLog};

pub(crate) struct ChunkLog {
    pub(crate) unflushed: ChunkMap,
    /// Chunks that were unflushed at the takeover. They stay unflushed until the resync has ended.
    pub(crate) unequal: ChunkMap,
    pub(crate) missed: BTreeMap<ReplicaId, ChunkMap>,
}

impl ChunkLog {
    /// Log that knows no more than the region log.
    pub(crate) fn new(log: &RegionLog, in_sync: &BTreeSet<ReplicaId>) -> Self {
        let dirty = ChunkMap::of_regions(log.geometry, &log.dirty);
        let missed = log.missed.iter().map(|(replica, regions)| {
            let mut missed = ChunkMap::of_regions(log.geometry, regions);
            // A chunk is missed before its region stops being dirty.
            if !in_sync.contains(replica) && !planted!("mirror-handover-hides-missed-chunks") {
                missed.union_with(&dirty);
            }
            (*replica, missed)
        });
        Self { missed: missed.collect(), unequal: dirty.clone(), unflushed: dirty }
    }

    /// Clears the chunks that a part of the predecessor's log describes and does not mark.
    pub(crate) fn inherit(&mut self, geometry: Geometry, part: &HandoverPart) {
        let narrow = |map: &mut ChunkMap| {
            let starts = [part.within.start].into_iter().chain(part.marked.iter().map(|range| range.end));
            let ends = part.marked.iter().map(|range| range.start).chain([part.within.end]);
            starts.zip(ends).for_each(|(start, end)| map.remove((start..end.min(geometry.size)).into()));
        };
        match part.replica {
            Some(replica) => self.missed.get_mut(&replica).into_iter().for_each(narrow),
            None => [&mut self.unflushed, &mut self.unequal].into_iter().for_each(narrow),
        }
    }

    /// Notes a flush that began after the unflushed chunks were taken and their writes drained.
    /// `was_resynced` is true if the resync had ended by then.
    pub(crate) fn flushed(
        &mut self,
        geometry: Geometry,
        was_resynced: bool,
        is_required: impl Fn(ReplicaId) -> bool,
    ) {
        for (replica, missed) in &mut self.missed {
            if !is_required(*replica) && !planted!("mirror-missed-chunks-not-logged") {
                missed.union_with(&self.unflushed);
            }
        }
        if was_resynced {
            self.unequal = ChunkMap::new(geometry);
        }
        self.unflushed = self.unequal.clone();
    }

    /// Notes that a replica may lack anything in some regions.
    pub(crate) fn distrust(&mut self, geometry: Geometry, replica: ReplicaId, regions: &Regions) {
        if let Some(missed) = self.missed.get_mut(&replica) {
            missed.union_with(&ChunkMap::of_regions(geometry, regions));
        }
    }

    /// All chunks that a replica may lack, given the `written` ones. `None` if it may lack anything.
    pub(crate) fn lacked_by(&self, replica: ReplicaId, written: &ChunkMap) -> Option<ChunkMap> {
        let mut lacked = self.missed.get(&replica)?.clone();
        if !planted!("mirror-rebuild-skips-unflushed-chunks") {
            lacked.union_with(&self.unflushed);
            lacked.union_with(written);
        }
        Some(lacked)
    }
}
