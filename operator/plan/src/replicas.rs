//! Status, conditions and events of a volume's replicas.

use basalt_crds::volume::{ReplicaState, ReplicaStatus};
use basalt_crds::{Conditions, Status, VolumeStatus};
use basalt_model::{
    self as model, Need, Node, PoolHealth, Problem, ProblemReason, Reason, ReplicaView, Volume, VolumeHealth,
    VolumeState,
};

use crate::condition_reason::camel_case;
use crate::{Event, EventKind};

pub(crate) const REDUNDANT: &str = "Redundant";
pub(crate) const PLACED: &str = "Placed";
pub(crate) const REACHED: &str = "HostsReachTarget";

/// Records the control plane's view of the replicas.
pub(crate) fn observe(present: &Volume, status: &mut VolumeStatus, conditions: &mut Conditions<'_>) {
    let (in_sync, wanted, set) =
        (present.in_sync_count(), present.spec.replicas, present.replication.as_ref());
    status.replicas = present.replica_views().map(entry).collect();
    status.desired_replicas = Some(wanted.into());
    status.in_sync = Some(format!("{in_sync}/{wanted}"));
    status.epoch_cause = set.and_then(|set| Some(target_change(set.last_move.as_ref()?).to_owned()));
    if present.state == VolumeState::Creating {
        return;
    }
    let count = format!("{in_sync} of {wanted} replicas are in sync and in service");
    let is_redundant = present.replicas().suffices(Need::Redundancy(wanted.into()), |_| true);
    match &present.state {
        _ if !present.is_replicated() => (),
        VolumeState::Degraded { reason, message } => {
            let reason = camel_case(reason.as_str()).unwrap_or("ReplicaMissing");
            conditions.set(REDUNDANT, Status::False, reason, message);
        }
        _ if wanted == 1 => (),
        _ if !is_redundant => conditions.set(REDUNDANT, Status::False, "ReplicaMissing", count),
        _ => conditions.set(REDUNDANT, Status::True, "InSync", count),
    }
    let (policy, set) = (&present.spec.replica_policy, set.filter(|_| present.is_replicated()));
    if set.is_some() || policy.group.is_some() || policy.pinned_node.is_some() {
        let problem = set.and_then(|set| set.misplaced.as_ref()).or(present.node_problem.as_ref());
        let fine = "the placement satisfies the replica count, the spread rule and all drains";
        report(conditions, PLACED, problem, fine);
    }
    if let Some(set) = set {
        report(conditions, REACHED, set.cut_link.as_ref(), "no host is cut off from the target");
    }
}

/// Sets a condition that holds unless there is a problem.
fn report(conditions: &mut Conditions<'_>, type_: &'static str, problem: Option<&Problem>, fine: &str) {
    match problem {
        Some(Problem { reason, message }) => {
            let reason = camel_case(reason.as_str()).unwrap_or("Problem");
            conditions.set(type_, Status::False, reason, message);
        }
        None => conditions.set(type_, Status::True, type_, fine),
    }
}

/// Returns true if a volume may be out of service only because it gets its mirror. The state of its pool
/// decides.
pub fn may_be_getting_mirror(volume: &Volume) -> bool {
    let is_closed = |replica: &model::Replica| match &replica.health {
        VolumeHealth::Unavailable { reason, .. } => *reason == Reason::PoolNotReady,
        _ => false,
    };
    matches!(&volume.state, VolumeState::Unavailable { reason: ProblemReason::NoInSyncReplica, .. })
        && volume.replication.as_ref().is_some_and(|set| {
            set.last_move.as_ref().is_some_and(|cause| cause.reason == ProblemReason::Replicated)
                && set.members().all(is_closed)
        })
}

/// Returns true while a node opens a volume again for its new mirror. The node reports a failed pool by the
/// same reason, so the pool must be online.
pub(crate) fn is_getting_mirror(volume: &Volume, node: Option<&Node>) -> bool {
    let pool = node.and_then(|node| node.observed.pools.get(&volume.placement.pool));
    may_be_getting_mirror(volume) && pool.is_some_and(|pool| pool.health == PoolHealth::Online)
}

/// Returns an event for a new target, and one for each replica that came, went or changed its state.
pub(crate) fn events(old: &VolumeStatus, new: &VolumeStatus) -> Vec<Event> {
    let mut events = Vec::new();
    if old.replicas.is_empty() {
        return events;
    }
    if let Some((epoch, cause)) =
        new.epoch.as_ref().zip(new.epoch_cause.as_ref()).filter(|_| old.epoch != new.epoch)
    {
        events.push(Event {
            kind: EventKind::Normal,
            reason: "TargetChanged".to_owned(),
            note: format!("epoch {epoch}: {cause}"),
        });
    }
    // The condition Ready tells all of a single copy.
    if old.replicas.len().max(new.replicas.len()) == 1 {
        return events;
    }
    for replica in new.replicas.iter().filter(|replica| state_in(old, replica) != Some(replica.state)) {
        let is_new = matches!(state_in(old, replica), None | Some(ReplicaState::Creating));
        let (kind, reason, words) = match replica.state {
            ReplicaState::OutOfSync if is_new && replica.message.is_none() => {
                (EventKind::Normal, "ReplicaAdded", "waits for its first rebuild")
            }
            ReplicaState::Creating => (EventKind::Normal, "ReplicaAdded", "is being created"),
            // The first replicas of a volume need no rebuild.
            ReplicaState::Online if state_in(old, replica) == Some(ReplicaState::Creating) => continue,
            ReplicaState::Online => (EventKind::Normal, "ReplicaInSync", "is in sync"),
            ReplicaState::Rebuilding => (EventKind::Normal, "ReplicaRebuilding", "is being rebuilt"),
            ReplicaState::Leaving => (EventKind::Normal, "ReplicaLeaving", "is to be removed"),
            ReplicaState::OutOfSync => (EventKind::Warning, "ReplicaOutOfSync", "is out of sync"),
            ReplicaState::Unknown => (EventKind::Warning, "ReplicaUnreachable", "cannot be reached"),
            ReplicaState::Faulted => (EventKind::Warning, "ReplicaFaulted", "is lost"),
        };
        events.push(event(replica, kind, reason, words));
    }
    let gone = old.replicas.iter().filter(|replica| state_in(new, replica).is_none());
    events.extend(gone.map(|replica| event(replica, EventKind::Normal, "ReplicaRemoved", "was removed")));
    events
}

fn state_in(status: &VolumeStatus, replica: &ReplicaStatus) -> Option<ReplicaState> {
    status
        .replicas
        .iter()
        .find(|other| other.node == replica.node && other.pool == replica.pool)
        .map(|same| same.state)
}

fn event(replica: &ReplicaStatus, kind: EventKind, reason: &str, words: &str) -> Event {
    let ReplicaStatus { node, pool, message, .. } = replica;
    let why = message.as_ref().map_or_else(String::new, |message| format!(": {message}"));
    Event {
        kind,
        reason: reason.to_owned(),
        note: format!("the replica in pool {pool} of node {node} {words}{why}"),
    }
}

fn entry(view: ReplicaView<'_>) -> ReplicaStatus {
    ReplicaStatus {
        node: view.placement.node.to_string(),
        pool: view.placement.pool.to_string(),
        state: match view.state {
            model::ReplicaState::Creating => ReplicaState::Creating,
            model::ReplicaState::Online => ReplicaState::Online,
            model::ReplicaState::Leaving => ReplicaState::Leaving,
            model::ReplicaState::Rebuilding => ReplicaState::Rebuilding,
            model::ReplicaState::OutOfSync => ReplicaState::OutOfSync,
            model::ReplicaState::Unknown => ReplicaState::Unknown,
            model::ReplicaState::Faulted => ReplicaState::Faulted,
        },
        rebuild_percent: view.rebuild_percent.map(i32::from),
        message: view.message.map(str::to_owned),
    }
}

/// Returns the cause of a volume's last change of target, for people. The control plane's sentence for a
/// replica that leaves is unclear, and stored records keep it.
#[must_use]
pub fn target_change(cause: &basalt_model::Problem) -> &str {
    match cause.reason {
        ProblemReason::ReplicaLeaving => "the replica of the former target was being removed",
        _ => cause.message.as_str(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_second(state: ReplicaState) -> VolumeStatus {
        let replica = |node: &str, state| ReplicaStatus {
            node: node.to_owned(),
            pool: "p".to_owned(),
            state,
            rebuild_percent: None,
            message: None,
        };
        let replicas = vec![replica("n", ReplicaState::Online), replica("m", state)];
        VolumeStatus { replicas, ..VolumeStatus::default() }
    }

    #[test]
    fn only_a_replica_that_had_data_is_out_of_sync_with_a_warning() {
        for (before, kind) in [
            (ReplicaState::Creating, EventKind::Normal),
            (ReplicaState::Online, EventKind::Warning),
            (ReplicaState::Rebuilding, EventKind::Warning),
        ] {
            let told = events(&with_second(before), &with_second(ReplicaState::OutOfSync));
            assert_eq!(Vec::from_iter(told.iter().map(|event| event.kind)), [kind], "{before:?}");
        }
    }

    #[test]
    fn a_target_that_left_with_its_replica_is_explained() {
        let cause = |reason: &str| basalt_model::Problem { reason: reason.into(), message: "stored".into() };
        assert!(target_change(&cause("ReplicaLeaving")).ends_with("was being removed"));
        assert_eq!(target_change(&cause("Drained")), "stored");
    }
}
