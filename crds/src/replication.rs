//! Settings of a volume's replicas (docs/guide/replicas.md).

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::{Size, rules};

/// Spread and repair of a volume's replicas. All of it can be changed at any time.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Replication {
    /// Key of the pool label that names a failure domain. Replicas go to pools with different values as far
    /// as there is room. Absent: `topology.kubernetes.io/zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 317))]
    #[x_kube(validation = Rule::new("self.matches('^([-.a-z0-9]+/)?[-_.a-zA-Z0-9]+$')").message(
        "spec.replication.spreadLabel must be the key of a pool's label, for example rack"))]
    pub spread_label: Option<String>,
    /// Limit of this volume's rebuilds in bytes per second, for example 100Mi; rounded up to the next MiB.
    /// Absent: the setting of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::rebuild_bandwidth())]
    pub rebuild_bandwidth: Option<Size>,
    /// Time after which an unreachable replica is replaced on another node, for example 30m. Absent: the
    /// setting of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::replace_after())]
    pub replace_after: Option<String>,
    /// If true, one replica and the target move to the storage node that has the volume attached, as far as
    /// that node has room. The number of replicas stays the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow_pod: bool,
    /// Name of a group of volumes whose only replicas, and otherwise targets, are kept on different nodes, or
    /// `none`. The name of a claim's group counts within its namespace. Absent: the claims of one
    /// StatefulSet's claim template are a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.replication.spreadGroup must be a name of lower-case letters, digits, '-' and '.', or none"))]
    pub spread_group: Option<String>,
    /// StorageNode that is to have a replica and the target. An only replica leaves it only for a drain or a
    /// disk's replacement, and then returns. The class parameter `strictLocality` sets it to the pod's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.replication.pinnedNode must be the name of a StorageNode"))]
    pub pinned_node: Option<String>,
}

/// Settings for volumes that have none of their own. An absent field stays as `kubectl basalt replication`
/// set it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ReplicationDefaults {
    /// Maximum number of concurrent rebuilds to one node, and from one node; further ones queue. A new
    /// cluster has 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 64))]
    pub rebuilds_per_node: Option<i32>,
    /// If true, the pool of a disk that shows errors or wear is emptied automatically. A new cluster has
    /// true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evacuate_disks: Option<bool>,
    /// Limit of each volume's rebuilds in bytes per second, for example 100Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::rebuild_bandwidth())]
    pub rebuild_bandwidth: Option<Size>,
    /// Time after which an unreachable replica is replaced on another node, for example 10m.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::replace_after())]
    pub replace_after: Option<String>,
}
