//! Changes that clients ask for.

use crate::command::FeatureLevel;
use crate::data::{AttachmentChange, RepairPolicy, VolumeChange, VolumeSpec};
use crate::ids::{MemberId, NodeName, ObjectUid, PoolName, RunningTime, SnapshotName, VolumeId, VolumeName};
use crate::keys::KeyChange;
use crate::nodes::{CordonRequest, Drain, NodeSpec};
use crate::placement::BalanceRequest;
use basalt_ids::KeyId;
use serde::{Deserialize, Serialize};

/// Change that a client asks for. The leader adds identifiers, times and placements
/// ([`State::compose`](crate::State::compose)).
///
/// The JSON form is part of the replicated state: its digest tells a repeated request from a reused request
/// id. Fields keep their names and their order, and a new one is left out while it has its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mutation {
    /// Creates a node or changes its specification.
    PutNode {
        /// Name of the node.
        name: NodeName,
        /// UID of the owning Kubernetes object.
        uid: Option<ObjectUid>,
        /// Specification.
        spec: NodeSpec,
    },
    /// Removes a node that holds no volume.
    DeleteNode {
        /// Name of the node.
        name: NodeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Lets the next daemon that connects under this name be the node.
    UnbindNode {
        /// Name of the node.
        name: NodeName,
    },
    /// Gives the pools of a node, with all their data, to the node that has their disks now.
    RenameNode {
        /// Former name of the machine.
        from: NodeName,
        /// Present name of the machine.
        to: NodeName,
    },
    /// Declares a node's disks lost: deletions stop waiting for it.
    AbandonNode {
        /// Name of the node.
        name: NodeName,
    },
    /// Declares the disks of one pool lost: deletions stop waiting for it.
    AbandonPool {
        /// Name of the node.
        node: NodeName,
        /// Name of the pool on it.
        pool: PoolName,
    },
    /// Creates a volume, or adopts a released one.
    CreateVolume {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object.
        uid: Option<ObjectUid>,
        /// Released or deleted volume to adopt.
        adopt: Option<VolumeId>,
        /// Specification.
        spec: VolumeSpec,
    },
    /// Changes a volume.
    UpdateVolume {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// Fields to change.
        change: VolumeChange,
    },
    /// Reverts a volume, takes a revert back, or discards the former content.
    RevertVolume {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// The request.
        request: crate::RevertRequest,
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
        record: String,
    },
    /// Deletes a volume. Its data stays in the trash for the retention time, and can be restored.
    DeleteVolume {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
        /// Retention time of the data; `None`: the cluster's.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        retention: Option<RunningTime>,
    },
    /// Releases a volume: it is not served, and its data stays.
    ReleaseVolume {
        /// Name of the volume.
        name: VolumeName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Takes a snapshot of a volume, or adopts a released one.
    CreateSnapshot {
        /// Name of the snapshot.
        name: SnapshotName,
        /// UID of the owning Kubernetes object.
        uid: Option<ObjectUid>,
        /// Name of the volume that it is of.
        volume: VolumeName,
        /// Released or deleted snapshot to adopt.
        adopt: Option<VolumeId>,
    },
    /// Makes a snapshot that its node fills from a backup.
    ImportSnapshot {
        /// Name of the snapshot.
        name: SnapshotName,
        /// UID of the owning Kubernetes object.
        uid: Option<ObjectUid>,
        /// The backup, and the volume that is to come from it.
        request: crate::ImportRequest,
    },
    /// Deletes a snapshot. Its data goes to the trash too.
    DeleteSnapshot {
        /// Name of the snapshot.
        name: SnapshotName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
    },
    /// Releases a snapshot: its name is free, and its data stays.
    ReleaseSnapshot {
        /// Name of the snapshot.
        name: SnapshotName,
        /// UID of the owning Kubernetes object; must match.
        uid: Option<ObjectUid>,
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
        /// Node of that replica; `None` leaves the choice to the leader.
        to: Option<NodeName>,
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
    /// Makes one replica authoritative after all in-sync replicas are lost. Writes that it lacks are lost,
    /// and all other replicas are rebuilt from it.
    AcceptLoss {
        /// Name of the volume.
        name: VolumeName,
        /// Node of the replica to keep.
        node: NodeName,
    },
    /// Records that a Kubernetes node is cordoned, or is not.
    SetCordon {
        /// Name of the node.
        node: NodeName,
        /// The cordon; `None` ends it.
        cordon: Option<CordonRequest>,
    },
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
    /// Starts or cancels a rebalance, or sets whether failing disks are evacuated.
    Balance(BalanceRequest),
    /// Rotates or destroys a key, or records a step of the key service.
    ChangeKey {
        /// The key.
        id: KeyId,
        /// The change.
        change: KeyChange,
    },
    /// Lets a member take part as soon as it announces itself: first as a learner, then as a voter.
    AddMember {
        /// Id that was never used before.
        id: MemberId,
        /// Address for the other members.
        peer_address: String,
        /// Address for clients and daemons.
        api_address: String,
    },
    /// Removes a member permanently.
    RemoveMember {
        /// Id of the member.
        id: MemberId,
    },
    /// Replaces one member by another, in one step of joint consensus once the new one has caught up.
    ReplaceMember {
        /// Member to remove.
        old: MemberId,
        /// Member to add; its id was never used before.
        new: MemberId,
        /// Address for the other members.
        peer_address: String,
        /// Address for clients and daemons.
        api_address: String,
    },
    /// Raises the feature level.
    SetFeatureLevel {
        /// New level.
        level: FeatureLevel,
    },
}

impl Mutation {
    /// Name of the kind, as in the stored form: a bounded word for logs, metrics and keys.
    #[must_use]
    pub const fn verb(&self) -> &'static str {
        match self {
            Self::PutNode { .. } => "put_node",
            Self::DeleteNode { .. } => "delete_node",
            Self::UnbindNode { .. } => "unbind_node",
            Self::RenameNode { .. } => "rename_node",
            Self::AbandonNode { .. } => "abandon_node",
            Self::AbandonPool { .. } => "abandon_pool",
            Self::CreateVolume { .. } => "create_volume",
            Self::UpdateVolume { .. } => "update_volume",
            Self::SetAttachments { .. } => "set_attachments",
            Self::SetClaimRecord { .. } => "set_claim_record",
            Self::RevertVolume { .. } => "revert_volume",
            Self::DeleteVolume { .. } => "delete_volume",
            Self::ReleaseVolume { .. } => "release_volume",
            Self::CreateSnapshot { .. } => "create_snapshot",
            Self::ImportSnapshot { .. } => "import_snapshot",
            Self::DeleteSnapshot { .. } => "delete_snapshot",
            Self::ReleaseSnapshot { .. } => "release_snapshot",
            Self::PurgeTrash { .. } => "purge_trash",
            Self::SetRetention { .. } => "set_retention",
            Self::SetQuotas { .. } => "set_quotas",
            Self::ScrubVolume { .. } => "scrub_volume",
            Self::MoveTarget { .. } => "move_target",
            Self::AcceptLoss { .. } => "accept_loss",
            Self::SetCordon { .. } => "set_cordon",
            Self::SetDrain { .. } => "set_drain",
            Self::SetRepairPolicy { .. } => "set_repair_policy",
            Self::Balance(_) => "balance",
            Self::ChangeKey { .. } => "change_key",
            Self::RotateLinkKeys { .. } => "rotate_link_keys",
            Self::AddMember { .. } => "add_member",
            Self::RemoveMember { .. } => "remove_member",
            Self::ReplaceMember { .. } => "replace_member",
            Self::SetFeatureLevel { .. } => "set_feature_level",
        }
    }

    /// Kubernetes object for which the change is asked; `None` outside of Kubernetes, and for changes that no
    /// object stands for.
    #[must_use]
    pub const fn owner(&self) -> Option<&ObjectUid> {
        match self {
            Self::PutNode { uid, .. }
            | Self::DeleteNode { uid, .. }
            | Self::CreateVolume { uid, .. }
            | Self::UpdateVolume { uid, .. }
            | Self::SetAttachments { uid, .. }
            | Self::SetClaimRecord { uid, .. }
            | Self::RevertVolume { uid, .. }
            | Self::DeleteVolume { uid, .. }
            | Self::ReleaseVolume { uid, .. }
            | Self::CreateSnapshot { uid, .. }
            | Self::ImportSnapshot { uid, .. }
            | Self::DeleteSnapshot { uid, .. }
            | Self::ReleaseSnapshot { uid, .. } => uid.as_ref(),
            _ => None,
        }
    }
}
