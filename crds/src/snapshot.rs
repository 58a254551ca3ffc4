//! `Snapshot` (`bsnap`): a volume as it was at one moment.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::integrity::IntegrityStatus;
use crate::volume::ReclaimPolicy;
use crate::{Condition, rules};

/// Specification of a snapshot: the content of a volume at this moment, to be restored into new volumes
/// later.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "Snapshot",
    plural = "snapshots",
    singular = "snapshot",
    shortname = "bsnap",
    category = "basalt",
    status = "SnapshotStatus",
    derive = "PartialEq",
    cel,
    doc = "A volume as it was at one moment. `kubectl get bsnap` says whether volumes can be restored from it.",
    validation = Rule::new("self.metadata.name.size() <= 63").message(
        "metadata.name of a Snapshot has at most 63 characters: choose a shorter name"),
    validation = rules::kept("snapshotId", "volume", "self.spec.volume == oldSelf.spec.volume",
        "spec.volume is immutable once the snapshot exists: create another Snapshot for another volume"),
    validation = rules::kept("snapshotId", "snapshotId", &rules::same_id("snapshotId"),
        "spec.snapshotId is immutable once the snapshot exists: leave it out, or create another Snapshot object to adopt another one"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase",
        description = "Pending, Creating, Ready, Unavailable, Faulted or Deleting"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volume",
        description = "The source volume"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether volumes can be restored from it"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why it is, or is not, ready"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size",
        description = "Minimum size of a volume that is restored from it"),
    printcolumn(name = "Used", type_ = "string", json_path = ".status.used",
        description = "Space that it takes in its pool, including space shared with its volume"),
    printcolumn(name = "Taken", type_ = "date", json_path = ".status.takenAt",
        description = "When its node reported that it is taken"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Node", type_ = "string", json_path = ".status.node", priority = "1"),
    printcolumn(name = "Message", type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = "1")
)]
pub struct SnapshotSpec {
    /// Name of the Volume to take a snapshot of. The snapshot stays if that volume is deleted later.
    /// Immutable once the snapshot exists.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.volume must be the name of a Volume"))]
    pub volume: String,

    /// Handling of the data when this object is deleted. `Delete` (default): the data goes to the trash.
    /// `Retain`: the snapshot is released; it keeps its data and can be adopted with `snapshotId`.
    #[serde(default)]
    pub reclaim_policy: ReclaimPolicy,

    /// Id of an existing snapshot to adopt, or to restore from the trash, instead of taking a new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 36))]
    #[x_kube(validation = Rule::new(
        "self.matches('^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$')").message(
        "spec.snapshotId must be a lower-case UUID as `kubectl basalt snapshots` shows it; \
        leave it out to take a new snapshot"))]
    pub snapshot_id: Option<String>,
}

/// Observed state of a snapshot. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotStatus {
    /// Summary of the conditions, in one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<SnapshotPhase>,
    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Id of the snapshot in the control plane. Another object can adopt the snapshot by naming it in
    /// `spec.snapshotId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_id: Option<String>,
    /// Id of the source volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<String>,
    /// UID of the object that owns the data in the control plane: this object, or an earlier one whose data
    /// it took over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_uid: Option<String>,
    /// UID of the earlier object that owns this name, while the reason is `NameTaken` and this object could
    /// take its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_taken_by: Option<String>,
    /// Id of the Basalt cluster that holds the data. The operator does nothing while another cluster answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The size of the volume when it was taken, as a quantity: a volume that is restored from it has at
    /// least this size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// Space that the snapshot takes in its pool, as a quantity, including space shared with its volume. May
    /// lag by a few seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<String>,
    /// Time at which the node reported the snapshot as taken. The snapshot contains every write that had
    /// completed when the object was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<String>,
    /// The `StorageNode` that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The pool that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Findings of checksums and scrubs; absent without checksums. May lag by a few seconds. With more than
    /// 128 volumes, the progress of a scrub changes in steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<IntegrityStatus>,
    /// `Ready`: volumes can be restored from it. `Synced`: the control plane has accepted the spec.
    /// `SpaceMeasured`: its message begins with the space that the snapshot's deletion would free.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// Phase of a snapshot.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotPhase {
    /// Not accepted by the control plane yet.
    Pending,
    /// Accepted; its node has not taken it yet.
    Creating,
    /// Volumes can be restored from it.
    Ready,
    /// The snapshot cannot be reached now. Nothing is lost as far as is known.
    Unavailable,
    /// The data is lost.
    Faulted,
    /// Being deleted.
    Deleting,
}

impl SnapshotPhase {
    /// Returns the value as it is written in the object.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Creating => "Creating",
            Self::Ready => "Ready",
            Self::Unavailable => "Unavailable",
            Self::Faulted => "Faulted",
            Self::Deleting => "Deleting",
        }
    }
}
