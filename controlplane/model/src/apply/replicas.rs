//! Commands about replicas: their reports, their tombstones, and administrators' requests.

use super::Applier;
use crate::admission::Displaced;
use crate::command::{CreateMirror, CreateVolume, Receipt};
use crate::data::{
    DatasetRef, RepairPolicy, Replica, ReplicaRefusal, Replication, Stage, Volume, VolumeHealth,
    VolumeObserved,
};
use crate::ids::{NodeName, VolumeId, VolumeName};
use crate::nodes::{CommittedSpace, Demand, Drain, Placement, Problem, ProblemReason, Tombstone};
use crate::old_levels;
use crate::refusal::{Field, Refusal, Rule};
use crate::state::Change;
use basalt_clock::{mark, planted};
use basalt_desired::{MirrorPhase, MirrorReport, ReplicaRole};
use basalt_ids::ReplicaId;
use std::collections::BTreeSet;

impl Applier<'_> {
    /// First replicas of a new volume, if its standbys have room.
    pub(super) fn first_replicas(
        &self,
        create: &CreateVolume,
        mirror: &CreateMirror,
        displaced: &mut Displaced,
    ) -> Result<Replication, Refusal> {
        let source = create.restored_from.and_then(|id| self.state.data.replication(id));
        let block_size = source.and_then(|source| source.block_size).or(mirror.block_size);
        let links = old_levels::links(self.state.level, mirror.key);
        let mut replication = Replication::new(links, Stage::Forming, create.size, block_size);
        replication.add(create.placement.clone(), ReplicaRole::InSync);
        for placement in &mirror.standbys {
            if replication.on(&placement.node).is_some() {
                return Err(Refusal::OutOfRange { field: Field::Replicas, rule: Rule::Distinct });
            }
            self.state.make_room(
                placement,
                Demand::of(&create.spec, create.size),
                CommittedSpace::default(),
                displaced,
            )?;
            replication.add(placement.clone(), ReplicaRole::InSync);
        }
        Ok(replication)
    }

    /// Records a changed report of a node about its replica of a volume, and answers the requests of its
    /// mirror.
    pub(super) fn report_replica(&mut self, node: &NodeName, id: VolumeId, observed: VolumeObserved) {
        let Some(volume) = self.state.volumes().get(&id) else { return };
        let Some(replication) = &volume.replication else { return };
        let Some(replica) = replication.on(node) else { return };
        let exists = observed.health.is_sound() || observed.health.is_locked();
        let (replica, first) = (replica.id, !replica.internal.provisioned && exists);
        let mirror = observed.replica.as_ref().and_then(|report| report.mirror.clone()).filter(|mirror| {
            (replication.target == Some(replica) && mirror.epoch == volume.epoch)
                || planted!("failover-request-not-compared")
        });
        let serves = mirror.as_ref().is_some_and(|mirror| mirror.phase == MirrorPhase::Serving);
        let mut desired_changed = first || (serves && !volume.provisioned);
        self.touch_volume(id, |volume| {
            if serves {
                // All earlier targets are fenced, and later ones get this list or a newer one.
                volume.attachments.confirm(&observed);
                volume.provisioned = true;
            }
            let Some(replication) = &mut volume.replication else { return };
            if let Some(replica) = replication.get_mut(replica) {
                replica.internal.provisioned |= first;
                replica.internal.observed = Some(observed.into());
            }
            desired_changed |= mirror.as_ref().is_some_and(|mirror| swap_set(replication, mirror));
            desired_changed |= settle_geometry(volume);
        });
        if desired_changed {
            self.mark_desired_changed(id);
        }
        for (snapshot, holders) in mirror.iter().flat_map(|mirror| &mirror.snapshots) {
            self.commit_snapshot(id, *snapshot, holders);
        }
    }

    /// Commits a snapshot that the members of its volume have taken. Its other replicas may come from an
    /// aborted attempt, and are deleted.
    fn commit_snapshot(&mut self, volume: VolumeId, id: VolumeId, takers: &BTreeSet<ReplicaId>) {
        let snapshot = self
            .state
            .snapshots()
            .get(&id)
            .filter(|snapshot| snapshot.source == volume && snapshot.taken_at.is_none());
        let (Some(_), Some(copies), Some(source)) =
            (snapshot, self.state.data.replication(id), self.state.data.replication(volume))
        else {
            return;
        };
        let takers = takers.iter().filter_map(|taker| source.get(*taker));
        let holders: BTreeSet<_> = takers.filter_map(|taker| Some(copies.at(&taker.placement)?.id)).collect();
        if holders.is_empty() {
            return;
        }
        let (now, block_size) = (self.command.issued_at, source.block_size);
        self.touch_replicas(id, |copies| {
            copies.commit(&holders);
            copies.block_size = block_size;
        });
        self.touch_snapshot(id, |snapshot| snapshot.taken_at = Some(now));
        self.remove_replicas(id, |copy| !copy.role.is_member());
    }

    /// Records a changed report of a node about its replica of a snapshot. A complete replica of a committed
    /// snapshot becomes a holder.
    pub(super) fn report_copy(&mut self, node: &NodeName, id: VolumeId, observed: VolumeObserved) {
        let Some(copies) = self.state.data.replication(id) else { return };
        let Some(copy) = copies.on(node).map(|copy| copy.id) else { return };
        let mut holders: BTreeSet<_> = copies.members().map(|holder| holder.id).collect();
        if observed.health == VolumeHealth::Online && !holders.is_empty() && holders.insert(copy) {
            self.touch_replicas(id, |copies| copies.commit(&holders));
        }
        self.annotate(id, |copies| {
            if let Some(copy) = copies.get_mut(copy) {
                copy.internal.observed = Some(observed.into());
            }
        });
    }

    pub(super) fn move_target(&mut self, name: &VolumeName, to: &NodeName) -> Result<Receipt, Refusal> {
        let (volume, replication, replica) = self.replica_named(name, to)?;
        let (id, successor) = (volume.id, replica.id);
        let why = match () {
            () if replication.target == Some(successor) => return Ok(Receipt::Volume { id }),
            () if replication.target.is_none() => {
                "it has none yet; wait until the volume is served".to_owned()
            }
            () if replica.role != ReplicaRole::InSync || !replica.is_online() => {
                format!(
                    "the replica on node {to} is not in sync and in service; wait for it, or name another node"
                )
            }
            () if self.state.cordons().contains_key(to) => {
                format!("node {to} is cordoned, or has not caught up since; name another node")
            }
            () if self.state.nodes.sheds_targets(&replica.placement) => {
                format!("node {to} is drained; end the drain first")
            }
            () => {
                let cause =
                    Problem::new(ProblemReason::Requested, format!("a move to node {to} was asked for"));
                self.name_target(id, successor, Some(cause));
                return Ok(Receipt::Volume { id });
            }
        };
        Err(ReplicaRefusal::CannotMove { volume: name.clone(), why }.into())
    }

    pub(super) fn set_drain(
        &mut self,
        name: &NodeName,
        drain: &Drain,
        active: bool,
    ) -> Result<Receipt, Refusal> {
        let node = self.node(name)?;
        if let Drain::Pool(pool) = drain
            && !node.spec.pools.contains_key(pool)
        {
            return Err(Refusal::NoSuchPool { node: name.clone(), pool: pool.clone() });
        }
        if node.drains.contains(drain) != active {
            self.touch_node(name, |node| {
                node.drains.remove(drain);
                node.drains.extend(active.then(|| drain.clone()));
            });
        }
        if let (Drain::Pool(pool), false) = (drain, active) {
            self.dismiss_evacuation(name, pool);
        }
        Ok(Receipt::Done)
    }

    pub(super) fn set_repair_policy(&mut self, policy: RepairPolicy) -> Result<Receipt, Refusal> {
        policy.check()?;
        if policy.rebuild_bandwidth != self.state.repair_policy().rebuild_bandwidth {
            self.state.nodes().keys().for_each(|node| self.changes.desired(node));
        }
        if policy != self.state.repair_policy() {
            self.state.policies.set_repair(policy);
            self.changes.push(Change::Cluster);
        }
        Ok(Receipt::Done)
    }

    /// Issues a new epoch with this target. The set stays as it is.
    pub(super) fn name_target(&mut self, id: VolumeId, target: ReplicaId, cause: Option<Problem>) {
        let epoch = self.state.issue_epoch();
        self.touch_volume(id, |volume| {
            let Some(replication) = &mut volume.replication else { return };
            if !planted!("failover-keeps-epoch") {
                volume.epoch = epoch;
            }
            if planted!("failover-readmits-stale-replica") {
                replication.commit(&replication.replicas.iter().map(|replica| replica.id).collect());
            }
            replication.retarget(Some(target));
            replication.internal.stage = Stage::Running;
            replication.internal.unread = None;
            replication.last_move = cause;
        });
        self.mark_desired_changed(id);
    }

    /// Removes the chosen replicas, each with its own tombstone. A later replica on the same node has a
    /// higher generation, so it refuses that tombstone.
    pub(super) fn remove_replicas(&mut self, id: VolumeId, goes: impl Fn(&Replica) -> bool) {
        if !self.state.data.replication(id).is_some_and(|replication| replication.replicas.iter().any(&goes))
        {
            return;
        }
        let mut gone = Vec::new();
        self.touch_replicas(id, |replication| gone = replication.remove(goes));
        let generation = self.raise_generation(id, 1);
        for replica in gone {
            self.drop_copy(id, generation, &replica.placement, Some(replica.id));
        }
    }

    /// Deletes a replicated volume or snapshot permanently. Its tombstones outlive it, so that an absent node
    /// does not block the deletion.
    pub(super) fn delete_copies(&mut self, id: VolumeId) {
        let Some(removed) = self.remove(id) else { return };
        let DatasetRef { generation, replicas, .. } = removed.get();
        for replica in replicas.mirror().iter().flat_map(|set| &set.replicas) {
            self.drop_copy(id, generation + 1, &replica.placement, None);
        }
    }

    /// Adds a tombstone for a node's replica. `replica` is given if the volume itself is not deleted.
    pub(super) fn drop_copy(
        &mut self,
        volume: VolumeId,
        generation: u64,
        placement: &Placement,
        replica: Option<ReplicaId>,
    ) {
        let Some(cluster) = self.state.cluster else { return };
        let Placement { node, pool } = placement.clone();
        self.changes.desired(&node);
        self.state.data.forget_space(volume, &node);
        self.state.dropped.insert(Tombstone { cluster, volume, generation, node, pool }, replica);
    }

    /// Changes the replicas of a volume or snapshot, and the desired state of their nodes.
    pub(super) fn touch_replicas(&mut self, id: VolumeId, change: impl FnOnce(&mut Replication)) {
        if self.state.volumes().contains_key(&id) {
            self.touch_volume(id, |volume| {
                volume.dataset_mut().replicas.edit_mirror(change);
                settle_geometry(volume);
            });
        } else {
            self.annotate(id, change);
        }
        self.mark_desired_changed(id);
    }

    /// Raises the generation of a volume or snapshot, and returns the former one.
    pub(super) fn raise_generation(&mut self, id: VolumeId, by: u64) -> u64 {
        let former = self.state.data.dataset(id).map_or(0, |dataset| dataset.generation);
        self.touch(id, |dataset| *dataset.generation += by);
        former
    }

    pub(super) fn replica_named(
        &self,
        name: &VolumeName,
        node: &NodeName,
    ) -> Result<(&Volume, &Replication, &Replica), Refusal> {
        let (volume, replication) = self.state.replicated(name)?;
        let missing = || ReplicaRefusal::NoReplica { volume: name.clone(), node: node.clone() };
        Ok((volume, replication, replication.on(node).ok_or_else(missing)?))
    }

    /// Marks the desired state as changed on every node that holds a volume or snapshot. The desired state of
    /// a replicated volume lists its snapshots, so a change of a snapshot affects the volume too.
    pub(super) fn mark_desired_changed(&mut self, id: VolumeId) {
        self.changes.desired_for(self.state, id);
    }
}

/// Commits the request of the current epoch's mirror, unless the scheduler must decide on it. Returns true if
/// there is a new set version.
fn swap_set(replication: &mut Replication, mirror: &MirrorReport) -> bool {
    let Some(members) = replication.asked_by(mirror).filter(|_| !replication.is_isolated(mirror)) else {
        return false;
    };
    mark!("failover-set-committed");
    replication.commit(members);
    true
}

/// Commits the block size once all members exist, and the size once all have grown. Returns true for a
/// change.
fn settle_geometry(volume: &mut Volume) -> bool {
    let Some(replication) = &mut volume.replication else { return false };
    let before = (replication.block_size, replication.served_size);
    if replication.block_size.is_none() && replication.members().all(|member| member.internal.provisioned) {
        replication.block_size = replication.members().filter_map(|member| member.report()?.block_size).min();
        let uncached = replication.members().filter_map(Replica::report).any(|report| report.write_through);
        replication.internal.write_through = uncached && replication.internal.stage != Stage::Forming;
    }
    if replication.members().all(|member| member.size() >= volume.size) {
        replication.served_size = volume.size;
    }
    before != (replication.block_size, replication.served_size)
}
