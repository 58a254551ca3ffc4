//! Adoption of what the disks know and a restored control plane does not (docs/internals/newer-disks.md).
//!
//! Nothing is deleted here. Content that a revert has replaced stays as a released volume.

use super::Applier;
use crate::data::merge::{Evidence, Facts, Role};
use crate::data::{Attachments, Dataset, Lifecycle, Reverts, Snapshot, Volume};
use crate::ids::{Bytes, VolumeId, VolumeName};
use crate::old_levels::OldRule;

impl Applier<'_> {
    /// Updates the state from a replica's report that is newer than the state.
    pub(super) fn merge(&mut self, evidence: &Evidence<'_>) {
        let id = evidence.id;
        self.revive(evidence);
        self.touch_snapshot(id, |it| it.generation = evidence.generation_after(it.generation));
        self.touch_volume(id, |volume| {
            volume.generation = evidence.generation_after(volume.generation);
            grow_to(volume, evidence.size());
        });
        if let Some(reverts) = self.state.volumes().get(&id).and_then(|volume| evidence.newer_reverts(volume))
        {
            self.adopt_reverts(evidence, reverts.clone());
        }
        let known = self.state.reservation(id);
        if let Some(facts) =
            self.state.volumes().get(&id).and_then(|volume| evidence.newer_adoption(volume, &known))
        {
            self.reset_reservation(id, evidence.adopted);
            // The deletion before that adoption has taken the kept content with it.
            if let Some(stored) = facts.reverts.as_ref().filter(|reverts| reverts.kept.is_none()) {
                self.touch_volume(id, |volume| {
                    let same = volume.reverts.iter_mut().filter(|own| own.last.number == stored.last.number);
                    same.for_each(|own| own.kept = None);
                });
            }
            self.adopt_owner(evidence, facts.clone());
            if facts.role == Role::Former {
                self.touch_volume(id, |volume| volume.name = volume.former_name());
            }
        }
        self.mark_desired_changed(id);
    }

    /// Sends a changed provenance to the nodes.
    pub(super) fn note_provenance(&mut self, id: VolumeId) {
        if !OldRule::NoNewerDisks.holds_at(self.state.level) {
            self.mark_desired_changed(id);
        }
    }

    /// Takes data out of the trash that has come back since. A volume stays released until it gets its owner,
    /// and a snapshot if its owner is unknown or its name is taken.
    fn revive(&mut self, evidence: &Evidence<'_>) {
        let id = evidence.id;
        let Some(entry) = self.take_from_trash(id) else { return };
        match entry.data {
            Dataset::Volume(volume) => {
                let volume = Volume { lifecycle: Lifecycle::Released, ..*volume };
                self.put_back(Dataset::Volume(Box::new(volume)), entry.deleted);
                self.disown(id);
            }
            Dataset::Snapshot(snapshot) => {
                let name = evidence.parsed_name().unwrap_or_else(|| snapshot.name.clone());
                let in_use = evidence.is_active(false) && self.state.snapshot_named(&name).is_none();
                let lifecycle = if in_use { Lifecycle::Active } else { Lifecycle::Released };
                let uid = evidence.stored_owner().filter(|_| in_use).cloned();
                let snapshot = Snapshot { name, uid, lifecycle, ..*snapshot };
                self.put_back(Dataset::Snapshot(Box::new(snapshot)), entry.deleted);
            }
        }
    }

    /// Gives a volume the name, owner and hosts of its disks. Another owner's hosts lose their access. The
    /// volume is released if the disks say so, or its name is taken.
    fn adopt_owner(&mut self, evidence: &Evidence<'_>, facts: Facts) {
        let (id, volume) = (evidence.id, &self.state.volumes()[&evidence.id]);
        let is_free = |name: &VolumeName| self.state.volume_named(name).is_none_or(|holder| holder.id == id);
        let name = evidence.parsed_name().filter(|name| evidence.is_active(false) && is_free(name));
        if volume.lifecycle == Lifecycle::Active
            && Some(&volume.name) == name.as_ref()
            && volume.uid == facts.uid
        {
            return;
        }
        self.disown(id);
        let Some(name) = name else { return };
        let epoch = self.state.issue_epoch();
        self.touch_volume(id, |volume| {
            (volume.name, volume.uid, volume.lifecycle, volume.epoch) =
                (name, facts.uid, Lifecycle::Active, epoch);
            (volume.attachments.version, volume.blank, volume.claim_record) = (0, false, None);
            volume.spec.allowed_hosts = facts.hosts.unwrap_or_default();
        });
        self.stop_keeping(id);
    }

    /// Releases a volume without waiting for its detachment: the disks show that this has happened.
    fn disown(&mut self, id: VolumeId) {
        self.touch_volume(id, |volume| {
            let Attachments { version, revision, .. } = volume.attachments;
            volume.attachments = Attachments { version, revision, ..Attachments::default() };
        });
        self.release_data(id);
    }

    /// Takes the reverts of a volume's disks. If they have made it the present content, it takes the place
    /// of the volume that has its history.
    fn adopt_reverts(&mut self, evidence: &Evidence<'_>, reverts: Reverts) {
        let id = evidence.id;
        let returns = evidence.is_active(false)
            && self.state.volumes().get(&id).is_some_and(|it| it.lifecycle == Lifecycle::Released);
        let is_replaced = |other: &&Volume| {
            other.lifecycle == Lifecycle::Active
                && other.history() == reverts.history
                && other.last_revert() < reverts.last.number
        };
        if let Some(outgoing) = self.state.volumes().values().find(is_replaced).filter(|_| returns).cloned() {
            let epoch = self.state.issue_epoch();
            self.disown(outgoing.id);
            self.touch_volume(id, |volume| {
                (volume.lifecycle, volume.epoch) = (Lifecycle::Active, epoch);
                volume.dataset_mut().replicas.clear_target();
                grow_to(volume, outgoing.size);
            });
            let size = self.state.volumes()[&id].spec.size;
            self.exchange(outgoing, id, &reverts.last);
            self.touch_volume(id, |volume| volume.spec.size = volume.spec.size.max(size));
        }
        // The kept content may be unknown here. Its id stays, for a recovery from the disks to find it.
        self.touch_volume(id, |volume| volume.reverts = Some(reverts));
    }
}

/// Raises the size without admission: the data has it already.
fn grow_to(volume: &mut Volume, size: Bytes) {
    if size > volume.size {
        (volume.size, volume.spec.size) = (size, size);
        volume.footprint = if volume.spec.thin { volume.footprint } else { volume.footprint.max(size) };
    }
}
