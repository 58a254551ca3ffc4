//! Separation of the volumes of a spread group that have come to share a node, and the report of those that
//! stay together (docs/internals/spread-groups.md).
//!
//! A volume moves only to a node with fewer other members than its own has. Each move therefore lowers the
//! sum of the squared counts, and the moves end. For an only replica, this module just adds the new one. That
//! outranks the old one, which is then removed like any replica that was replaced.

use super::repair::Goal;
use super::target::missing_host;
use super::timers::{Condition, Timers};
use super::{Review, Step};
use crate::data::{Lifecycle, Replica, Volume};
use crate::ids::{GroupName, NodeName, PoolName, VolumeId};
use crate::nodes::{Node, Placement, Problem, ProblemReason};
use crate::placement::{Crowd, GroupPlan, Spread};
use crate::state::State;
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time for which a better node must be available before a volume moves there, so that a node which keeps
/// failing gets none. Also the interval of the checks for such a node.
const SEPARATION_DELAY: Duration = Duration::from_secs(60);

/// Last seen group and node of each volume that has a group.
#[derive(Debug, Default)]
pub(super) struct GroupWatch(BTreeMap<VolumeId, (GroupName, NodeName)>);

impl GroupWatch {
    pub(super) fn new(state: &State) -> Self {
        Self(state.volumes().values().filter_map(|volume| Some((volume.id, owned_place(volume)?))).collect())
    }

    /// Records a volume that has changed or was removed. Returns the volumes that may thereby have begun or
    /// ceased to share their node. On a node with more than two, the others share it either way.
    pub(super) fn note(&mut self, state: &State, id: VolumeId) -> Vec<VolumeId> {
        let now = state.volumes().get(&id).and_then(owned_place);
        if now.as_ref() == self.0.get(&id) {
            return Vec::new();
        }
        let before = self.0.remove(&id);
        self.0.extend(now.clone().map(|place| (id, place)));
        let places = before.iter().chain(&now);
        places.flat_map(|(group, node)| state.members_on(group, node).take(2)).collect()
    }
}

fn owned_place(volume: &Volume) -> Option<(GroupName, NodeName)> {
    volume.dataset().group_node().map(|(group, node)| (group.clone(), node.clone()))
}

/// Counts the node that a review has chosen in the rest of the batch, and keeps the volume's report true.
pub(super) fn finish_review(state: &State, id: VolumeId, steps: &mut Vec<Step>, plan: &mut GroupPlan) {
    let Some(volume) = state.volumes().get(&id) else { return };
    for step in steps.iter() {
        let chosen = match step {
            Step::Add { placement } if volume.spec.replicas == 1 => Some(&placement.node),
            Step::Target { replica, .. } if volume.spec.replicas > 1 => {
                volume.replication.as_ref().and_then(|set| set.get(*replica)).map(Replica::node)
            }
            _ => None,
        };
        chosen.into_iter().for_each(|node| plan.relocate(volume.dataset(), node));
    }
    let problem = state.node_problem(volume);
    if problem != volume.node_problem {
        steps.push(Step::NodeProblem(problem));
    }
}

/// Returns true if an only replica is to leave the other volumes of its group now, as far as there is room.
pub(super) fn is_due_to_move(state: &State, volume: &Volume, timers: &mut Timers) -> bool {
    if !state.may_separate(volume) {
        return false;
    }
    timers.wake_in(SEPARATION_DELAY);
    let crowd = state.data.crowd_of(volume.id, GroupPlan::NONE);
    let is_better = |node: &&Node| {
        crowd.on(&node.name) < crowd.beside()
            && node.liveness.is_live()
            && !state.cordons().contains_key(&node.name)
            && node.lasting_pools().any(|(pool, spec)| {
                let room = state.room(&Placement { node: node.name.clone(), pool: pool.clone() });
                volume.spec.selector.chooses(&node.name, pool, spec) && room.is_some_and(|it| !it.near_full)
            })
    };
    let better = state.nodes().values().find(is_better);
    better.is_some_and(|node| timers.lasted(Condition::Crowded(node.name.clone()), SEPARATION_DELAY))
}

impl State {
    /// Returns true if a volume's only replica shares its node with its group, and may move by itself. A
    /// restored one had to begin beside its snapshot, and the hosts of one with a mirror have followed a move
    /// before. Any other stays, because its hosts may know only one path.
    pub(crate) fn may_separate(&self, volume: &Volume) -> bool {
        volume.spec.replicas == 1
            && (volume.restored_from.is_some() || volume.is_mirrored())
            && !volume.spec.replica_policy.is_tied()
            && volume.spec.selector.node.is_none()
            && self.data.crowd_of(volume.id, GroupPlan::NONE).beside() > 0
    }

    /// Returns the volumes of a group that count on a node, without the imports.
    fn members_on(&self, group: &GroupName, node: &NodeName) -> impl Iterator<Item = VolumeId> {
        let ids = self.data.group(group).and_then(|nodes| nodes.get(node)).into_iter().flatten();
        ids.copied().filter(|id| self.volumes().contains_key(id))
    }

    fn node_problem(&self, volume: &Volume) -> Option<Problem> {
        let (policy, serving) = (&volume.spec.replica_policy, &volume.placement.node);
        let is_active = volume.lifecycle == Lifecycle::Active;
        if let Some(pinned) = policy.pinned_node.as_ref().filter(|node| is_active && *node != serving) {
            let message = format!("it is pinned to node {pinned}, and served by node {serving}");
            return Some(Problem::new(ProblemReason::NotLocal, message));
        }
        let (group, node) = volume.dataset().group_node()?;
        self.members_on(group, node).find(|other| *other != volume.id)?;
        let part = if volume.spec.replicas == 1 { "only replica" } else { "target" };
        let message = format!("its {part} shares node {node} with another volume of spread group {group}");
        Some(Problem::new(ProblemReason::NodeShared, message))
    }
}

impl<'a> Review<'a> {
    /// Returns the other members of the volume's group, with the choices of this batch.
    pub(super) fn crowd(&self) -> Crowd<'_> {
        self.state.data.crowd_of(self.id, &self.batch.groups)
    }

    /// Adds the successor of an only replica, on a node with fewer members. Returns true if it did.
    pub(super) fn separate_replica(&mut self, goal: &Goal<'_>, retained: &[ReplicaId]) -> bool {
        let (state, service) = (self.state, self.service);
        let Some(volume) = state.volumes().get(&self.id) else { return false };
        if !(is_due_to_move(state, volume, &mut self.notes.timers)
            && self.is_fully_redundant(goal, retained)
            && self.may_search())
        {
            return false;
        }
        let has_headroom = self.headroom_test(goal);
        let fits = |node: &NodeName, pool: &PoolName| {
            service.is_offered_by(&state.nodes, node)
                && has_headroom(&Placement { node: node.clone(), pool: pool.clone() })
        };
        let found = self.search(goal, &Spread::default(), fits).ok();
        let found = found.filter(|to| self.crowd().on(&to.node) < self.crowd().beside());
        found.map(|to| self.add_with_data(to, goal)).is_some()
    }

    /// Returns a move of the target to a node with fewer members, unless a host would lose its path.
    pub(super) fn separate_target(
        &mut self,
        target: &Replica,
        retained: &[ReplicaId],
    ) -> Option<(&'a Replica, Problem)> {
        let (spec, crowd) = (&self.state.volumes().get(&self.id)?.spec, self.crowd());
        if spec.replicas == 1 || spec.replica_policy.is_tied() || crowd.beside() == 0 {
            return None;
        }
        let fits = |member: &&Replica| {
            crowd.on(member.node()) < crowd.beside()
                && member.role == ReplicaRole::InSync
                && self.can_keep_target(member, retained)
                && self.has_writable_pool(member)
                && self.has_listeners(member)
                && missing_host(target, member).is_none()
        };
        // The first that fits is timed, because the best one changes with the targets of other volumes.
        let first = self.successors().find(fits);
        let best = self.best_successor(self.successors().filter(fits), retained);
        self.notes.timers.wake_in(SEPARATION_DELAY);
        let (first, best) = first.zip(best)?;
        let message = format!("node {} served another volume of its spread group", target.node());
        let is_due = self.notes.timers.lasted(Condition::Crowded(first.node().clone()), SEPARATION_DELAY);
        is_due.then(|| (best, Problem::new(ProblemReason::Separated, message)))
    }
}
