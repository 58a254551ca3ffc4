//! Requests for scrubs, the settings that snapshots share with their volume, and summaries of integrity.

use super::Context;
use crate::command::Receipt;
use crate::ids::{VolumeId, VolumeName};
use crate::placement::Placement;
use crate::refusal::Refusal;
use crate::state::{Change, State};
use crate::volume::{Volume, VolumeObserved, VolumeSpec};
use basalt_desired::{IntegrityReport, VolumePolicy};
use std::collections::BTreeSet;

impl State {
    /// Asks for a scrub. The revision is its number, because no recovery issues a revision twice.
    pub(super) fn request_scrub(
        &mut self,
        context: &mut Context<'_>,
        name: &VolumeName,
    ) -> Result<Receipt, Refusal> {
        let owner = self.volume_named(name).and_then(|volume| volume.uid.as_ref());
        let volume = self.active(name, owner)?;
        if !volume.spec.has_checksums() {
            return Err(Refusal::NoChecksums { volume: name.clone() });
        }
        let (id, request) = (volume.id, Some(context.revision.0));
        self.touch_volume(context, id, |volume| {
            volume.scrub_request = request;
            volume.generation += 1;
        });
        self.mark_desired_changed(context, id);
        self.share_policy(context, id, request);
        Ok(Receipt::Volume { id })
    }

    /// Passes the settings of a volume on to its snapshots, with a new request for a scrub if there is one.
    pub(super) fn share_policy(&mut self, context: &mut Context<'_>, volume: VolumeId, request: Option<u64>) {
        let Some(shared) = self.volumes.get(&volume).map(Volume::snapshot_policy) else { return };
        let changed = self.snapshots_of(volume).filter_map(|snapshot| {
            let checksums = shared.checksums || snapshot.policy.checksums;
            let scrub_request = request.or(snapshot.policy.scrub_request);
            let policy = VolumePolicy { checksums, scrub_request, ..shared };
            (policy != snapshot.policy && !snapshot.is_going()).then_some((snapshot.id, policy))
        });
        for (id, policy) in Vec::from_iter(changed) {
            self.touch_snapshot(context, id, |snapshot| {
                snapshot.policy = policy;
                snapshot.generation += 1;
            });
            self.mark_desired_changed(context, id);
        }
    }

    /// Refuses checksums for an existing volume if a pool in service has no room for its first table.
    pub(super) fn check_room_for_table(&self, volume: &Volume, spec: &VolumeSpec) -> Result<(), Refusal> {
        if !spec.has_checksums() || volume.spec.has_checksums() {
            return Ok(());
        }
        let of_snapshots = self.snapshots_of(volume.id).flat_map(|snapshot| snapshot.placements());
        for placement in volume.placements().chain(of_snapshots) {
            if let Ok((_, room)) = self.usable(placement)
                && room.claim.checksummed == 0
                && let Some((free, needed)) = room.for_checksums(true).table_shortage()
            {
                let Placement { node, pool } = placement.clone();
                return Err(Refusal::PoolTooSmall { node, pool, free, needed });
            }
        }
        Ok(())
    }

    /// Reduces the integrity in a report to what is worth a commit: progress only in coarse steps.
    pub(super) fn coarse(&self, mut seen: VolumeObserved, known: Option<&VolumeObserved>) -> VolumeObserved {
        if let Some(known) = known.and_then(|known| known.integrity.as_ref()).filter(|known| known.bad > 0) {
            // Damage stays known while a restarted daemon counts it again.
            let new = seen.integrity.get_or_insert_with(|| known.clone());
            if new.unverified.is_none() {
                (new.bad, new.bad_offsets) = (known.bad, known.bad_offsets.clone());
            }
        }
        if let Some(new) = &mut seen.integrity {
            new.scrub_percent = new.scrub_percent.map(|percent| percent / 10 * 10);
            if let Some(&IntegrityReport { unverified: Some(before), adopted, .. }) =
                known.and_then(|known| known.integrity.as_ref())
                && new.unverified.is_some_and(|now| now.abs_diff(before) < before / 4)
            {
                (new.unverified, new.adopted) = (Some(before), adopted);
            }
        }
        seen
    }

    /// Recomputes the summaries of the volumes and snapshots that a command has changed.
    pub(super) fn refresh_integrity(&mut self, context: &mut Context<'_>) {
        let mut volumes = BTreeSet::new();
        for change in &context.changes {
            if let Change::Volume(id) = change {
                volumes.insert(*id);
            } else if let Change::Snapshot(id) = change
                && let Some(snapshot) = self.snapshots.get_mut(id).filter(|one| one.policy.checksums)
            {
                snapshot.integrity = Some(snapshot.summary(context.command.issued_at, self.level));
                volumes.insert(snapshot.source);
            }
        }
        volumes.into_iter().for_each(|id| self.summarize_volume(context, id));
    }

    pub(super) fn summarize_volume(&mut self, context: &mut Context<'_>, id: VolumeId) {
        let Some(volume) = self.volumes.get(&id).filter(|volume| volume.spec.has_checksums()) else { return };
        let summary = Some(volume.summary(self.snapshots_of(id), context.command.issued_at, self.level));
        if let Some(volume) = self.volumes.get_mut(&id).filter(|volume| volume.integrity != summary) {
            (volume.integrity, volume.modified) = (summary, context.revision);
            context.changed(Change::Volume(id));
        }
    }
}
