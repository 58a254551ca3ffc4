//! Origins: the snapshots whose data thin restored volumes share (docs/internals/replication-protocol.md).

use crate::ids::VolumeId;
use crate::old_levels::OldRule;
use crate::replication::Replica;
use crate::snapshot::Snapshot;
use crate::state::State;
use crate::volume::Volume;

impl Volume {
    /// Snapshot that it is a thin clone of. The snapshot may have been deleted.
    pub(crate) fn origin(&self) -> Option<VolumeId> {
        self.restored_from.filter(|_| self.spec.thin)
    }
}

impl State {
    /// Origin of a clone, while that exists.
    pub(crate) fn origin_of(&self, clone: VolumeId) -> Option<&Snapshot> {
        let origin = self.snapshots.get(&self.volumes.get(&clone)?.origin()?)?;
        (!OldRule::NoOrigins.holds_at(self.level) && origin.taken_at.is_some() && !origin.is_going())
            .then_some(origin)
    }

    /// Clones of a snapshot, by id.
    pub(crate) fn clones_of(&self, origin: VolumeId) -> impl Iterator<Item = &Volume> {
        let ids =
            self.index.clones_by_origin.get(&origin).filter(|_| !OldRule::NoOrigins.holds_at(self.level));
        ids.into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// Returns true if a replica of a snapshot is useful beside a clone: as a holder, or to a replica of the
    /// clone that has yet to be built.
    pub(crate) fn serves_clone(&self, origin: VolumeId, copy: &Replica) -> bool {
        let is_served = |clone: &Volume| match copy.role.is_member() {
            true => clone.placements().any(|at| *at == copy.placement),
            false => clone.replicas().at(&copy.placement).is_some_and(|replica| !replica.in_sync),
        };
        !copy.is_lost() && self.clones_of(origin).any(is_served)
    }
}
