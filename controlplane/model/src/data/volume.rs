//! Volumes: specification, identity and last report.

use super::{Attachments, Integrity, RecordedClaim, Replication, Reverts, SharedReport, VolumeSpec};
use crate::ids::{Bytes, Epoch, HostNqn, NodeName, ObjectUid, Revision, Timestamp, VolumeId, VolumeName};
use crate::nodes::{CommittedSpace, Demand, Placement, Problem, ProblemReason, SocketObserved, Tombstone};
use basalt_desired::{IntegrityReport, Reason};
use basalt_ids::KeyId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use uuid::Uuid;

/// A volume that a user asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Permanent id.
    pub id: VolumeId,
    /// Present name.
    pub name: VolumeName,
    /// UID of the owning Kubernetes object, if there is one.
    pub uid: Option<ObjectUid>,
    /// Specification.
    pub spec: VolumeSpec,
    /// The size that hosts see: the size asked for, rounded up to [`Volume::SIZE_UNIT`].
    pub size: Bytes,
    /// Space reserved in its pool: the whole size for a thick volume, 0 for a thin one.
    pub footprint: Bytes,
    /// Identity that hosts see.
    pub identity: VolumeIdentity,
    /// Node and pool of its data. With replicas: those of its target, or of a member while it has none.
    pub placement: Placement,
    /// Replicas; `None` for a volume that never had more than one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// Reason why the node that serves it does not suit its spread group or its pinned node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_problem: Option<Problem>,
    /// Snapshot that it was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<VolumeId>,
    /// Key of its family, if it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyId>,
    /// Epoch of its target.
    pub epoch: Epoch,
    /// Counter of changes to its desired state.
    pub generation: u64,
    /// Lifecycle: active, released or being deleted.
    pub lifecycle: Lifecycle,
    /// Derived state; see [`VolumeState`].
    pub state: VolumeState,
    /// Last report of its node; `None` until the first one. With replicas: that of its target, with the paths
    /// of all.
    pub observed: Option<VolumeObserved>,
    /// True once the node reported that the data exists. From then on it is never created again.
    pub provisioned: bool,
    /// Kubernetes nodes that have access, beside the allowed hosts.
    #[serde(default, skip_serializing_if = "Attachments::is_unused")]
    pub attachments: Attachments,
    /// Sockets for virtual machines in the desired state, by node. Derived from the attachments and the
    /// reports of these nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sockets: BTreeMap<NodeName, SocketObserved>,
    /// True while the volume is safe to format: created empty, and never adopted, opened to allowed hosts or
    /// initialized.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blank: bool,
    /// The operator's record of the volume's object, PersistentVolume and claim, from which they can be
    /// created again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim_record: Option<RecordedClaim>,
    /// Record of its reverts; `None` before the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reverts: Option<Reverts>,
    /// Revision of the last request for a scrub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_request: Option<u64>,
    /// Derived integrity of the volume and its snapshots; `None` without checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<Integrity>,
    /// Time at which it was asked for.
    pub created_at: Timestamp,
    /// The revision that created it.
    pub created: Revision,
    /// The revision that changed it last.
    pub modified: Revision,
}

impl Volume {
    /// Unit of sizes.
    pub const SIZE_UNIT: Bytes = Bytes(1 << 20);
    /// Maximum length of [`Volume::claim_record`].
    pub const CLAIM_RECORD_BYTES_MAX: usize = 4096;

    /// Number of hosts that are allowed by their name or by a Secret.
    pub fn named_hosts(&self) -> usize {
        let secrets = self.attachments.secrets.values().map(|secret| secret.host.as_str());
        BTreeSet::from_iter(self.spec.allowed_hosts.0.iter().map(|host| host.as_str()).chain(secrets)).len()
    }

    /// Returns the unapplied change: the reason why its node serves the volume without its full desired
    /// state.
    pub fn shortfall(&self) -> Option<&Problem> {
        self.observed.as_ref()?.shortfall.as_ref()
    }

    /// Returns the problem of a served volume whose first writes are refused, as the pool of a member is
    /// full.
    pub fn out_of_space(&self) -> Option<&Problem> {
        let is_full = |problem: &&Problem| problem.reason == Reason::OutOfSpace;
        self.shortfall().filter(is_full).filter(|_| self.state.is_served())
    }

    /// Space demand of each replica. A snapshot of a thin volume has none.
    pub(crate) fn demand(&self) -> Demand {
        Demand { size: self.size, thin: self.spec.thin, checksums: self.spec.has_checksums() }
    }

    /// Returns the claim on the pool of `placement`.
    pub fn claim(&self) -> CommittedSpace {
        self.claim_on(&self.placement.node)
    }

    /// Returns the claim of the replica on this node. Sizes are multiples of every extent size, so all
    /// replicas have the same footprint.
    pub fn claim_on(&self, node: &NodeName) -> CommittedSpace {
        let replicas = self.replicas();
        let replica = replicas.on(node).unwrap_or(replicas.main());
        let guaranteed = self.footprint;
        let promised = if self.spec.thin { self.size } else { Bytes(0) };
        let held = if replica.provisioned { guaranteed } else { guaranteed.min(replica.mapped()) };
        let checksummed = (self.spec.has_checksums() || replica.integrity().is_some()).into();
        CommittedSpace { guaranteed, promised, held, checksummed, replicas: 1 }
    }
}

/// Handling of the data when a volume is deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReclaimPolicy {
    /// Data is deleted too.
    #[default]
    Delete,
    /// Data is released and can be adopted by a new volume.
    Retain,
}

/// The hosts that may connect to a volume. Empty means none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AllowedHosts(pub BTreeSet<HostNqn>);

impl AllowedHosts {
    /// Maximum number of entries that a volume may have.
    pub const MAX: usize = 256;

    /// Returns true if every host may connect (`*` is listed).
    pub fn any(&self) -> bool {
        self.0.iter().any(|host| host.as_str() == "*")
    }

    /// Returns true if this host may connect.
    pub fn allows(&self, host: &HostNqn) -> bool {
        self.any() || self.0.contains(host)
    }
}

/// Identity of a volume for hosts. Never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeIdentity {
    /// The subsystem's NVMe qualified name.
    pub nqn: String,
    /// The namespace id; always 1.
    pub nsid: u32,
    /// The namespace's UUID.
    pub uuid: Uuid,
    /// The namespace's globally unique identifier: the bytes of the UUID.
    pub nguid: [u8; 16],
    /// The serial number of the subsystem: 20 ASCII characters.
    pub serial: String,
}

impl VolumeIdentity {
    /// The identity that follows from a volume's id. The NQN is the UUID form of NVMe base specification 2.0,
    /// section 4.5, with a prefix of our own so that it is recognised.
    pub fn of(id: VolumeId) -> Self {
        let hex = id.0.simple().to_string();
        Self {
            nqn: format!("nqn.2026-01.storage.basalt:volume:{}", id.0),
            nsid: 1,
            uuid: id.0,
            nguid: *id.0.as_bytes(),
            serial: format!("BSLT{}", &hex[..16]).to_ascii_uppercase(),
        }
    }
}

/// Lifecycle of a volume: active, released or being deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Lifecycle {
    /// Served to hosts.
    Active,
    /// Released: the data stays, is not served, and can be adopted.
    Released,
    /// Being deleted on its node.
    Deleting(Tombstone),
}

/// State that follows from everything that is known about a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// Volume that its node has not reported yet.
    Creating,
    /// Served.
    Online,
    /// Served, with fewer replicas in sync than are asked for. Never the state of a snapshot.
    Degraded {
        /// Kind of problem, for programs.
        reason: ProblemReason,
        /// Human-readable message.
        message: String,
    },
    /// Volume whose node is not connected or does not serve it at the moment; the data is believed to be
    /// there.
    Unavailable {
        /// Kind of problem, for programs.
        reason: ProblemReason,
        /// Human-readable message.
        message: String,
    },
    /// Volume whose data is lost, as its node says.
    Faulted {
        /// Kind of problem, for programs.
        reason: ProblemReason,
        /// Human-readable message.
        message: String,
    },
    /// Released.
    Released,
    /// Being deleted.
    Deleting,
}

/// Last report about a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeObserved {
    /// Health.
    pub health: VolumeHealth,
    /// The size that is served.
    pub size: Bytes,
    /// The generation that the node has put into effect.
    pub generation: u64,
    /// Space on the disks of its pool, shared or not; `None` from a daemon that does not say. May lag by a
    /// few seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocated: Option<Bytes>,
    /// Unapplied change: the reason why the volume is served without its full desired state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<Problem>,
    /// NQN of the host that was refused last because it is not among the allowed ones. May lag by a few
    /// seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_host: Option<String>,
    /// Revision of the attachments that is in effect: it is durable, all other hosts are cut off, and their
    /// I/O has drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached_revision: Option<Revision>,
    /// Paths of NVMe/TCP.
    pub paths: Vec<PathObserved>,
    /// Paths of NVMe/RDMA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rdma_paths: Vec<PathObserved>,
    /// Paths of iSCSI.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<PathObserved>,
    /// State of the replica, in the report of a node about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<SharedReport>,
    /// Integrity of the copy, if it has checksums. Progress is stored in coarse steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<IntegrityReport>,
}

impl VolumeObserved {
    /// The health of data that comes back from the trash.
    pub(crate) fn returning() -> VolumeHealth {
        VolumeHealth::Unavailable {
            reason: ProblemReason::Returning,
            message: "it comes back from the trash; its node has not taken it up yet".to_owned(),
        }
    }

    /// Returns true if it comes back from the trash and its node has not reported it since.
    pub fn is_returning(&self) -> bool {
        matches!(&self.health, VolumeHealth::Unavailable { reason: ProblemReason::Returning, .. })
    }

    /// Returns true if its pool is open, and does not have it.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(&self.health, VolumeHealth::Faulted { reason, .. } if *reason == Reason::VolumeMissing)
    }

    /// Returns true if its data was purged before it could be brought back.
    pub fn is_purged(&self) -> bool {
        matches!(&self.health, VolumeHealth::Faulted { reason: ProblemReason::Purged, .. })
    }

    /// Filters a report about data that comes back from the trash; `None` leaves what is known.
    ///
    /// * Data that is missing was purged. That stays known when the daemon restarts and has yet to look for
    ///   the data.
    /// * A volume that is online at an earlier generation was reported before its deletion, unless the node
    ///   says that it cannot put the present one into effect. The leader proposes such a report only if it is
    ///   about the node's current desired state.
    pub(crate) fn after(self, known: Option<&Self>) -> Option<Self> {
        let Some(known) = known.filter(|known| known.is_returning() || known.is_purged()) else {
            return Some(self);
        };
        match &self.health {
            VolumeHealth::Faulted { reason, .. } if *reason == Reason::VolumeMissing => {
                let message = "its pool needed the space and purged it before it could be brought back: its data is gone; delete \
                               this object";
                let health =
                    VolumeHealth::Faulted { reason: ProblemReason::Purged, message: message.to_owned() };
                Some(Self { health, ..self })
            }
            VolumeHealth::Creating | VolumeHealth::Unavailable { .. } if known.is_purged() => None,
            VolumeHealth::Online if self.generation <= known.generation && self.shortfall.is_none() => None,
            _ => Some(self),
        }
    }
}

/// The health of a volume on its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeHealth {
    /// Being created; the data is not complete.
    Creating,
    /// Served.
    Online,
    /// Data that is there, or may be, and is not served.
    Unavailable {
        /// Kind of problem, for programs.
        reason: ProblemReason,
        /// Human-readable message.
        message: String,
    },
    /// Lost data.
    Faulted {
        /// Kind of problem, for programs.
        reason: ProblemReason,
        /// Human-readable message.
        message: String,
    },
}

impl VolumeHealth {
    /// Returns true if the data is in service, or is only released.
    pub(crate) fn is_sound(&self) -> bool {
        match self {
            Self::Online => true,
            Self::Unavailable { reason, .. } => *reason == Reason::NotServed,
            Self::Creating | Self::Faulted { .. } => false,
        }
    }

    /// Returns true if the data is sound, and only the key is missing.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self, Self::Unavailable { reason, .. } if *reason == Reason::Locked)
    }

    /// True if the node has found the data newer than its desired state.
    pub(crate) fn is_refusal(&self) -> bool {
        let (Self::Unavailable { reason, .. } | Self::Faulted { reason, .. }) = self else { return false };
        reason.is_among(&[Reason::RevertUnknown, Reason::VolumeConflict])
    }

    /// Health of data whose node is not connected.
    pub(crate) fn not_connected(node: &NodeName) -> Self {
        let message = format!("node {node} is not connected to the control plane");
        Self::Unavailable { reason: ProblemReason::NodeNotConnected, message }
    }
}

impl From<VolumeHealth> for VolumeState {
    fn from(health: VolumeHealth) -> Self {
        match health {
            VolumeHealth::Creating => Self::Creating,
            VolumeHealth::Online => Self::Online,
            VolumeHealth::Unavailable { reason, message } => Self::Unavailable { reason, message },
            VolumeHealth::Faulted { reason, message } => Self::Faulted { reason, message },
        }
    }
}

/// Path to a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathObserved {
    /// The node that serves it.
    pub node: NodeName,
    /// The address that hosts connect to.
    pub address: SocketAddr,
    /// The path's ANA state.
    pub ana: AnaState,
}

/// Asymmetric namespace access state (NVMe base specification 2.0, section 8.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AnaState {
    /// Path to use.
    Optimized,
    /// Path to use when there is no better one.
    NonOptimized,
    /// Path that is out of use now.
    Inaccessible,
}
