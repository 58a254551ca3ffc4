//! Rebalancing of nearly full pools: their replicas move to pools with room
//! (docs/internals/control-plane-replication.md).
//!
//! This module only adds the new replica. The replica in the full pool then ranks too low to be retained, and
//! is removed like any other that was replaced.

use super::Review;
use super::repair::Goal;
use super::timers::Condition;
use crate::data::{Replica, Volume};
use crate::ids::{Bytes, NodeName, PoolName};
use crate::nodes::{Placement, Problem, ProblemReason, space};
use crate::placement::Spread;
use crate::state::State;
use basalt_clock::mark;
use basalt_ids::ReplicaId;
use std::time::Duration;

/// Highest usage of the destination of a move. The gap to `LOW_WATERMARK_PERCENT` keeps replicas from
/// moving back and forth.
const DESTINATION_PERCENT_MAX: u64 = 75;
/// Time for which a pool must be nearly full before a move starts. Nodes measure their pools every 15 s.
const MOVE_DELAY: Duration = Duration::from_secs(20);

impl<'a> Review<'a> {
    /// Returns a retained in-sync replica in a nearly full pool. A volume with one replica is never moved,
    /// because its hosts may know only one path.
    pub(super) fn replica_to_move(&self, goal: &Goal<'_>, retained: &[ReplicaId]) -> Option<&'a Replica> {
        let state = self.state;
        state
            .volumes()
            .get(&self.id)
            .filter(|volume| goal.count > 1 && !freed_by_removal(volume).is_zero())?;
        self.replication.members().find(|member| {
            retained.contains(&member.id)
                && state.pools().is_under_pressure(&member.placement)
                && state.room(&member.placement).is_some_and(|room| room.near_full)
        })
    }

    /// Begins the move of a replica after a delay, unless the moves under way free enough space.
    pub(super) fn relieve(&mut self, goal: &Goal<'_>, retained: &[ReplicaId], to_move: &Replica) {
        let (state, from) = (self.state, &to_move.placement);
        let leaving = *self.batch.departures.entry(from.clone()).or_insert_with(|| departures(state, from));
        if !self.is_fully_redundant(goal, retained) || !state.pools().stays_under_pressure(from, leaving) {
            self.notes.timers.wake_in(MOVE_DELAY);
            return self.report_misplaced(None);
        }
        if self.notes.timers.lasted(Condition::PoolNearFull(to_move.id), MOVE_DELAY) {
            self.add_successor(goal, to_move);
        }
    }

    /// Adds a replica to replace `to_move`. Reports a problem if no pool has room.
    pub(super) fn add_successor(&mut self, goal: &Goal<'_>, to_move: &Replica) {
        if !self.may_search() {
            return;
        }
        let (state, replication, from) = (self.state, self.replication, &to_move.placement);
        let others = replication.replicas.iter().filter(|other| other.id != to_move.id);
        let spread = Spread::of(&state.nodes, goal.spread_label, others.map(|other| &other.placement));
        // Ranking prefers one replica per zone, so a move that loses a zone would be undone.
        let keeps_zones =
            |to: &Placement| spread.is_new(&state.nodes, to) || !spread.is_new(&state.nodes, from);
        let (has_headroom, service) = (self.headroom_test(goal), self.service);
        let fits = |node: &NodeName, pool: &PoolName| {
            let to = Placement { node: node.clone(), pool: pool.clone() };
            keeps_zones(&to) && service.is_offered_by(&state.nodes, node) && has_headroom(&to)
        };
        let Ok(to) = self.search(goal, &spread, fits) else {
            self.search_failed();
            let Placement { node, pool } = from;
            let message = format!(
                "pool {pool} of node {node} is more than {}% full, and no other pool has room for its replica: make room, or add a node",
                space::NEAR_FULL
            );
            return self.report_misplaced(Some(Problem::new(ProblemReason::PoolNearFull, message)));
        };
        mark!("failover-pool-relieved");
        let freed = state.volumes().get(&self.id).map(freed_by_removal).unwrap_or_default();
        let leaving = self.batch.departures.entry(from.clone()).or_insert_with(|| departures(state, from));
        leaving.0 = leaving.0.saturating_add(freed.0);
        self.add_with_data(to, goal);
    }

    /// Returns a test of whether a pool has no failing disk, and stays far enough from its relief with a new
    /// replica.
    pub(super) fn headroom_test(&mut self, goal: &Goal<'_>) -> impl Fn(&Placement) -> bool + use<'a> {
        let (state, needed, reserved) = (self.state, self.room_needed(goal), self.batch.reserved.clone());
        let arrivals = self.batch.arrivals.get_or_insert_with(|| state.pools().arrivals()).clone();
        move |to| {
            state.room(to).filter(|_| !state.nodes.distrusts(to)).is_some_and(|mut room| {
                room.claim.add(reserved.get(to).copied().unwrap_or_default());
                room.expecting(arrivals.get(to).copied().unwrap_or_default())
                    .holds(needed, DESTINATION_PERCENT_MAX)
            })
        }
    }

    /// Returns an upper bound of the space that a new replica takes, including the origin that may be copied
    /// with it.
    fn room_needed(&self, goal: &Goal<'_>) -> Bytes {
        if goal.demand.thin {
            let origin = self.origin().map_or(0, |origin| origin.thin_data().max(origin.footprint).0);
            Bytes(self.state.pools().copy_size(self.id).most.0.saturating_add(origin))
        } else {
            self.demand_with_snapshots(goal).size
        }
    }
}

/// Returns the space that removing a replica of this volume is expected to free.
fn freed_by_removal(volume: &Volume) -> Bytes {
    volume.footprint.max(volume.thin_data())
}

/// Returns the data that moves under way may free in a pool: that of its volumes with a surplus replica.
fn departures(state: &State, placement: &Placement) -> Bytes {
    let moves = |volume: &&Volume| {
        volume.placements().count() > volume.spec.replicas.into()
            && volume.placements().any(|at| at == placement)
    };
    let data = state.volumes_on(&placement.node).filter(moves).map(|volume| freed_by_removal(volume).0);
    Bytes(data.fold(0, u64::saturating_add))
}
