//! Measurements of space in the reports of nodes.

use super::Context;
use crate::ids::{NodeName, VolumeId};
use crate::index::edit;
use crate::state::{Change, State};
use basalt_desired::SpaceReport;

impl State {
    /// Records a changed measurement, and tells the watchers of all that it counts for.
    pub(super) fn report_space(
        &mut self,
        context: &mut Context<'_>,
        node: &NodeName,
        id: VolumeId,
        report: SpaceReport,
    ) {
        self.space.entry(id).or_default().insert(node.clone(), report);
        let mut volume = id;
        if let Some(snapshot) = self.snapshots.get_mut(&id) {
            (snapshot.modified, volume) = (context.revision, snapshot.source);
            context.changed(Change::Snapshot(id));
        }
        self.note_space_changed(context, volume);
    }

    /// Forgets the measurement of a replica that is removed.
    pub(super) fn forget_space(&mut self, id: VolumeId, node: &NodeName) {
        edit(&mut self.space, &id, |reports| reports.remove(node));
    }

    pub(super) fn note_space_changed(&mut self, context: &mut Context<'_>, id: VolumeId) {
        if let Some(volume) = self.volumes.get_mut(&id) {
            volume.modified = context.revision;
            context.changed(Change::Volume(id));
        }
    }
}
