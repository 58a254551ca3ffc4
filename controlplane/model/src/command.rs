//! Commands: the only way to change a state. They are versioned and complete: nothing is decided when they
//! are applied.

mod groups;
mod levels;
mod member;

use crate::data::{
    AttachmentChange, KeepReservation, LinkKey, RepairPolicy, RevertRequest, Volume, VolumeIdentity,
    VolumeObserved, VolumeSpec,
};
use crate::ids::{
    BootId, Bytes, ClusterId, Incarnation, InstanceId, MemberId, NodeName, ObjectUid, PoolName, RequestId,
    Revision, RunningTime, SnapshotName, Timestamp, VolumeId, VolumeName,
};
use crate::keys::KeyChange;
use crate::nodes::{
    CordonRequest, CordonReview, Drain, DrainPolicy, Liveness, NodeObserved, NodeSpec, Placement,
};
use crate::old_levels;
use crate::placement::BalanceRequest;
use crate::scheduler::{Actions, Decision};
use crate::trash::TrashObserved;
use basalt_desired::SpaceReport;
use basalt_ids::KeyId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use self::levels::FeatureLevel;
pub use self::member::Member;
pub use crate::data::VolumeChange;

/// Entry of the replicated log: one change to the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The version of this envelope.
    pub version: u16,
    /// The feature level that the body needs; refused below it.
    pub level: FeatureLevel,
    /// Key under which a client sent it; `None` for the leader's own commands.
    pub request: Option<RequestKey>,
    /// The leader's wall clock when it was proposed. For display only.
    pub issued_at: Timestamp,
    /// The change.
    pub body: Body,
}

impl Command {
    /// The version of the envelope that this program writes.
    pub const VERSION: u16 = 1;

    /// A command of the current version.
    pub fn new(issued_at: Timestamp, request: Option<RequestKey>, body: Body) -> Self {
        Self { version: Self::VERSION, level: body.level(), request, issued_at, body }
    }
}

/// The key of an idempotent request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKey {
    /// The key that the client chose.
    pub id: RequestId,
    /// Checksum of the mutation, without the leader's decisions; tells a retry from a reused key.
    pub digest: u64,
}

/// Kinds of change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "a command lives until it is encoded or applied")]
pub enum Body {
    /// Gives the cluster its identity. The first command of every cluster.
    Bootstrap {
        /// The new cluster's id.
        cluster: ClusterId,
    },
    /// Creates a node or changes its specification.
    PutNode {
        /// Name.
        name: NodeName,
        /// UID of the owning Kubernetes object; must match once set.
        uid: Option<ObjectUid>,
        /// Specification.
        spec: NodeSpec,
    },
    /// Removes a node that holds no volume.
    DeleteNode {
        /// Name.
        name: NodeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Lets the next daemon that connects under this name be the node.
    UnbindNode {
        /// The node.
        name: NodeName,
    },
    /// Gives the pools of a node, with all their data, to the node that has their disks now.
    RenameNode {
        /// The node under the machine's former name.
        from: NodeName,
        /// The node under its present name.
        to: NodeName,
    },
    /// Declares a node's disks lost: deletions stop waiting for it.
    AbandonNode {
        /// The node.
        name: NodeName,
    },
    /// Declares the disks of one pool lost: deletions stop waiting for it.
    AbandonPool {
        /// The node.
        node: NodeName,
        /// The pool on it.
        pool: PoolName,
    },
    /// Creates a volume, or adopts a released one.
    CreateVolume(CreateVolume),
    /// Reverts a volume, takes a revert back, or discards the former content.
    RevertVolume(crate::RevertVolume),
    /// Changes a volume.
    UpdateVolume {
        /// Name.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// The change.
        change: VolumeChange,
    },
    /// Replaces the attachments of a volume.
    SetAttachments {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// The change.
        change: AttachmentChange,
    },
    /// Replaces the record of a volume's PersistentVolume and claim.
    SetClaimRecord {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// The record.
        record: crate::RecordedClaim,
    },
    /// Puts a volume into the trash, or has its node delete the data at once where there is nothing to keep.
    DeleteVolume {
        /// Name.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// Retention time of its data; `None`: the cluster's.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        retention: Option<RunningTime>,
    },
    /// Releases a volume: it is not served, and its data stays.
    ReleaseVolume {
        /// Name.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Takes a snapshot of a volume, or adopts a released one.
    CreateSnapshot(CreateSnapshot),
    /// Makes a snapshot that its node fills from a backup.
    ImportSnapshot(crate::ImportSnapshot),
    /// Puts a snapshot into the trash, or has its node delete it at once where there is nothing to keep.
    DeleteSnapshot {
        /// Name.
        name: SnapshotName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Releases a snapshot: its name is free, and its data stays.
    ReleaseSnapshot {
        /// Name.
        name: SnapshotName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Lets the snapshot of a complete backup be deleted when its space is needed.
    MarkExpendable {
        /// The snapshot.
        id: VolumeId,
    },
    /// Confirms that a node has carried out the tombstone of a volume or snapshot.
    ConfirmVolumeDeleted {
        /// The node.
        node: NodeName,
        /// The volume or snapshot.
        volume: VolumeId,
        /// The generation of the tombstone that the node acted on.
        generation: u64,
    },
    /// Advances the trash's clock, and purges expired entries.
    CountTime {
        /// Running time that the leader has counted.
        elapsed: RunningTime,
        /// Revision at which it began to count: later deletions do not age by this time.
        since: Revision,
    },
    /// Purges data in the trash.
    PurgeTrash {
        /// Volume or snapshot; `None`: all of them.
        id: Option<VolumeId>,
    },
    /// Sets the retention time for later deletions.
    SetRetention {
        /// Time; 0: data is deleted at once.
        retention: RunningTime,
    },
    /// Replaces the quotas of all namespaces.
    SetQuotas {
        /// The quotas.
        quotas: crate::Quotas,
    },
    /// Hands the target of a volume over to another in-sync replica.
    MoveTarget {
        /// Name of the volume.
        name: VolumeName,
        /// Node of that replica.
        to: NodeName,
    },
    /// Makes one replica authoritative after all in-sync replicas are lost. Writes that it lacks are lost,
    /// and all other replicas are rebuilt from it.
    AcceptLoss {
        /// Name of the volume.
        name: VolumeName,
        /// Node of the replica to keep.
        node: NodeName,
        /// Ids under which the other replicas go to the trash; an old entry has none.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        trash_ids: Vec<VolumeId>,
    },
    /// Records that a Kubernetes node is cordoned, or is not.
    SetCordon {
        /// Name of the node.
        node: NodeName,
        /// The cordon; `None` ends it.
        cordon: Option<CordonRequest>,
    },
    /// Carries out the leader's verdicts on cordons. Outdated ones are skipped.
    ReviewCordons(CordonReview),
    /// Begins or ends a drain of a node.
    SetDrain {
        /// Name of the node.
        node: NodeName,
        /// Work that is to move.
        drain: Drain,
        /// True to begin, false to end. Nothing moves back.
        active: bool,
    },
    /// Sets the cluster's rules for replacements and rebuilds.
    SetRepairPolicy {
        /// The rules.
        policy: RepairPolicy,
    },
    /// Carries out a batch of the scheduler's decisions. Outdated ones are skipped.
    Schedule(Vec<Decision>),
    /// Carries out the actions of a survey of the scheduler. Outdated ones are skipped.
    Survey(Actions),
    /// Starts or cancels a rebalance, or sets whether failing disks are evacuated.
    Balance(BalanceRequest),
    /// Rotates or destroys a key, or records a step of the key service.
    ChangeKey {
        /// The key.
        id: KeyId,
        /// The change.
        change: KeyChange,
    },
    /// Asks for a scrub of a volume and its snapshots.
    ScrubVolume {
        /// Name of the volume.
        name: VolumeName,
    },
    /// Has the link keys of a volume and its snapshots replaced.
    RotateLinkKeys {
        /// Name of the volume; `None`: all volumes and snapshots.
        name: Option<VolumeName>,
    },
    /// Makes the first daemon that connected under a name the node's.
    BindNodeInstance {
        /// The node.
        node: NodeName,
        /// The daemon.
        instance: InstanceId,
    },
    /// Records the report of a node, reduced to what has changed.
    ReportNode(ReportNode),
    /// Records a change to the reservation of a volume.
    KeepReservation(KeepReservation),
    /// Records that a node's daemon is connected, or is lost.
    SetNodeLiveness {
        /// The node.
        node: NodeName,
        /// New liveness.
        liveness: Liveness,
    },
    /// Records a member's addresses and the feature level that it supports.
    PutMember(Member),
    /// Removes a member from the group; its id is never used again.
    RemoveMember {
        /// The member.
        id: MemberId,
    },
    /// Raises the feature level.
    SetFeatureLevel {
        /// The new level.
        level: FeatureLevel,
    },
    /// Starts an incarnation after a majority was lost: all epochs of earlier ones are fenced.
    StartIncarnation {
        /// The new incarnation; higher than all before.
        incarnation: Incarnation,
    },
}

impl Body {
    /// Level that the envelope names. A command that release 0.3.0 understands names the first level, so that
    /// it can also raise an older state to the floor.
    pub(crate) fn level(&self) -> FeatureLevel {
        match self {
            _ if let Some(level) = self.replica_policy().and_then(crate::ReplicaPolicy::level) => level,
            Body::CreateVolume(create) if create.spec.replicas_rise => FeatureLevel::DEFAULT_REPLICAS,
            Body::CreateVolume(create) => FeatureLevel(create.spec.settings.level()),
            Body::UpdateVolume { change, .. } => FeatureLevel(change.settings.level()),
            Body::SetAttachments { change, .. } if change.has_chap() => FeatureLevel::PROTECTED_PODS,
            Body::SetCordon { cordon: Some(cordon), .. } if cordon.policy == DrainPolicy::AcceptOutage => {
                FeatureLevel::DEFAULT_REPLICAS
            }
            Body::SetQuotas { .. } => FeatureLevel::QUOTAS,
            Body::RenameNode { .. } => FeatureLevel::RENAME,
            Body::PutNode { spec, .. } => spec.level(),
            _ => old_levels::FIRST,
        }
    }
}

/// A new snapshot, with everything decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateSnapshot {
    /// Name.
    pub name: SnapshotName,
    /// UID of the owning Kubernetes object.
    pub uid: Option<ObjectUid>,
    /// Permanent id.
    pub id: VolumeId,
    /// True to adopt the released snapshot with this `id` instead of taking one.
    pub adopt: bool,
    /// The volume that it is of.
    pub volume: VolumeName,
    /// Identity in its pool.
    pub identity: VolumeIdentity,
}

/// A new volume, with everything decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateVolume {
    /// Name.
    pub name: VolumeName,
    /// UID of the owning Kubernetes object.
    pub uid: Option<ObjectUid>,
    /// Permanent id.
    pub id: VolumeId,
    /// True to adopt the released volume with this `id` instead of creating one.
    pub adopt: bool,
    /// Specification.
    pub spec: VolumeSpec,
    /// Size for hosts.
    pub size: Bytes,
    /// Identity that hosts see.
    pub identity: VolumeIdentity,
    /// Node and pool for its data.
    pub placement: Placement,
    /// Snapshot that it is restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<VolumeId>,
    /// First replicas; `None` for an unreplicated volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<CreateMirror>,
}

/// First replicas of a new volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateMirror {
    /// Host identifier of its links.
    pub key: LinkKey,
    /// Pools beside that of the first target, each on another node.
    pub standbys: Vec<Placement>,
    /// Block size in bytes that hosts see; `None`: that of its snapshot, or the smallest of the first
    /// members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_size: Option<u32>,
}

/// Report of a daemon about its node, reduced to what has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportNode {
    /// The node.
    pub node: NodeName,
    /// The reporting daemon; must be the one that the node is bound to.
    pub instance: InstanceId,
    /// Boot id of the machine.
    pub boot: BootId,
    /// The node and its pools; `None` when nothing changed.
    pub observed: Option<NodeObserved>,
    /// The volumes and snapshots that changed. Unlisted ones are unchanged.
    pub volumes: BTreeMap<VolumeId, VolumeObserved>,
    /// The trash that changed, likewise.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub trash: BTreeMap<VolumeId, TrashObserved>,
    /// The measurements of space that changed, likewise.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub space: BTreeMap<VolumeId, SpaceReport>,
    /// The copies from which the state has something to learn.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub newer: BTreeMap<VolumeId, basalt_desired::NewerCopy>,
}

/// Effect of an accepted command, for the client that asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Receipt {
    /// Effect without an object of its own.
    Done,
    /// The volume that was created, adopted or changed.
    Volume {
        /// Id.
        id: VolumeId,
    },
    /// The snapshot that was created, adopted or changed.
    Snapshot {
        /// Id.
        id: VolumeId,
    },
}

impl Receipt {
    /// The receipt for a volume.
    pub fn of(volume: &Volume) -> Self {
        Receipt::Volume { id: volume.id }
    }
}

/// A [`RevertRequest`] with everything decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevertVolume {
    /// Name of the volume.
    pub name: VolumeName,
    /// UID of the owning Kubernetes object; must match.
    pub uid: Option<ObjectUid>,
    /// The request.
    pub request: RevertRequest,
    /// Creation or adoption of the incoming volume under a temporary name; `None` for a discard.
    pub incoming: Option<Box<CreateVolume>>,
}
