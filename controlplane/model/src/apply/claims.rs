//! Record of a volume's objects: its command, and the one field that the control plane acts on.

use super::Context;
use crate::command::{FeatureLevel, Receipt};
use crate::ids::{ObjectUid, RunningTime, VolumeId, VolumeName};
use crate::old_levels::OldRule;
use crate::refusal::{Field, Refusal, Rule};
use crate::state::State;
use crate::trash::Retention;
use crate::volume::Volume;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    retention_ms: Option<RunningTime>,
}

impl State {
    /// Retention for a part of a volume, such as a snapshot or former content: its own, else the cluster's.
    pub(super) fn retention_of(&self, name: &VolumeName, id: VolumeId) -> RunningTime {
        let volume = self.volume_named(name).filter(|volume| volume.is_or_was(id));
        let text = volume
            .filter(|_| !OldRule::ClusterRetentionOnly.holds_at(self.level))
            .and_then(|it| it.claim_record.as_ref());
        // Only a record that was stored below level 21 can be unreadable. It has always meant no retention of
        // the volume's own.
        let own = text.and_then(|text| serde_json::from_str::<Record>(text).ok()?.retention_ms);
        own.map_or(self.trash.retention(), |retention| retention.min(Retention::MAX))
    }

    /// Stores the record. Nodes do not need it, so no desired state changes.
    pub(super) fn record_claim(
        &mut self,
        context: &mut Context<'_>,
        name: &VolumeName,
        uid: &Option<ObjectUid>,
        record: &str,
    ) -> Result<Receipt, Refusal> {
        let id = self.active(name, uid.as_ref())?.id;
        if record.len() > Volume::CLAIM_RECORD_BYTES_MAX {
            return Err(Refusal::OutOfRange { field: Field::ClaimRecord, rule: Rule::NotTooLong });
        }
        let is_checked = self.level >= FeatureLevel::RELEASE_0_4 && !record.is_empty();
        if is_checked && serde_json::from_str::<Record>(record).is_err() {
            return Err(Refusal::OutOfRange { field: Field::ClaimRecord, rule: Rule::Record });
        }
        let record = (!record.is_empty()).then(|| record.to_owned());
        self.touch_volume(context, id, |volume| volume.claim_record = record);
        Ok(Receipt::Volume { id })
    }
}
