//! Table of open grants. Each locks an extent of a volume, so that only its holder changes that part of the
//! map. [`crate::pool::grants`] gives and ends them. Compaction locks an extent for a whole family.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::VolumeId;
use crate::layout::ChunkSet;
use crate::metadata_client::{Few, GrantedChunk};

/// Grant that a channel holds.
#[derive(Debug)]
pub(crate) struct OpenGrant {
    pub(crate) volume: VolumeId,
    pub(crate) extent: u64,
    pub(crate) chunks: Few<GrantedChunk>,
    /// Space that was allocated for the grant.
    pub(crate) allocated: Few<ChunkSet>,
}

#[derive(Debug, Default)]
pub(crate) struct Grants {
    /// By id. Ids ascend from 1.
    open: BTreeMap<u64, OpenGrant>,
    last: u64,
    /// Volume and extent of each open grant.
    locked: BTreeSet<(VolumeId, u64)>,
    /// Family and extent of each lock of compaction. It also holds for volumes that join the family later.
    moving: BTreeSet<(VolumeId, u64)>,
}

impl Grants {
    /// Opens a grant for an extent that is not locked, and returns its id.
    pub(crate) fn open(&mut self, grant: OpenGrant) -> u64 {
        assert!(self.locked.insert((grant.volume, grant.extent)), "an extent has one grant at a time");
        self.last += 1;
        self.open.insert(self.last, grant);
        self.last
    }

    pub(crate) fn get(&self, id: u64) -> Option<&OpenGrant> {
        self.open.get(&id)
    }

    /// Ends a grant, and unlocks its extent. `None`: it is not open.
    pub(crate) fn close(&mut self, id: u64) -> Option<OpenGrant> {
        let grant = self.open.remove(&id)?;
        self.locked.remove(&(grant.volume, grant.extent));
        Some(grant)
    }

    /// Locks an extent of a family with these volumes. False if one of them has a grant for it.
    pub(crate) fn lock_family(
        &mut self,
        family: VolumeId,
        mut volumes: impl Iterator<Item = VolumeId>,
        extent: u64,
    ) -> bool {
        !volumes.any(|volume| self.locked.contains(&(volume, extent))) && self.moving.insert((family, extent))
    }

    /// Ends the locks of [`Self::lock_family`] except on the `kept` extents, and returns their extents.
    pub(crate) fn unlock_family(&mut self, kept: &[u64]) -> Vec<u64> {
        self.moving.extract_if(.., |(_, extent)| !kept.contains(extent)).map(|(_, extent)| extent).collect()
    }

    pub(crate) fn is_locked(&self, family: VolumeId, volume: VolumeId, extent: u64) -> bool {
        self.locked.contains(&(volume, extent)) || self.moving.contains(&(family, extent))
    }

    /// Returns whether a volume has an open grant.
    pub(crate) fn any_of(&self, volume: VolumeId) -> bool {
        self.locked.range((volume, 0)..=(volume, u64::MAX)).next().is_some()
    }

    /// Number of chunks that were allocated for the open grants of the chosen volumes.
    pub(crate) fn allocated(&self, is_chosen: impl Fn(VolumeId) -> bool) -> u64 {
        let sets =
            self.open.values().filter(|grant| is_chosen(grant.volume)).flat_map(|grant| &grant.allocated);
        sets.map(|set| u64::from(set.chunks.count_ones())).sum()
    }

    /// Id of the last grant that was given.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Returns whether a grant up to this id is open.
    pub(crate) fn any_up_to(&self, id: u64) -> bool {
        self.open.range(..=id).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
    const OTHER: VolumeId = VolumeId(uuid::Uuid::from_u128(2));

    fn grant(volume: VolumeId, extent: u64) -> OpenGrant {
        OpenGrant { volume, extent, chunks: Few::new(), allocated: Few::new() }
    }

    #[test]
    fn a_grant_locks_one_extent_of_one_volume_until_it_ends() {
        let mut grants = Grants::default();
        let id = grants.open(grant(ONE, 7));
        assert!(
            grants.is_locked(ONE, ONE, 7)
                && !grants.is_locked(ONE, ONE, 8)
                && !grants.is_locked(ONE, OTHER, 7)
        );
        assert!(grants.any_of(ONE) && !grants.any_of(OTHER));
        assert!(grants.close(id).is_some() && !grants.any_of(ONE));
        grants.open(grant(ONE, 7));
        assert!(grants.close(id).is_none() && grants.is_locked(ONE, ONE, 7), "a grant ends once");
    }

    #[test]
    fn compaction_and_grants_exclude_each_other() {
        let mut grants = Grants::default();
        grants.open(grant(ONE, 7));
        assert_eq!([7, 8].map(|extent| grants.lock_family(ONE, [ONE].into_iter(), extent)), [false, true]);
        assert!(grants.is_locked(ONE, OTHER, 8), "a new clone is locked too");
        assert!(!grants.is_locked(OTHER, OTHER, 8));
        assert_eq!((grants.unlock_family(&[]), grants.is_locked(ONE, ONE, 8)), (vec![8], false));
    }

    #[test]
    fn later_grants_do_not_prolong_a_wait() {
        let mut grants = Grants::default();
        let (first, awaited) = (grants.open(grant(ONE, 1)), grants.last());
        grants.open(grant(ONE, 2));
        assert!(grants.any_up_to(awaited));
        grants.close(first);
        assert!(!grants.any_up_to(awaited));
    }
}
