//! Successors on a replica's own node (docs/internals/control-plane-replication.md, "Another pool of the same
//! node").
//!
//! A node holds one replica of a volume. If no other node can take a successor, the old replica must go
//! first. The volume then has one replica fewer for a time, so two others must be in sync.

use super::Review;
use super::repair::Goal;
use super::timers::Condition;
use crate::data::{Need, Replica, Volume};
use crate::ids::{NodeName, PoolName, VolumeId};
use crate::placement::Spread;
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Volumes that have given up a working replica and lack redundancy since, each with that node.
#[derive(Debug, Default)]
pub(super) struct Turns(BTreeMap<VolumeId, NodeName>);

impl<'a> Review<'a> {
    /// Returns the replica that is to go now, because only its own node can take its successor.
    pub(super) fn blocking_replica(&mut self, goal: &Goal<'_>, retained: &[ReplicaId]) -> Option<ReplicaId> {
        if self.is_fully_redundant(goal, retained) {
            self.turns.0.remove(&self.id);
        }
        let is_stuck = retained.len() < goal.count && self.notes.failed_searches > 0;
        let replica = is_stuck.then(|| self.replica_in_wrong_pool(goal)).flatten()?;
        let goes = match self.has_other_pool(replica, goal) {
            true => !self.can_stay(replica, goal) || self.take_turn(replica.node()),
            false => self.keeps_its_pool_full(replica, goal),
        };
        goes.then_some(replica.id)
    }

    /// Returns true if a replica that has to leave its pool will get a successor on its own node.
    pub(super) fn awaits_own_node(&mut self, goal: &Goal<'_>) -> bool {
        self.replica_in_wrong_pool(goal).is_some_and(|replica| self.has_other_pool(replica, goal))
    }

    /// Returns true for a replica that has left the set to make way, and so is not to be rebuilt.
    pub(super) fn has_made_way(&self, replica: &Replica, goal: &Goal<'_>) -> bool {
        self.turns.0.contains_key(&self.id)
            && self.replica_in_wrong_pool(goal).is_some_and(|going| going.id == replica.id)
    }

    /// Returns a replica whose pool is drained, or has no room for its rebuild, if the volume can spare it.
    fn replica_in_wrong_pool(&self, goal: &Goal<'_>) -> Option<&'a Replica> {
        let (state, set) = (self.state, self.replication);
        set.replicas.iter().find(|replica| {
            let is_sound_other = |other: &Replica| {
                other.id != replica.id
                    && other.role == ReplicaRole::InSync
                    && other.failure.is_none()
                    && self.is_available(other)
                    && !state.counts_as_down(other.node())
                    && !state.nodes.distrusts(&other.placement)
            };
            let can_stay = self.can_stay(replica, goal);
            (state.nodes.is_drained(&replica.placement) || !can_stay)
                && self.is_available(replica)
                && self.has_writable_pool(replica)
                && set
                    .suffices(if can_stay { self.spare_need() } else { Need::Redundancy(2) }, is_sound_other)
        })
    }

    /// Returns true if a replica is in sync, or can catch up where it is.
    fn can_stay(&self, replica: &Replica, goal: &Goal<'_>) -> bool {
        replica.role.is_member() || self.has_room(replica, goal.demand)
    }

    fn has_other_pool(&mut self, replica: &Replica, goal: &Goal<'_>) -> bool {
        let state = self.state;
        let others = self.replication.members().filter(|other| other.id != replica.id);
        let spread = Spread::of(&state.nodes, goal.spread_label, others.map(|other| &other.placement));
        let is_other = |_: &NodeName, pool: &PoolName| *pool != replica.placement.pool;
        self.search_on(state.nodes.get(replica.node()), goal, &spread, is_other).is_ok()
    }

    /// Returns true if a stale replica has mapped more than its volume for the time of a replacement. Trims
    /// do not reach it, so it may be what keeps its pool too full for its own rebuild.
    fn keeps_its_pool_full(&mut self, replica: &Replica, goal: &Goal<'_>) -> bool {
        let mapped = replica.internal.observed.as_ref().and_then(|seen| seen.allocated);
        let timeout = Duration::from_millis(goal.replace_after.0);
        replica.role == ReplicaRole::OutOfSync
            && !self.state.nodes.is_drained(&replica.placement)
            && mapped > self.state.volumes().get(&self.id).map(Volume::thin_data)
            && self.notes.timers.lasted(Condition::PoolNearFull(replica.id), timeout)
    }

    /// Returns true if a working replica of a node may go. No more go at a time than the node rebuilds. Only
    /// a placed successor claims its room, so the next replica waits for that.
    fn take_turn(&mut self, node: &NodeName) -> bool {
        let (state, id, turns) = (self.state, self.id, &mut self.turns.0);
        turns.retain(|other, _| state.volumes().contains_key(other));
        let taken = || turns.iter().filter(|(_, other)| *other == node).map(|(other, _)| *other);
        let has_successor = |other: VolumeId| {
            let replica = state.data.replication(other).and_then(|set| set.on(node));
            replica.is_some_and(|replica| !state.nodes.is_drained(&replica.placement))
        };
        let has_turn = taken().any(|other| other == id)
            || (taken().count() < state.repair_policy().rebuilds_per_node as usize
                && taken().all(has_successor));
        turns.extend(has_turn.then(|| (id, node.clone())));
        has_turn
    }
}
