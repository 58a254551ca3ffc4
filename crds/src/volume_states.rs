//! Parts of the status of a `Volume`: its paths, replicas and phase.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Network path to a volume.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PathStatus {
    /// Name of the `StorageNode` that serves the path.
    pub node: String,
    /// IP address that hosts connect to.
    pub address: String,
    /// Port that hosts connect to.
    pub port: i32,
    /// ANA state that the target reports for this path.
    pub ana_state: AnaState,
}

/// Asymmetric namespace access state (NVMe Base 2.1, section 8.1.1).
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnaState {
    /// The path to use.
    #[serde(rename = "optimized")]
    Optimized,
    /// A path that works, and is not preferred.
    #[serde(rename = "non-optimized")]
    NonOptimized,
    /// A standby path, which takes no I/O.
    #[serde(rename = "inaccessible")]
    Inaccessible,
    /// A path that is changing.
    #[serde(rename = "change")]
    Change,
}

/// Observed state of one replica.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    /// The `StorageNode` that holds it.
    pub node: String,
    /// The pool that holds it.
    pub pool: String,
    /// State of the replica as its node reports it.
    pub state: ReplicaState,
    /// Progress of its rebuild in percent. May lag by a few seconds, or longer with more than 128 volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild_percent: Option<i32>,
    /// Problem of the replica, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// State of a replica.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// The replica is being created.
    Creating,
    /// The replica is online and in sync.
    Online,
    /// The replica is being brought in sync.
    Rebuilding,
    /// The replica lacks writes, and waits for its rebuild.
    OutOfSync,
    /// The replica is in sync, and is to be removed.
    Leaving,
    /// The node or its pool cannot be reached.
    Unknown,
    /// The replica has failed: see `message`.
    Faulted,
}

/// Phase of a volume.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumePhase {
    /// Not accepted by the control plane yet.
    Pending,
    /// Accepted; its nodes are creating it.
    Creating,
    /// Hosts can read and write, and every replica is in sync.
    Online,
    /// Hosts can read and write, but a replica is missing.
    Degraded,
    /// No in-sync replica can be reached now. No data is known to be lost.
    Unavailable,
    /// Data is lost.
    Faulted,
    /// Being deleted.
    Deleting,
}

impl VolumePhase {
    /// Returns the value as it is written in the object.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Creating => "Creating",
            Self::Online => "Online",
            Self::Degraded => "Degraded",
            Self::Unavailable => "Unavailable",
            Self::Faulted => "Faulted",
            Self::Deleting => "Deleting",
        }
    }
}
