//! Data loss that an administrator accepts: of all in-sync replicas, or of unflushed writes that only an
//! unresponsive replica may have.

use super::Context;
use crate::command::Receipt;
use crate::ids::{Bytes, NodeName, SnapshotName, VolumeId, VolumeName};
use crate::node::Problem;
use crate::old_levels::OldRule;
use crate::placement::Placement;
use crate::refusal::Refusal;
use crate::replication::{Replica, ReplicaRefusal, Replication, Stage};
use crate::snapshot::Snapshot;
use crate::state::State;
use crate::volume::{Lifecycle, Volume, VolumeHealth, VolumeIdentity, VolumeState};
use basalt_clock::{mark, planted};
use basalt_desired::Reason;
use basalt_ids::ReplicaId;
use std::collections::BTreeSet;

impl State {
    /// Makes the chosen replica the only one, and moves the others to the trash. If a takeover is waiting, it
    /// continues without the unresponsive members instead.
    pub(super) fn accept_loss(
        &mut self,
        context: &mut Context<'_>,
        name: &VolumeName,
        node: &NodeName,
        trash_ids: &[VolumeId],
    ) -> Result<Receipt, Refusal> {
        let (volume, replication, chosen) = self.replica_named(name, node)?;
        let (id, epoch) = (volume.id, volume.epoch);
        let refusal = |why| Refusal::from(ReplicaRefusal::CannotAccept { volume: name.clone(), why });
        let cause = Problem::new("LossAccepted", format!("a person chose the copy on node {node}"));
        if let Some(target) =
            replication.target_replica().filter(|_| replication.awaited(epoch).next().is_some())
        {
            if !chosen.role.is_member() || replication.awaited(epoch).any(|silent| silent.id == chosen.id) {
                return Err(refusal(format!(
                    "only unflushed writes are in doubt; choose the replica on node {}",
                    target.node()
                )));
            }
            self.give_up_awaited(context, id, chosen.id, cause);
            return Ok(Receipt::Volume { id });
        }
        check_choice(volume, replication, chosen).map_err(refusal)?;
        if !OldRule::NoMemberRecords.holds_at(self.level) {
            check_newest(volume, replication, chosen).map_err(refusal)?;
        }
        let losers =
            replication.replicas.iter().filter(|other| other.id != chosen.id && other.internal.provisioned);
        let losers: Vec<_> = losers.map(|loser| (loser.placement.clone(), loser.size())).collect();
        let (chosen, highest) = (chosen.id, replication.highest_version(epoch));
        mark!("failover-loss-accepted");
        self.end_verification(context, id, |replication| {
            // The gap tells the mirror that the logs of missed writes are void.
            replication.set_version.0 = highest.0.saturating_add(1);
            replication.commit(&BTreeSet::from([chosen]));
        });
        self.name_target(context, id, chosen, Some(cause));
        self.remove_replicas(context, id, |replica| replica.id != chosen);
        for ((placement, size), trash_id) in losers.into_iter().zip(trash_ids) {
            self.save_dropped(context, id, placement, size, *trash_id);
        }
        Ok(Receipt::Volume { id })
    }

    /// Drops the members that a takeover waits for. The others are fenced, so no dropped member can be a
    /// target that still serves.
    pub(super) fn give_up_awaited(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        target: ReplicaId,
        cause: Problem,
    ) {
        let Some(epoch) = self.volumes.get(&id).map(|volume| volume.epoch) else { return };
        mark!("failover-awaited-member-given-up");
        self.touch_replicas(context, id, |replication| {
            let awaited: BTreeSet<_> = replication.awaited(epoch).map(|member| member.id).collect();
            replication.commit(&(&replication.members().map(|member| member.id).collect() - &awaited));
        });
        self.name_target(context, id, target, Some(cause));
    }

    /// Tells a node to snapshot a dropped replica before it executes the replica's tombstone. The data needs
    /// its own id in the trash, because the node may get a new replica of the volume.
    pub(super) fn save_dropped(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        placement: Placement,
        size: Bytes,
        trash_id: VolumeId,
    ) {
        let Some(volume) = self.volumes.get(&id).filter(|volume| {
            self.retention_of(&volume.name, id).0 > 0 && !planted!("failover-loser-deleted")
        }) else {
            return;
        };
        let Some(dropped) = self.dropped.get_mut(&placement.node).and_then(|all| all.get_mut(&id)) else {
            return;
        };
        let named = SnapshotName::new(format!("{}-copy-on-{}", volume.name, placement.node));
        let Ok(name) = named.or_else(|_| SnapshotName::new(volume.name.as_str())) else { return };
        dropped.saved_as = Some(Box::new(Snapshot {
            id: trash_id,
            name,
            uid: None,
            volume: volume.name.clone(),
            source: id,
            size: size.max(volume.size),
            footprint: Bytes(0),
            identity: VolumeIdentity::of(trash_id),
            placement,
            replication: None,
            key: volume.key,
            policy: volume.snapshot_policy(),
            integrity: None,
            epoch: volume.epoch,
            generation: 1,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Creating,
            observed: None,
            taken_at: None,
            import: None,
            created_at: context.command.issued_at,
            created: context.revision,
            modified: context.revision,
        }));
    }
}

/// Checks that no earlier target may still acknowledge writes: all members are lost, or all replicas are
/// fenced.
fn check_choice(volume: &Volume, replication: &Replication, chosen: &Replica) -> Result<(), String> {
    let node = chosen.node();
    let in_doubt =
        replication.internal.stage == Stage::Verifying && replication.newest_set(volume.epoch).is_err();
    let is_fenced = |replica: &Replica| {
        replica.internal.observed.as_ref().is_some_and(|seen| seen.generation == volume.generation)
    };
    let may_serve = |replica: &&Replica| {
        !replica.is_lost() && if in_doubt { !is_fenced(replica) } else { replica.role.is_member() }
    };
    if let Some(member) = replication.online_members().next().filter(|_| !in_doubt) {
        return Err(format!("the replica on node {} is in sync, so nothing is lost", member.node()));
    }
    if let Some(other) = replication.replicas.iter().find(may_serve) {
        let Placement { node, pool } = &other.placement;
        return Err(format!(
            "the replica on node {node} may hold newer data, and hosts may still write to it. Bring it back. If it is permanently lost, \
                 switch the node off and run kubectl basalt abandon-node {node} --disks-are-lost, or abandon-pool for pool {pool}"
        ));
    }
    // A replica that only lacks space for its rebuild can serve.
    let lacks_room = matches!(&chosen.health, VolumeHealth::Unavailable { reason, .. } if reason == Reason::PoolFull.as_str());
    if !(chosen.is_intact() || (lacks_room && chosen.internal.provisioned)) {
        return Err(format!(
            "the replica on node {node} is not in service; bring it back, or choose another"
        ));
    }
    let was_whole = |replica: &&Replica| replica.is_intact() && replica.in_sync_until.is_some();
    if let Some(other) =
        replication.replicas.iter().find(was_whole).filter(|_| !in_doubt && chosen.in_sync_until.is_none())
    {
        return Err(format!(
            "the replica on node {node} was never complete; choose the one on node {}",
            other.node()
        ));
    }
    Ok(())
}

/// Checks that no replica in service was in sync for longer.
fn check_newest(volume: &Volume, replication: &Replication, chosen: &Replica) -> Result<(), String> {
    let until = |replica| replication.last_membership(replica, volume.epoch);
    let in_service = replication.replicas.iter().filter(|replica| replica.is_intact());
    let newest = in_service.filter_map(|replica| Some((until(replica)?, replica.node()))).max();
    match newest
        .filter(|(version, _)| Some(*version) > until(chosen) && !planted!("failover-older-copy-accepted"))
    {
        Some((version, node)) => Err(format!(
            "the replica on node {node} is newer: it was in sync until set version {version}. Choose it; the others go to the trash"
        )),
        None => Ok(()),
    }
}
