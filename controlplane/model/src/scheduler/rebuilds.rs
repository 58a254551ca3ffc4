//! Admission of rebuilds: one priority queue for the cluster, and a limit of concurrent rebuilds per node.

use super::repair::Goal;
use super::timers::Condition;
use super::{Decision, Review, Step};
use crate::data::{Need, RebuildSide, Replica, Volume};
use crate::ids::{NodeName, Revision, VolumeId};
use crate::nodes::{Demand, space};
use crate::state::State;
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which an admitted rebuild may keep failing before it yields its slot, if its nodes have no other.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Further slots of each node, for replicas that have missed nothing. Their rebuilds move no data. Further
/// ones wait for a join, and so for another round of reports and desired states.
const REJOIN_SLOTS: u32 = 1_024;

/// Entry of the rebuild queue. The derived ordering of the fields is the order of admission.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rebuild {
    /// The volume's revision, if an earlier attempt failed. Such rebuilds sort last, and take turns.
    stalled: Option<Revision>,
    /// Replicas that are in sync, being rebuilt, or queued before this one. The least redundant volume goes
    /// first.
    copies: usize,
    /// True for a full rebuild. Partial rebuilds go first, because they restore redundancy sooner.
    full: bool,
    /// Node of a replica that has missed nothing. When many nodes return at once, they rejoin one by one.
    rejoins: Option<NodeName>,
    created: Revision,
    id: VolumeId,
    replica: ReplicaId,
    /// Slots that it may use beyond the limit of a node.
    extra_slots: u32,
    sides: [(RebuildSide, NodeName); 2],
}

/// Returns the decisions that start queued rebuilds, as far as both of their nodes have a free slot.
pub(super) fn admit<'a>(state: &'a State, queue: &'a BTreeSet<Rebuild>) -> impl Iterator<Item = Decision> {
    let mut admitted: BTreeMap<&(RebuildSide, NodeName), u32> = BTreeMap::new();
    queue.iter().filter_map(move |rebuild| {
        let has_slot = |side| {
            admitted.get(side).copied().unwrap_or_default() < free_slots(state, side, rebuild.extra_slots)
        };
        if !rebuild.sides.iter().all(has_slot) {
            return None;
        }
        // The state may have changed since the entry was queued.
        let replication = state.data.replication(rebuild.id)?;
        replication.get(rebuild.replica).filter(|replica| replica.role == ReplicaRole::OutOfSync)?;
        let source =
            rebuild.sides.iter().find(|(side, _)| *side == RebuildSide::Source).map(|(_, node)| node);
        if source != replication.target_replica().map(Replica::node) {
            return None;
        }
        rebuild.sides.iter().for_each(|side| *admitted.entry(side).or_default() += 1);
        Decision::new(
            state,
            rebuild.id,
            vec![Step::Role { replica: rebuild.replica, role: ReplicaRole::Rebuilding }],
        )
    })
}

/// Returns the number of free rebuild slots of a node on one side.
fn free_slots(state: &State, side: &(RebuildSide, NodeName), extra: u32) -> u32 {
    (state.repair_policy().rebuilds_per_node + extra + state.moves_on(side))
        .saturating_sub(state.data.rebuilds_on(side))
}

impl Review<'_> {
    /// Queues the replicas that can be rebuilt, and stops the rebuilds that cannot continue.
    pub(super) fn queue_rebuilds(
        &mut self,
        volume: &Volume,
        goal: &Goal<'_>,
        retained: &[ReplicaId],
        has_source: bool,
    ) {
        let (state, replication) = (self.state, self.replication);
        let Some(target) = replication.target_replica() else { return };
        // A replica that is not retained is rebuilt too while redundancy is short, or no replacement is
        // found.
        let count = volume.spec.replicas.into();
        let lacks_redundancy =
            retained.len() < count || !replication.suffices(Need::Redundancy(count), |_| true);
        let mut copies =
            replication.replicas.iter().filter(|replica| replica.role != ReplicaRole::OutOfSync).count();
        // A failing rebuild may be waiting for the vote of another replica, which needs a session to give it
        // (docs/internals/repair.md). So each one lends a slot to the other replicas of its volume.
        let is_failing =
            |replica: &&Replica| replica.role == ReplicaRole::Rebuilding && replica.failure.is_some();
        let lent_slots: u32 = replication.replicas.iter().filter(is_failing).map(|_| 1).sum();
        for replica in replication.replicas.iter().filter(|replica| !replica.role.is_member()) {
            let possible = has_source
                && (lacks_redundancy || retained.contains(&replica.id))
                && replica.is_intact()
                && !self.has_made_way(replica, goal)
                && self.has_room(replica, volume.demand());
            let sides = [
                (RebuildSide::Destination, replica.node().clone()),
                (RebuildSide::Source, target.node().clone()),
            ];
            if replica.role == ReplicaRole::Rebuilding {
                let stalled = replica.failure.is_some()
                    && self.notes.timers.lasted(Condition::Stalled(replica.id), STALL_TIMEOUT);
                if stalled {
                    self.notes.timers.wake_in(STALL_TIMEOUT);
                }
                if !possible || (stalled && sides.iter().any(|side| free_slots(state, side, 0) == 0)) {
                    self.set_role(replica, ReplicaRole::OutOfSync);
                }
            } else if possible
                && self.responsive.contains(replica.node())
                && replica.size() >= replication.served_size
                && !state.awaits_origin(volume.id, replica)
            {
                let has_failed = self.notes.timers.held(&Condition::Failing(replica.id));
                let progress =
                    replication.mirror(volume.epoch).and_then(|mirror| mirror.rebuilds.get(&replica.id));
                let is_rejoin = progress == Some(&100) && !has_failed;
                self.notes.queued.push(Rebuild {
                    stalled: has_failed.then_some(volume.modified),
                    extra_slots: if is_rejoin { REJOIN_SLOTS } else { lent_slots },
                    copies,
                    full: replica.in_sync_until.is_none(),
                    rejoins: is_rejoin.then(|| replica.node().clone()),
                    created: volume.created,
                    id: volume.id,
                    replica: replica.id,
                    sides,
                });
                copies += 1;
            }
        }
    }

    /// Returns true if a replica's pool can take the data of a rebuild.
    pub(super) fn has_room(&self, replica: &Replica, demand: Demand) -> bool {
        let pool = self.state.nodes.get(replica.node()).and_then(|node| node.pool(&replica.placement.pool));
        !self.state.nodes.is_clearing(&replica.placement)
            && self.has_writable_pool(replica)
            && !(demand.thin && pool.is_some_and(space::stops_rebuilds))
    }
}
