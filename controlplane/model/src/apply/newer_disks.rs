//! Adoption of what the disks know and a restored control plane does not (docs/internals/newer-disks.md).
//!
//! Nothing is deleted here. Content that a revert has replaced stays as a released volume.

use super::Context;
use crate::attachment::Attachments;
use crate::dataset::Dataset;
use crate::ids::{Bytes, NodeName, VolumeId, VolumeName};
use crate::old_levels::OldRule;
use crate::provenance::{Facts, Role};
use crate::revert::Reverts;
use crate::snapshot::Snapshot;
use crate::state::State;
use crate::volume::{Lifecycle, Volume};
use basalt_clock::planted;
use basalt_desired::NewerCopy;
use std::collections::BTreeMap;

impl State {
    /// Returns the copies in a node's report from which the state has something to learn.
    pub(super) fn newer_copies(
        &self,
        node: &NodeName,
        seen: &BTreeMap<VolumeId, NewerCopy>,
    ) -> BTreeMap<VolumeId, NewerCopy> {
        let is_newer = |(id, copy): &(&VolumeId, &NewerCopy)| {
            let is_behind =
                |generation| generation < copy.generation.0 && !planted!("mixed-generation-stays-old");
            match (self.volumes.get(id), self.snapshots.get(id), self.trash.entries().get(id)) {
                (Some(volume), ..) => {
                    let lags = is_behind(volume.generation)
                        || volume.size.0 < copy.size
                        || newer_reverts(volume, copy).is_some()
                        || self.newer_adoption(volume, copy).is_some();
                    lags && !volume.is_going() && volume.placements().any(|at| at.node == *node)
                }
                (_, Some(snapshot), _) => is_behind(snapshot.generation) && !snapshot.is_going(),
                (.., entry) => entry.is_some_and(|entry| is_behind(entry.generation())),
            }
        };
        seen.iter().filter(is_newer).map(|(id, copy)| (*id, copy.clone())).collect()
    }

    /// Brings the state up to one of those copies.
    pub(super) fn adopt_newer(&mut self, context: &mut Context<'_>, id: VolumeId, copy: &NewerCopy) {
        self.revive(context, id, copy);
        let raise = |generation: &mut u64| *generation = copy.generation.0.max(*generation).saturating_add(1);
        self.touch_snapshot(context, id, |snapshot| raise(&mut snapshot.generation));
        self.touch_volume(context, id, |volume| {
            raise(&mut volume.generation);
            grow_to(volume, Bytes(copy.size));
        });
        if let Some((role, reverts)) = self.volumes.get(&id).and_then(|volume| newer_reverts(volume, copy)) {
            self.adopt_reverts(context, id, role, reverts);
        }
        if let Some((facts, adopted)) =
            self.volumes.get(&id).and_then(|volume| self.newer_adoption(volume, copy))
        {
            self.reset_reservation(id, adopted);
            // The deletion before that adoption has taken the kept content with it.
            if facts.reverts.as_ref().is_some_and(|reverts| reverts.kept.is_none()) {
                self.touch_volume(context, id, |volume| {
                    volume
                        .reverts
                        .iter_mut()
                        .filter(|own| own.last.number == facts.number())
                        .for_each(|own| own.kept = None);
                });
            }
            let is_former = facts.role == Role::Former;
            self.adopt_owner(context, id, copy.name.parse().ok(), facts);
            if is_former {
                self.touch_volume(context, id, |volume| volume.name = volume.former_name());
            }
        }
        self.mark_desired_changed(context, id);
    }

    /// Sends a changed provenance to the nodes.
    pub(super) fn note_provenance(&self, context: &mut Context<'_>, id: VolumeId) {
        if !OldRule::NoNewerDisks.holds_at(self.level) {
            self.mark_desired_changed(context, id);
        }
    }

    /// Takes data out of the trash that has come back since. A volume stays released until it gets its owner,
    /// and a snapshot if its owner is unknown or its name is taken.
    fn revive(&mut self, context: &mut Context<'_>, id: VolumeId, copy: &NewerCopy) {
        let Some(entry) = self.trash.take(id) else { return };
        match entry.data {
            Dataset::Volume(volume) => {
                let volume = Volume { lifecycle: Lifecycle::Released, ..*volume };
                self.put_back(context, Dataset::Volume(Box::new(volume)), entry.deleted);
                self.disown(context, id);
            }
            Dataset::Snapshot(snapshot) => {
                let name = copy.name.parse().unwrap_or_else(|_| snapshot.name.clone());
                let facts = Facts::of(copy.provenance.as_ref());
                let (lifecycle, uid) = match facts
                    .filter(|it| it.role == Role::Active && self.snapshot_named(&name).is_none())
                {
                    Some(facts) => (Lifecycle::Active, facts.uid),
                    None => (Lifecycle::Released, None),
                };
                let snapshot = Snapshot { name, uid, lifecycle, ..*snapshot };
                self.put_back(context, Dataset::Snapshot(Box::new(snapshot)), entry.deleted);
            }
        }
    }

    /// Returns the facts of a copy that knows a later adoption, and the generation of that.
    fn newer_adoption(&self, volume: &Volume, copy: &NewerCopy) -> Option<(Facts, u64)> {
        let adopted = copy.provenance.as_ref()?.adopted;
        let facts = Facts::of(copy.provenance.as_ref()).filter(|facts| !awaits_successor(volume, facts))?;
        (adopted > self.reservation(volume.id).life).then_some((facts, adopted))
    }

    /// Gives a volume the name, owner and hosts of its disks. Another owner's hosts lose their access. The
    /// volume is released if the disks say so, or its name is taken.
    fn adopt_owner(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        name: Option<VolumeName>,
        facts: Facts,
    ) {
        let is_free = |name: &VolumeName| self.volume_named(name).is_none_or(|holder| holder.id == id);
        let (name, volume) =
            (name.filter(|name| facts.role == Role::Active && is_free(name)), &self.volumes[&id]);
        if volume.lifecycle == Lifecycle::Active
            && Some(&volume.name) == name.as_ref()
            && volume.uid == facts.uid
        {
            return;
        }
        self.disown(context, id);
        let Some(name) = name else { return };
        let epoch = self.issue_epoch();
        self.touch_volume(context, id, |volume| {
            (volume.name, volume.uid, volume.lifecycle, volume.epoch) =
                (name, facts.uid, Lifecycle::Active, epoch);
            (volume.attachments.version, volume.blank, volume.claim_record) = (0, false, None);
            volume.spec.allowed_hosts = facts.hosts.unwrap_or_default();
        });
        self.stop_keeping(context, id);
    }

    /// Releases a volume without waiting for its detachment: the disks show that this has happened.
    fn disown(&mut self, context: &mut Context<'_>, id: VolumeId) {
        self.touch_volume(context, id, |volume| {
            let Attachments { version, revision, .. } = volume.attachments;
            volume.attachments = Attachments { version, revision, ..Attachments::default() };
        });
        self.release_data(context, id);
    }

    /// Takes the reverts of a volume's disks. If they have made it the present content, it takes the place
    /// of the volume that has its history.
    fn adopt_reverts(&mut self, context: &mut Context<'_>, id: VolumeId, role: Role, reverts: Reverts) {
        let returns = role == Role::Active
            && self.volumes.get(&id).is_some_and(|it| it.lifecycle == Lifecycle::Released);
        let is_replaced = |other: &&Volume| {
            other.lifecycle == Lifecycle::Active
                && other.history() == reverts.history
                && other.last_revert() < reverts.last.number
        };
        if let Some(outgoing) = self.volumes.values().find(is_replaced).filter(|_| returns).cloned() {
            let epoch = self.issue_epoch();
            self.disown(context, outgoing.id);
            self.touch_volume(context, id, |volume| {
                (volume.lifecycle, volume.epoch) = (Lifecycle::Active, epoch);
                volume.replication.iter_mut().for_each(|replication| replication.retarget(None));
                grow_to(volume, outgoing.size);
            });
            let size = self.volumes[&id].spec.size;
            self.exchange(context, outgoing, id, &reverts.last);
            self.touch_volume(context, id, |volume| volume.spec.size = volume.spec.size.max(size));
        }
        // The kept content may be unknown here. Its id stays, for a recovery from the disks to find it.
        self.touch_volume(context, id, |volume| volume.reverts = Some(reverts));
    }
}

/// Returns the reverts of a copy that are newer than the volume's.
fn newer_reverts(volume: &Volume, copy: &NewerCopy) -> Option<(Role, Reverts)> {
    let is_forgotten = planted!("mixed-recovery-forgets-reverts");
    if is_forgotten || planted!("mixed-replaced-content-served") {
        return None;
    }
    let facts = Facts::of(copy.provenance.as_ref()).filter(|facts| !awaits_successor(volume, facts))?;
    Some((facts.role, facts.reverts.filter(|reverts| reverts.last.number > volume.last_revert())?))
}

/// True for former content that is still in use here. Its nodes refuse to serve it, and it waits for the
/// report of its successor.
fn awaits_successor(volume: &Volume, facts: &Facts) -> bool {
    facts.role == Role::Former && volume.lifecycle == Lifecycle::Active
}

/// Raises the size without admission: the data has it already.
fn grow_to(volume: &mut Volume, size: Bytes) {
    if size > volume.size {
        (volume.size, volume.spec.size) = (size, size);
        volume.footprint = if volume.spec.thin { volume.footprint } else { volume.footprint.max(size) };
    }
}
