//! Scrub of the references in memory: extent maps, reference counts and free space must agree, and no extent
//! may have two owners.

use std::hash::Hasher;

use fnv::FnvHasher;

use super::{ScrubError, ScrubRun};
use crate::extent_allocator::ExtentRun;
use crate::id::VolumeId;
use crate::layout::{Chunks, DiskRecord, ExtentAddress, LEAF_EXTENTS, PAGE_BYTES};
use crate::pool::inspect::Remedy;
use crate::pool::{State, Volume};

/// Entries that are allocated together.
const BLOCK_ENTRIES: usize = 1024;

/// Owners of the extents that the scrub has seen and that were not freed since.
#[derive(Debug, Default)]
pub(in crate::pool) struct ExtentOwners {
    /// Hash of the owner by disk and extent. 0: none.
    hashes: Vec<Vec<Option<Box<[u32; BLOCK_ENTRIES]>>>>,
}

fn position(extent: u64) -> (usize, usize) {
    let extent = usize::try_from(extent).unwrap_or(usize::MAX);
    (extent / BLOCK_ENTRIES, extent % BLOCK_ENTRIES)
}

/// Hash of an owner: a family, and the extent of its volumes; never 0. Two owners with one hash hide a
/// problem, and are unlikely.
fn owner_hash(family: VolumeId, extent: u64) -> u32 {
    let mut hasher = FnvHasher::default();
    hasher.write(&family.to_bytes());
    hasher.write(&extent.to_le_bytes());
    u32::try_from(hasher.finish() >> 32).unwrap_or(u32::MAX) | 1
}

impl ExtentOwners {
    /// Notes the owner of an extent. False: it has another one.
    fn note(&mut self, address: ExtentAddress, owner: u32) -> bool {
        let (block, at) = position(address.extent());
        if self.hashes.len() <= address.disk() {
            self.hashes.resize_with(address.disk() + 1, Vec::new);
        }
        let blocks = &mut self.hashes[address.disk()];
        if blocks.len() <= block {
            blocks.resize_with(block + 1, || None);
        }
        let hashes = blocks[block].get_or_insert_with(|| Box::new([0; BLOCK_ENTRIES]));
        let known = std::mem::replace(&mut hashes[at], owner);
        known == 0 || known == owner
    }

    /// Forgets the owners of freed extents.
    pub(in crate::pool) fn forget(&mut self, run: &ExtentRun) {
        for address in run.addresses() {
            let (block, at) = position(address.extent());
            let blocks = self.hashes.get_mut(address.disk()).and_then(|blocks| blocks.get_mut(block));
            if let Some(hashes) = blocks.and_then(Option::as_mut) {
                hashes[at] = 0;
            }
        }
    }
}

impl ScrubRun {
    /// Checks the maps of all volumes, leaf by leaf. Each leaf is checked in one step.
    pub(super) async fn check_references(&mut self) -> Result<(), ScrubError> {
        let ids: Vec<VolumeId> = {
            let pool = self.pool()?;
            let mut state = pool.state.borrow_mut();
            state.extent_owners = Some(ExtentOwners::default());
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
        let Self { volumes, extent_owners, space, .. } = self;
        let (Some(Volume::Ready(data) | Volume::Isolated(data, _) | Volume::Trash(data, _)), Some(owners)) =
            (volumes.get(&id), extent_owners)
        else {
            return None;
        };
        let (first, leaf) = data.map.leaf_from(extent)?;
        let mut wrong = Vec::new();
        let mut check_extent = |extent: u64, chunks: &Chunks| {
            for address in chunks.addresses() {
                let exists = records.get(address.disk()).is_some_and(|disk| address.extent() < disk.extents);
                let what = match exists {
                    false => "points to an extent that does not exist",
                    true if space.allocator().is_free(address) => {
                        "points to an extent that is marked as free"
                    }
                    true if space.refcounts().get(address) == 0 => {
                        "points to an extent whose reference count is zero"
                    }
                    true if !owners.note(address, owner_hash(data.record.family, extent)) => {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_owner_is_noticed_until_an_extent_is_freed() {
        let mut owners = ExtentOwners::default();
        let [one, other] = [1, 2].map(|id| VolumeId(uuid::Uuid::from_u128(id)));
        let address = ExtentAddress::new(3, 5000).unwrap();
        assert!(owners.note(address, owner_hash(one, 7)));
        assert!(owners.note(address, owner_hash(one, 7)), "a snapshot has it as well");
        assert!(!owners.note(address, owner_hash(one, 8)));
        assert!(!owners.note(address, owner_hash(other, 8)));
        owners.forget(&ExtentRun { disk: 3, first: 4990, extents: 11 });
        assert!(owners.note(address, owner_hash(other, 7)));
        owners.forget(&ExtentRun { disk: 9, first: 0, extents: 3 });
    }
}
