//! Spread groups and pinned nodes in commands (docs/internals/spread-groups.md).

use super::{Body, FeatureLevel};
use crate::data::ReplicaPolicy;
use crate::ids::{GroupName, NodeName};

impl Body {
    /// Returns the spread group to which this command adds a member, and that member's node.
    pub fn joined_group(&self) -> Option<(GroupName, NodeName)> {
        let node = match self {
            Body::CreateVolume(create) => &create.placement.node,
            Body::ImportSnapshot(import) => &import.placement.node,
            _ => return None,
        };
        Some((self.replica_policy()?.group.clone()?, node.clone()))
    }

    /// Returns the rules for replicas that a client's command states.
    pub(crate) fn replica_policy(&self) -> Option<&ReplicaPolicy> {
        match self {
            Body::CreateVolume(create) => Some(&create.spec.replica_policy),
            Body::ImportSnapshot(import) => Some(&import.request.spec.replica_policy),
            Body::UpdateVolume { change, .. } => change.replica_policy.as_ref(),
            _ => None,
        }
    }
}

impl ReplicaPolicy {
    /// Returns the feature level that the rules need, if they need one.
    pub(crate) fn level(&self) -> Option<FeatureLevel> {
        (self.group.is_some() || self.pinned_node.is_some()).then_some(FeatureLevel::SPREAD_GROUPS)
    }
}
