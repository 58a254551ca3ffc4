//! Changes that are the same for volumes and snapshots. They also update the index and derived fields.

use super::Context;
use crate::dataset::{Dataset, DatasetMut};
use crate::health;
use crate::ids::VolumeId;
use crate::index::Listing;
use crate::snapshot::Snapshot;
use crate::state::{Change, State};
use crate::volume::Volume;
use std::collections::BTreeSet;

impl State {
    /// Puts a volume or snapshot into service, and tells its nodes.
    pub(super) fn insert(&mut self, context: &mut Context<'_>, dataset: Dataset) {
        let id = dataset.get().id;
        self.list(dataset);
        self.note_modified(context, id);
        self.refresh(context, id);
        self.mark_desired_changed(context, id);
    }

    /// Adds a volume or snapshot to its table and to the index.
    pub(crate) fn list(&mut self, dataset: Dataset) {
        self.index.note(dataset.get(), Listing::Add);
        match dataset {
            Dataset::Volume(volume) => drop(self.volumes.insert(volume.id, *volume)),
            Dataset::Snapshot(snapshot) => drop(self.snapshots.insert(snapshot.id, *snapshot)),
        }
    }

    /// Removes a volume or snapshot whose data is gone, or that goes into the trash.
    pub(super) fn remove(&mut self, context: &mut Context<'_>, id: VolumeId) -> Option<Dataset> {
        self.dataset(id)?;
        let was_measured = self.space.remove(&id).is_some();
        if let Some(volume) = self.volumes.remove(&id) {
            self.index.note(volume.dataset(), Listing::Remove);
            volume.placements().for_each(|placement| context.desired(&placement.node));
            context.changed(Change::VolumeRemoved(id, volume.name.clone()));
            return Some(Dataset::Volume(Box::new(volume)));
        }
        self.mark_desired_changed(context, id);
        let snapshot = self.snapshots.remove(&id)?;
        self.index.note(snapshot.dataset(), Listing::Remove);
        self.expendable.remove(&id);
        if was_measured {
            self.note_modified(context, snapshot.source);
        }
        self.summarize_volume(context, snapshot.source);
        context.changed(Change::SnapshotRemoved(id, snapshot.name.clone()));
        Some(Dataset::Snapshot(Box::new(snapshot)))
    }

    /// Changes the common fields of a volume or snapshot, and everything that is derived from them.
    pub(super) fn touch(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        change: impl FnOnce(DatasetMut<'_>),
    ) {
        self.rewrite(context, id, |state| state.dataset_mut(id).map_or((), change));
    }

    /// Same as [`Self::touch`], for all fields of a volume. Does nothing to a snapshot.
    pub(super) fn touch_volume(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        change: impl FnOnce(&mut Volume),
    ) {
        if self.volumes.contains_key(&id) {
            self.rewrite(context, id, |state| state.volumes.get_mut(&id).map_or((), change));
        }
    }

    /// Same as [`Self::touch`], for all fields of a snapshot. Does nothing to a volume.
    pub(super) fn touch_snapshot(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        change: impl FnOnce(&mut Snapshot),
    ) {
        if self.snapshots.contains_key(&id) {
            self.rewrite(context, id, |state| state.snapshots.get_mut(&id).map_or((), change));
        }
    }

    /// Recomputes the derived fields of a volume or snapshot.
    pub(super) fn refresh(&mut self, context: &mut Context<'_>, id: VolumeId) {
        let changed = if let Some(volume) = self.volumes.get_mut(&id) {
            let had_sockets: BTreeSet<_> = volume.sockets.keys().cloned().collect();
            let changed = health::refresh_volume(volume, &self.nodes) | health::end_moot_detaches(volume);
            let has_sockets = volume.sockets.keys().cloned().collect();
            had_sockets.symmetric_difference(&has_sockets).for_each(|node| context.desired(node));
            changed
        } else {
            self.snapshots
                .get_mut(&id)
                .is_some_and(|snapshot| health::refresh_snapshot(snapshot, &self.nodes))
        };
        if changed {
            self.note_modified(context, id);
        }
    }

    /// Records that this command has changed a volume or snapshot, and tells its watchers.
    pub(super) fn note_modified(&mut self, context: &mut Context<'_>, id: VolumeId) {
        let Some(dataset) = self.dataset_mut(id) else { return };
        *dataset.modified = context.revision;
        context.changed(if self.volumes.contains_key(&id) {
            Change::Volume(id)
        } else {
            Change::Snapshot(id)
        });
    }

    /// Runs a change of one volume or snapshot while it is out of the index.
    fn rewrite(&mut self, context: &mut Context<'_>, id: VolumeId, change: impl FnOnce(&mut Self)) {
        self.note_in_index(id, Listing::Remove);
        change(self);
        self.note_in_index(id, Listing::Add);
        self.note_modified(context, id);
        self.refresh(context, id);
    }

    fn note_in_index(&mut self, id: VolumeId, listing: Listing) {
        let volume = self.volumes.get(&id).map(Volume::dataset);
        if let Some(dataset) = volume.or_else(|| self.snapshots.get(&id).map(Snapshot::dataset)) {
            self.index.note(dataset, listing);
        }
    }
}
