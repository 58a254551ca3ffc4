//! Derived fields of volumes and snapshots: health of each replica, paths, state.

use super::{
    AnaState, Data, DatasetRef, Lifecycle, Need, PathObserved, Replica, Replication, Snapshot, Stage, Volume,
    VolumeHealth, VolumeObserved, VolumeSpec, VolumeState, socket,
};
use crate::ids::{Epoch, NodeName, VolumeId};
use crate::nodes::{Node, Nodes, Placement, Problem, ProblemReason};
use basalt_desired::{Reason, ReplicaRole};
use std::collections::BTreeSet;

/// Recomputes the derived fields of a volume. Returns true if one changed.
fn refresh_volume(volume: &mut Volume, nodes: &Nodes) -> bool {
    let sockets = socket::of_volume(volume, nodes);
    let changed = update(&mut volume.sockets, sockets)
        | volume.replication.as_mut().is_some_and(|copies| refresh_replicas(copies, volume.epoch, nodes));
    let Some(replication) = &volume.replication else {
        let mut state = single_state(volume.dataset(), nodes);
        if state == VolumeState::Online && volume.spec.replicas > 1 {
            let message =
                "it gets its mirror once its pool takes writes, and no growth or snapshot is under way"
                    .to_owned();
            state = VolumeState::Degraded { reason: ProblemReason::ReplicaMissing, message };
        }
        return changed | update(&mut volume.state, state);
    };
    let Some(representative) = representative(replication) else { return changed };
    let state = volume_state(volume, replication);
    let unapplied = |member: &Replica| member.internal.observed.as_ref()?.shortfall.clone();
    let observed = common_report(representative).map(|observed| VolumeObserved {
        size: observed.size.min(replication.served_size),
        shortfall: unapplied(representative).or_else(|| replication.online_members().find_map(unapplied)),
        paths: paths(replication, volume.epoch, |seen| &seen.paths),
        rdma_paths: paths(replication, volume.epoch, |seen| &seen.rdma_paths),
        portals: paths(replication, volume.epoch, |seen| &seen.portals),
        ..observed
    });
    changed
        | update(&mut volume.placement, representative.placement.clone())
        | update(&mut volume.observed, observed)
        | update(&mut volume.state, state)
}

/// Completes the detaches of a mirror that has lost all members, because no target acknowledges a write
/// without them. Returns true if there was one.
fn end_moot_detaches(volume: &mut Volume) -> bool {
    let is_dead =
        |set: &Replication| !set.suffices(Need::Write, |_| true) && set.internal.stage != Stage::Verifying;
    volume.replication.as_ref().is_some_and(is_dead)
        && !std::mem::take(&mut volume.attachments.detaching).is_empty()
}

/// Recomputes the derived fields of a snapshot. Returns true if one changed.
fn refresh_snapshot(snapshot: &mut Snapshot, nodes: &Nodes) -> bool {
    let Some(replication) = &mut snapshot.replication else {
        let state = single_state(snapshot.dataset(), nodes);
        let is_active = snapshot.lifecycle == Lifecycle::Active;
        let gave_way = expended(&snapshot.placement, snapshot.observed.as_ref().filter(|_| is_active));
        let state = gave_way.or_else(|| stranded_import(snapshot, nodes)).map_or(state, Into::into);
        return update(&mut snapshot.state, state);
    };
    let changed = refresh_replicas(replication, snapshot.epoch, nodes);
    let Some(representative) = representative(replication) else { return changed };
    let gave_way =
        replication.replicas.iter().find_map(|it| expended(&it.placement, it.internal.observed.as_deref()));
    let state = match () {
        () if snapshot.lifecycle == Lifecycle::Released => VolumeState::Released,
        () if snapshot.taken_at.is_none() => VolumeState::Creating,
        () => gave_way.unwrap_or_else(|| representative.health.clone()).into(),
    };
    let observed = common_report(representative);
    changed
        | update(&mut snapshot.placement, representative.placement.clone())
        | update(&mut snapshot.observed, observed)
        | update(&mut snapshot.state, state)
}

/// Returns true if a pool reports that it has deleted a snapshot for its space.
pub(crate) fn says_expended(seen: &VolumeObserved) -> bool {
    matches!(&seen.health, VolumeHealth::Unavailable { reason, .. } if *reason == Reason::Expended)
}

/// Health of a snapshot whose copy in this pool has given way.
fn expended(Placement { node, pool }: &Placement, seen: Option<&VolumeObserved>) -> Option<VolumeHealth> {
    seen.is_some_and(says_expended).then(|| VolumeHealth::Unavailable {
        reason: Reason::Expended.into(),
        message: format!(
            "pool {pool} of node {node} was full, and deleted the snapshot so that hosts can write"
        ),
    })
}

/// Health of an import whose node is away. Its owner may then begin again elsewhere.
fn stranded_import(snapshot: &Snapshot, nodes: &Nodes) -> Option<VolumeHealth> {
    snapshot.import.as_ref().filter(|_| snapshot.lifecycle == Lifecycle::Active)?;
    let node = nodes.get(&snapshot.placement.node)?;
    match node.is_lost(&snapshot.placement.pool) {
        true => Some(abandoned(&snapshot.placement)),
        false => (!node.liveness.is_live()).then(|| VolumeHealth::not_connected(&node.name)),
    }
}

/// State of an unreplicated volume or snapshot.
fn single_state(dataset: DatasetRef<'_>, nodes: &Nodes) -> VolumeState {
    let only = dataset.replicas.main();
    let node = &only.placement.node;
    let live = nodes.get(node).is_some_and(|node| node.liveness.is_live());
    match (dataset.lifecycle, only.observed) {
        (Lifecycle::Deleting(_), _) => VolumeState::Deleting,
        (Lifecycle::Released, _) => VolumeState::Released,
        (Lifecycle::Active, Some(observed)) if live => observed.health.clone().into(),
        (Lifecycle::Active, Some(_)) if only.provisioned => VolumeHealth::not_connected(node).into(),
        (Lifecycle::Active, _) => VolumeState::Creating,
    }
}

fn abandoned(Placement { node, pool }: &Placement) -> VolumeHealth {
    let message = format!("the disks of pool {pool} of node {node} were declared lost");
    VolumeHealth::Faulted { reason: ProblemReason::Abandoned, message }
}

pub(super) fn update<T: PartialEq>(field: &mut T, value: T) -> bool {
    let differs = *field != value;
    *field = value;
    differs
}

/// Returns the replica whose report represents the volume: the target's, or else the healthiest in-sync
/// replica.
fn representative(replication: &Replication) -> Option<&Replica> {
    let rank = |replica: &&Replica| (!replica.role.is_member(), !replica.is_online(), replica.is_lost());
    replication.target_replica().or_else(|| replication.replicas.iter().min_by_key(rank))
}

/// Returns the report of a replica, without the parts that concern only that replica.
fn common_report(replica: &Replica) -> Option<VolumeObserved> {
    Some(VolumeObserved { replica: None, integrity: None, ..replica.internal.observed.as_deref()?.clone() })
}

fn refresh_replicas(replication: &mut Replication, epoch: Epoch, nodes: &Nodes) -> bool {
    let mirror = replication.mirror(epoch).map(|mirror| (mirror.rebuilds.clone(), mirror.failures.clone()));
    let (rebuilds, mut failures) = mirror.unwrap_or_default();
    let mut changed = false;
    for replica in &mut replication.replicas {
        let health = replica_health(replica, nodes.get(replica.node()));
        let progress = rebuilds.get(&replica.id).copied().or_else(|| replica.report()?.copied_percent);
        let progress = progress.filter(|_| replica.role == ReplicaRole::Rebuilding);
        changed |= update(&mut replica.health, health)
            | update(&mut replica.progress, progress)
            | update(&mut replica.failure, failures.remove(&replica.id));
    }
    changed
}

fn replica_health(replica: &Replica, node: Option<&Node>) -> VolumeHealth {
    let (name, pool) = (replica.node(), &replica.placement.pool);
    let Some(node) = node.filter(|node| !node.is_lost(pool)) else {
        return abandoned(&replica.placement);
    };
    match replica.internal.observed.as_ref().map(|observed| observed.health.clone()) {
        Some(lost @ VolumeHealth::Faulted { .. }) if replica.internal.provisioned => lost,
        _ if !node.liveness.is_live() => VolumeHealth::not_connected(name),
        Some(VolumeHealth::Faulted { reason, message }) => VolumeHealth::Unavailable { reason, message },
        Some(health) if health.is_sound() => VolumeHealth::Online,
        health => health.unwrap_or(VolumeHealth::Creating),
    }
}

/// Paths of all replicas, the target's first.
fn paths(
    replication: &Replication,
    epoch: Epoch,
    of_transport: fn(&VolumeObserved) -> &Vec<PathObserved>,
) -> Vec<PathObserved> {
    let standbys = replication.replicas.iter().filter(|replica| Some(replica.id) != replication.target);
    let mut paths = Vec::new();
    for replica in replication.target_replica().into_iter().chain(standbys) {
        let serves = Some(replica.id) == replication.target && replication.serves(epoch);
        let ana = if serves { AnaState::Optimized } else { AnaState::Inaccessible };
        let reported = replica.internal.observed.as_deref().into_iter().flat_map(of_transport);
        paths.extend(reported.map(|path| PathObserved { ana, ..path.clone() }));
    }
    paths
}

fn volume_state(volume: &Volume, replication: &Replication) -> VolumeState {
    let unavailable = |reason, message| VolumeState::Unavailable { reason, message };
    let remedy =
        || format!("`kubectl basalt volume recover {}` lists the copies to choose from", volume.name);
    if volume.lifecycle == Lifecycle::Released {
        return VolumeState::Released;
    }
    if replication.internal.stage == Stage::Verifying
        && let Err(why) = replication.newest_set(volume.epoch)
    {
        // No choice helps while a node refuses its desired state.
        let refusing = replication.replicas.iter().find(|replica| replica.health.is_refusal());
        let remedy = refusing.map_or_else(remedy, |replica| describe([replica]));
        let message =
            format!("the control plane was recovered and may not know the in-sync set: {why}; {remedy}");
        return unavailable(ProblemReason::SetUnverified, message);
    }
    if !volume.provisioned && replication.members().any(|member| member.trouble().is_none()) {
        return VolumeState::Creating;
    }
    if let Some(purged) = replication.members().next().filter(|_| replication.is_purged()) {
        return purged.health.clone().into();
    }
    if replication.is_lost() {
        let message =
            format!("all in-sync replicas are lost ({}); {}", describe(replication.members()), remedy());
        return VolumeState::Faulted { reason: ProblemReason::InSyncReplicasLost, message };
    }
    let locked = replication.members().find(|member| member.health.is_locked());
    if let Some(locked) = locked.filter(|_| !replication.can_serve()) {
        return locked.health.clone().into();
    }
    if !replication.can_serve() {
        let message = format!("no in-sync replica is in service ({})", describe(replication.members()));
        return unavailable(ProblemReason::NoInSyncReplica, message);
    }
    let Some(target) = replication.target_replica() else {
        return unavailable(ProblemReason::FailingOver, "a target is being chosen".to_owned());
    };
    if !target.is_online() {
        return unavailable(
            ProblemReason::FailingOver,
            format!("the target is out of service ({})", describe([target])),
        );
    }
    let awaited: Vec<_> = replication.awaited(volume.epoch).map(|member| member.node().as_str()).collect();
    if !awaited.is_empty() {
        let (node, awaited) = (target.node(), awaited.join(" or "));
        let troubled =
            describe(replication.awaited(volume.epoch).filter(|member| member.trouble().is_some()));
        let cause = if troubled.is_empty() { troubled } else { format!(" ({troubled})") };
        let message = format!(
            "node {node} has restarted and may have lost writes that were acknowledged and not flushed; node {awaited} may still have them{cause}. \
             Bring that node or its disk back, or give those writes up: kubectl basalt volume recover {} --from {node} --accept-loss",
            volume.name
        );
        return unavailable(ProblemReason::AwaitingReplica, message);
    }
    if !replication.serves(volume.epoch) {
        return unavailable(
            ProblemReason::FailingOver,
            format!("node {} is taking over as the target", target.node()),
        );
    }
    match shortage(replication, &volume.spec) {
        Some(Problem { reason, message }) => VolumeState::Degraded { reason, message },
        None => VolumeState::Online,
    }
}

/// Reason why fewer replicas are in sync than are wanted.
fn shortage(replication: &Replication, spec: &VolumeSpec) -> Option<Problem> {
    let (in_sync, wanted) = (replication.online_members().count(), spec.replicas);
    if replication.suffices(Need::Redundancy(wanted.into()), |_| true) {
        return None;
    }
    let others =
        || replication.replicas.iter().filter(|replica| !(replica.role.is_member() && replica.is_online()));
    let rebuilds = |replica: &Replica| replica.role == ReplicaRole::Rebuilding && replica.trouble().is_none();
    let (reason, detail) = match &replication.misplaced {
        _ if others().any(rebuilds) => (ProblemReason::Rebuilding, describe(others())),
        _ if others().any(|replica| replica.trouble().is_some()) => {
            (ProblemReason::ReplicaUnavailable, describe(others()))
        }
        _ if others().next().is_some() => (ProblemReason::RebuildQueued, describe(others())),
        Some(problem) => (ProblemReason::ReplicaMissing, problem.message.clone()),
        None => (ProblemReason::ReplicaMissing, "a replica is being placed".to_owned()),
    };
    let message = format!("{in_sync} of {wanted} replicas are in sync ({detail})");
    let least = spec.policy().in_sync_min() as usize;
    Some(match replication.suffices(Need::Redundancy(least), |_| true) {
        true => Problem::new(reason, message),
        false => Problem::new(
            ProblemReason::BelowMinInSync,
            format!("writes wait, because minInSync is {least}: {message}"),
        ),
    })
}

/// Describes replicas that do not serve.
fn describe<'a>(replicas: impl IntoIterator<Item = &'a Replica>) -> String {
    let words = |replica: &Replica| {
        let state = replica.trouble().unwrap_or(match replica.role {
            _ if !replica.is_online() => "being created or opened",
            ReplicaRole::Rebuilding => "being rebuilt",
            _ => "queued for a rebuild",
        });
        format!("{}: {state}", replica.node())
    };
    replicas.into_iter().map(words).collect::<Vec<_>>().join("; ")
}

impl Data {
    /// Recomputes the derived fields of a volume or snapshot, and returns true if they changed. `tell` gets
    /// each node that gains or loses a socket.
    pub(crate) fn refresh(&mut self, id: VolumeId, nodes: &Nodes, tell: impl FnMut(&NodeName)) -> bool {
        let Some(volume) = self.volumes.get_mut(&id) else {
            return self.snapshots.get_mut(&id).is_some_and(|snapshot| refresh_snapshot(snapshot, nodes));
        };
        let had_sockets: BTreeSet<_> = volume.sockets.keys().cloned().collect();
        let changed = refresh_volume(volume, nodes) | end_moot_detaches(volume);
        let has_sockets = volume.sockets.keys().cloned().collect();
        had_sockets.symmetric_difference(&has_sockets).for_each(tell);
        changed
    }
}
