//! Record of a volume's objects: its command, and the one field that the control plane acts on.

use super::Applier;
use crate::command::Receipt;
use crate::data::RecordedClaim;
use crate::ids::{ObjectUid, RunningTime, VolumeId, VolumeName};
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use crate::trash::Retention;

impl Applier<'_> {
    /// Retention for a part of a volume, such as a snapshot or former content: its own, else the cluster's.
    pub(super) fn retention_of(&self, name: &VolumeName, id: VolumeId) -> RunningTime {
        let volume = self.state.volume_named(name).filter(|volume| volume.is_or_was(id));
        let record = volume
            .filter(|_| !OldRule::ClusterRetentionOnly.holds_at(self.state.level))
            .and_then(|it| it.claim_record.as_ref());
        let own = record.and_then(RecordedClaim::retention);
        own.map_or(self.state.trash.retention(), |retention| retention.min(Retention::MAX))
    }

    /// Stores the record. Nodes get only the name of the claim, for their logs.
    pub(super) fn record_claim(
        &mut self,
        name: &VolumeName,
        uid: &Option<ObjectUid>,
        record: &RecordedClaim,
    ) -> Result<Receipt, Refusal> {
        let id = self.state.active(name, uid.as_ref())?.id;
        // A leader of 0.3.0 proposes a record of any length.
        RecordedClaim::check_length(record.as_str())?;
        let record = (!record.as_str().is_empty()).then(|| record.clone());
        let before = self.state.volumes().get(&id).and_then(|volume| self.state.claim_for_nodes(volume));
        self.touch_volume(id, |volume| volume.claim_record = record);
        self.follow_claim(id);
        if self.state.volumes().get(&id).and_then(|volume| self.state.claim_for_nodes(volume)) != before {
            self.mark_desired_changed(id);
        }
        Ok(Receipt::Volume { id })
    }
}
