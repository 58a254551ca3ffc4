//! Tombstones of replicas, which stay until their nodes confirm them.

use crate::data::Snapshot;
use crate::ids::{NodeName, PoolName, VolumeId};
use crate::nodes::Tombstone;
use crate::tables::{edit, rename_key};
use basalt_ids::ReplicaId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Replica of a volume or snapshot that its node must delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dropped {
    pub(crate) tombstone: Tombstone,
    /// Id of the replica, if the volume itself is not deleted.
    pub(crate) replica: Option<ReplicaId>,
    /// Snapshot that the node takes of the replica first. It goes to the trash once the replica is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) saved_as: Option<Box<Snapshot>>,
}

/// Table of dropped replicas, by node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct DroppedReplicas(BTreeMap<NodeName, BTreeMap<VolumeId, Dropped>>);

impl DroppedReplicas {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, node: &NodeName, id: VolumeId) -> Option<&Dropped> {
        self.0.get(node)?.get(&id)
    }

    /// The dropped replicas of a volume or snapshot, with their nodes.
    pub(crate) fn of(&self, id: VolumeId) -> impl Iterator<Item = (&NodeName, &Dropped)> {
        self.0.iter().filter_map(move |(node, all)| Some((node, all.get(&id)?)))
    }

    pub(crate) fn tombstones_on(&self, node: &NodeName) -> impl Iterator<Item = &Tombstone> {
        self.0.get(node).into_iter().flatten().map(|(_, copy)| &copy.tombstone)
    }

    /// The snapshots that nodes take before they delete a replica.
    pub(crate) fn saved(&self) -> impl Iterator<Item = &Snapshot> {
        self.0.keys().flat_map(|node| self.saved_on(node))
    }

    pub(crate) fn saved_on(&self, node: &NodeName) -> impl Iterator<Item = &Snapshot> {
        self.0.get(node).into_iter().flatten().filter_map(|(_, copy)| copy.saved_as.as_deref())
    }

    pub(crate) fn insert(&mut self, tombstone: Tombstone, replica: Option<ReplicaId>) {
        let on_node = self.0.entry(tombstone.node.clone()).or_default();
        on_node.insert(tombstone.volume, Dropped { tombstone, replica, saved_as: None });
    }

    /// Records a snapshot that a node must take before it deletes a dropped replica. The snapshot's source
    /// and placement identify the replica.
    pub(crate) fn save_as(&mut self, snapshot: Snapshot) {
        if let Some(dropped) =
            self.0.get_mut(&snapshot.placement.node).and_then(|all| all.get_mut(&snapshot.source))
        {
            dropped.saved_as = Some(Box::new(snapshot));
        }
    }

    pub(crate) fn remove(&mut self, node: &NodeName, id: VolumeId) -> Option<Dropped> {
        edit(&mut self.0, node, |all| all.remove(&id))
    }

    /// Forgets the tombstones of a node, except in the pools that stay.
    pub(crate) fn retain_pools(&mut self, node: &NodeName, stays: impl Fn(&PoolName) -> bool) {
        edit(&mut self.0, node, |all| all.retain(|_, copy| stays(&copy.tombstone.pool)));
    }

    /// Hands the tombstones of a renamed node over. The new node must have none.
    pub(crate) fn rename_node(&mut self, from: &NodeName, to: &NodeName) {
        rename_key(&mut self.0, from, to);
        for copy in self.0.get_mut(to).into_iter().flat_map(BTreeMap::values_mut) {
            copy.tombstone.node.clone_from(to);
            copy.saved_as.iter_mut().for_each(|saved| saved.placement.node.clone_from(to));
        }
    }
}
