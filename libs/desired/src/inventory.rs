//! Inventory of a node: all that it can tell a control plane whose state is lost (docs/operate/recovery.md).

use std::collections::{BTreeMap, BTreeSet};

use basalt_ids::{
    ClusterId, Epoch, Generation, PoolId, Provenance, ReplicaId, Revision, SetVersion, VolumeId, WrappedKey,
};
use serde::{Deserialize, Serialize};

use crate::node::DesiredNode;

/// Disks of each pool, by its name.
pub type PoolDisks = BTreeMap<String, NamedDisks>;

/// Paths of the disks of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedDisks {
    /// The pool's own disks.
    pub disks: Vec<String>,
    /// Fast disks of its cache.
    pub cache: Vec<String>,
}

/// Stored desired state and pools of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Last desired state; `None` if the data directory has none.
    pub orders: Option<DesiredNode>,
    /// Content of each pool, or the reason why it cannot be read.
    pub pools: BTreeMap<String, Result<FoundPool, String>>,
}

/// Pool as its disks describe it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundPool {
    /// Cluster that it belongs to.
    pub cluster: ClusterId,
    /// Id in the superblock.
    pub id: PoolId,
    /// Highest revision that it has seen.
    pub revision: Revision,
    /// Volumes and snapshots whose metadata is intact.
    pub copies: Vec<FoundCopy>,
}

/// Copy of a volume or snapshot in a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundCopy {
    /// Volume or snapshot.
    pub id: VolumeId,
    /// Last name.
    pub name: String,
    /// Highest generation that it has seen.
    pub generation: Generation,
    /// Highest epoch that it has seen.
    pub epoch: Epoch,
    /// Size in bytes.
    pub size: u64,
    /// Logical block size of the pool's volume in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_size: Option<u32>,
    /// Kind of the copy.
    pub kind: FoundKind,
    /// True if it is in the trash.
    pub deleted: bool,
    /// True if its data has checksums.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
    /// State of a replica of a volume.
    pub replica: Option<FoundReplica>,
    /// Key of encrypted data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<WrappedKey>,
    /// Facts that the control plane has stored with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Provenance>,
}

/// Kind of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FoundKind {
    /// Thick volume.
    Thick,
    /// Thin volume.
    Thin,
    /// Snapshot that was taken here, of this volume.
    SnapshotOf(VolumeId),
    /// Committed snapshot that was copied from another node.
    CopiedSnapshot,
}

/// Replica with the set of its member record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundReplica {
    /// Number within the volume.
    pub id: ReplicaId,
    /// Block size in bytes that hosts see.
    pub block_size: u32,
    /// True if the record is lost.
    pub damaged: bool,
    /// Version of the set; 0 without a record.
    pub version: SetVersion,
    /// In-sync set; empty without a record.
    pub members: BTreeSet<ReplicaId>,
}
