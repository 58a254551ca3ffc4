//! The room of nodes: storage nodes with their pools and disks, and the cordons of machines.

mod cache;
mod cordon;
mod disks;
mod node;
mod pools;
mod reason;
mod release_0_3;
pub mod space;

pub use cache::{CacheObserved, CacheRefusal, CacheSpec};
pub(crate) use cordon::CordonTransition;
pub use cordon::{Cordon, CordonPhase, CordonRequest, CordonReview, DrainPolicy, Presence};
pub use disks::{DiskSign, Evacuation, EvacuationStage, Replacement, ReplacementStage};
pub use node::{
    AllocationUnit, DiskObserved, Drain, Liveness, Node, NodeObserved, NodeSpec, PoolObserved, PoolSpec,
    Problem, SocketObserved, Tombstone,
};
pub use pools::{Demand, NoFit, Placement, Selector};
pub use reason::{ProblemReason, UnknownReason};
pub use space::{CommittedSpace, OverProvisioning, Room};

use crate::ids::{NodeName, PoolName};
use serde::Serialize;
use std::collections::BTreeMap;

/// Tables of nodes and cordons.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Nodes {
    nodes: BTreeMap<NodeName, Node>,
    /// Cordons by machine. One that runs only a member is not among the nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    cordons: BTreeMap<NodeName, Cordon>,
}

impl Nodes {
    /// Label of a pool that names its zone, unless a volume asks for another label.
    pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

    pub(crate) fn restore(nodes: BTreeMap<NodeName, Node>, cordons: BTreeMap<NodeName, Cordon>) -> Self {
        Self { nodes, cordons }
    }

    pub(crate) fn all(&self) -> &BTreeMap<NodeName, Node> {
        &self.nodes
    }

    pub(crate) fn get(&self, name: &NodeName) -> Option<&Node> {
        self.nodes.get(name)
    }

    pub(crate) fn get_mut(&mut self, name: &NodeName) -> Option<&mut Node> {
        self.nodes.get_mut(name)
    }

    pub(crate) fn insert(&mut self, node: Node) {
        self.nodes.insert(node.name.clone(), node);
    }

    pub(crate) fn remove(&mut self, name: &NodeName) {
        self.nodes.remove(name);
    }

    pub(crate) fn is_live(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|node| node.liveness.is_live())
    }

    /// Returns true if a drain or cordon moves targets away from the replicas in this pool.
    pub(crate) fn sheds_targets(&self, placement: &Placement) -> bool {
        let node = self.nodes.get(&placement.node);
        node.is_some_and(|node| node.drains.contains(&Drain::Targets) || node.is_drained(&placement.pool))
            || self.cordons.contains_key(&placement.node)
    }

    /// Zone of a pool: the value of this label. Pools without it count as one zone.
    pub(crate) fn zone(&self, placement: &Placement, label: Option<&str>) -> Option<&String> {
        let label = label.unwrap_or(Self::ZONE_LABEL);
        self.nodes.get(&placement.node)?.spec.pools.get(&placement.pool)?.labels.get(label)
    }

    /// Returns true if replicas must leave this pool.
    pub(crate) fn is_drained(&self, placement: &Placement) -> bool {
        self.nodes.get(&placement.node).is_some_and(|node| node.is_drained(&placement.pool))
            || self.is_evicted(&placement.node)
    }

    /// Block size in bytes of a pool, if its node has reported one.
    pub(crate) fn block_size(&self, placement: &Placement) -> Option<u32> {
        self.nodes.get(&placement.node)?.pool(&placement.pool)?.block_size
    }

    /// Returns true if a pool takes writes and its daemon is connected.
    pub(crate) fn is_in_service(&self, placement: &Placement) -> bool {
        let node = self.nodes.get(&placement.node);
        node.is_some_and(|node| node.liveness.is_live() && node.has_online(&placement.pool))
    }

    /// Returns true if a storage node without one of the `chosen` replicas is away, and may take one later.
    pub(crate) fn has_absent_node(&self, selector: &Selector, chosen: &[Placement]) -> bool {
        let selector = Selector { node: None, ..selector.clone() };
        self.nodes.values().filter(|node| chosen.iter().all(|taken| taken.node != node.name)).any(|node| {
            let is_away = !node.liveness.is_live() || self.cordons.contains_key(&node.name);
            let serves = |pool: &PoolName| {
                node.has_online(pool)
                    && node.pool(pool).is_some_and(|seen| seen.other_disks().or(seen.unfit()).is_none())
            };
            node.lasting_pools()
                .any(|(pool, spec)| selector.chooses(&node.name, pool, spec) && (is_away || !serves(pool)))
        })
    }
}
