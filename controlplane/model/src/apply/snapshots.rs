//! Commands about snapshots.

use super::Applier;
use crate::admission::Displaced;
use crate::command::{CreateSnapshot, Receipt};
use crate::data::{Dataset, Lifecycle, Replication, Snapshot, Stage, Volume};
use crate::ids::{ObjectUid, SnapshotName, VolumeId};
use crate::nodes::{CommittedSpace, Demand, Placement, Room};
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use basalt_desired::ReplicaRole;

impl Applier<'_> {
    pub(super) fn create_snapshot(&mut self, create: &CreateSnapshot) -> Result<Receipt, Refusal> {
        if let Some(present) = self.state.snapshot_named(&create.name) {
            return same_snapshot(present, create).map(|()| Receipt::Snapshot { id: present.id });
        }
        if create.adopt {
            return self.adopt_snapshot(create);
        }
        if self.is_taken(create.id) {
            return Err(Refusal::VolumeIdTaken { id: create.id });
        }
        self.state.check_snapshot_limit()?;
        let volume = self.state.volume_named(&create.volume);
        let volume = volume.ok_or_else(|| Refusal::NoSuchVolume { volume: create.volume.clone() })?;
        if volume.lifecycle != Lifecycle::Active {
            return Err(Refusal::BeingDeleted { volume: create.volume.clone() });
        }
        if !volume.provisioned {
            return Err(Refusal::VolumeNotReady { volume: create.volume.clone() });
        }
        let mut displaced = Displaced::default();
        let claim = self.state.room_in_members(volume.replicas(), |pool| {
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
            ..Snapshot::new(create.id, name, of, placement, self.command.issued_at, self.revision)
        };
        self.state.check_snapshot_quota(&snapshot)?;
        let snapshot = Snapshot { epoch: self.state.issue_epoch(), ..snapshot };
        self.displace(displaced);
        self.insert(Dataset::Snapshot(Box::new(snapshot)));
        Ok(Receipt::Snapshot { id: create.id })
    }

    /// Space that a snapshot takes from its pool. All of a thick volume may be overwritten after it, and
    /// every write must find space.
    fn room_for_snapshot(
        &self,
        placement: &Placement,
        demand: Demand,
        displaced: &mut Displaced,
    ) -> Result<CommittedSpace, Refusal> {
        self.state.check_disks_match(placement)?;
        if !demand.thin {
            return self.state.make_room(placement, demand, CommittedSpace::default(), displaced);
        }
        let check = |room: &Room| {
            let Placement { node, pool } = placement.clone();
            if room.near_full {
                Err(Refusal::PoolNearFull { node, pool })
            } else {
                Ok(CommittedSpace::default())
            }
        };
        match self.state.usable(placement) {
            Ok(_) => self.state.admit(placement, displaced, |_, room| check(room)),
            Err(_) => self.state.room(placement).as_ref().map_or(Ok(CommittedSpace::default()), check),
        }
    }

    fn adopt_snapshot(&mut self, create: &CreateSnapshot) -> Result<Receipt, Refusal> {
        if self.state.trash.entries().contains_key(&create.id) {
            return self.bring_back_snapshot(create);
        }
        let released = self.state.snapshots().get(&create.id);
        let Some(snapshot) = released.filter(|snapshot| snapshot.lifecycle == Lifecycle::Released) else {
            return Err(self.nothing_to_adopt(create.id));
        };
        if snapshot.volume != create.volume {
            return Err(Refusal::OfAnotherVolume { id: create.id, volume: snapshot.volume.clone() });
        }
        self.clear_expendable(create.id);
        let told = !OldRule::SilentSnapshotAdoptions.holds_at(self.state.level);
        self.touch_snapshot(create.id, |snapshot| {
            snapshot.name = create.name.clone();
            snapshot.uid = create.uid.clone();
            snapshot.lifecycle = Lifecycle::Active;
            snapshot.generation += u64::from(told);
        });
        if told {
            self.mark_desired_changed(create.id);
        }
        Ok(Receipt::Snapshot { id: create.id })
    }

    pub(super) fn delete_snapshot(
        &mut self,
        name: &SnapshotName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let snapshot = self.owned_snapshot(name, uid)?;
        let id = snapshot.id;
        if matches!(snapshot.lifecycle, Lifecycle::Deleting(_)) {
            return Ok(Receipt::Snapshot { id });
        }
        self.state.data.check_not_a_base(snapshot)?;
        // Imports and the snapshots of backups would fill the trash with data that a store has.
        let is_internal =
            !OldRule::BackupSnapshotsInTrash.holds_at(self.state.level) && snapshot.is_internal();
        let retention = self.retention(Some(self.retention_of(&snapshot.volume, snapshot.source)))?;
        let retention = retention.filter(|_| snapshot.import.is_none() && !is_internal);
        let restoring =
            snapshot.placements().find_map(|placement| self.state.data.restoring(id, &placement.node));
        if let Some(volume) = restoring {
            let (snapshot, volume) = (name.clone(), volume.name.clone());
            return Err(Refusal::BeingRestored { snapshot, volume });
        }
        self.discard(id, retention);
        Ok(Receipt::Snapshot { id })
    }

    pub(super) fn release_snapshot(
        &mut self,
        name: &SnapshotName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let snapshot = self.owned_snapshot(name, uid)?;
        let id = snapshot.id;
        if matches!(snapshot.lifecycle, Lifecycle::Deleting(_)) {
            return Err(Refusal::SnapshotBeingDeleted { snapshot: name.clone() });
        }
        self.clear_expendable(id);
        self.touch_snapshot(id, |snapshot| {
            snapshot.uid = None;
            snapshot.lifecycle = Lifecycle::Released;
        });
        self.note_provenance(id);
        Ok(Receipt::Snapshot { id })
    }

    /// The snapshot of this name and object.
    fn owned_snapshot(&self, name: &SnapshotName, uid: Option<&ObjectUid>) -> Result<&Snapshot, Refusal> {
        let missing = || Refusal::NoSuchSnapshot { snapshot: name.clone() };
        let snapshot = self.state.snapshot_named(name).ok_or_else(missing)?;
        match snapshot.uid.as_ref() == uid {
            true => Ok(snapshot),
            false => Err(Refusal::NameTaken { name: name.to_string() }),
        }
    }

    /// The snapshot that a volume is restored from.
    pub(super) fn snapshot_to_restore(&self, id: VolumeId, asked: Demand) -> Result<&Snapshot, Refusal> {
        let snapshot = self.state.snapshots().get(&id).ok_or(Refusal::NothingToRestore { id })?;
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
