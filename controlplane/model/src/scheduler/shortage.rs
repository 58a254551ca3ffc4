//! Replicas in full pools (docs/internals/control-plane-replication.md, "A full pool").
//!
//! A mirror drops a replica that refuses a write by itself, if two others stay in sync. With one other, it
//! needs the scheduler's word that a replacement has a pool.

use super::repair::Goal;
use super::timers::Condition;
use super::{Review, Step};
use crate::command::FeatureLevel;
use crate::data::{Need, Replica, Volume, VolumeHealth};
use crate::ids::{NodeName, PoolName};
use crate::nodes::ProblemReason;
use crate::placement::Spread;
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::time::Duration;

impl<'a> Review<'a> {
    /// Returns an in-sync replica in a full pool, if only one in-sync replica has room.
    pub(super) fn starved_replica(&self) -> Option<&'a Replica> {
        let set = self.replication;
        let full = set.online_members().find(|member| member.is_full())?;
        let has_room = |member: &Replica| !member.is_full() && self.is_available(member);
        (set.suffices(Need::Serve, has_room) && !set.suffices(Need::Redundancy(2), has_room)).then_some(full)
    }

    /// Returns true if a replica that is out of sync can be rebuilt, or is being created for that. A pool
    /// that is nearly full might stop the rebuild before its end.
    pub(super) fn has_replacement(&self, goal: &Goal<'_>, retained: &[ReplicaId]) -> bool {
        self.replication.replicas.iter().any(|replica| {
            !replica.role.is_member()
                && retained.contains(&replica.id)
                && matches!(replica.health, VolumeHealth::Creating | VolumeHealth::Online)
                && replica.trouble().is_none()
                && self.responsive.contains(replica.node())
                && self.has_room(replica, goal.demand)
                && self.state.room(&replica.placement).is_some_and(|room| !room.near_full)
                && !self.notes.timers.held(&Condition::Failing(replica.id))
        })
    }

    /// Tells the mirror whether it may drop a starved replica.
    pub(super) fn announce_replacement(&mut self, goal: &Goal<'_>, retained: &[ReplicaId]) {
        let is_placed = self.state.level >= FeatureLevel::RELEASE_0_4
            && self.starved_replica().is_some()
            && self.has_replacement(goal, retained);
        if is_placed != self.replication.internal.has_replacement {
            self.steps.push(Step::HasReplacement(is_placed));
        }
    }

    /// Returns a stale replica that is to be deleted first, because only its own node can take its successor.
    /// Either another pool there has room, or the replica keeps its own pool too full: trims do not reach it.
    pub(super) fn blocking_replica(&mut self, goal: &Goal<'_>) -> Option<ReplicaId> {
        let (state, set) = (self.state, self.replication);
        set.misplaced.as_ref().filter(|problem| problem.reason == ProblemReason::NoPoolFits)?;
        let stale = set.replicas.iter().find(|replica| {
            replica.role == ReplicaRole::OutOfSync
                && self.is_available(replica)
                && self.has_writable_pool(replica)
                && !self.has_room(replica, goal.demand)
                && set.suffices(Need::Redundancy(2), |member| self.is_available(member))
        })?;
        let spread = Spread::of(&state.nodes, goal.spread_label, set.members().map(|it| &it.placement));
        let is_other = |_: &NodeName, pool: &PoolName| *pool != stale.placement.pool;
        let has_other_pool = self.search_on(state.nodes.get(stale.node()), goal, &spread, is_other).is_ok();
        let mapped = stale.internal.observed.as_ref().and_then(|seen| seen.allocated);
        let is_bloated = mapped > state.volumes().get(&self.id).map(Volume::thin_data);
        let timeout = Duration::from_millis(goal.replace_after.0);
        (has_other_pool
            || (is_bloated && self.notes.timers.lasted(Condition::PoolNearFull(stale.id), timeout)))
        .then_some(stale.id)
    }
}
