//! Index of the volumes and snapshots that the desired state lists.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_desired::{DesiredVolume, EntryChange};
use basalt_ids::VolumeId;

/// Entries by id.
pub(crate) type ById = BTreeMap<VolumeId, Arc<DesiredVolume>>;

/// Entries of one desired state.
#[derive(Clone, Default)]
pub(crate) struct Listed {
    pub(crate) volumes: ById,
    pub(crate) snapshots: ById,
}

impl Listed {
    /// Finds a volume or snapshot.
    pub(crate) fn get(&self, id: VolumeId) -> Option<&Arc<DesiredVolume>> {
        self.volumes.get(&id).or_else(|| self.snapshots.get(&id))
    }

    /// Follows a change of the desired state.
    pub(crate) fn apply(&mut self, EntryChange { id, before, after }: EntryChange) {
        if let Some(before) = before {
            self.kind_of(&before).remove(&id);
        }
        if let Some(after) = after {
            self.kind_of(&after).insert(id, after);
        }
    }

    fn kind_of(&mut self, entry: &DesiredVolume) -> &mut ById {
        if entry.content.is_snapshot() { &mut self.snapshots } else { &mut self.volumes }
    }
}
