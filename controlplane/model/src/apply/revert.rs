//! Command that reverts a volume, takes a revert back, or discards the former content.

use super::Applier;
use crate::command::{Receipt, RevertVolume};
use crate::data::{RevertRefusal, RevertRequest, Reverts, Volume, VolumeSpec};
use crate::ids::VolumeId;
use crate::refusal::Refusal;

impl Applier<'_> {
    pub(super) fn revert_volume(&mut self, revert: &RevertVolume) -> Result<Receipt, Refusal> {
        let volume = self.state.to_revert(revert)?.clone();
        let Some(incoming) = &revert.incoming else {
            let kept = self.kept_to_delete(&volume)?.ok_or(RevertRefusal::NothingKept)?;
            let retention = self.retention(Some(self.retention_of(&volume.name, volume.id)))?;
            self.delete_data(kept, retention)?;
            self.touch_volume(volume.id, |volume| {
                if let Some(reverts) = &mut volume.reverts {
                    (reverts.kept, reverts.last) = (None, revert.request.clone());
                }
            });
            self.note_provenance(volume.id);
            return Ok(Receipt::of(&volume));
        };
        if incoming.size != volume.size {
            return Err(RevertRefusal::Outdated.into());
        }
        if let Some(snapshot) = self.state.data.snapshots_to_take(&volume).next() {
            let (volume, snapshot) = (volume.name.clone(), snapshot.name.clone());
            return Err(Refusal::BeingSnapshotted { volume, snapshot });
        }
        let receipt = self.create_volume(incoming)?;
        self.exchange(volume, incoming.id, &revert.request);
        Ok(receipt)
    }

    /// Returns the kept volume, if it can be deleted. A volume that is being deleted needs its name again.
    pub(super) fn kept_to_delete(&self, volume: &Volume) -> Result<Option<VolumeId>, Refusal> {
        match self.state.data.kept_by(volume) {
            Some(kept) if self.state.volume_named(&kept.name).is_some() => {
                Err(Refusal::NameTaken { name: kept.name.to_string() })
            }
            kept => Ok(kept.map(|kept| kept.id)),
        }
    }

    /// Ends the undo to a volume that is adopted: its data belongs to its new owner.
    pub(super) fn stop_keeping(&mut self, adopted: VolumeId) {
        if self.state.volumes().get(&adopted).is_some_and(|volume| volume.reverts.is_some())
            && let Some(keeper) = self.state.volumes().values().find(|volume| volume.kept() == Some(adopted))
        {
            let id = keeper.id;
            self.touch_volume(id, |keeper| keeper.reverts.iter_mut().for_each(|it| it.kept = None));
            self.note_provenance(id);
        }
    }

    /// Releases `outgoing`, and puts the incoming volume in its place.
    pub(super) fn exchange(&mut self, outgoing: Volume, id: VolumeId, last: &RevertRequest) {
        let spare_history = self.state.volumes().get(&id).map_or(id, Volume::history);
        self.release_data(outgoing.id);
        self.touch_volume(outgoing.id, |former| {
            (former.name, former.claim_record) = (former.former_name(), None);
            former.reverts =
                Some(Reverts { last: last.clone(), kept: None, history: spare_history, earlier: Vec::new() });
        });

        let history = outgoing.history();
        let mut earlier = outgoing.reverts.map(|reverts| reverts.earlier).unwrap_or_default();
        earlier.retain(|earlier| *earlier != id);
        earlier.push(outgoing.id);
        earlier.drain(..earlier.len().saturating_sub(Reverts::EARLIER_MAX));
        self.touch_volume(id, |volume| {
            (volume.name, volume.uid) = (outgoing.name, outgoing.uid);
            // These two have passed admission with the incoming volume.
            let (replicas, checksums) = (volume.spec.replicas, volume.spec.settings.checksums);
            volume.spec = VolumeSpec { replicas, ..outgoing.spec }.with_checksums(checksums);
            volume.attachments.version = outgoing.attachments.version;
            (volume.blank, volume.claim_record) = (outgoing.blank, outgoing.claim_record);
            volume.reverts = Some(Reverts { last: last.clone(), kept: Some(outgoing.id), history, earlier });
        });
    }
}
