//! Measurements of space in the reports of nodes.

use super::Context;
use crate::ids::{NodeName, VolumeId};
use crate::index::edit;
use crate::state::State;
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
        self.note_modified(context, id);
        if let Some(snapshot) = self.snapshots.get(&id) {
            self.note_modified(context, snapshot.source);
        }
    }

    /// Forgets the measurement of a replica that is removed.
    pub(super) fn forget_space(&mut self, id: VolumeId, node: &NodeName) {
        edit(&mut self.space, &id, |reports| reports.remove(node));
    }
}
