//! Commands about the trash: deletion, expiry, purge and restore. docs/internals/trash.md has the states.

use super::Applier;
use crate::admission::Displaced;
use crate::command::{CreateSnapshot, CreateVolume, Receipt};
use crate::data::{
    Dataset, DatasetRef, Lifecycle, Need, Replica, Snapshot, Stage, Volume, VolumeObserved, VolumeSpec,
};
use crate::ids::{Bytes, NodeName, Revision, RunningTime, VolumeId};
use crate::nodes::{CommittedSpace, Demand, Placement, PoolObserved, Room, Tombstone, space};
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use crate::state::Change;
use crate::trash::{Retention, TrashObserved, TrashRefusal, Trashed};

impl Applier<'_> {
    /// Retention time of newly deleted data; `None` if it is deleted at once.
    pub(super) fn retention(&self, asked: Option<RunningTime>) -> Result<Option<RunningTime>, Refusal> {
        if OldRule::NoTrash.holds_at(self.state.level) {
            return Ok(None);
        }
        let retention = asked.unwrap_or(self.state.trash.retention());
        check_retention(retention)?;
        Ok(Some(retention).filter(|retention| retention.0 > 0))
    }

    /// Deletes a volume or snapshot. With a retention time, its replicas that exist go to the trash, provided
    /// that they hold its data.
    pub(super) fn discard(&mut self, id: VolumeId, kept_for: Option<RunningTime>) {
        let (Some(cluster), Some(dataset)) = (self.state.cluster, self.state.data.dataset(id)) else {
            return;
        };
        let replicas = dataset.replicas;
        let exists = |replica: &Replica| replica.internal.provisioned && !replica.is_lost();
        let has_data = match replicas.mirror() {
            Some(set) => replicas.stage() != Stage::Forming && set.suffices(Need::Keep, exists),
            None if replicas.is_lost(self.state.nodes.get(&replicas.main().placement.node)) => {
                return self.forget(dataset.tombstone(cluster));
            }
            None => dataset.has_data(),
        };
        let Some(kept_for) = kept_for.filter(|_| has_data) else { return self.destroy(id) };
        if replicas.is_mirrored() {
            self.touch_replicas(id, |replication| replication.retarget(None));
            self.remove_replicas(id, |replica| !exists(replica));
        }
        if let Some(data) = self.remove(id) {
            self.put_in_trash(data, kept_for);
        }
    }

    /// Deletes a volume or snapshot permanently. Without a mirror, its record stays until its node confirms.
    pub(super) fn destroy(&mut self, id: VolumeId) {
        let (Some(cluster), Some(dataset)) = (self.state.cluster, self.state.data.dataset(id)) else {
            return;
        };
        if dataset.replicas.is_mirrored() {
            return self.delete_copies(id);
        }
        let tombstone = dataset.tombstone(cluster);
        self.changes.desired(&tombstone.node);
        self.touch(id, |dataset| {
            *dataset.generation = tombstone.generation;
            *dataset.lifecycle = Lifecycle::Deleting(tombstone);
        });
    }

    /// Moves the snapshot of a deleted replica to the trash. The snapshot is its own source, so that it does
    /// not follow the volume's replicas when it is restored.
    pub(super) fn discard_saved(&mut self, saved: Snapshot) {
        let kept_for = self.retention_of(&saved.volume, saved.source);
        let snapshot = Snapshot { source: saved.id, taken_at: Some(saved.created_at), ..saved };
        self.put_in_trash(Dataset::Snapshot(Box::new(snapshot)), kept_for);
    }

    fn put_in_trash(&mut self, mut data: Dataset, kept_for: RunningTime) {
        *data.get_mut().generation += 1;
        self.changes.push(Change::Trash(data.get().id));
        self.state.trash.put(data, self.revision, self.command.issued_at, kept_for);
        if let Some(oldest) = self.state.trash.surplus(OldRule::OldestTrashGoes.holds_at(self.state.level)) {
            self.purge(oldest);
        }
    }

    /// Advances the trash's clock, and purges expired entries.
    pub(super) fn count_time(&mut self, elapsed: RunningTime, since: Revision) -> Result<Receipt, Refusal> {
        for id in self.state.trash.pass(elapsed, since) {
            basalt_clock::mark!("trash-expired");
            self.purge(id);
        }
        Ok(Receipt::Done)
    }

    pub(super) fn purge_trash(&mut self, id: Option<VolumeId>) -> Result<Receipt, Refusal> {
        if let Some(id) = id.filter(|id| !self.state.trash.entries().contains_key(id)) {
            return Err(Refusal::Trash(TrashRefusal::Missing { id }));
        }
        let asked = |entry: &&Trashed| entry.purge.is_none() && id.is_none_or(|id| id == entry.id());
        let ids: Vec<_> = self.state.trash.entries().values().filter(asked).map(Trashed::id).collect();
        ids.into_iter().for_each(|id| self.purge(id));
        Ok(Receipt::Done)
    }

    pub(super) fn set_retention(&mut self, retention: RunningTime) -> Result<Receipt, Refusal> {
        check_retention(retention)?;
        if self.state.trash.retention() != retention {
            self.state.trash.set_retention(retention);
            self.changes.push(Change::Cluster);
        }
        Ok(Receipt::Done)
    }

    /// Adds the tombstone that purges an entry. The entry cannot be restored afterwards.
    pub(super) fn purge(&mut self, id: VolumeId) {
        let entry = self.state.trash.entries().get(&id).filter(|entry| entry.purge.is_none());
        let (Some(cluster), Some(entry)) = (self.state.cluster, entry) else { return };
        // The tombstone has the generation of the deletion. Data that was restored since has a higher one,
        // even if a recovered cluster does not remember that.
        let (Placement { node, pool }, generation) = (entry.placement().clone(), entry.generation());
        if entry.replicas().is_mirrored() {
            let entry = self.take_from_trash(id);
            for placement in entry.iter().flat_map(Trashed::placements) {
                self.drop_copy(id, generation, placement, None);
            }
            return;
        }
        self.changes.desired(&node);
        self.changes.push(Change::Trash(id));
        self.state.trash.order(id, Tombstone { cluster, volume: id, generation, node, pool });
    }

    /// Confirms that a node has purged an entry; `None` if there is none of this id and generation.
    pub(super) fn confirm_purged(
        &mut self,
        node: &NodeName,
        id: VolumeId,
        generation: u64,
    ) -> Option<Receipt> {
        let order = self.state.trash.entries().get(&id)?.purge.as_ref()?;
        if order.node != *node || order.generation != generation {
            return None;
        }
        self.remove_trash(id);
        Some(Receipt::Done)
    }

    /// Forgets an entry whose data is gone.
    pub(super) fn remove_trash(&mut self, id: VolumeId) {
        if let Some(entry) = self.take_from_trash(id) {
            self.changes.desired(&entry.placement().node);
        }
    }

    /// Forgets the replica of an entry on one node. Stale replicas go with the last member.
    fn lose_trash(&mut self, id: VolumeId, node: &NodeName) {
        if self.state.trash.entries().get(&id).is_none_or(|entry| !entry.replicas().is_mirrored()) {
            return self.remove_trash(id);
        }
        self.changes.desired(node);
        self.changes.push(Change::Trash(id));
        if !self.state.trash.forget_replica(id, node) {
            self.purge(id);
        }
    }

    /// Abandons the replicas in the trash whose disks were declared lost. Their tombstones stay in case the
    /// disks come back.
    pub(super) fn abandon_trashed_replicas(&mut self, name: &NodeName) {
        let Some(node) = self.state.nodes.get(name) else { return };
        let lost = |entry: &Trashed| {
            let replica = entry
                .replicas()
                .mirror()?
                .on(name)
                .filter(|replica| node.is_lost(&replica.placement.pool))?;
            Some((entry.id(), entry.generation(), replica.placement.clone(), replica.id))
        };
        for (id, generation, placement, replica) in
            self.state.trash.on(name).filter_map(lost).collect::<Vec<_>>()
        {
            self.drop_copy(id, generation, &placement, Some(replica));
            self.lose_trash(id, name);
        }
    }

    /// Forgets the trash entries of a node, or of its chosen pools.
    pub(super) fn drop_trash(&mut self, node: &NodeName, gone: impl Fn(&Placement) -> bool) {
        let entries = self.state.trash.on(node).filter(|entry| gone(entry.placement_on(node)));
        let ids: Vec<_> = entries.map(Trashed::id).collect();
        ids.into_iter().for_each(|id| self.lose_trash(id, node));
    }

    /// Records a changed report of a node about its trash.
    pub(super) fn report_trash(&mut self, node: &NodeName, id: VolumeId, seen: TrashObserved) {
        match seen.purged {
            true => {
                basalt_clock::mark!("trash-purged-for-space");
                self.lose_trash(id, node);
            }
            false => {
                self.state.trash.observe(id, node, seen.reclaimable);
                self.changes.push(Change::Trash(id));
            }
        }
    }

    /// Restores a volume from the trash. The existing data passes admission again.
    pub(super) fn bring_back_volume(&mut self, create: &CreateVolume) -> Result<Receipt, Refusal> {
        let entry = self.recoverable(create.id)?;
        let Dataset::Volume(volume) = &entry.data else {
            return Err(Refusal::Trash(TrashRefusal::IsSnapshot { id: create.id }));
        };
        self.check_volume_limit()?;
        self.state.check_adoption(volume, &create.spec)?;
        let size = size_to_return(&create.spec, volume);
        let spec =
            VolumeSpec { thin: volume.spec.thin, ..create.spec.clone().stored(volume.spec.has_checksums()) };
        self.state.check_volume_quota(create.id, &spec, size, None)?;
        let (footprint, displaced) = self.room_to_return(entry, Demand::of(&spec, size))?;
        let (volume, deleted) = (Volume::clone(volume), entry.deleted);
        self.displace(displaced);
        self.take_from_trash(create.id);
        self.reset_reservation(create.id, volume.generation + 1);
        let (name, uid, lifecycle) = (create.name.clone(), create.uid.clone(), Lifecycle::Active);
        let volume = Volume { name, uid, lifecycle, spec, footprint, ..volume };
        self.put_back(Dataset::Volume(Box::new(volume)), deleted);
        Ok(Receipt::Volume { id: create.id })
    }

    /// Restores a snapshot from the trash.
    pub(super) fn bring_back_snapshot(&mut self, create: &CreateSnapshot) -> Result<Receipt, Refusal> {
        let entry = self.recoverable(create.id)?;
        let Dataset::Snapshot(snapshot) = &entry.data else {
            return Err(Refusal::Trash(TrashRefusal::IsVolume { id: create.id }));
        };
        self.state.check_snapshot_limit()?;
        if snapshot.volume != create.volume {
            return Err(Refusal::OfAnotherVolume { id: create.id, volume: snapshot.volume.clone() });
        }
        self.state.check_snapshot_quota(snapshot)?;
        // A snapshot of a thin volume claims nothing.
        let thin = snapshot.footprint.is_zero();
        let size = if thin { Bytes(0) } else { snapshot.size };
        let (_, displaced) = self.room_to_return(entry, Demand { size, ..snapshot.demand() })?;
        let (snapshot, deleted) = (Snapshot::clone(snapshot), entry.deleted);
        self.displace(displaced);
        self.take_from_trash(create.id);
        let (name, uid, lifecycle) = (create.name.clone(), create.uid.clone(), Lifecycle::Active);
        let snapshot = Snapshot { name, uid, lifecycle, ..snapshot };
        self.put_back(Dataset::Snapshot(Box::new(snapshot)), deleted);
        Ok(Receipt::Snapshot { id: create.id })
    }

    /// Puts a volume or snapshot into service that was deleted at this revision, and has left the trash. A
    /// volume gets at least the size of its specification.
    pub(super) fn put_back(&mut self, mut data: Dataset, deleted: Revision) {
        let DatasetRef { id, size, generation, .. } = data.get();
        let common = data.get_mut();
        (*common.epoch, *common.generation) = (self.state.issue_epoch(), generation + 1);
        common.replicas.replace_reports(size, |last, size| returning(last, generation, size));
        let volume = match &mut data {
            Dataset::Volume(volume) => {
                basalt_clock::mark!("volume-brought-back");
                volume.size = size_to_return(&volume.spec, volume);
                volume.attachments.version = 0;
                volume.attachments.secrets.clear();
                volume.reverts.iter_mut().for_each(|reverts| reverts.kept = None);
                (volume.blank, volume.claim_record, volume.integrity) = (false, None, None);
                id
            }
            Dataset::Snapshot(snapshot) => {
                snapshot.integrity = None;
                snapshot.source
            }
        };
        self.insert(data);
        self.share_policy(volume, None);
        // A control plane that was lost since the deletion may have restored the data before.
        if self.is_recovered_since(deleted) {
            self.mark_unverified(id);
        }
    }

    /// Returns the entry of this id, unless its data is known to be gone.
    fn recoverable(&self, id: VolumeId) -> Result<&Trashed, Refusal> {
        let entry =
            self.state.trash.entries().get(&id).ok_or(Refusal::Trash(TrashRefusal::Missing { id }))?;
        match entry.purge {
            Some(_) => Err(Refusal::Trash(TrashRefusal::BeingPurged { id })),
            None => Ok(entry),
        }
    }

    /// Footprint of each replica of an entry that is being restored.
    fn room_to_return(&self, entry: &Trashed, demand: Demand) -> Result<(Bytes, Displaced), Refusal> {
        let mut displaced = Displaced::default();
        let claim = self.state.room_in_members(entry.replicas(), |placement| {
            self.state.admit(placement, &mut displaced, |observed, room| {
                self.room_to_return_to(placement, (observed, room), entry, demand)
            })
        })?;
        Ok((claim.guaranteed, displaced))
    }

    /// Claim of a replica that is being restored, if its pool has room for it. The data exists and counts as
    /// free space, so the check uses the pool's usage after the restore.
    fn room_to_return_to(
        &self,
        placement: &Placement,
        (observed, room): (&PoolObserved, &Room),
        entry: &Trashed,
        demand: Demand,
    ) -> Result<CommittedSpace, Refusal> {
        let Placement { node, pool } = placement.clone();
        let Some(claim) = demand.claim(observed.allocation_unit) else {
            return Err(Refusal::PoolNotUsable { node, pool });
        };
        // Trash entries may share space, so a restore uses at most the pool's reclaimable space.
        let back = entry.allocated().min(observed.reclaimable);
        let after = PoolObserved { used: Bytes(observed.used.0.saturating_add(back.0)), ..observed.clone() };
        // The data that a snapshot shares with its volume is held by that volume already.
        let is_snapshot =
            !OldRule::RoughRoom.holds_at(self.state.level) && matches!(entry.data, Dataset::Snapshot(_));
        let (mut claims, held) = (room.claim, if is_snapshot { back } else { entry.allocated() });
        claims.add(CommittedSpace { held: claim.guaranteed.min(held), ..claim });
        let missing = Room::new(&after, room.over(), claims).missing();
        // First writes of all thin volumes would be refused.
        let full = (demand.thin || (is_snapshot && !claims.promised.is_zero())) && space::is_full(&after);
        match missing.is_zero() && !full {
            true => Ok(claim),
            false => Err(Refusal::Trash(TrashRefusal::NoRoom { id: entry.id(), node, pool, missing })),
        }
    }

    pub(super) fn take_from_trash(&mut self, id: VolumeId) -> Option<Trashed> {
        self.state.trash.take(id).inspect(|_| self.changes.push(Change::Trash(id)))
    }
}

fn size_to_return(spec: &VolumeSpec, volume: &Volume) -> Bytes {
    spec.size.round_up(Volume::SIZE_UNIT).unwrap_or(spec.size).max(volume.size)
}

/// Placeholder report for restored data, until its node reports it.
fn returning(last: Option<VolumeObserved>, generation: u64, size: Bytes) -> VolumeObserved {
    let allocated = last.and_then(|last| last.allocated);
    VolumeObserved {
        health: VolumeObserved::returning(),
        size,
        generation,
        allocated,
        shortfall: None,
        refused_host: None,
        integrity: None,
        attached_revision: None,
        paths: Vec::new(),
        replica: None,
        rdma_paths: Vec::new(),
        portals: Vec::new(),
    }
}

fn check_retention(retention: RunningTime) -> Result<(), Refusal> {
    match retention <= Retention::MAX {
        true => Ok(()),
        false => Err(Refusal::Trash(TrashRefusal::Retention)),
    }
}
