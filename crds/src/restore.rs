//! Restore of a `Volume` from a backup, and standby volumes.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rules;

/// Reason of a Volume that the operator of 0.1.0 has created empty, in spite of `spec.restore`.
pub const NOT_RESTORED: &str = "NotRestored";

/// Backup that a volume begins with.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("oldSelf.standby || !self.standby").message(
    "spec.restore.standby can only be turned off: create another Volume for a new standby"))]
pub struct Restore {
    /// Name of the BackupTarget.
    #[schemars(length(max = 63))]
    #[x_kube(validation = rules::name_of("restore.target", "BackupTarget"))]
    pub target: String,

    /// Id of the backup, as `kubectl basalt backup list` shows it. The part before the dot alone names the
    /// newest backup of that volume. Immutable.
    #[schemars(length(max = 73))]
    #[x_kube(validation = rules::backup_or_history_id())]
    pub backup_id: String,

    /// True to keep fetching the newest backup of the same volume, and to serve no host. Setting it to false
    /// promotes the standby, permanently.
    #[serde(default)]
    pub standby: bool,
}

/// Observed state of a restore.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RestoreStatus {
    /// `Restoring`, or `Standby` and then `Promoting`; finally `Restored`.
    #[serde(default)]
    pub phase: RestorePhase,

    /// Id of the backup whose data is complete in this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_id: Option<String>,

    /// Time of that data. Absent while the data is lost and has to be fetched again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<Time>,

    /// The same time in Unix milliseconds. No older backup is fetched.
    #[serde(default)]
    pub taken_at_millis: i64,

    /// Logical time of that data. It decides which backup is older, whatever the clocks have shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<FetchedOrder>,

    /// Name of the snapshot that holds that data until the volume exists. It has no object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,

    /// Number of fetches that have begun.
    #[serde(default)]
    pub fetches: u32,

    /// Size of that data, as a quantity. A standby's volume gets this size if `spec.size` is less.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,

    /// Replica count that the backup has recorded. The volume gets it unless `spec.replicas` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<i32>,

    /// Id of the backup that is being fetched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetching: Option<String>,

    /// Progress of that fetch in percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<i32>,

    /// The present step or problem, in one word. The condition `Ready` repeats it until the volume exists.
    #[serde(default)]
    pub reason: String,

    /// The present step or problem, in a sentence.
    #[serde(default)]
    pub message: String,
}

/// Logical time of a fetched backup.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct FetchedOrder {
    /// Id of the backup.
    pub backup_id: String,

    /// Incarnation of the control plane that took its snapshot.
    pub incarnation: i64,

    /// Revision that created the snapshot.
    pub revision: i64,

    /// True if the snapshot was taken for this backup.
    pub fresh: bool,
}

/// Phase of a restore.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestorePhase {
    /// One backup is being fetched.
    #[default]
    Restoring,
    /// Each new backup is fetched.
    Standby,
    /// A standby fetches the newest backup for the last time.
    Promoting,
    /// The data is complete, and the volume is created from it.
    Restored,
}
