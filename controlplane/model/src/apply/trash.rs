//! Commands about the trash: deletion, expiry, purge and restore. docs/internals/trash.md has the states.

use super::Context;
use super::expendable::Displaced;
use crate::attachment::Attachments;
use crate::command::{CreateSnapshot, CreateVolume, Receipt};
use crate::ids::{Bytes, NodeName, Revision, RunningTime, VolumeId};
use crate::node::PoolObserved;
use crate::old_levels::OldRule;
use crate::placement::{Demand, Placement};
use crate::refusal::{Limited, Refusal};
use crate::replication::{Replica, Replication};
use crate::revert::Reverts;
use crate::snapshot::Snapshot;
use crate::space::{self, CommittedSpace, Room};
use crate::state::{Change, State};
use crate::trash::{Retention, TrashObserved, TrashRefusal, Trashed, TrashedData};
use crate::volume::{Lifecycle, Tombstone, Volume, VolumeObserved, VolumeSpec};
use std::collections::BTreeMap;

impl State {
    /// Retention time of newly deleted data; `None` if it is deleted at once.
    pub(super) fn retention(&self, asked: Option<RunningTime>) -> Result<Option<RunningTime>, Refusal> {
        if OldRule::NoTrash.holds_at(self.level) {
            return Ok(None);
        }
        let retention = asked.unwrap_or(self.trash.retention());
        check_retention(retention)?;
        Ok(Some(retention).filter(|retention| retention.0 > 0))
    }

    /// Deletes a replicated volume or snapshot. Its existing replicas go to the trash if there is a retention
    /// time and one of them is a member.
    pub(super) fn discard_replicas(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        kept_for: Option<RunningTime>,
    ) {
        let exists = |replica: &Replica| replica.internal.provisioned && !replica.is_lost();
        let whole = self.replication(id).is_some_and(|replication| replication.members().any(exists));
        let Some(kept_for) = kept_for.filter(|_| whole) else { return self.delete_copies(context, id) };
        self.touch_replicas(context, id, |replication| replication.retarget(None));
        self.remove_replicas(context, id, |replica| !exists(replica));
        self.discard_volume(context, id, kept_for);
        self.discard_snapshot(context, id, kept_for);
    }

    /// Puts a volume that is in service into the trash.
    pub(super) fn discard_volume(&mut self, context: &mut Context<'_>, id: VolumeId, kept_for: RunningTime) {
        if let Some(mut volume) = self.remove_volume(context, id) {
            volume.generation += 1;
            self.discard(context, TrashedData::Volume(Box::new(volume)), kept_for);
        }
    }

    /// Puts a snapshot that was taken into the trash.
    pub(super) fn discard_snapshot(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        kept_for: RunningTime,
    ) {
        if let Some(mut snapshot) = self.remove_snapshot(context, id) {
            snapshot.generation += 1;
            self.discard(context, TrashedData::Snapshot(Box::new(snapshot)), kept_for);
        }
    }

    /// Moves the snapshot of a deleted replica to the trash. The snapshot is its own source, so that it does
    /// not follow the volume's replicas when it is restored.
    pub(super) fn discard_saved(&mut self, context: &mut Context<'_>, saved: Snapshot) {
        let (source, generation, taken_at) = (saved.id, saved.generation + 1, Some(saved.created_at));
        let kept_for = self.retention_of(&saved.volume, saved.source);
        let snapshot = Snapshot { source, generation, taken_at, ..saved };
        self.discard(context, TrashedData::Snapshot(Box::new(snapshot)), kept_for);
    }

    fn discard(&mut self, context: &mut Context<'_>, data: TrashedData, kept_for: RunningTime) {
        self.trash.put(data, context.revision, context.command.issued_at, kept_for);
        if let Some(oldest) = self.trash.surplus(self.level) {
            self.purge(context, oldest);
        }
    }

    /// Advances the trash's clock, and purges expired entries.
    pub(super) fn count_time(
        &mut self,
        context: &mut Context<'_>,
        elapsed: RunningTime,
        since: Revision,
    ) -> Result<Receipt, Refusal> {
        for id in self.trash.pass(elapsed, since) {
            basalt_clock::mark!("trash-expired");
            self.purge(context, id);
        }
        Ok(Receipt::Done)
    }

    pub(super) fn purge_trash(
        &mut self,
        context: &mut Context<'_>,
        id: Option<VolumeId>,
    ) -> Result<Receipt, Refusal> {
        if let Some(id) = id.filter(|id| !self.trash.entries().contains_key(id)) {
            return Err(Refusal::Trash(TrashRefusal::Missing { id }));
        }
        let asked = |entry: &&Trashed| entry.purge.is_none() && id.is_none_or(|id| id == entry.id());
        let ids: Vec<_> = self.trash.entries().values().filter(asked).map(Trashed::id).collect();
        ids.into_iter().for_each(|id| self.purge(context, id));
        Ok(Receipt::Done)
    }

    pub(super) fn set_retention(
        &mut self,
        context: &mut Context<'_>,
        retention: RunningTime,
    ) -> Result<Receipt, Refusal> {
        check_retention(retention)?;
        if self.trash.retention() != retention {
            self.trash.retention = Retention(retention);
            context.changed(Change::Cluster);
        }
        Ok(Receipt::Done)
    }

    /// Adds the tombstone that purges an entry. The entry cannot be restored afterwards.
    pub(super) fn purge(&mut self, context: &mut Context<'_>, id: VolumeId) {
        let entry = self.trash.entries().get(&id).filter(|entry| entry.purge.is_none());
        let (Some(cluster), Some(entry)) = (self.cluster, entry) else { return };
        // The tombstone has the generation of the deletion. Data that was restored since has a higher one,
        // even if a recovered cluster does not remember that.
        let (Placement { node, pool }, generation) = (entry.placement().clone(), entry.generation());
        if entry.replication().is_some() {
            let entry = self.trash.take(id);
            for placement in entry.iter().flat_map(Trashed::placements) {
                self.drop_copy(context, id, generation, placement, None);
            }
            return;
        }
        context.desired(&node);
        self.trash.order(id, Tombstone { cluster, volume: id, generation, node, pool });
    }

    /// Confirms that a node has purged an entry; `None` if there is none of this id and generation.
    pub(super) fn confirm_purged(
        &mut self,
        context: &mut Context<'_>,
        node: &NodeName,
        id: VolumeId,
        generation: u64,
    ) -> Option<Receipt> {
        let order = self.trash.entries().get(&id)?.purge.as_ref()?;
        if order.node != *node || order.generation != generation {
            return None;
        }
        self.remove_trash(context, id);
        Some(Receipt::Done)
    }

    /// Forgets an entry whose data is gone.
    pub(super) fn remove_trash(&mut self, context: &mut Context<'_>, id: VolumeId) {
        if let Some(entry) = self.trash.take(id) {
            context.desired(&entry.placement().node);
        }
    }

    /// Forgets the replica of an entry on one node. Stale replicas go with the last member.
    fn lose_trash(&mut self, context: &mut Context<'_>, id: VolumeId, node: &NodeName) {
        if self.trash.entries().get(&id).and_then(Trashed::replication).is_none() {
            return self.remove_trash(context, id);
        }
        context.desired(node);
        if !self.trash.forget_replica(id, node) {
            self.purge(context, id);
        }
    }

    /// Abandons the replicas in the trash whose disks were declared lost. Their tombstones stay in case the
    /// disks come back.
    pub(super) fn abandon_trashed_replicas(&mut self, context: &mut Context<'_>, name: &NodeName) {
        let Some(node) = self.nodes.get(name) else { return };
        let lost = |entry: &Trashed| {
            let replica =
                entry.replication()?.on(name).filter(|replica| node.is_lost(&replica.placement.pool))?;
            Some((entry.id(), entry.generation(), replica.placement.clone(), replica.id))
        };
        for (id, generation, placement, replica) in self.trash.on(name).filter_map(lost).collect::<Vec<_>>() {
            self.drop_copy(context, id, generation, &placement, Some(replica));
            self.lose_trash(context, id, name);
        }
    }

    /// Forgets the trash entries of a node, or of its chosen pools.
    pub(super) fn drop_trash(
        &mut self,
        context: &mut Context<'_>,
        node: &NodeName,
        gone: impl Fn(&Placement) -> bool,
    ) {
        let entries = self.trash.on(node).filter(|entry| gone(entry.placement_on(node)));
        let ids: Vec<_> = entries.map(Trashed::id).collect();
        ids.into_iter().for_each(|id| self.lose_trash(context, id, node));
    }

    /// Changes in the report of a node about its trash.
    pub(super) fn trash_changes(
        &self,
        node: &NodeName,
        seen: &BTreeMap<VolumeId, TrashObserved>,
    ) -> BTreeMap<VolumeId, TrashObserved> {
        let has_changed = |(id, seen): &(&VolumeId, &TrashObserved)| {
            let entry = self.trash.entries().get(id).filter(|entry| entry.placement_on(node).node == *node);
            entry.is_some_and(|entry| {
                let known = !seen.purged && entry.reclaimable_on(node) == Some(seen.reclaimable);
                entry.generation() == seen.generation && !known
            })
        };
        seen.iter().filter(has_changed).map(|(id, seen)| (*id, *seen)).collect()
    }

    /// Records a changed report of a node about its trash.
    pub(super) fn report_trash(
        &mut self,
        context: &mut Context<'_>,
        node: &NodeName,
        id: VolumeId,
        seen: TrashObserved,
    ) {
        match seen.purged {
            true => {
                basalt_clock::mark!("trash-purged-for-space");
                self.lose_trash(context, id, node);
            }
            false => self.trash.observe(id, node, seen.reclaimable),
        }
    }

    /// Restores a volume from the trash. The existing data passes admission again.
    pub(super) fn bring_back_volume(
        &mut self,
        context: &mut Context<'_>,
        create: &CreateVolume,
    ) -> Result<Receipt, Refusal> {
        let entry = self.recoverable(create.id)?;
        let TrashedData::Volume(volume) = &entry.data else {
            return Err(Refusal::Trash(TrashRefusal::IsSnapshot { id: create.id }));
        };
        self.check_volume_limit()?;
        self.check_adoption(volume, &create.spec)?;
        let size = size_to_return(&create.spec, volume);
        let spec =
            VolumeSpec { thin: volume.spec.thin, ..create.spec.clone().stored(volume.spec.has_checksums()) };
        let (footprint, displaced) = self.room_to_return(entry, Demand::of(&spec, size))?;
        let (volume, deleted) = (Volume::clone(volume), entry.deleted);
        self.displace(context, displaced);
        self.trash.take(create.id);
        self.reset_reservation(create.id, volume.generation + 1);
        let (name, uid, lifecycle) = (create.name.clone(), create.uid.clone(), Lifecycle::Active);
        self.put_back_volume(context, Volume { name, uid, lifecycle, spec, footprint, ..volume }, deleted);
        Ok(Receipt::Volume { id: create.id })
    }

    /// Puts a volume into service that was deleted at this revision, and has left the trash. It gets at least
    /// the size of its specification.
    pub(super) fn put_back_volume(&mut self, context: &mut Context<'_>, volume: Volume, deleted: Revision) {
        let (id, generation) = (volume.id, volume.generation + 1);
        let volume = Volume {
            size: size_to_return(&volume.spec, &volume),
            epoch: self.issue_epoch(),
            replication: volume.replication.map(|replicas| all_returning(replicas, volume.generation)),
            observed: Some(returning(volume.observed, volume.generation, volume.size)),
            generation,
            modified: context.revision,
            attachments: Attachments { version: 0, secrets: Default::default(), ..volume.attachments },
            blank: false,
            claim_record: None,
            reverts: volume.reverts.map(|reverts| Reverts { kept: None, ..reverts }),
            integrity: None,
            ..volume
        };
        basalt_clock::mark!("volume-brought-back");
        context.changed(Change::Volume(volume.id));
        self.index.add(&volume);
        self.volumes.insert(volume.id, volume);
        self.refresh_volume(context, id);
        self.share_policy(context, id, None);
        self.send_restored(context, id, deleted);
    }

    /// Restores a snapshot from the trash.
    pub(super) fn bring_back_snapshot(
        &mut self,
        context: &mut Context<'_>,
        create: &CreateSnapshot,
    ) -> Result<Receipt, Refusal> {
        let entry = self.recoverable(create.id)?;
        let TrashedData::Snapshot(snapshot) = &entry.data else {
            return Err(Refusal::Trash(TrashRefusal::IsVolume { id: create.id }));
        };
        if self.snapshots.len() >= Self::MAX_SNAPSHOTS {
            let limit = Self::MAX_SNAPSHOTS as u64;
            return Err(Refusal::LimitReached { what: Limited::Snapshots, limit });
        }
        if snapshot.volume != create.volume {
            return Err(Refusal::OfAnotherVolume { id: create.id, volume: snapshot.volume.clone() });
        }
        // A snapshot of a thin volume claims nothing.
        let thin = snapshot.footprint.is_zero();
        let size = if thin { Bytes(0) } else { snapshot.size };
        let (_, displaced) = self.room_to_return(entry, Demand { size, ..snapshot.demand() })?;
        let (snapshot, deleted) = (Snapshot::clone(snapshot), entry.deleted);
        self.displace(context, displaced);
        self.trash.take(create.id);
        let (name, uid, lifecycle) = (create.name.clone(), create.uid.clone(), Lifecycle::Active);
        self.put_back_snapshot(context, Snapshot { name, uid, lifecycle, ..snapshot }, deleted);
        Ok(Receipt::Snapshot { id: create.id })
    }

    /// Puts a snapshot into service that was deleted at this revision, and has left the trash.
    pub(super) fn put_back_snapshot(
        &mut self,
        context: &mut Context<'_>,
        snapshot: Snapshot,
        deleted: Revision,
    ) {
        let snapshot = Snapshot {
            epoch: self.issue_epoch(),
            replication: snapshot.replication.map(|copies| all_returning(copies, snapshot.generation)),
            observed: Some(returning(snapshot.observed, snapshot.generation, snapshot.size)),
            generation: snapshot.generation + 1,
            integrity: None,
            modified: context.revision,
            ..snapshot
        };
        context.changed(Change::Snapshot(snapshot.id));
        self.index.add_snapshot(&snapshot);
        let (id, source) = (snapshot.id, snapshot.source);
        self.snapshots.insert(snapshot.id, snapshot);
        self.share_policy(context, source, None);
        self.refresh_snapshot(context, id);
        self.send_restored(context, id, deleted);
    }

    /// Sends restored data to its nodes. If the control plane was recovered since the deletion, the lost
    /// state may have restored it before, so its in-sync set is verified.
    fn send_restored(&mut self, context: &mut Context<'_>, id: VolumeId, deleted: Revision) {
        self.mark_desired_changed(context, id);
        if context.is_recovered_since(deleted) {
            self.mark_unverified(context, id);
        }
    }

    /// Returns the entry of this id, unless its data is known to be gone.
    fn recoverable(&self, id: VolumeId) -> Result<&Trashed, Refusal> {
        let entry = self.trash.entries().get(&id).ok_or(Refusal::Trash(TrashRefusal::Missing { id }))?;
        match entry.purge {
            Some(_) => Err(Refusal::Trash(TrashRefusal::BeingPurged { id })),
            None => Ok(entry),
        }
    }

    /// Footprint of each replica of an entry that is being restored.
    fn room_to_return(&self, entry: &Trashed, demand: Demand) -> Result<(Bytes, Displaced), Refusal> {
        let mut displaced = Displaced::default();
        let claim = self.room_in_members(entry.placement(), entry.replication(), |placement| {
            self.admit(placement, &mut displaced, |observed, room| {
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
            !OldRule::RoughRoom.holds_at(self.level) && matches!(entry.data, TrashedData::Snapshot(_));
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

fn all_returning(mut replication: Replication, generation: u64) -> Replication {
    for replica in &mut replication.replicas {
        let size = replica.size();
        replica.internal.observed = Some(returning(replica.internal.observed.take(), generation, size));
    }
    replication
}

fn check_retention(retention: RunningTime) -> Result<(), Refusal> {
    match retention <= Retention::MAX {
        true => Ok(()),
        false => Err(Refusal::Trash(TrashRefusal::Retention)),
    }
}
