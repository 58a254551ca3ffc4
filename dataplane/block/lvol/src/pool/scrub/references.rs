//! Scrub of the references in memory: extent maps, reference counts and free space must agree, and no chunk
//! may have two owners.

use std::hash::Hasher;

use fnv::FnvHasher;

use super::{ScrubError, ScrubRun};
use crate::id::VolumeId;
use crate::layout::{Chunks, DiskRecord, LEAF_EXTENTS, PAGE_BYTES};
use crate::pool::inspect::Remedy;
use crate::pool::{State, Volume};

/// Hash of an owner: a family, and the extent of its volumes; 31 bits, never 0. Two owners with one hash
/// hide a problem, and are unlikely.
fn owner_hash(family: VolumeId, extent: u64) -> u32 {
    let mut hasher = FnvHasher::default();
    hasher.write(&family.to_bytes());
    hasher.write(&extent.to_le_bytes());
    u32::try_from(hasher.finish() >> 33).unwrap_or(0) | 1
}

impl ScrubRun {
    /// Checks the maps of all volumes, leaf by leaf. Each leaf is checked in one step.
    pub(super) async fn check_references(&mut self) -> Result<(), ScrubError> {
        let ids: Vec<VolumeId> = {
            let pool = self.pool()?;
            let mut state = pool.state.borrow_mut();
            state.space.watch_owners(true);
            state.volumes.keys().copied().collect()
        };
        for id in ids {
            let mut extent = 0;
            while let Some(next) = self.check_next_leaf(id, extent)? {
                extent = next;
                self.pace.spent(PAGE_BYTES as u64).await;
            }
        }
        Ok(())
    }

    /// Checks the first leaf of a volume from `extent` on. Returns the extent to go on with.
    fn check_next_leaf(&mut self, id: VolumeId, extent: u64) -> Result<Option<u64>, ScrubError> {
        let pool = self.pool()?;
        let mut state = pool.state.borrow_mut();
        let Some((first, wrong)) = state.check_leaf(id, extent, &pool.records.borrow()) else {
            return Ok(None);
        };
        drop(state);
        for (extent, what) in wrong {
            let explanation = format!(
                "extent {extent} of its map {what}: the pool's metadata in memory is inconsistent. Copy the volume's data elsewhere, stop the \
                 daemon and check the pool's disks"
            );
            self.found(format!("volume {id}"), explanation, Remedy::ByHand);
        }
        Ok(Some(first + LEAF_EXTENTS as u64))
    }
}

impl State {
    /// Checks a leaf. Returns its first extent, and the extents with problems. `None`: there is no further
    /// leaf.
    fn check_leaf(
        &mut self,
        id: VolumeId,
        extent: u64,
        records: &[DiskRecord],
    ) -> Option<(u64, Vec<(u64, &'static str)>)> {
        let Self { volumes, space, .. } = self;
        let Some(Volume::Ready(data) | Volume::Isolated(data, _) | Volume::Trash(data, _)) = volumes.get(&id)
        else {
            return None;
        };
        let (first, leaf) = data.map.leaf_from(extent)?;
        let mut wrong = Vec::new();
        let mut check_extent = |extent: u64, chunks: &Chunks| {
            for set in chunks.named() {
                let exists =
                    records.get(set.extent.disk()).is_some_and(|disk| set.extent.extent() < disk.extents);
                let what = match exists {
                    false => "points to an extent that does not exist",
                    true if space.is_free(set) => "points to an extent that is marked as free",
                    true if set.chunks & !space.refcounts().live(set.extent) != 0 => {
                        "points to an extent whose reference count is zero"
                    }
                    true if !space.note_owner(set, owner_hash(data.record.family, extent)) => {
                        "points to an extent of another volume"
                    }
                    true => continue,
                };
                wrong.push((extent, what));
            }
        };
        leaf.mapped().for_each(|(index, chunks)| check_extent(first + index as u64, &chunks));
        Some((first, wrong))
    }
}
