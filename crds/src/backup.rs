//! `Backup` (`bbk`): a copy of a volume in a backup target.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::volume::ReclaimPolicy;
use crate::{Condition, rules};

/// Annotation in which the operator repeats `status.backupId`. An export keeps it, so an object that is
/// applied again adopts its backup instead of taking another one.
pub const BACKUP_ID_ANNOTATION: &str = "basalt.storage/backup-id";

/// Reason of a backup that is ready, and lacks blocks that its volume had lost.
pub const READY_WITH_HOLES: &str = "ReadyWithHoles";

/// Specification of a backup: its target, and one of `volume`, `snapshot` and `backupId`.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "Backup",
    plural = "backups",
    singular = "backup",
    // No category, so that `kubectl delete basalt --all` deletes no backup.
    shortname = "bbk",
    status = "BackupStatus",
    derive = "PartialEq",
    cel,
    selectable = ".spec.backupId",
    selectable = ".status.backupId",
    doc = "A copy of a volume in a bucket or folder. `kubectl get bbk` says whether it is complete.",
    validation = Rule::new("self.metadata.name.size() <= 63").message(
        "metadata.name of a Backup has at most 63 characters: choose a shorter name"),
    validation = Rule::new(
        "(has(self.spec.volume) ? 1 : 0) + (has(self.spec.snapshot) ? 1 : 0) + (has(self.spec.backupId) ? 1 : 0) == 1").message(
        "spec.volume, spec.snapshot or spec.backupId is required, and only one of them"),
    validation = Rule::new(["target", "volume", "snapshot", "backupId"].map(|field| rules::same(&[field], "''")).join(" && ")).message(
        "spec.target, spec.volume, spec.snapshot and spec.backupId are immutable: create another Backup"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase",
        description = "Pending, Running, Ready, Failed or Deleting"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".status.volume"),
    printcolumn(name = "Target", type_ = "string", json_path = ".spec.target"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why it is, or is not, ready"),
    printcolumn(name = "Percent", type_ = "integer", json_path = ".status.progress"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size"),
    printcolumn(name = "Taken", type_ = "date", json_path = ".status.takenAt", description = "Age of the data"),
    printcolumn(name = "Id", type_ = "string", json_path = ".status.backupId", priority = "1"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = "1")
)]
pub struct BackupSpec {
    /// Name of the BackupTarget. Immutable.
    #[schemars(length(max = 63))]
    #[x_kube(validation = rules::name_of("target", "BackupTarget"))]
    pub target: String,

    /// Name of the Volume to back up as it is now. The backup outlives it. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = rules::name_of("volume", "Volume"))]
    pub volume: Option<String>,

    /// Name of the Snapshot to back up. It must stay until the backup is ready. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = rules::name_of("snapshot", "Snapshot"))]
    pub snapshot: Option<String>,

    /// Id of a backup in the store to adopt, as `kubectl basalt backup list` shows it. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 73))]
    #[x_kube(validation = rules::backup_id())]
    pub backup_id: Option<String>,

    /// Handling of the data in the store when this object is deleted. `Delete` is permanent; `Retain` keeps
    /// it. Absent: `Delete` if this object made the backup, and `Retain` if it adopted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaim_policy: Option<ReclaimPolicy>,
}

/// Observed state of a backup. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// Summary of the conditions, in one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<BackupPhase>,

    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// Id of the backup in the store. Set before any data is sent, and never changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_id: Option<String>,

    /// Name that the volume had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,

    /// Id of the snapshot that is copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_id: Option<String>,

    /// Time of the data. Once it is set, later writes are not part of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<Time>,

    /// Size of the volume, as a quantity: a volume that is restored from it has at least this size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,

    /// True if the volume was encrypted. A restore needs the backup key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,

    /// Progress in percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<i32>,

    /// Bytes that this backup added to the store; absent until it is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<i64>,

    /// The `StorageNode` that was last asked to send the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,

    /// Number of attempts in a row that have failed.
    #[serde(default)]
    pub failures: u32,

    /// `Ready`: the backup is complete, and volumes can be restored from it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// Phase of a backup.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupPhase {
    /// Waits for its snapshot, its turn or another attempt.
    Pending,
    /// Data is being sent.
    Running,
    /// Complete in the store.
    Ready,
    /// Can never complete, because its snapshot is lost; or was complete, and its store lacks it now.
    Failed,
    /// Being deleted.
    Deleting,
}

impl BackupPhase {
    /// Returns the value as it is written in the object.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Running => "Running",
            Self::Ready => "Ready",
            Self::Failed => "Failed",
            Self::Deleting => "Deleting",
        }
    }
}
