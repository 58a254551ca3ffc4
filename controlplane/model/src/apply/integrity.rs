//! Requests for scrubs, the settings that snapshots share with their volume, and summaries of integrity.

use super::Applier;
use crate::command::Receipt;
use crate::data::{Volume, VolumeSpec};
use crate::ids::{VolumeId, VolumeName};
use crate::nodes::Placement;
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use crate::state::Change;
use basalt_desired::VolumePolicy;
use std::collections::BTreeSet;

impl Applier<'_> {
    /// Asks for a scrub. The revision is its number, because no recovery issues a revision twice.
    pub(super) fn request_scrub(&mut self, name: &VolumeName) -> Result<Receipt, Refusal> {
        let owner = self.state.volume_named(name).and_then(|volume| volume.uid.as_ref());
        let volume = self.state.active(name, owner)?;
        if !volume.spec.has_checksums() {
            return Err(Refusal::NoChecksums { volume: name.clone() });
        }
        let (id, request) = (volume.id, Some(self.revision.0));
        self.touch_volume(id, |volume| {
            volume.scrub_request = request;
            volume.generation += 1;
        });
        self.mark_desired_changed(id);
        self.share_policy(id, request);
        Ok(Receipt::Volume { id })
    }

    /// Passes the settings of a volume on to its snapshots, with a new request for a scrub if there is one.
    pub(super) fn share_policy(&mut self, volume: VolumeId, request: Option<u64>) {
        let Some(shared) = self.state.volumes().get(&volume).map(Volume::snapshot_policy) else { return };
        let changed = self.state.data.snapshots_of(volume).filter_map(|snapshot| {
            let checksums = shared.checksums || snapshot.policy.checksums;
            let scrub_request = request.or(snapshot.policy.scrub_request);
            let policy = VolumePolicy { checksums, scrub_request, ..shared };
            (policy != snapshot.policy && !snapshot.is_going()).then_some((snapshot.id, policy))
        });
        for (id, policy) in Vec::from_iter(changed) {
            self.touch_snapshot(id, |snapshot| {
                snapshot.policy = policy;
                snapshot.generation += 1;
            });
            self.mark_desired_changed(id);
        }
    }

    /// Refuses checksums for an existing volume if a pool in service has no room for its first table.
    pub(super) fn check_room_for_table(&self, volume: &Volume, spec: &VolumeSpec) -> Result<(), Refusal> {
        if !spec.has_checksums() || volume.spec.has_checksums() {
            return Ok(());
        }
        let of_snapshots = self.state.data.snapshots_of(volume.id).flat_map(|snapshot| snapshot.placements());
        for placement in volume.placements().chain(of_snapshots) {
            if let Ok((_, room)) = self.state.usable(placement)
                && room.claim.checksummed == 0
                && let Some((free, needed)) = room.for_checksums(true).table_shortage()
            {
                let Placement { node, pool } = placement.clone();
                return Err(Refusal::PoolTooSmall { node, pool, free, needed });
            }
        }
        Ok(())
    }

    /// Recomputes the summaries of the volumes and snapshots that a command has changed.
    pub(super) fn refresh_integrity(&mut self) {
        let (mut volumes, in_sync_only) =
            (BTreeSet::new(), OldRule::FoundInSyncOnly.holds_at(self.state.level));
        for change in &self.changes.0 {
            if let Change::Volume(id) = change {
                volumes.insert(*id);
            } else if let Change::Snapshot(id) = change {
                volumes.extend(self.state.data.summarize_snapshot(*id, self.command.issued_at, in_sync_only));
            }
        }
        volumes.into_iter().for_each(|id| self.summarize_volume(id));
    }

    pub(super) fn summarize_volume(&mut self, id: VolumeId) {
        let in_sync_only = OldRule::FoundInSyncOnly.holds_at(self.state.level);
        if self.state.data.summarize_volume(id, self.command.issued_at, in_sync_only) {
            self.note_modified(id);
        }
    }
}
