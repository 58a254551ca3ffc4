//! Replicas in full pools (docs/internals/control-plane-replication.md, "A full pool").
//!
//! A mirror drops a replica that refuses a write by itself, if two others stay in sync. With one other, it
//! needs the scheduler's word that a replacement has a pool.

use super::repair::Goal;
use super::timers::Condition;
use super::{Review, Step};
use crate::command::FeatureLevel;
use crate::data::{Need, Replica, VolumeHealth};
use basalt_ids::ReplicaId;

impl<'a> Review<'a> {
    /// Returns the in-sync replicas that must stay if one is given up without a successor.
    pub(super) fn spare_need(&self) -> Need {
        let least = self.state.volumes().get(&self.id).map_or(1, |volume| volume.spec.policy().in_sync_min());
        Need::Redundancy(least.max(2) as usize)
    }

    /// Returns an in-sync replica in a full pool, if too few others have room for the mirror to drop it.
    fn starved_replica(&self) -> Option<&'a Replica> {
        let set = self.replication;
        let full = set.online_members().find(|member| member.is_full())?;
        let has_room = |member: &Replica| !member.is_full() && self.is_available(member);
        (set.suffices(Need::Serve, has_room) && !set.suffices(self.spare_need(), has_room)).then_some(full)
    }

    /// Returns true if a replica that is out of sync can be rebuilt, or is being created for that. A pool
    /// that is nearly full might stop the rebuild before its end.
    fn has_replacement(&self, goal: &Goal<'_>, retained: &[ReplicaId]) -> bool {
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

    /// Returns a starved replica for which no replacement has a pool yet.
    pub(super) fn unreplaced_replica(&self, goal: &Goal<'_>, retained: &[ReplicaId]) -> Option<&'a Replica> {
        self.starved_replica().filter(|_| !self.has_replacement(goal, retained))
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
}
