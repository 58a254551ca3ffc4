//! Changes that are the same for volumes and snapshots. They also update the index and derived fields.

use super::Applier;
use crate::data::{Dataset, DatasetMut, Snapshot, Volume};
use crate::ids::VolumeId;
use crate::state::Change;

impl Applier<'_> {
    /// Puts a volume or snapshot into service, and tells its nodes.
    pub(super) fn insert(&mut self, mut dataset: Dataset) {
        let id = dataset.get().id;
        if let Dataset::Snapshot(snapshot) = &mut dataset {
            snapshot.account = self.state.account_of(snapshot);
        }
        self.state.data.insert(dataset);
        self.share_account(id);
        self.note_edit(id);
        self.mark_desired_changed(id);
    }

    /// Removes a volume or snapshot whose data is gone, or that goes into the trash.
    pub(super) fn remove(&mut self, id: VolumeId) -> Option<Dataset> {
        if self.state.data.dataset(id)?.is_snapshot() {
            self.mark_desired_changed(id);
        }
        let was_measured = self.state.data.is_measured(id);
        let removed = self.state.data.remove(id)?;
        match &removed {
            Dataset::Volume(volume) => {
                volume.placements().for_each(|placement| self.changes.desired(&placement.node));
                self.changes.push(Change::VolumeRemoved(id, volume.name.clone()));
            }
            Dataset::Snapshot(snapshot) => {
                if was_measured {
                    self.note_modified(snapshot.source);
                }
                self.summarize_volume(snapshot.source);
                self.changes.push(Change::SnapshotRemoved(id, snapshot.name.clone()));
            }
        }
        Some(removed)
    }

    /// Changes the common fields of a volume or snapshot, and everything that is derived from them.
    pub(super) fn touch(&mut self, id: VolumeId, change: impl FnOnce(DatasetMut<'_>)) {
        self.state.data.edit(id, change);
        self.note_edit(id);
    }

    /// Same as [`Self::touch`], for all fields of a volume. Does nothing to a snapshot.
    pub(super) fn touch_volume(&mut self, id: VolumeId, change: impl FnOnce(&mut Volume)) {
        if let Some(account) = self.state.volumes().get(&id).map(|volume| volume.spec.account()) {
            self.state.data.edit_volume(id, change);
            self.note_edit(id);
            if self.state.volumes()[&id].spec.account() != account {
                self.share_account(id);
            }
        }
    }

    /// Same as [`Self::touch`], for all fields of a snapshot. Does nothing to a volume.
    pub(super) fn touch_snapshot(&mut self, id: VolumeId, change: impl FnOnce(&mut Snapshot)) {
        if self.state.snapshots().contains_key(&id) {
            self.state.data.edit_snapshot(id, change);
            self.note_edit(id);
        }
    }

    /// Recomputes the derived fields of a volume or snapshot.
    pub(super) fn refresh(&mut self, id: VolumeId) {
        if self.state.data.refresh(id, &self.state.nodes, |node| self.changes.desired(node)) {
            self.note_modified(id);
        }
    }

    /// Records that this command has changed a volume or snapshot, and tells its watchers.
    pub(super) fn note_modified(&mut self, id: VolumeId) {
        if self.state.data.stamp(id, self.revision) {
            let is_volume = self.state.volumes().contains_key(&id);
            self.changes.push(if is_volume { Change::Volume(id) } else { Change::Snapshot(id) });
        }
    }

    fn note_edit(&mut self, id: VolumeId) {
        self.note_modified(id);
        self.refresh(id);
        self.record_data(id);
    }
}
