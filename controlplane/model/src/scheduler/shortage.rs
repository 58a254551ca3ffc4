//! Replicas in full pools (docs/internals/control-plane-replication.md, "A full pool").
//!
//! A mirror drops a replica that refuses a write by itself, if two others stay in sync. With one other, it
//! needs the scheduler's word that a replacement has a pool.

use super::repair::Goal;
use super::timers::Condition;
use super::{Review, Step};
use crate::command::FeatureLevel;
use crate::data::{Need, Replica, Volume, VolumeHealth};
use crate::nodes::ProblemReason;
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

    /// Returns true if a replica that is out of sync can be rebuilt, or is being created for that.
    pub(super) fn has_replacement(&self, goal: &Goal<'_>, retained: &[ReplicaId]) -> bool {
        self.replication.replicas.iter().any(|replica| {
            !replica.role.is_member()
                && retained.contains(&replica.id)
                && matches!(replica.health, VolumeHealth::Creating | VolumeHealth::Online)
                && replica.trouble().is_none()
                && self.responsive.contains(replica.node())
                && self.has_room(replica, goal.demand)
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

    /// Returns a stale replica that is to be deleted without a successor, so that its pool can take a new one.
    /// Trims do not reach it, so it may be what keeps the pool too full for its own rebuild.
    pub(super) fn bloated_replica(&mut self, goal: &Goal<'_>) -> Option<ReplicaId> {
        let set = self.replication;
        set.misplaced.as_ref().filter(|problem| problem.reason == ProblemReason::NoPoolFits)?;
        let needed = self.state.volumes().get(&self.id).map(Volume::thin_data)?;
        let bloated = set.replicas.iter().find(|replica| {
            let mapped = replica.internal.observed.as_ref().and_then(|seen| seen.allocated);
            replica.role == ReplicaRole::OutOfSync
                && replica.is_online()
                && self.has_writable_pool(replica)
                && !self.has_room(replica, goal.demand)
                && mapped > Some(needed)
        })?;
        let timeout = Duration::from_millis(goal.replace_after.0);
        (set.suffices(Need::Redundancy(2), |member| self.is_available(member))
            && self.notes.timers.lasted(Condition::PoolNearFull(bloated.id), timeout))
        .then_some(bloated.id)
    }
}
