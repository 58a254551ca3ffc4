//! Queues of the volumes and snapshots that are due for a review, in three priorities.
//!
//! Failovers come first, node by node, so that the hosts of one node resume together. Each lower priority has
//! a reserved share of a round, so that no flood of higher work stops it. A share that is not needed goes to
//! the other queues.

use crate::data::Volume;
use crate::ids::{NodeName, VolumeId};
use crate::state::State;
use basalt_desired::MirrorPhase;
use std::collections::{BTreeMap, BTreeSet};

/// Number of equal shares of a round. The last is reserved for routine reviews, and the one before it for
/// urgent ones.
pub(super) const SHARES: usize = 8;
/// Ids that a round queues for nodes, after which further nodes wait for the next round.
const NODE_IDS_MAX: usize = 4_096;

/// Review queues. An id may be in several, and is reviewed once, at its highest priority.
#[derive(Debug, Default)]
pub(super) struct ReviewQueues {
    /// Volumes whose target has failed or is suspected, by the target's node.
    failovers: BTreeSet<(NodeName, VolumeId)>,
    /// The node under which each volume is in `failovers`.
    failed_nodes: BTreeMap<VolumeId, NodeName>,
    /// Volumes that have changed, or whose timer has expired. Their hosts may be waiting.
    urgent: BTreeSet<VolumeId>,
    routine: BTreeSet<VolumeId>,
    /// True while routine reviews wait.
    pub(super) holds_routine: bool,
    /// Nodes whose volumes and snapshots have yet to be queued, those for urgent reviews first.
    nodes: BTreeSet<(Priority, NodeName)>,
}

/// Priority of the reviews of a node's volumes and snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Urgent,
    Routine,
}

impl ReviewQueues {
    /// Queues the volumes that may need a failover. A new leader has seen none of the changes that show it.
    pub(super) fn find_failovers(&mut self, state: &State) {
        state.volumes().values().for_each(|volume| self.push_failover(volume));
    }

    /// Queues urgent reviews. A volume that may need a failover joins the failovers.
    pub(super) fn push_urgent(&mut self, state: &State, ids: impl IntoIterator<Item = VolumeId>) {
        for id in ids {
            self.urgent.insert(id);
            if let Some(volume) = state.volumes().get(&id) {
                self.push_failover(volume);
            }
        }
    }

    pub(super) fn push_routine(&mut self, ids: impl IntoIterator<Item = VolumeId>) {
        self.routine.extend(ids);
    }

    /// Queues every volume and snapshot. A set is built from all ids at once much faster than id by id.
    pub(super) fn push_all(&mut self, state: &State) {
        self.routine.append(&mut state.volumes().keys().chain(state.snapshots().keys()).copied().collect());
    }

    /// Queues the volumes and snapshots on a node, in one of the next rounds. A zone has too many for one.
    pub(super) fn push_node(&mut self, state: &State, node: &NodeName, priority: Priority) {
        self.nodes.extend((state.data.count_on(node) > 0).then(|| (priority, node.clone())));
    }

    /// Queues the volumes and snapshots of the next nodes.
    pub(super) fn begin_round(&mut self, state: &State) {
        let mut ids = 0;
        while ids < NODE_IDS_MAX
            && let Some((priority, node)) = self.nodes.pop_first()
        {
            ids += state.data.count_on(&node);
            if priority == Priority::Urgent {
                // No host waits for a snapshot.
                self.push_urgent(state, state.volumes_on(&node).map(|volume| volume.id));
            }
            self.push_routine(state.ids_on(&node));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
            && self.failovers.is_empty()
            && self.urgent.is_empty()
            && self.routine.is_empty()
    }

    /// Takes the next id to review. `spent` is the number of shares that the round has used up.
    pub(super) fn pop(&mut self, spent: usize) -> Option<VolumeId> {
        let reserved = match SHARES.saturating_sub(spent) {
            1 => self.pop_routine(),
            2 => self.pop_urgent(),
            _ => None,
        };
        let id = reserved
            .or_else(|| self.pop_failover())
            .or_else(|| self.pop_urgent())
            .or_else(|| self.pop_routine())?;
        self.urgent.remove(&id);
        self.routine.remove(&id);
        Some(id)
    }

    fn push_failover(&mut self, volume: &Volume) {
        if let Some(node) = failed_target(volume).filter(|_| !self.failed_nodes.contains_key(&volume.id)) {
            self.failed_nodes.insert(volume.id, node.clone());
            self.failovers.insert((node.clone(), volume.id));
        }
    }

    fn pop_failover(&mut self) -> Option<VolumeId> {
        let (_, id) = self.failovers.pop_first()?;
        self.failed_nodes.remove(&id);
        Some(id)
    }

    fn pop_urgent(&mut self) -> Option<VolumeId> {
        std::iter::from_fn(|| self.urgent.pop_first()).find(|id| !self.failed_nodes.contains_key(id))
    }

    fn pop_routine(&mut self) -> Option<VolumeId> {
        if self.holds_routine {
            return None;
        }
        std::iter::from_fn(|| self.routine.pop_first())
            .find(|id| !self.failed_nodes.contains_key(id) && !self.urgent.contains(id))
    }
}

/// Returns the node of a volume's target, if that is out of service, is missed by a standby, or reports that
/// it does not serve. This only orders the reviews: `target.rs` decides on the failover.
fn failed_target(volume: &Volume) -> Option<&NodeName> {
    let set = volume.replication.as_ref()?;
    let target = set.target_replica()?;
    let has_failed = !target.is_online()
        || set.is_target_stale()
        || set.online_members().any(|member| member.misses_target(volume.epoch))
        || set.mirror(volume.epoch).is_some_and(|mirror| mirror.phase != MirrorPhase::Serving);
    has_failed.then(|| target.node())
}
