//! Status of a `StorageNode`.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Condition;
use crate::cache::CacheStatus;
use crate::nvme::NvmeStatus;

/// Observed state of a node. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StorageNodeStatus {
    /// Summary of the conditions, in one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<NodePhase>,
    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Id of the Basalt cluster that the node belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// UID of the earlier object that owns this name, while the reason is `NameTaken` and this object could
    /// take its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_taken_by: Option<String>,
    /// Version of the daemon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Address and port at which hosts reach the data plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Addresses and ports at which hosts reach it by NVMe/RDMA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rdma_endpoints: Vec<String>,
    /// Addresses and ports at which hosts reach it by iSCSI.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<String>,
    /// Space of all pools together, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<String>,
    /// Space taken in all pools together, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<String>,
    /// Number of volumes that have a replica on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<i64>,
    /// The pools of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = crate::storage_node::POOLS_MAX))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub pools: Vec<PoolStatus>,
    /// The disks of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["path".into()]))]
    pub disks: Vec<DiskStatus>,
    /// Disks of the machine that hold no data. The list may lag by a minute. None is used until `spec.pools`
    /// names it, or the StorageCluster's `spec.nodes.claimDisks` selects it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["path".into()]))]
    pub blank_disks: Vec<BlankDisk>,
    /// `Ready`: the daemon is connected and all its pools are online. `Synced`: the control plane has
    /// accepted the spec. `Connected`: the daemon has a session with the control plane. `PoolsReady`: every
    /// pool is online. `PoolsHaveRoom`: no pool is nearly full. `Deletable`: no volume blocks the deletion of
    /// the node. `Drained`, during a drain: nothing is left to move. `RdmaReady`, with RDMA listeners: all
    /// are in service. `DriversReady`, with `driver: vfio`: each disk has its pool's driver.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// Disk whose first and last MiB are zero.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct BlankDisk {
    /// Persistent path, for `spec.pools[].disks`.
    pub path: String,
    /// Size, as a quantity.
    pub capacity: String,
}

/// One pool as it was reported.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PoolStatus {
    /// Name of the pool.
    pub name: String,
    /// State of the pool.
    pub state: PoolState,
    /// Space for volumes, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<String>,
    /// Space taken on the disks, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<String>,
    /// Space reserved for thick volumes, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<String>,
    /// Total size of all volumes, as a quantity. With over-provisioned thin volumes it exceeds the capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisioned: Option<String>,
    /// Unit in which volumes take space from the pool, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocation_unit: Option<String>,
    /// Problem of the pool, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Cache of the pool. A removed one is shown until it has drained. The numbers may lag by half a minute,
    /// or longer with more than 128 volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheStatus>,
}

/// State of a pool.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolState {
    /// Not reported yet.
    Pending,
    /// Takes volumes and serves them.
    Online,
    /// Serves, with a fault: see `message`.
    Degraded,
    /// Serves nothing: see `message`.
    Faulted,
    /// The node is not connected.
    Unknown,
}

/// One disk as it was reported.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct DiskStatus {
    /// Name of the disk in the spec; a PCI address is spelled out.
    pub path: String,
    /// The pool that it belongs to.
    pub pool: String,
    /// Health of the disk.
    pub state: DiskState,
    /// Problem of the disk, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Identity and health log of an NVMe disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme: Option<NvmeStatus>,
}

/// Health of a disk.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskState {
    /// The disk is in service.
    Online,
    /// The disk is in service, and has had I/O errors.
    Suspected,
    /// The disk has failed, or was refused.
    Faulted,
    /// The disk is missing, or its node is not connected.
    Offline,
}

/// Phase of a node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodePhase {
    /// The daemon has not been seen yet, or the control plane has not accepted the node.
    Pending,
    /// The daemon is connected, and all pools are online.
    Online,
    /// The daemon is connected, but a pool, disk or listener has a problem.
    Degraded,
    /// The daemon is not connected.
    Offline,
    /// Being deleted.
    Deleting,
}

impl NodePhase {
    /// Returns the value as it is written in the object.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Online => "Online",
            Self::Degraded => "Degraded",
            Self::Offline => "Offline",
            Self::Deleting => "Deleting",
        }
    }
}
