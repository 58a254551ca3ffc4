//! Origins: the snapshots whose data thin restored volumes share (docs/internals/replication-protocol.md).

use super::{Data, Snapshot, Volume};
use crate::ids::VolumeId;

impl Volume {
    /// Snapshot that it is a thin clone of. The snapshot may have been deleted.
    pub(crate) fn origin(&self) -> Option<VolumeId> {
        self.restored_from.filter(|_| self.spec.thin)
    }
}

impl Data {
    /// Returns the origin of a clone, if that snapshot is taken and not being deleted.
    pub(crate) fn origin_of(&self, clone: VolumeId) -> Option<&Snapshot> {
        let origin = self.snapshots.get(&self.volumes.get(&clone)?.origin()?)?;
        (origin.taken_at.is_some() && !origin.is_going()).then_some(origin)
    }

    pub(crate) fn clones_of(&self, origin: VolumeId) -> impl Iterator<Item = &Volume> {
        self.index.clones_by_origin.get(&origin).into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }
}
