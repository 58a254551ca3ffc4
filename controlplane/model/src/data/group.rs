//! Membership of spread groups, and pinned nodes (docs/internals/spread-groups.md).

use super::{Data, DatasetRef, Kind, Lifecycle, ReplicaPolicy, Volume};
use crate::ids::{GroupName, NodeName, PoolName, VolumeId};
use crate::nodes::Node;
use basalt_desired::ReplicaRole;
use std::collections::{BTreeMap, BTreeSet};

/// Members of one spread group, by the node on which each counts.
pub(crate) type GroupNodes = BTreeMap<NodeName, BTreeSet<VolumeId>>;

impl ReplicaPolicy {
    /// Returns true if a pod or a pin decides where the volume is served, and not the balance or its group.
    pub fn is_tied(&self) -> bool {
        self.follow_pod || self.pinned_node.is_some()
    }
}

impl<'a> DatasetRef<'a> {
    /// Returns the spread group of an active volume or of the import before it, and the node on which it
    /// counts. The index calls this, so it must read no derived field.
    pub(crate) fn group_node(self) -> Option<(&'a GroupName, &'a NodeName)> {
        if *self.lifecycle != Lifecycle::Active {
            return None;
        }
        match self.kind {
            Kind::Volume(volume) => {
                Some((volume.spec.replica_policy.group.as_ref()?, volume.serving_node()?))
            }
            Kind::Snapshot(snapshot) => {
                let import = snapshot.import.as_ref().filter(|it| it.reserved.is_some())?;
                Some((import.group.as_ref().filter(|_| !snapshot.is_mirrored())?, &snapshot.placement.node))
            }
        }
    }
}

impl Volume {
    /// Returns the node that serves the volume, or is about to. An only replica that is moving counts at its
    /// destination, so that no other member of its group chooses that node too.
    fn serving_node(&self) -> Option<&NodeName> {
        let Some(set) = &self.replication else { return Some(&self.placement.node) };
        let replica = match &set.replicas[..] {
            [_, new] if self.spec.replicas == 1 && new.role != ReplicaRole::Leaving => new,
            all => set.target_replica().or(all.first())?,
        };
        Some(replica.node())
    }

    /// Returns true if a pool has the volume's only replica on its pinned node, and no person has asked for
    /// that pool to be emptied.
    pub(crate) fn is_pinned_in(&self, node: &Node, pool: &PoolName) -> bool {
        self.spec.replicas == 1
            && self.spec.replica_policy.pinned_node.as_ref() == Some(&node.name)
            && !node.is_emptied_on_request(pool)
    }
}

impl Data {
    /// Returns the members of a spread group; `None` if it has none.
    pub(crate) fn group(&self, name: &GroupName) -> Option<&GroupNodes> {
        self.index.groups.get(name)
    }
}
