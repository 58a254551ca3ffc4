//! Refusals of commands. A refused command changed nothing.

mod words;

use crate::command::FeatureLevel;
use crate::data::{AttachmentRefusal, ReplicaRefusal};
use crate::ids::{
    Bytes, ClusterId, DiskPath, InstanceId, MemberId, NodeName, PoolName, SnapshotName, VolumeId, VolumeName,
};
use crate::nodes::NoFit;
use crate::refusal_kind::RefusalKind;
use crate::trash::TrashRefusal;
use serde::{Deserialize, Serialize};

pub use words::{Field, Limited, Rule};

/// Reason why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The cluster has an identity already.
    #[error("the cluster was bootstrapped before, as {cluster}")]
    AlreadyBootstrapped {
        /// Permanent id.
        cluster: ClusterId,
    },
    /// The cluster has no identity yet.
    #[error("the cluster is not bootstrapped; start its first member with --bootstrap")]
    NotBootstrapped,
    /// The command needs a higher feature level.
    #[error(
        "this needs feature level {needed}, the cluster is at {level}: upgrade all members and daemons, then run kubectl basalt \
         members raise-level {needed}"
    )]
    FeatureLevel {
        /// Level that the command needs.
        needed: FeatureLevel,
        /// Level of the cluster.
        level: FeatureLevel,
    },
    /// A member does not support the feature level.
    #[error(
        "member {member} supports feature level {supported}, not {needed}; upgrade it first, or remove it if it is gone permanently"
    )]
    MemberTooOld {
        /// The member.
        member: MemberId,
        /// Level that it supports.
        supported: FeatureLevel,
        /// Level that was asked for.
        needed: FeatureLevel,
    },
    /// The feature level never goes down.
    #[error("the feature level is {level} already and never goes down")]
    LevelNotHigher {
        /// Level of the cluster.
        level: FeatureLevel,
    },
    /// The request id was used for something else.
    #[error("this request id was used for another request; use a new one")]
    RequestIdReused,
    /// Unknown node.
    #[error("there is no node {node}")]
    NoSuchNode {
        /// Name.
        node: NodeName,
    },
    /// The node has no such pool.
    #[error("node {node} has no pool {pool}")]
    NoSuchPool {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
    },
    /// Unknown volume.
    #[error("there is no volume {volume}")]
    NoSuchVolume {
        /// Name.
        volume: VolumeName,
    },
    /// Unknown snapshot.
    #[error("there is no snapshot {snapshot}")]
    NoSuchSnapshot {
        /// Name.
        snapshot: SnapshotName,
    },
    /// The snapshot to restore is gone by now.
    #[error("there is no snapshot with id {id} to restore")]
    NothingToRestore {
        /// The id.
        id: VolumeId,
    },
    /// Unknown id of a volume or snapshot to adopt.
    #[error("there is no released volume or snapshot with id {id} to adopt")]
    NothingToAdopt {
        /// The id.
        id: VolumeId,
    },
    /// Volume or snapshot to adopt that belongs to another object.
    #[error("{id} is {present}, which is in use: delete that object first, with spec.reclaimPolicy Retain")]
    NotPutAside {
        /// The id.
        id: VolumeId,
        /// UID of the owning Kubernetes object.
        present: String,
    },
    /// Volume to adopt that differs from the specification.
    #[error("volume {id} is adopted as it is: {field} must be {is}")]
    AdoptedAsItIs {
        /// The id.
        id: VolumeId,
        /// The field, as in the custom resource.
        field: Field,
        /// Value that it must have.
        is: String,
    },
    /// Refusal about trash.
    #[error(transparent)]
    Trash(TrashRefusal),
    /// Refusal because of attachments.
    #[error(transparent)]
    Attachment(#[from] AttachmentRefusal),
    /// Refusal about replicas.
    #[error(transparent)]
    Replica(#[from] ReplicaRefusal),
    /// Refusal about a rebalance.
    #[error(transparent)]
    Balance(#[from] crate::BalanceRefusal),
    /// Refusal about a key.
    #[error(transparent)]
    Key(#[from] crate::KeyRefusal),
    /// Refusal to rename a node.
    #[error(transparent)]
    Rename(#[from] crate::RenameRefusal),
    /// Refusal because of a quota.
    #[error(transparent)]
    Quota(#[from] crate::QuotaRefusal),
    /// Refusal about a revert.
    #[error(transparent)]
    Revert(#[from] crate::RevertRefusal),
    /// Refusal about an import.
    #[error(transparent)]
    Import(#[from] crate::ImportRefusal),
    /// Refusal about a cache.
    #[error(transparent)]
    Cache(#[from] crate::CacheRefusal),
    /// Unknown member.
    #[error("there is no member {member}")]
    NoSuchMember {
        /// The member.
        member: MemberId,
    },
    /// A member id is used once.
    #[error("member id {member} belonged to a member that was removed; use a new id and an empty disk")]
    MemberRetired {
        /// The member.
        member: MemberId,
    },
    /// A member is bound to its first disk.
    #[error("member {member} is bound to another disk; an empty disk joins under a new id")]
    MemberDisk {
        /// The member.
        member: MemberId,
    },
    /// A member that takes part says itself where it is reached.
    #[error("member {member} is already in the group; a new member needs an id that was never used")]
    MemberExists {
        /// The member.
        member: MemberId,
    },
    /// An address belongs to one member.
    #[error("{address} is an address of member {member}; a new member needs addresses of its own")]
    AddressTaken {
        /// The address.
        address: String,
        /// The member that has it.
        member: MemberId,
    },
    /// The group needs a member.
    #[error("member {member} is the last one; add another one first")]
    LastMember {
        /// The member.
        member: MemberId,
    },
    /// Another object owns the name.
    #[error(
        "the name {name} is taken by an object with another UID; delete that one first or use another name"
    )]
    NameTaken {
        /// The name.
        name: String,
    },
    /// The volume exists with other properties.
    #[error("volume {volume} exists with another specification")]
    Different {
        /// Name.
        volume: VolumeName,
    },
    /// The id is in use.
    #[error("volume id {id} is in use")]
    VolumeIdTaken {
        /// The id.
        id: VolumeId,
    },
    /// The node holds volumes.
    #[error(
        "node {node} holds {volumes} volumes and snapshots; delete them first. A deleted one counts until the node has reported its \
         deletion. If its disks are permanently lost: kubectl basalt abandon-node {node} --disks-are-lost"
    )]
    NodeHoldsVolumes {
        /// The node.
        node: NodeName,
        /// Number of them.
        volumes: u64,
    },
    /// The node's daemon is connected, so its disks are not gone.
    #[error("the daemon of node {node} is connected, so its disks are not lost; stop it first")]
    NodeConnected {
        /// The node.
        node: NodeName,
    },
    /// The pool is in service, so its disks are not gone.
    #[error(
        "node {node} reported pool {pool} to be online, so its disks are not lost: if the whole node is lost, abandon the node"
    )]
    PoolOnline {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
    },
    /// The pool holds volumes, so that it cannot go from the node's specification.
    #[error(
        "pool {pool} of node {node} holds {volumes} volumes and snapshots; delete them first. A deleted one counts until the node has \
         reported its deletion. If its disks are permanently lost: kubectl basalt abandon-pool {node} {pool} --disks-are-lost"
    )]
    PoolHoldsVolumes {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// Number of them.
        volumes: u64,
    },
    /// The pool holds volumes and uses a disk that the new specification omits.
    #[error(
        "disk {disk} of pool {pool} of node {node} is in use, and the pool holds {volumes} volumes and snapshots: name it again in \
         spec.pools[].disks. A disk leaves alone only at feature level 21, from a pool without a cache, and if it is not the first. \
         Otherwise drain its pool first; a disk that has moved can be given its new path once its node reports that it is \
         missing under its old path"
    )]
    DiskInService {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// The disk.
        disk: DiskPath,
        /// Number of them.
        volumes: u64,
    },
    /// The pool holds volumes that may need the disk, for which no other path is named.
    #[error(
        "disk {disk} of pool {pool} of node {node} is taken away, and the pool holds {volumes} volumes and snapshots that may need it: name \
         it again in spec.pools[].disks, or its new path in its place if it has moved"
    )]
    DiskNeeded {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// The disk.
        disk: DiskPath,
        /// Number of them.
        volumes: u64,
    },
    /// The disks that the new specification keeps are too small for the pool's data.
    #[error(
        "disk {disk} cannot leave pool {pool} of node {node}: the pool holds {} MiB, and its other disks have room for {} MiB. Name another \
         disk in its place, or move volumes to another pool first",
        .used.0.div_ceil(1 << 20), .room.0 >> 20
    )]
    DisksTooSmall {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// A disk that is omitted.
        disk: DiskPath,
        /// Space that holds data.
        used: Bytes,
        /// Space that data may take on the other disks.
        room: Bytes,
    },
    /// Pool whose disks differ from its specification: new data on it may not be found again.
    #[error(
        "nothing new is put on pool {pool} of node {node} until its disks match spec.pools[].disks: {problem}"
    )]
    PoolHasOtherDisks {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// Problem that its node reported.
        problem: String,
    },
    /// Lack of a pool that fits a new volume.
    #[error(transparent)]
    NoFit(NoFit),
    /// The chosen pool is too small by now.
    #[error(
        "pool {pool} of node {node} has {} free, and {} are needed",
        .free.at_most(), .needed.at_least()
    )]
    PoolTooSmall {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// Free space.
        free: Bytes,
        /// Space that is needed.
        needed: Bytes,
    },
    /// The chosen pool is too full for thin volumes and snapshots.
    #[error(
        "pool {pool} of node {node} is more than {}% full: no thin volume or snapshot is placed on it until space is freed or the pool grows",
        crate::space::NEAR_FULL
    )]
    PoolNearFull {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
    },
    /// The chosen pool is not there (any more).
    #[error("node {node} has no usable pool {pool}")]
    PoolNotUsable {
        /// The node.
        node: NodeName,
        /// The pool.
        pool: PoolName,
    },
    /// The volume is being deleted.
    #[error("volume {volume} is being deleted")]
    BeingDeleted {
        /// Name.
        volume: VolumeName,
    },
    /// A volume is restored where its snapshot is.
    #[error(
        "snapshot {snapshot} is in pool {pool} of node {node}, and a restored volume is created there too: leave spec.topology out, or \
         name this node and pool"
    )]
    SnapshotElsewhere {
        /// The snapshot.
        snapshot: SnapshotName,
        /// Node that it is on.
        node: NodeName,
        /// The pool.
        pool: PoolName,
    },
    /// The snapshot is being deleted.
    #[error("snapshot {snapshot} is being deleted")]
    SnapshotBeingDeleted {
        /// Name.
        snapshot: SnapshotName,
    },
    /// The snapshot has not been taken yet.
    #[error("snapshot {snapshot} is not ready yet: its node has not reported that it is taken")]
    SnapshotNotReady {
        /// Name.
        snapshot: SnapshotName,
    },
    /// A scrub needs checksums.
    #[error("volume {volume} has no checksums, so it cannot be scrubbed: set spec.checksums to true first")]
    NoChecksums {
        /// Name.
        volume: VolumeName,
    },
    /// The volume was never in service.
    #[error("volume {volume} is not ready yet: a snapshot can be taken once it has been online")]
    VolumeNotReady {
        /// Name.
        volume: VolumeName,
    },
    /// A snapshot of the volume is to be taken first.
    #[error(
        "snapshot {snapshot} of volume {volume} is not taken yet: wait until it is ready, or delete the snapshot first"
    )]
    BeingSnapshotted {
        /// The volume.
        volume: VolumeName,
        /// The snapshot.
        snapshot: SnapshotName,
    },
    /// A volume is being restored from the snapshot.
    #[error(
        "volume {volume} is being restored from snapshot {snapshot}: wait until it is online, or delete the volume first"
    )]
    BeingRestored {
        /// The snapshot.
        snapshot: SnapshotName,
        /// The volume.
        volume: VolumeName,
    },
    /// The snapshot is of another volume than was asked for.
    #[error("snapshot {id} is of volume {volume}")]
    OfAnotherVolume {
        /// The snapshot.
        id: VolumeId,
        /// The volume that it is of.
        volume: VolumeName,
    },
    /// A volume that is restored holds all of its snapshot.
    #[error("spec.size is less than the {0} of snapshot {snapshot}: ask for at least that", .size.exactly())]
    SmallerThanSnapshot {
        /// The snapshot.
        snapshot: SnapshotName,
        /// Size.
        size: Bytes,
    },
    /// The node is bound to another daemon.
    #[error(
        "node {node} belongs to the daemon with identity {bound}; stop the second daemon, or unbind the node if its \
         machine was replaced"
    )]
    OtherInstance {
        /// The node.
        node: NodeName,
        /// The daemon that it belongs to.
        bound: InstanceId,
    },
    /// The node is not bound to a daemon.
    #[error("node {node} is not bound to a daemon")]
    NotBound {
        /// The node.
        node: NodeName,
    },
    /// The daemon acted on another tombstone.
    #[error("volume {volume} has no tombstone of that node and generation")]
    NoSuchTombstone {
        /// The volume.
        volume: VolumeId,
    },
    /// A field is out of its range.
    #[error("{field} is out of its range: {rule}")]
    OutOfRange {
        /// The field, as in the custom resource.
        field: Field,
        /// Rule that it must satisfy.
        rule: Rule,
    },
    /// Incarnation that is not higher than the present one.
    #[error("the cluster is at a later incarnation already")]
    StaleIncarnation,
    /// A node's limit of replicas.
    #[error(
        "node {node} holds its maximum of {limit} replicas of volumes and snapshots: delete snapshots, or \
         move volumes to other nodes"
    )]
    NodeFull {
        /// The node.
        node: NodeName,
        /// The maximum.
        limit: u64,
    },
    /// A limit of the cluster.
    #[error("the cluster holds its maximum of {limit} {what}")]
    LimitReached {
        /// Kind of objects.
        what: Limited,
        /// The maximum.
        limit: u64,
    },
}

impl Refusal {
    /// Returns the kind, for clients.
    pub fn kind(&self) -> RefusalKind {
        match self {
            Refusal::Trash(refusal) => refusal.kind(),
            Refusal::Replica(refusal) => refusal.kind(),
            Refusal::Balance(refusal) => refusal.kind(),
            Refusal::Cache(refusal) => refusal.kind(),
            Refusal::Quota(refusal) => refusal.kind(),
            Refusal::Revert(refusal) => refusal.kind(),
            Refusal::Import(refusal) => refusal.kind(),
            Refusal::Key(refusal) => refusal.kind(),
            Refusal::Attachment(refusal) => refusal.kind(),
            Refusal::NoSuchNode { .. }
            | Refusal::NoSuchPool { .. }
            | Refusal::NoSuchVolume { .. }
            | Refusal::NoSuchSnapshot { .. }
            | Refusal::NothingToRestore { .. }
            | Refusal::NothingToAdopt { .. }
            | Refusal::NoSuchMember { .. } => RefusalKind::NotFound,
            Refusal::AlreadyBootstrapped { .. }
            | Refusal::NameTaken { .. }
            | Refusal::Different { .. }
            | Refusal::NotPutAside { .. }
            | Refusal::OfAnotherVolume { .. }
            | Refusal::VolumeIdTaken { .. }
            | Refusal::AddressTaken { .. }
            | Refusal::OtherInstance { .. } => RefusalKind::Conflict,
            Refusal::RequestIdReused
            | Refusal::SmallerThanSnapshot { .. }
            | Refusal::AdoptedAsItIs { .. }
            | Refusal::SnapshotElsewhere { .. }
            | Refusal::OutOfRange { .. } => RefusalKind::Invalid,
            Refusal::NoFit(no_fit) if no_fit.is_waiting() => RefusalKind::NoPool,
            Refusal::NoFit(no_fit) if no_fit.matches_none() => RefusalKind::NoMatch,
            Refusal::NoFit(no_fit) if no_fit.is_closed() => RefusalKind::Closed,
            Refusal::NoFit(_)
            | Refusal::PoolTooSmall { .. }
            | Refusal::PoolNearFull { .. }
            | Refusal::NodeFull { .. }
            | Refusal::LimitReached { .. } => RefusalKind::Exhausted,
            Refusal::NotBootstrapped
            | Refusal::FeatureLevel { .. }
            | Refusal::MemberTooOld { .. }
            | Refusal::LevelNotHigher { .. }
            | Refusal::MemberRetired { .. }
            | Refusal::MemberDisk { .. }
            | Refusal::MemberExists { .. }
            | Refusal::LastMember { .. }
            | Refusal::NodeHoldsVolumes { .. }
            | Refusal::NodeConnected { .. }
            | Refusal::Rename(_)
            | Refusal::PoolOnline { .. }
            | Refusal::PoolHoldsVolumes { .. }
            | Refusal::DiskInService { .. }
            | Refusal::DiskNeeded { .. }
            | Refusal::DisksTooSmall { .. }
            | Refusal::PoolHasOtherDisks { .. }
            | Refusal::PoolNotUsable { .. }
            | Refusal::BeingDeleted { .. }
            | Refusal::SnapshotBeingDeleted { .. }
            | Refusal::SnapshotNotReady { .. }
            | Refusal::VolumeNotReady { .. }
            | Refusal::NoChecksums { .. }
            | Refusal::BeingSnapshotted { .. }
            | Refusal::BeingRestored { .. }
            | Refusal::NotBound { .. }
            | Refusal::NoSuchTombstone { .. }
            | Refusal::StaleIncarnation => RefusalKind::Precondition,
        }
    }
}
