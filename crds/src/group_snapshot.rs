//! `GroupSnapshot` (`bgsnap`): several volumes as they were at one moment.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Condition;
use crate::schedule::Selector;

/// Label of a `Snapshot` with the name of its group.
pub const GROUP_LABEL: &str = "basalt.storage/group-snapshot";
/// Beginning of every [token](GroupSnapshot::token).
pub const TOKEN_PREFIX: &str = "group/";
/// Most volumes in a group. All their snapshots must be taken within one write hold.
pub const VOLUMES_MAX: usize = 32;

/// Specification of a group snapshot: its volumes, by their names or by labels.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "GroupSnapshot",
    plural = "groupsnapshots",
    singular = "groupsnapshot",
    shortname = "bgsnap",
    category = "basalt",
    status = "GroupSnapshotStatus",
    derive = "PartialEq",
    cel,
    doc = "Snapshots of several volumes at one moment. Deleting the group deletes its Snapshots.",
    validation = Rule::new("self.metadata.name.size() <= 63").message(
        "metadata.name of a GroupSnapshot has at most 63 characters: choose a shorter name"),
    validation = Rule::new("has(self.spec.volumes) != has(self.spec.selector)").message(
        "spec.volumes or spec.selector must choose the volumes: set exactly one of them"),
    validation = Rule::new("self.spec == oldSelf.spec").message(
        "spec.volumes and spec.selector are immutable: create another GroupSnapshot"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why it is, or is not, ready"),
    printcolumn(name = "Taken", type_ = "date", json_path = ".status.takenAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message",
        priority = "1")
)]
pub struct GroupSnapshotSpec {
    /// Names of the Volumes. Immutable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 32), inner(length(min = 1, max = 63)))]
    #[x_kube(validation = Rule::new("self.all(v, v.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'))").message(
        "spec.volumes must be names of Volumes; choose claims with spec.selector"))]
    pub volumes: Vec<String>,
    /// Choice of up to 32 volumes, by the labels of each Volume together with those of its claim. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
}

impl GroupSnapshot {
    /// Returns the token of an attempt. It names the write holds, and owns the snapshots.
    #[must_use]
    pub fn token(&self, attempt: u32) -> String {
        format!("{TOKEN_PREFIX}{}/{attempt}", self.metadata.uid.as_deref().unwrap_or_default())
    }
}

/// Observed state of a group snapshot. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct GroupSnapshotStatus {
    /// Summary of the conditions, in one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<GroupPhase>,
    /// Number of attempts that have begun.
    #[serde(default)]
    pub attempts: u32,
    /// Time at which the writes of all volumes were held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<String>,
    /// The snapshots. Listed only once it is confirmed that they show one moment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<GroupMember>,
    /// `Ready`: volumes can be restored from all members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// Snapshot of one volume of a group.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct GroupMember {
    /// Name of the Volume.
    pub volume: String,
    /// Name of the Snapshot.
    pub snapshot: String,
    /// Id of the snapshot in the control plane.
    pub snapshot_id: String,
}

/// Phase of a group snapshot.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupPhase {
    /// Not taken yet.
    Pending,
    /// Taken; its Snapshot objects are being created.
    Creating,
    /// Volumes can be restored from all members.
    Ready,
    /// A member is not ready, or was deleted.
    Unavailable,
    /// Not taken, and not tried again.
    Failed,
    /// Being deleted.
    Deleting,
}
