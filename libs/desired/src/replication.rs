//! Desired state and reports of replicated volumes (docs/internals/replication-protocol.md).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use basalt_ids::{Epoch, ReplicaId, SetVersion, VolumeId};
use serde::{Deserialize, Serialize};

use crate::volume::HostAccess;

/// Desired state of one replica of a volume or snapshot. All of its nodes get the same, except for `local`.
///
/// For a snapshot the in-sync replicas are its holders. While there is none, the mirror of its volume takes
/// it. Later a replica that is not in sync copies it from a holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredReplication {
    /// Replica on this node.
    pub local: ReplicaId,
    /// Replica whose node runs the mirror at the volume's epoch; `None` until all in-sync replicas exist, and
    /// for a released volume without a repair.
    pub target: Option<ReplicaId>,
    /// Version of the in-sync set.
    pub set_version: SetVersion,
    /// All replicas, ascending by id, each on another node.
    pub replicas: Vec<DesiredReplica>,
    /// Block size in bytes that hosts see; `None` until the first replicas have reported theirs. A target
    /// takes that of its replica then.
    pub block_size: Option<u32>,
    /// Size in bytes that hosts see. It follows the volume's size once all in-sync replicas have grown.
    pub served_size: u64,
    /// Secret of the links. Replicas admit no peer without it, and no API shows it.
    pub key: LinkKey,
    /// False for a key that a release before 0.3.0 may have sent in clear text. Such a key opens no link.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub authenticated: bool,
    /// Limit of this volume's rebuilds in bytes per second.
    pub rebuild_bandwidth: Option<u64>,
    /// Snapshots that the mirror is to take.
    pub snapshots_to_take: Vec<VolumeId>,
    /// Committed snapshots of the volume with their holders, the oldest first. The origin of a clone counts
    /// as its oldest.
    pub snapshots: Vec<(VolumeId, BTreeSet<ReplicaId>)>,
    /// True if every write must be durable: hosts knew the volume without a write cache, and may send no
    /// flushes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub write_through: bool,
    /// True if a pool can take the replacement of a replica whose pool is full. The mirror may then drop that
    /// replica although only one other stays in sync.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_replacement: bool,
}

/// Secret of the links between the replicas of a volume or snapshot (docs/internals/links.md).
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkKey(#[serde(with = "hex")] pub [u8; 16]);

/// Form for logs, without the key.
impl std::fmt::Debug for LinkKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LinkKey")
    }
}

/// Replica as its peers know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredReplica {
    /// Number within the volume.
    pub id: ReplicaId,
    /// Name of its node.
    pub node: String,
    /// Addresses of its node for NVMe/TCP.
    pub addresses: Vec<SocketAddr>,
    /// Addresses of its node for NVMe/RDMA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rdma_addresses: Vec<SocketAddr>,
    /// Number of its range of controller ids, below [`DesiredReplica::SLOTS`]; unique within the volume.
    pub slot: u8,
    /// Role in the mirror.
    pub role: ReplicaRole,
}

impl DesiredReplica {
    /// Number of ranges of controller ids.
    pub const SLOTS: u8 = 16;
}

/// Role of a replica in the mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// Member of the in-sync set.
    InSync,
    /// In-sync replica that the target is to drop, once all others are healthy.
    Leaving,
    /// Replica that is out of sync, and is to be rebuilt now.
    Rebuilding,
    /// Replica that is out of sync, and is unreachable or queued for a rebuild.
    OutOfSync,
}

impl ReplicaRole {
    /// True for a member of the in-sync set.
    #[must_use]
    pub fn is_member(self) -> bool {
        matches!(self, Self::InSync | Self::Leaving)
    }
}

/// Observed state of a replica. The volume's report around it is about this node's copy and path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Replica on this node.
    pub id: ReplicaId,
    /// Block size in bytes of the replica; `None` while it does not exist.
    pub block_size: Option<u32>,
    /// Epoch whose target has asked for no lease for a lease's length.
    pub silent_target: Option<Epoch>,
    /// Set in the member record, while the desired state names no target; `None` otherwise, and if the record
    /// is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<StoredSet>,
    /// NQNs of the hosts that are connected to this node's path.
    pub hosts: BTreeSet<String>,
    /// State of the mirror, if this node is the target.
    pub mirror: Option<MirrorReport>,
    /// Progress in percent, while this node copies a snapshot. May lag by a few seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_percent: Option<u8>,
    /// True if the replica has no volatile write cache.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub write_through: bool,
    /// NQNs of the hosts that are still connected and have gone silent. They are not among `hosts`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent_hosts: BTreeSet<String>,
}

impl ReplicaReport {
    /// True if the I/O of hosts may stall until the control plane answers.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        let waits =
            |mirror: &MirrorReport| mirror.request.is_some() || mirror.phase == MirrorPhase::NeedsEpoch;
        self.silent_target.is_some() || self.mirror.as_ref().is_some_and(waits)
    }
}

/// Observed state of a mirror, and its requests. They are repeated until a desired state answers them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorReport {
    /// Epoch of the mirror. Nothing in the report counts at another one.
    pub epoch: Epoch,
    /// Phase of the mirror.
    pub phase: MirrorPhase,
    /// Set version that all in-sync replicas have stored.
    pub stored_version: SetVersion,
    /// Change of the in-sync set that the mirror waits for.
    pub request: Option<SetRequest>,
    /// Progress of rebuilds in percent. May lag by a few seconds. A replica that waits for its rebuild is
    /// listed with 100 if it has missed nothing.
    pub rebuilds: BTreeMap<ReplicaId, u8>,
    /// Last failure of each replica that has no session, as a sentence.
    pub failures: BTreeMap<ReplicaId, String>,
    /// Requested snapshots that all in-sync replicas have taken, with these members.
    pub snapshots: BTreeMap<VolumeId, BTreeSet<ReplicaId>>,
    /// Unresponsive in-sync replicas that a takeover waits for without a limit: only they may still have
    /// acknowledged writes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited: BTreeSet<ReplicaId>,
}

impl MirrorReport {
    /// Report of a mirror that has not started, or has ended.
    #[must_use]
    pub fn idle(epoch: Epoch, phase: MirrorPhase) -> Self {
        Self {
            epoch,
            phase,
            stored_version: SetVersion::default(),
            request: None,
            rebuilds: BTreeMap::new(),
            failures: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            awaited: BTreeSet::new(),
        }
    }
}

/// In-sync set as a replica has stored it. A recovered control plane finds the newest set from these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSet {
    /// Epoch of the desired state. No mirror of a lower one changes the record any more.
    pub epoch: Epoch,
    /// Version of the set; the default if the replica never stored a record.
    pub version: SetVersion,
    /// Members of the set; empty without a record.
    pub members: BTreeSet<ReplicaId>,
    /// The members, and the replicas whose missed regions the record has. Any of them may be a member of a
    /// later set.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub named: BTreeSet<ReplicaId>,
    /// Access of hosts as the node knew it before the control plane was recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<HostAccess>,
}

/// Replica that a pool holds and no desired state names. A control plane that was recovered from an older
/// state does not know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedReplica {
    /// Name of its pool.
    pub pool: String,
    /// Number within the volume.
    pub id: ReplicaId,
    /// Block size in bytes that hosts see.
    pub block_size: u32,
    /// Size in bytes.
    pub size: u64,
}

/// Phase of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorPhase {
    /// Takeover: the path is not optimized yet.
    Fencing,
    /// Service to hosts; all earlier targets are fenced.
    Serving,
    /// End: the epoch was used before or is superseded, or the last in-sync replica has failed. Only a new
    /// epoch helps.
    NeedsEpoch,
}

/// Compare-and-swap of the in-sync set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRequest {
    /// Version that must be current.
    pub from: SetVersion,
    /// Members of the next version; never empty.
    pub members: BTreeSet<ReplicaId>,
}
