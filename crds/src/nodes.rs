//! Rules by which the operator follows the machines of the cluster.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::storage_cluster::MemberStatus;
use crate::storage_node::{LABEL_KEYS, LABEL_VALUES, label_value};

/// Rules for addresses, disks and members.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct NodeRules {
    /// Network for the traffic of volumes, in CIDR notation. A StorageNode without `spec.address` takes its
    /// machine's address in it. Absent: the Node's internal address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("isCIDR(self)").message(
        "spec.nodes.network must be a network in CIDR notation, for example 10.1.0.0/24"))]
    pub network: Option<String>,

    /// Time after which a member of the control plane is replaced if it is silent and its Node is deleted, or
    /// is not ready and not cordoned, for example 30m or 12h; `never` turns all automatic replacement off.
    /// Absent: 1h.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self.matches('^(never|[1-9][0-9]{0,3}[mh])$')").message(
        "spec.nodes.replaceMemberAfter must be a number of minutes or hours, for example 30m or 12h, or never"))]
    pub replace_member_after: Option<String>,

    /// Rule that makes pools of blank disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim_disks: Option<DiskRule>,
}

/// Selector of blank, local disks. Each disk that meets all of its conditions becomes a pool.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct DiskRule {
    /// True if disks are claimed. A change restarts the daemons in turn. Pools stay when it is turned off.
    #[serde(default)]
    pub enabled: bool,

    /// Shell patterns, one of which the disk's model must match, for example `SAMSUNG MZQL2*`. Empty: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(min = 1, max = 255)))]
    pub models: Vec<String>,

    /// Shell patterns, one of which a path of the disk must match, for example `/dev/disk/by-id/nvme-*`.
    /// Empty: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(min = 1, max = 255)))]
    #[x_kube(validation = Rule::new("self.all(p, p.startsWith('/dev/'))").message(
        "spec.nodes.claimDisks.paths must begin with /dev/, for example /dev/disk/by-id/nvme-*"))]
    pub paths: Vec<String>,

    /// Smallest size of a disk, as a quantity. Absent: 1Gi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(SIZE).message(
        "spec.nodes.claimDisks.minSize must be a number with Mi, Gi or Ti, or with M, G or T, for example 500Gi"))]
    pub min_size: Option<String>,

    /// Largest size of a disk, as a quantity. Absent: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new(SIZE).message(
        "spec.nodes.claimDisks.maxSize must be a number with Mi, Gi or Ti, or with M, G or T, for example 8Ti"))]
    pub max_size: Option<String>,

    /// Labels that a Node needs beside `basalt.storage/storage=true`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,

    /// Labels of the new pools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 16, "additionalProperties" = label_value()))]
    #[x_kube(validation = Rule::new(LABEL_KEYS).message(
        "spec.nodes.claimDisks.poolLabels must have the keys of Kubernetes labels, for example tier"))]
    #[x_kube(validation = Rule::new(LABEL_VALUES).message(
        "spec.nodes.claimDisks.poolLabels must have the values of Kubernetes labels, for example nvme"))]
    pub pool_labels: BTreeMap<String, String>,
}

/// Replacement of a member that is under way.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The member that is lost.
    pub old: MemberStatus,
    /// Id of its successor in `status.members`.
    pub new: i64,
}

/// Rule for a disk's size. The unit is required, as a plain number of bytes is nearly always a mistake.
const SIZE: &str = "self.matches('^[1-9][0-9]{0,5}([.][0-9]{1,3})?[MGT]i?$')";
