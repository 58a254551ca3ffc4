//! Difference between two reports of a node (docs/internals/desired-state.md).

use std::collections::{BTreeMap, BTreeSet};

use basalt_ids::VolumeId;

use crate::{NodeReport, former_indexes};

impl NodeReport {
    /// Makes this report equal to `newer`, and copies only the volumes that differ.
    ///
    /// Returns the partial report: the volumes that have changed with their space, and any other space that
    /// has changed. Returns `None` if merging a partial report would not give `newer`, because a merge
    /// removes nothing.
    pub fn catch_up(&mut self, newer: &Self) -> Option<Self> {
        let former =
            former_indexes(self.volumes.iter().map(|it| it.id), newer.volumes.iter().map(|it| it.id));
        let can_merge = former.iter().flatten().count() == self.volumes.len() && self.can_merge_lists(newer);
        let (mut volumes, mut space) = (std::mem::take(&mut self.volumes), std::mem::take(&mut self.space));
        if !former.iter().copied().eq((0..volumes.len()).map(Some)) {
            let mut known: Vec<_> = volumes.drain(..).map(Some).collect();
            for (new, at) in newer.volumes.iter().zip(former.iter().copied()) {
                volumes.push(at.and_then(|at| known[at].take()).unwrap_or_else(|| new.clone()));
            }
        }
        let mut partial = newer.without_entries();
        for ((known, new), at) in volumes.iter_mut().zip(&newer.volumes).zip(former) {
            if at.is_none() || *known != *new {
                known.clone_from(new);
                partial.volumes.push(new.clone());
                // The leader forgets the space of a deleted volume. After a restore, only its entry changes.
                partial.space.extend(newer.space.get(&new.id).map(|measured| (new.id, *measured)));
            }
        }
        if space != newer.space {
            let changed = newer.space.iter().filter(|(id, new)| space.get(*id) != Some(*new));
            partial.space.extend(changed.map(|(id, new)| (*id, *new)));
            space.clone_from(&newer.space);
        }
        *self = Self { volumes, space, ..newer.without_entries() };
        debug_assert!(*self == *newer, "a report has not caught up");
        can_merge.then_some(partial)
    }

    /// True if `newer` has every id of the lists that the leader merges, apart from the volumes. The RDMA
    /// endpoints must be the same, because the wire repeats them in each volume. So must the incarnation: a
    /// recovered leader may have dropped entries of the former one that it has learned of since.
    fn can_merge_lists(&self, newer: &Self) -> bool {
        let deleted: BTreeSet<VolumeId> = newer.deleted.iter().map(|it| it.id).collect();
        let trash: BTreeSet<VolumeId> = newer.trash.iter().map(|it| it.id).collect();
        let mut measured = newer.space.keys();
        self.rdma_endpoints == newer.rdma_endpoints
            && self.revision.incarnation == newer.revision.incarnation
            && self.deleted.iter().all(|it| deleted.contains(&it.id))
            && self.trash.iter().all(|it| trash.contains(&it.id))
            && self.reservations.keys().all(|id| newer.reservations.contains_key(id))
            && self.space.keys().all(|id| measured.any(|other| other == id))
    }

    fn without_entries(&self) -> Self {
        Self {
            volumes: Vec::new(),
            space: BTreeMap::new(),
            pools: self.pools.clone(),
            deleted: self.deleted.clone(),
            trash: self.trash.clone(),
            reservations: self.reservations.clone(),
            endpoints: self.endpoints.clone(),
            rdma_endpoints: self.rdma_endpoints.clone(),
            portals: self.portals.clone(),
            sockets: self.sockets.clone(),
            problems: self.problems.clone(),
            blank_disks: self.blank_disks.clone(),
            vacant_disks: self.vacant_disks.clone(),
            unlisted: self.unlisted.clone(),
            unlisted_keys: self.unlisted_keys.clone(),
            newer: self.newer.clone(),
            ..*self
        }
    }
}
