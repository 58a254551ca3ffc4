//! Volumes that follow their pod: one replica and the target move to the node that has the volume attached
//! (docs/internals/balance.md). A pinned volume follows its pinned node in the same way.
//!
//! This module only adds the local replica. That outranks the others, and the worst of them is then removed
//! like any replica that was replaced. The ranking keeps one replica per zone first, so no zone is lost.

use super::Review;
use super::repair::Goal;
use super::target::missing_host;
use super::timers::Condition;
use crate::data::{Replica, Stage};
use crate::ids::{NodeName, PoolName};
use crate::nodes::{Placement, Problem, ProblemReason};
use crate::placement::Spread;
use basalt_clock::mark;
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::time::Duration;

/// Time for which a pod must be on another node before a replica or the target follows it. Also the interval
/// of searches for a pool there.
const FOLLOW_DELAY: Duration = Duration::from_secs(20);

impl<'a> Review<'a> {
    fn followed_node(&self) -> Option<&'a NodeName> {
        self.state.followed_node(self.state.volumes().get(&self.id)?)
    }

    /// Returns true for the replica on the pod's node. One that is leaving does not count, because its mirror
    /// may be dropping it already. Nor does one on a failing disk.
    pub(super) fn is_local(&self, replica: &Replica) -> bool {
        replica.role != ReplicaRole::Leaving
            && self.followed_node() == Some(replica.node())
            && !self.state.nodes.distrusts(&replica.placement)
    }

    /// Adds a replica on the pod's node, if that has none and has room. Returns true if it did.
    pub(super) fn add_local_replica(&mut self, goal: &Goal<'_>, retained: &[ReplicaId]) -> bool {
        let (state, replication) = (self.state, self.replication);
        let Some(home) = self.followed_node().filter(|node| replication.on(node).is_none()) else {
            return false;
        };
        if replication.internal.stage != Stage::Running
            || !self.notes.timers.lasted(Condition::NoLocalReplica(home.clone()), FOLLOW_DELAY)
        {
            return false;
        }
        self.notes.timers.wake_in(FOLLOW_DELAY);
        if !self.is_fully_redundant(goal, retained) || !self.service.is_offered_by(&state.nodes, home) {
            return false;
        }
        let has_headroom = self.headroom_test(goal);
        let fits = |node: &NodeName, pool: &PoolName| {
            node == home && has_headroom(&Placement { node: node.clone(), pool: pool.clone() })
        };
        let Ok(to) = self.search(goal, &Spread::default(), fits) else { return false };
        mark!("failover-replica-follows-pod");
        self.add_with_data(to, goal);
        true
    }

    /// Returns a move of the target to the pod's node, unless a host would lose its path.
    pub(super) fn move_to_pod(
        &mut self,
        target: &Replica,
        retained: &[ReplicaId],
    ) -> Option<(&'a Replica, Problem)> {
        let local = self.successors().find(|member| self.is_local(member))?;
        let fits = self.can_keep_target(local, retained)
            && self.has_writable_pool(local)
            && self.has_listeners(local)
            && missing_host(target, local).is_none();
        let node = local.node();
        let is_pinned = self.state.volumes().get(&self.id)?.spec.replica_policy.pinned_node.is_some();
        let tie = if is_pinned { "pinned" } else { "attached" };
        let cause = || Problem::new(ProblemReason::FollowsPod, format!("the volume is {tie} to node {node}"));
        (fits && self.notes.timers.lasted(Condition::TargetAwayFromPod(node.clone()), FOLLOW_DELAY))
            .then(|| (local, cause()))
    }
}
