//! Recovery from the disks: a new state from the inventories of the nodes, after all members have lost theirs
//! (docs/operate/recovery.md).
//!
//! The new state serves no replica and deletes no volume. In-sync sets are verified by the running cluster,
//! as after any recovery.

mod nodes;
mod volumes;

use crate::command::FeatureLevel;
use crate::data::LinkKey;
use crate::data::merge::Evidence;
use crate::ids::{ClusterId, Incarnation, InvalidName, NodeName, Revision, Timestamp, VolumeId};
use crate::nodes::{NodeSpec, PoolSpec};
use crate::state::State;
use basalt_desired::NamedDisks;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub use crate::data::merge::Object;
pub use basalt_desired::{Inventory, PoolDisks};

/// Inventories by node.
pub type Inventories = BTreeMap<NodeName, Inventory>;

/// Knowledge and decisions of the person who recovers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Nodes of the cluster, with the specification of their StorageNode.
    pub nodes: BTreeMap<NodeName, Option<NodeSpec>>,
    /// Objects by the id in their status; `None` without Kubernetes.
    pub objects: Option<BTreeMap<VolumeId, Object>>,
    /// Nodes that are not waited for. A silent one is abandoned.
    pub without: BTreeSet<NodeName>,
    /// True to write the state once nothing is waited for.
    pub commit: bool,
}

/// Decisions of a recovery. `kubectl basalt recover -o json` prints this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Id of the cluster; `None` until a node has named it.
    pub cluster: Option<ClusterId>,
    /// Nodes that are waited for, each with the reason.
    pub waiting: BTreeMap<NodeName, String>,
    /// Nodes that are declared lost.
    pub abandoned: BTreeSet<NodeName>,
    /// Volumes and snapshots by name.
    pub items: Vec<Item>,
    /// True if the state was written.
    pub committed: bool,
}

/// Decision about one volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// Id.
    pub id: VolumeId,
    /// Name.
    pub name: String,
    /// True for a snapshot.
    pub snapshot: bool,
    /// Decision.
    pub verdict: RecoveryOutcome,
    /// Findings by node, for people.
    pub copies: BTreeMap<NodeName, String>,
}

/// Outcome of the recovery for a volume or snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryOutcome {
    /// The data returns to service automatically.
    Recovered,
    /// The newest in-sync set is incomplete or uncertain, so an administrator chooses a replica.
    NeedsChoice,
    /// Record whose data was not found.
    DataMissing,
    /// Data that is released for adoption.
    Released,
    /// Deleted data, which goes into the trash.
    Deleted,
    /// Object of which no node knows. The state has no record of it.
    NotFound,
}

/// Reason why inventories make no state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// Nodes of two clusters.
    #[error("node {} has data of cluster {}, and node {} of cluster {}: stop the daemon that does not belong here, and wait a minute", .0.0, .0.1, .1.0, .1.1)]
    Clusters((NodeName, ClusterId), (NodeName, ClusterId)),
    /// Name that no control plane has issued.
    #[error("an inventory holds an invalid name: {0}")]
    Name(#[from] InvalidName),
    /// Node to go without that nobody knows.
    #[error("there is no node {0}: correct --without")]
    UnknownNode(NodeName),
}

/// State under construction.
struct Recovery<'a> {
    state: State,
    plan: Plan,
    inventories: &'a Inventories,
    request: &'a Request,
    now: Timestamp,
    /// Nodes with a pool that was not read.
    unread: BTreeSet<NodeName>,
}

impl Request {
    /// Disks that the specification of a node names.
    pub fn disks_of(&self, node: &NodeName) -> PoolDisks {
        let pools = self.nodes.get(node).into_iter().flatten().flat_map(|spec| &spec.pools);
        let named = |pool: &PoolSpec| NamedDisks {
            disks: pool.disks.iter().map(ToString::to_string).collect(),
            cache: pool.cache.iter().flat_map(|cache| &cache.disks).map(ToString::to_string).collect(),
        };
        pools.map(|(name, pool)| (name.to_string(), named(pool))).collect()
    }
}

/// Returns the decisions, and the state unless something is waited for. The state has no members, and needs a
/// new incarnation before it is used.
pub fn plan(
    inventories: &Inventories,
    request: &Request,
    now: Timestamp,
    mut new_key: impl FnMut() -> LinkKey,
) -> Result<(Plan, Option<State>), RecoveryError> {
    let state = empty_state(inventories)?;
    let plan = Plan { cluster: state.cluster, ..Plan::default() };
    let mut recovery = Recovery { state, plan, inventories, request, now, unread: BTreeSet::new() };
    let mut all = Evidence::gather(inventories, request.objects.as_ref())?;
    recovery.add_nodes(&all)?;
    // Snapshots need their volumes. Of two claims on a name the first wins.
    all.sort_by_key(|evidence| {
        (evidence.is_snapshot(), evidence.object.is_none(), Reverse(evidence.ordered_at))
    });
    for evidence in &all {
        recovery.add(evidence, new_key())?;
    }
    let Recovery { state, mut plan, .. } = recovery;
    plan.items.sort_by(|a, b| (a.snapshot, &a.name).cmp(&(b.snapshot, &b.name)));
    let is_complete = plan.waiting.is_empty() && plan.cluster.is_some();
    Ok((plan, is_complete.then_some(state)))
}

/// State with the cluster's id, and the highest incarnation and revision that any node has seen.
fn empty_state(inventories: &Inventories) -> Result<State, RecoveryError> {
    let (mut state, mut first) = (State::at_level(FeatureLevel::SUPPORTED), None);
    for (node, inventory) in inventories {
        let pools = || inventory.pools.values().flatten();
        let ordered = inventory.orders.iter().map(|orders| (orders.cluster, orders.revision));
        for (cluster, revision) in ordered.chain(pools().map(|pool| (pool.cluster, pool.revision))) {
            let first = first.get_or_insert((node.clone(), cluster));
            if first.1 != cluster {
                return Err(RecoveryError::Clusters(first.clone(), (node.clone(), cluster)));
            }
            state.cluster = Some(cluster);
            state.revision = state.revision.max(Revision(revision.index));
            state.incarnation = state.incarnation.max(Incarnation(revision.incarnation));
        }
        let raised = pools().flat_map(|pool| &pool.copies).map(|copy| Incarnation(copy.epoch.incarnation));
        state.incarnation = raised.fold(state.incarnation, Ord::max);
    }
    Ok(state)
}

#[cfg(test)]
mod tests;
