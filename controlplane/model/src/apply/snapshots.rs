//! Commands about snapshots.

use super::Context;
use super::expendable::Displaced;
use crate::command::{CreateSnapshot, Receipt};
use crate::dataset::Dataset;
use crate::ids::{NodeName, ObjectUid, SnapshotName, VolumeId};
use crate::old_levels::OldRule;
use crate::placement::{Demand, Placement};
use crate::refusal::{Limited, Refusal};
use crate::replication::{Replication, Stage};
use crate::snapshot::Snapshot;
use crate::space::{CommittedSpace, Room};
use crate::state::State;
use crate::volume::{Lifecycle, Volume};
use basalt_desired::ReplicaRole;

impl State {
    pub(super) fn create_snapshot(
        &mut self,
        context: &mut Context<'_>,
        create: &CreateSnapshot,
    ) -> Result<Receipt, Refusal> {
        if let Some(present) = self.snapshot_named(&create.name) {
            return same_snapshot(present, create).map(|()| Receipt::Snapshot { id: present.id });
        }
        if create.adopt {
            return self.adopt_snapshot(context, create);
        }
        if self.is_taken(create.id) {
            return Err(Refusal::VolumeIdTaken { id: create.id });
        }
        self.check_snapshot_limit()?;
        let volume = self.volume_named(&create.volume);
        let volume = volume.ok_or_else(|| Refusal::NoSuchVolume { volume: create.volume.clone() })?;
        if volume.lifecycle != Lifecycle::Active {
            return Err(Refusal::BeingDeleted { volume: create.volume.clone() });
        }
        if !volume.provisioned {
            return Err(Refusal::VolumeNotReady { volume: create.volume.clone() });
        }
        let mut displaced = Displaced::default();
        let claim = self.room_in_members(volume.replicas(), |pool| {
            self.room_for_snapshot(pool, volume.demand(), &mut displaced)
        })?;
        let (source, size, placement) = (volume.id, volume.size, volume.placement.clone());
        let (name, of) = (create.name.clone(), create.volume.clone());
        let snapshot = Snapshot {
            uid: create.uid.clone(),
            source,
            size,
            footprint: claim.guaranteed,
            identity: create.identity.clone(),
            replication: first_copies(volume),
            key: volume.key,
            policy: volume.snapshot_policy(),
            epoch: self.issue_epoch(),
            ..Snapshot::new(create.id, name, of, placement, context.command.issued_at, context.revision)
        };
        self.displace(context, displaced);
        self.insert(context, Dataset::Snapshot(Box::new(snapshot)));
        Ok(Receipt::Snapshot { id: create.id })
    }

    pub(super) fn check_snapshot_limit(&self) -> Result<(), Refusal> {
        let full = Refusal::LimitReached { what: Limited::Snapshots, limit: Self::MAX_SNAPSHOTS as u64 };
        if self.snapshots.len() < Self::MAX_SNAPSHOTS { Ok(()) } else { Err(full) }
    }

    /// Space that a snapshot takes from its pool. All of a thick volume may be overwritten after it, and
    /// every write must find space.
    fn room_for_snapshot(
        &self,
        placement: &Placement,
        demand: Demand,
        displaced: &mut Displaced,
    ) -> Result<CommittedSpace, Refusal> {
        self.check_disks_match(placement)?;
        if !demand.thin {
            return self.make_room(placement, demand, CommittedSpace::default(), displaced);
        }
        let check = |room: &Room| {
            let Placement { node, pool } = placement.clone();
            if room.near_full {
                Err(Refusal::PoolNearFull { node, pool })
            } else {
                Ok(CommittedSpace::default())
            }
        };
        match self.usable(placement) {
            Ok(_) => self.admit(placement, displaced, |_, room| check(room)),
            Err(_) => self.room(placement).as_ref().map_or(Ok(CommittedSpace::default()), check),
        }
    }

    fn adopt_snapshot(
        &mut self,
        context: &mut Context<'_>,
        create: &CreateSnapshot,
    ) -> Result<Receipt, Refusal> {
        if self.trash.entries().contains_key(&create.id) {
            return self.bring_back_snapshot(context, create);
        }
        let released = self.snapshots.get(&create.id);
        let Some(snapshot) = released.filter(|snapshot| snapshot.lifecycle == Lifecycle::Released) else {
            return Err(self.nothing_to_adopt(create.id));
        };
        if snapshot.volume != create.volume {
            return Err(Refusal::OfAnotherVolume { id: create.id, volume: snapshot.volume.clone() });
        }
        self.clear_expendable(context, create.id);
        let told = !OldRule::SilentSnapshotAdoptions.holds_at(self.level);
        self.touch_snapshot(context, create.id, |snapshot| {
            snapshot.name = create.name.clone();
            snapshot.uid = create.uid.clone();
            snapshot.lifecycle = Lifecycle::Active;
            snapshot.generation += u64::from(told);
        });
        if told {
            self.mark_desired_changed(context, create.id);
        }
        Ok(Receipt::Snapshot { id: create.id })
    }

    pub(super) fn delete_snapshot(
        &mut self,
        context: &mut Context<'_>,
        name: &SnapshotName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let snapshot = self.owned_snapshot(name, uid)?;
        let id = snapshot.id;
        if matches!(snapshot.lifecycle, Lifecycle::Deleting(_)) {
            return Ok(Receipt::Snapshot { id });
        }
        self.check_not_a_base(snapshot)?;
        // Imports and the snapshots of backups would fill the trash with data that a store has.
        let is_internal = !OldRule::BackupSnapshotsInTrash.holds_at(self.level) && snapshot.is_internal();
        let retention = self.retention(Some(self.retention_of(&snapshot.volume, snapshot.source)))?;
        let retention = retention.filter(|_| snapshot.import.is_none() && !is_internal);
        let restoring = snapshot.placements().find_map(|placement| self.restoring(id, &placement.node));
        if let Some(volume) = restoring {
            let (snapshot, volume) = (name.clone(), volume.name.clone());
            return Err(Refusal::BeingRestored { snapshot, volume });
        }
        self.discard(context, id, retention);
        Ok(Receipt::Snapshot { id })
    }

    pub(super) fn release_snapshot(
        &mut self,
        context: &mut Context<'_>,
        name: &SnapshotName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let snapshot = self.owned_snapshot(name, uid)?;
        let id = snapshot.id;
        if matches!(snapshot.lifecycle, Lifecycle::Deleting(_)) {
            return Err(Refusal::SnapshotBeingDeleted { snapshot: name.clone() });
        }
        self.clear_expendable(context, id);
        self.touch_snapshot(context, id, |snapshot| {
            snapshot.uid = None;
            snapshot.lifecycle = Lifecycle::Released;
        });
        self.note_provenance(context, id);
        Ok(Receipt::Snapshot { id })
    }

    /// Returns the volume's snapshots that are not taken yet. The volume must stay until they are.
    pub(crate) fn snapshots_to_take(&self, volume: &Volume) -> impl Iterator<Item = &Snapshot> {
        self.snapshots_of(volume.id).filter(|snapshot| snapshot.taken_at.is_none() && !snapshot.is_going())
    }

    /// A volume that is being restored from a snapshot on this node.
    pub(super) fn restoring(&self, snapshot: VolumeId, node: &NodeName) -> Option<&Volume> {
        self.volumes_on(node).find(|volume| {
            let waits = volume.lifecycle == Lifecycle::Active && !volume.provisioned;
            waits && volume.restored_from == Some(snapshot)
        })
    }

    /// Returns the released snapshots of a volume that were never taken, with the generation of their
    /// deletion. A user cannot delete them first, because they have no name.
    pub(super) fn released_untaken(&self, volume: &Volume) -> Vec<(VolumeId, u64)> {
        let released =
            self.snapshots_to_take(volume).filter(|snapshot| snapshot.lifecycle == Lifecycle::Released);
        released.map(|snapshot| (snapshot.id, snapshot.generation + 1)).collect()
    }

    /// The snapshot of this name and object.
    fn owned_snapshot(&self, name: &SnapshotName, uid: Option<&ObjectUid>) -> Result<&Snapshot, Refusal> {
        let missing = || Refusal::NoSuchSnapshot { snapshot: name.clone() };
        let snapshot = self.snapshot_named(name).ok_or_else(missing)?;
        match snapshot.uid.as_ref() == uid {
            true => Ok(snapshot),
            false => Err(Refusal::NameTaken { name: name.to_string() }),
        }
    }

    /// The snapshot that a volume is restored from.
    pub(super) fn snapshot_to_restore(&self, id: VolumeId, asked: Demand) -> Result<&Snapshot, Refusal> {
        let snapshot = self.snapshots.get(&id).ok_or(Refusal::NothingToRestore { id })?;
        if !snapshot.is_usable() {
            return Err(Refusal::SnapshotNotReady { snapshot: snapshot.name.clone() });
        }
        if asked.size < snapshot.size {
            let (snapshot, size) = (snapshot.name.clone(), snapshot.size);
            return Err(Refusal::SmallerThanSnapshot { snapshot, size });
        }
        Ok(snapshot)
    }
}

/// Initial replicas of a new snapshot: one beside each replica of its volume, and no holder yet.
fn first_copies(volume: &Volume) -> Option<Replication> {
    let source = volume.replication.as_ref()?;
    let mut copies = Replication::new(source.internal.links, Stage::Running, volume.size, source.block_size);
    copies.internal.copies = volume.spec.replicas;
    copies.link_key_expired = source.link_key_expired;
    for placement in volume.placements() {
        copies.add(placement.clone(), ReplicaRole::OutOfSync);
    }
    Some(copies)
}

/// Returns true if a request to create a snapshot repeats the one that created this snapshot.
fn same_snapshot(present: &Snapshot, create: &CreateSnapshot) -> Result<(), Refusal> {
    if matches!(present.lifecycle, Lifecycle::Deleting(_)) {
        return Err(Refusal::SnapshotBeingDeleted { snapshot: present.name.clone() });
    }
    if present.uid.is_none() || present.uid != create.uid {
        return Err(Refusal::NameTaken { name: present.name.to_string() });
    }
    if present.volume != create.volume || (create.adopt && present.id != create.id) {
        return Err(Refusal::OfAnotherVolume { id: present.id, volume: present.volume.clone() });
    }
    Ok(())
}
