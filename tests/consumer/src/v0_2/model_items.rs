//! Types of `basalt-model` that the client takes or returns, at any depth.

use super::*;

structure! { model::Attachment { node: model::NodeName, host_nqn: model::HostNqn, host_id: model::HostId,
read_only: bool, vhost: bool } }
implements! { model::Attachment: Value, Stored, Clone, Ord }
structure! { model::AttachmentChange { replaces: u64, version: u64, attachments: BTreeSet<model::Attachment>,
initialized: bool, secrets: BTreeMap<String, model::HostSecret>, removed_secrets: BTreeSet<String>,
logins: BTreeMap<String, model::Login> } }
implements! { model::AttachmentChange: Value, Stored, Clone, Default, Eq }
structure! { model::Attachments { version: u64, revision: Option<model::Revision>,
attaching: BTreeSet<model::Attachment>, attached: BTreeSet<model::Attachment>,
detaching: BTreeSet<model::Attachment>, secrets: BTreeMap<String, model::HostSecret>,
logins: BTreeMap<String, model::Login> } }
implements! { model::Attachments: Value, Stored, Clone, Default, Eq }
enumeration! { model::BalanceRequest {
    Start { moves: Vec<model::Move>, bandwidth: Option<model::Bytes> },
    Cancel,
    EvacuateDisks { 0: bool }
} }
implements! { model::BalanceRequest: Value, Stored, Clone, Eq }
structure! { model::BalanceView { evacuates_disks: bool, rebalance: Option<model::RebalanceView> } }
implements! { model::BalanceView: Value, Clone, Eq }
structure! { model::Move { volume: model::VolumeId, name: model::VolumeName, kind: model::MoveKind } }
implements! { model::Move: Value, Stored, Clone, Eq }
enumeration! { model::MoveKind {
    Replica { from: model::Placement, to: model::Placement, size: model::Bytes },
    Target { from: model::NodeName, to: model::NodeName }
} }
implements! { model::MoveKind: Value, Stored, Clone, Eq }
enumeration! { model::MoveStage {
    Waiting,
    Starting,
    Copying,
    Done,
    Skipped { 0: String },
    Cancelled
} }
implements! { model::MoveStage: Value, Stored, Clone, Eq }
structure! { model::MoveView { planned: model::Move, stage: model::MoveStage, percent: Option<u8>,
obstacle: Option<String> } }
implements! { model::MoveView: Value, Clone, Eq }
structure! { model::RebalanceView { started: model::Revision, started_at: model::Timestamp,
bandwidth: Option<model::Bytes>, moves: Vec<model::MoveView> } }
implements! { model::RebalanceView: Value, Clone, Eq }
structure! { model::NodeTargets { node: model::NodeName, before: u32, after: u32 } }
implements! { model::NodeTargets: Value, Clone, Eq }
structure! { model::PlanOptions { pools: bool, targets: bool, unreplicated: bool, tolerance_percent: u8 } }
implements! { model::PlanOptions: Value, Copy, Default, Eq }
structure! { model::PoolFill { pool: model::Placement, capacity: model::Bytes, before: model::Bytes,
after: model::Bytes } }
implements! { model::PoolFill: Value, Clone, Eq }
structure! { model::RebalancePlan { moves: Vec<model::Move>, pools: Vec<model::PoolFill>,
nodes: Vec<model::NodeTargets>, is_cut: bool } }
implements! { model::RebalancePlan: Value, Clone, Default, Eq }
structure! { model::CacheObserved { state: model::CacheState, mode: model::CacheMode, capacity: model::Bytes,
used: model::Bytes, dirty: model::Bytes, hit_percent: Option<u8>, cleaned_per_second: model::Bytes,
problem: Option<model::Problem> } }
implements! { model::CacheObserved: Value, Stored, Clone, Eq }
structure! { model::CacheSpec { disks: Vec<model::DiskPath>, mode: model::CacheMode,
sequential_cutoff: model::Bytes, dirty_limit_percent: u8, allow_single_replicas: bool } }
implements! { model::CacheSpec: Value, Stored, Clone, Default, Eq }
structure! { model::FeatureLevel { 0: u32 } }
const _: model::FeatureLevel = model::FeatureLevel::FIRST;
const _: model::FeatureLevel = model::FeatureLevel::THIN;
const _: model::FeatureLevel = model::FeatureLevel::ABANDON;
const _: model::FeatureLevel = model::FeatureLevel::STRIPED;
const _: model::FeatureLevel = model::FeatureLevel::POOLS;
const _: model::FeatureLevel = model::FeatureLevel::ALLOCATION_UNIT;
const _: model::FeatureLevel = model::FeatureLevel::READ_ONLY;
const _: model::FeatureLevel = model::FeatureLevel::COPIES;
const _: model::FeatureLevel = model::FeatureLevel::ADOPTION;
const _: model::FeatureLevel = model::FeatureLevel::NAMES;
const _: model::FeatureLevel = model::FeatureLevel::REFUSED_HOSTS;
const _: model::FeatureLevel = model::FeatureLevel::RESERVATIONS;
const _: model::FeatureLevel = model::FeatureLevel::TRASH;
const _: model::FeatureLevel = model::FeatureLevel::ATTACHMENTS;
const _: model::FeatureLevel = model::FeatureLevel::FULL_COPIES;
const _: model::FeatureLevel = model::FeatureLevel::REPLICATION;
const _: model::FeatureLevel = model::FeatureLevel::TRANSPORTS;
const _: model::FeatureLevel = model::FeatureLevel::ISCSI;
const _: model::FeatureLevel = model::FeatureLevel::RECORDS;
const _: model::FeatureLevel = model::FeatureLevel::SPACE;
const _: model::FeatureLevel = model::FeatureLevel::MAINTENANCE;
const _: model::FeatureLevel = model::FeatureLevel::SECURITY;
const _: model::FeatureLevel = model::FeatureLevel::LOGINS;
const _: model::FeatureLevel = model::FeatureLevel::LINK_ROTATION;
const _: model::FeatureLevel = model::FeatureLevel::CACHE;
const _: model::FeatureLevel = model::FeatureLevel::CHECKSUMS;
const _: model::FeatureLevel = model::FeatureLevel::LIMITS;
const _: model::FeatureLevel = model::FeatureLevel::BACKUPS;
const _: model::FeatureLevel = model::FeatureLevel::CONTROLLERS;
const _: model::FeatureLevel = model::FeatureLevel::SUPPORTED;
implements! { model::FeatureLevel: Value, Stored, Copy, Ord, Hash, Display }
structure! { model::Cordon { policy: model::DrainPolicy, members: BTreeSet<model::MemberId>,
phase: model::CordonPhase, obstacle: Option<model::Problem>, warning: Option<String> } }
implements! { model::Cordon: Value, Stored, Clone, Eq }
enumeration! { model::CordonPhase { Waiting, Stopping, Released, Returning } }
implements! { model::CordonPhase: Value, Stored, Copy, Eq }
structure! { model::CordonRequest { policy: model::DrainPolicy, members: BTreeSet<model::MemberId>,
unguarded: bool } }
implements! { model::CordonRequest: Value, Stored, Clone, Default, Eq }
enumeration! { model::DrainPolicy { Standard, Strict, Evict } }
implements! { model::DrainPolicy: Value, Stored, Copy, Default, Eq }
enumeration! { model::DiskSign { Wear, Errors, Corruption, Warning } }
implements! { model::DiskSign: Value, Stored, Copy, Ord }
structure! { model::Evacuation { disk: model::DiskPath, sign: model::DiskSign,
stage: model::EvacuationStage } }
implements! { model::Evacuation: Value, Stored, Clone, Eq }
enumeration! { model::EvacuationStage {
    Held { 0: String },
    Running,
    Dismissed
} }
implements! { model::EvacuationStage: Value, Stored, Clone, Eq }
structure! { model::Replacement { former_pool: model::PoolId, former_disks: Vec<model::DiskPath>,
stage: model::ReplacementStage } }
implements! { model::Replacement: Value, Stored, Clone, Eq }
enumeration! { model::ReplacementStage {
    Named,
    SoleCopies { 0: String },
    Clearing,
    Creating
} }
implements! { model::ReplacementStage: Value, Stored, Clone, Eq }
structure! { model::BootId { 0: uuid::Uuid } }
implements! { model::BootId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
structure! { model::Bytes { 0: u64 } }
implements! { model::Bytes: Value, Stored, Copy, Default, Ord, Hash, Display }
structure! { model::DiskId { 0: uuid::Uuid } }
implements! { model::DiskId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
function! { model::DiskPath::new, (String) -> Result<model::DiskPath, model::InvalidName> }
function! { model::DiskPath::as_str, (&model::DiskPath) -> &str }
implements! { model::DiskPath: Value, Stored, Clone, Ord, Hash, Display, FromStr }
structure! { model::HostId { 0: uuid::Uuid } }
implements! { model::HostId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
function! { model::HostNqn::new, (String) -> Result<model::HostNqn, model::InvalidName> }
function! { model::HostNqn::as_str, (&model::HostNqn) -> &str }
implements! { model::HostNqn: Value, Stored, Clone, Ord, Hash, Display, FromStr }
structure! { model::Incarnation { 0: u64 } }
implements! { model::Incarnation: Value, Stored, Copy, Default, Ord, Hash, Display }
structure! { model::InstanceId { 0: uuid::Uuid } }
implements! { model::InstanceId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
enumeration! { model::InvalidName {
    Empty { kind: &'static str },
    TooLong { kind: &'static str, max: usize, length: usize },
    Character { kind: &'static str, allowed: &'static str, value: String }
} }
implements! { model::InvalidName: Clone, Eq, Error, Send, Sync }
function! { model::MemberId::new, (u64) -> Option<model::MemberId> }
function! { model::MemberId::get, (model::MemberId) -> u64 }
implements! { model::MemberId: Value, Stored, Copy, Ord, Hash, Display }
function! { model::NodeName::new, (String) -> Result<model::NodeName, model::InvalidName> }
function! { model::NodeName::as_str, (&model::NodeName) -> &str }
implements! { model::NodeName: Value, Stored, Clone, Ord, Hash, Display, FromStr }
function! { model::ObjectUid::new, (String) -> Result<model::ObjectUid, model::InvalidName> }
function! { model::ObjectUid::as_str, (&model::ObjectUid) -> &str }
implements! { model::ObjectUid: Value, Stored, Clone, Ord, Hash, Display, FromStr }
function! { model::PoolName::new, (String) -> Result<model::PoolName, model::InvalidName> }
function! { model::PoolName::as_str, (&model::PoolName) -> &str }
implements! { model::PoolName: Value, Stored, Clone, Ord, Hash, Display, FromStr }
function! { model::RequestId::new, (String) -> Result<model::RequestId, model::InvalidName> }
function! { model::RequestId::as_str, (&model::RequestId) -> &str }
implements! { model::RequestId: Value, Stored, Clone, Ord, Hash, Display, FromStr }
structure! { model::Revision { 0: u64 } }
implements! { model::Revision: Value, Stored, Copy, Default, Ord, Hash, Display }
structure! { model::RunningTime { 0: u64 } }
implements! { model::RunningTime: Value, Stored, Copy, Default, Ord, Hash, Display, FromStr }
function! { model::SnapshotName::new, (String) -> Result<model::SnapshotName, model::InvalidName> }
function! { model::SnapshotName::as_str, (&model::SnapshotName) -> &str }
implements! { model::SnapshotName: Value, Stored, Clone, Ord, Hash, Display, FromStr }
structure! { model::Timestamp { 0: u64 } }
implements! { model::Timestamp: Value, Stored, Copy, Default, Ord, Hash, Display }
function! { model::VolumeName::new, (String) -> Result<model::VolumeName, model::InvalidName> }
function! { model::VolumeName::as_str, (&model::VolumeName) -> &str }
implements! { model::VolumeName: Value, Stored, Clone, Ord, Hash, Display, FromStr }
structure! { model::Import { base: Option<model::VolumeId>, block_size: Option<u32>, data: model::Bytes,
reserved: Option<model::Demand> } }
implements! { model::Import: Value, Stored, Clone, Default, Eq }
structure! { model::ImportRequest { volume: model::VolumeName, spec: model::VolumeSpec, size: model::Bytes,
block_size: u32, data: model::Bytes, key: Option<model::KeyCheck>, base: Option<model::SnapshotName> } }
implements! { model::ImportRequest: Value, Stored, Clone, Eq }
structure! { model::Damage { snapshot: Option<model::SnapshotName>, node: model::NodeName, blocks: u64,
offsets: Vec<u64>, lost_offsets: Vec<u64> } }
implements! { model::Damage: Value, Stored, Clone, Eq }
structure! { model::Integrity { state: model::IntegrityState, since: model::Timestamp,
scrub_percent: Option<u8>, scrub_requested: bool, scrubbed_at: Option<model::Timestamp>,
overdue_at: Option<model::Timestamp>, found: u64, repaired: u64, unverified: u64, conflicts: u64,
bad: u64, lost: u64, damage: Vec<model::Damage> } }
implements! { model::Integrity: Value, Stored, Clone, Default, Eq }
enumeration! { model::IntegrityState { Verified, Verifying, Repairing, Conflicting, Damaged } }
implements! { model::IntegrityState: Value, Stored, Copy, Default, Ord }
structure! { model::Key { wrapped: Option<model::WrappedKey>, stage: model::KeyStage,
created_at: model::Timestamp, wrapped_at: model::Revision, imported: Option<model::KeyCheck> } }
implements! { model::Key: Value, Stored, Clone, Eq }
enumeration! { model::KeyChange {
    Rotate,
    Destroy,
    Wrapped { 0: model::WrappedKey },
    Retired { 0: u32 },
    Destroyed
} }
implements! { model::KeyChange: Value, Stored, Clone, Eq }
enumeration! { model::KeyStage { Creating, Ready, Rotating, Retiring, Destroying } }
implements! { model::KeyStage: Value, Stored, Copy, Eq, Display }
structure! { model::KeyUser { id: model::VolumeId, name: String, is_snapshot: bool, is_deleted: bool,
has_newest_wrap: bool } }
implements! { model::KeyUser: Value, Clone, Eq, Display }
structure! { model::KeyView { id: model::KeyId, key: model::Key, family: Vec<model::KeyUser>,
held_back: Option<String>, is_missing: bool, problem: Option<String> } }
implements! { model::KeyView: Value, Clone, Eq }
enumeration! { model::Mutation {
    PutNode { name: model::NodeName, uid: Option<model::ObjectUid>, spec: model::NodeSpec },
    DeleteNode { name: model::NodeName, uid: Option<model::ObjectUid> },
    UnbindNode { name: model::NodeName },
    AbandonNode { name: model::NodeName },
    AbandonPool { node: model::NodeName, pool: model::PoolName },
    CreateVolume { name: model::VolumeName, uid: Option<model::ObjectUid>, adopt: Option<model::VolumeId>,
        spec: model::VolumeSpec },
    UpdateVolume { name: model::VolumeName, uid: Option<model::ObjectUid>, change: model::VolumeChange },
    RevertVolume { name: model::VolumeName, uid: Option<model::ObjectUid>, request: model::RevertRequest },
    SetAttachments { name: model::VolumeName, uid: Option<model::ObjectUid>, change: model::AttachmentChange },
    SetClaimRecord { name: model::VolumeName, uid: Option<model::ObjectUid>, record: String },
    DeleteVolume { name: model::VolumeName, uid: Option<model::ObjectUid>,
        retention: Option<model::RunningTime> },
    ReleaseVolume { name: model::VolumeName, uid: Option<model::ObjectUid> },
    CreateSnapshot { name: model::SnapshotName, uid: Option<model::ObjectUid>, volume: model::VolumeName,
        adopt: Option<model::VolumeId> },
    ImportSnapshot { name: model::SnapshotName, uid: Option<model::ObjectUid>, request: model::ImportRequest },
    DeleteSnapshot { name: model::SnapshotName, uid: Option<model::ObjectUid> },
    ReleaseSnapshot { name: model::SnapshotName, uid: Option<model::ObjectUid> },
    PurgeTrash { id: Option<model::VolumeId> },
    SetRetention { retention: model::RunningTime },
    MoveTarget { name: model::VolumeName, to: Option<model::NodeName> },
    ScrubVolume { name: model::VolumeName },
    RotateLinkKeys { name: Option<model::VolumeName> },
    AcceptLoss { name: model::VolumeName, node: model::NodeName },
    SetCordon { node: model::NodeName, cordon: Option<model::CordonRequest> },
    SetDrain { node: model::NodeName, drain: model::Drain, active: bool },
    SetRepairPolicy { policy: model::RepairPolicy },
    Balance { 0: model::BalanceRequest },
    ChangeKey { id: model::KeyId, change: model::KeyChange },
    AddMember { id: model::MemberId, peer_address: String, api_address: String },
    RemoveMember { id: model::MemberId },
    ReplaceMember { old: model::MemberId, new: model::MemberId, peer_address: String, api_address: String },
    SetFeatureLevel { level: model::FeatureLevel }
} }
implements! { model::Mutation: Value, Stored, Clone, Eq }
structure! { model::AllocationUnit { 0: u64 } }
implements! { model::AllocationUnit: Value, Stored, Copy, Default, Eq }
structure! { model::DiskObserved { health: model::DiskHealth, capacity: model::Bytes,
problem: Option<model::Problem>, nvme: Option<model::NvmeReport> } }
implements! { model::DiskObserved: Value, Stored, Clone, Eq }
enumeration! { model::Liveness {
    Never,
    Live { since: model::Timestamp },
    Lost { since: model::Timestamp }
} }
implements! { model::Liveness: Value, Stored, Copy, Eq }
structure! { model::Node { name: model::NodeName, uid: Option<model::ObjectUid>, spec: model::NodeSpec,
binding: Option<model::InstanceId>, abandoned: bool, abandoned_pools: BTreeSet<model::PoolName>,
forgotten: Vec<model::Tombstone>, drains: BTreeSet<model::Drain>,
pool_ids: BTreeMap<model::PoolName, model::PoolId>,
evacuations: BTreeMap<model::PoolName, model::Evacuation>,
replacements: BTreeMap<model::PoolName, model::Replacement>, observed: model::NodeObserved,
liveness: model::Liveness, desired: model::Revision, created: model::Revision,
modified: model::Revision } }
implements! { model::Node: Value, Stored, Clone, Default, Eq }
structure! { model::NodeObserved { version: String, boot: Option<model::BootId>,
pools: BTreeMap<model::PoolName, model::PoolObserved>, endpoints: Vec<std::net::SocketAddr>,
problems: Vec<model::Problem>, blank_disks: BTreeMap<model::DiskPath, model::Bytes>,
vacant_disks: BTreeMap<model::DiskPath, model::VacantDisk>, rdma_endpoints: Vec<std::net::SocketAddr>,
portals: Vec<std::net::SocketAddr>, sockets: BTreeMap<model::VolumeId, model::SocketObserved>,
unlisted: BTreeMap<model::VolumeId, desired::UnlistedReplica>, unlisted_keys: Vec<model::WrappedKey>,
incarnation: Option<model::Incarnation> } }
implements! { model::NodeObserved: Value, Stored, Clone, Default, Eq }
structure! { model::NodeSpec { address: std::net::IpAddr, listeners: Vec<model::Listener>,
pools: BTreeMap<model::PoolName, model::PoolSpec>, cores: model::Cores, unschedulable: bool,
unsafe_no_iommu: bool } }
implements! { model::NodeSpec: Value, Stored, Clone, Eq }
structure! { model::PoolObserved { id: Option<model::PoolId>, health: model::PoolHealth,
capacity: model::Bytes, used: model::Bytes, reclaimable: model::Bytes, allocation_unit: model::Bytes,
disks: BTreeMap<model::DiskPath, model::DiskObserved>, problem: Option<model::Problem>,
block_size: Option<u32>, cache: Option<model::CacheObserved> } }
implements! { model::PoolObserved: Value, Stored, Clone, Default, Eq }
structure! { model::PoolSpec { disks: Vec<model::DiskPath>, labels: BTreeMap<String, String>,
over_provisioning: model::OverProvisioning, layout: model::PoolLayout,
allocation_unit: model::AllocationUnit, driver: model::DiskDriver, cache: Option<model::CacheSpec> } }
implements! { model::PoolSpec: Value, Stored, Clone, Default, Eq }
structure! { model::Problem { reason: String, message: String } }
implements! { model::Problem: Value, Stored, Clone, Ord }
structure! { model::Demand { size: model::Bytes, thin: bool, checksums: bool } }
implements! { model::Demand: Value, Stored, Copy, Default, Eq }
structure! { model::Placement { node: model::NodeName, pool: model::PoolName } }
implements! { model::Placement: Value, Stored, Clone, Ord }
structure! { model::Selector { node: Option<model::NodeName>, pool: Option<model::PoolName>,
labels: BTreeMap<String, String>, preferred: Option<model::NodeName> } }
implements! { model::Selector: Value, Stored, Clone, Default, Eq }
structure! { model::recovery::Item { id: model::VolumeId, name: String, snapshot: bool,
verdict: model::recovery::Verdict, copies: BTreeMap<model::NodeName, String> } }
implements! { model::recovery::Item: Value, Stored, Clone, Eq }
structure! { model::recovery::Object { name: String, uid: model::ObjectUid, spec: Option<model::VolumeSpec>,
snapshot_of: Option<String>, hosts: BTreeMap<model::HostNqn, model::NodeName> } }
implements! { model::recovery::Object: Value, Stored, Clone, Eq }
structure! { model::recovery::Plan { cluster: Option<model::ClusterId>,
waiting: BTreeMap<model::NodeName, String>, abandoned: BTreeSet<model::NodeName>,
items: Vec<model::recovery::Item>, committed: bool } }
implements! { model::recovery::Plan: Value, Stored, Clone, Default, Eq }
structure! { model::recovery::Request { nodes: BTreeMap<model::NodeName, Option<model::NodeSpec>>,
objects: Option<BTreeMap<model::VolumeId, model::recovery::Object>>, without: BTreeSet<model::NodeName>,
commit: bool } }
implements! { model::recovery::Request: Value, Stored, Clone, Default, Eq }
enumeration! { model::recovery::Verdict { Recovered, NeedsChoice, DataMissing, Released, Deleted, NotFound } }
implements! { model::recovery::Verdict: Value, Stored, Copy, Eq }
enumeration! { model::Drain {
    Targets,
    Node,
    Pool { 0: model::PoolName }
} }
implements! { model::Drain: Value, Stored, Clone, Ord }
structure! { model::RepairPolicy { replace_after: model::RunningTime, rebuilds_per_node: u32,
rebuild_bandwidth: Option<model::Bytes> } }
implements! { model::RepairPolicy: Value, Stored, Copy, Default, Eq }
structure! { model::Replica { id: model::ReplicaId, placement: model::Placement, role: model::ReplicaRole,
health: model::VolumeHealth, progress: Option<u8>, failure: Option<String>,
in_sync_until: Option<model::SetVersion>, internal: model::ReplicaInternal } }
implements! { model::Replica: Value, Stored, Clone, Eq }
implements! { model::ReplicaInternal: Value, Stored, Clone, Default, Eq }
structure! { model::ReplicaPolicy { spread_label: Option<String>, replace_after: Option<model::RunningTime>,
rebuild_bandwidth: Option<model::Bytes>, follow_pod: bool } }
implements! { model::ReplicaPolicy: Value, Stored, Clone, Default, Eq }
structure! { model::Replication { replicas: Vec<model::Replica>, target: Option<model::ReplicaId>,
set_version: model::SetVersion, block_size: Option<u32>, served_size: model::Bytes,
last_move: Option<model::Problem>, misplaced: Option<model::Problem>, cut_link: Option<model::Problem>,
link_key_expired: bool, internal: model::ReplicationInternal } }
implements! { model::Replication: Value, Stored, Clone, Default, Eq }
implements! { model::ReplicationInternal: Value, Stored, Clone, Default, Eq }
enumeration! { model::RevertAction {
    To { 0: model::SnapshotName },
    Undo,
    Discard
} }
implements! { model::RevertAction: Value, Stored, Clone, Eq, Display }
structure! { model::RevertRequest { volume: model::VolumeId, number: u32, action: model::RevertAction } }
implements! { model::RevertRequest: Value, Stored, Clone, Eq }
structure! { model::Reverts { last: model::RevertRequest, kept: Option<model::VolumeId>,
history: model::VolumeId, earlier: Vec<model::VolumeId> } }
implements! { model::Reverts: Value, Stored, Clone, Eq }
structure! { model::Snapshot { id: model::VolumeId, name: model::SnapshotName, uid: Option<model::ObjectUid>,
volume: model::VolumeName, source: model::VolumeId, size: model::Bytes, footprint: model::Bytes,
identity: model::VolumeIdentity, placement: model::Placement, replication: Option<model::Replication>,
key: Option<model::KeyId>, import: Option<model::Import>, policy: model::VolumePolicy,
integrity: Option<model::Integrity>, epoch: model::Epoch, generation: u64, lifecycle: model::Lifecycle,
state: model::VolumeState, observed: Option<model::VolumeObserved>, taken_at: Option<model::Timestamp>,
created_at: model::Timestamp, created: model::Revision, modified: model::Revision } }
implements! { model::Snapshot: Value, Stored, Clone, Default, Eq }
structure! { model::SocketObserved { path: Option<String>, connected: bool,
problem: Option<model::Problem> } }
implements! { model::SocketObserved: Value, Stored, Clone, Default, Eq }
structure! { model::OverProvisioning { 0: u32 } }
implements! { model::OverProvisioning: Value, Stored, Copy, Default, Eq }
structure! { model::VolumeChange { allowed_hosts: Option<model::AllowedHosts>,
reclaim: Option<model::ReclaimPolicy>, size: Option<model::Bytes>, read_only: Option<bool>,
replicas: Option<u8>, replica_policy: Option<model::ReplicaPolicy>, iscsi: Option<bool>,
uncached: Option<bool>, checksums: Option<bool>, scrub_interval: Option<u64>,
limits: Option<model::IoLimits>, socket_protocol: Option<model::SocketProtocol> } }
implements! { model::VolumeChange: Value, Stored, Clone, Default, Eq }
structure! { model::VolumeSpec { size: model::Bytes, replicas: u8, replica_policy: model::ReplicaPolicy,
thin: bool, read_only: bool, iscsi: bool, allowed_hosts: model::AllowedHosts, selector: model::Selector,
reclaim: model::ReclaimPolicy, source: Option<model::SnapshotName>, encrypted: bool, uncached: bool,
checksums: Option<bool>, scrub_interval: Option<u64>, limits: model::IoLimits,
socket_protocol: model::SocketProtocol } }
implements! { model::VolumeSpec: Value, Stored, Clone, Default, Eq }
structure! { model::FormerSpec { replicas: u8, thin: bool, encrypted: bool } }
implements! { model::FormerSpec: Value, Copy, Eq }
structure! { model::TrashItem { id: model::VolumeId, name: String, snapshot_of: Option<model::VolumeName>,
size: model::Bytes, placement: model::Placement, deleted_at: model::Timestamp,
remaining: model::RunningTime, reclaimable: Option<model::Bytes>, purging: bool,
former: Option<model::FormerSpec> } }
implements! { model::TrashItem: Value, Clone, Default, Eq }
structure! { model::AllowedHosts { 0: BTreeSet<model::HostNqn> } }
implements! { model::AllowedHosts: Value, Stored, Clone, Default, Eq }
enumeration! { model::AnaState { Optimized, NonOptimized, Inaccessible } }
implements! { model::AnaState: Value, Stored, Copy, Eq }
enumeration! { model::Lifecycle {
    Active,
    Released,
    Deleting { 0: model::Tombstone }
} }
implements! { model::Lifecycle: Value, Stored, Clone, Eq }
structure! { model::PathObserved { node: model::NodeName, address: std::net::SocketAddr,
ana: model::AnaState } }
implements! { model::PathObserved: Value, Stored, Clone, Eq }
enumeration! { model::ReclaimPolicy { Delete, Retain } }
implements! { model::ReclaimPolicy: Value, Stored, Copy, Default, Eq }
structure! { model::Tombstone { cluster: model::ClusterId, volume: model::VolumeId, generation: u64,
node: model::NodeName, pool: model::PoolName } }
implements! { model::Tombstone: Value, Stored, Clone, Eq }
structure! { model::Volume { id: model::VolumeId, name: model::VolumeName, uid: Option<model::ObjectUid>,
spec: model::VolumeSpec, size: model::Bytes, footprint: model::Bytes, identity: model::VolumeIdentity,
placement: model::Placement, replication: Option<model::Replication>,
restored_from: Option<model::VolumeId>, key: Option<model::KeyId>, epoch: model::Epoch, generation: u64,
lifecycle: model::Lifecycle, state: model::VolumeState, observed: Option<model::VolumeObserved>,
provisioned: bool, attachments: model::Attachments,
sockets: BTreeMap<model::NodeName, model::SocketObserved>, blank: bool, claim_record: Option<String>,
reverts: Option<model::Reverts>, scrub_request: Option<u64>, integrity: Option<model::Integrity>,
created_at: model::Timestamp, created: model::Revision, modified: model::Revision } }
implements! { model::Volume: Value, Stored, Clone, Default, Eq }
enumeration! { model::VolumeHealth {
    Creating,
    Online,
    Unavailable { reason: String, message: String },
    Faulted { reason: String, message: String }
} }
implements! { model::VolumeHealth: Value, Stored, Clone, Eq }
structure! { model::VolumeIdentity { nqn: String, nsid: u32, uuid: uuid::Uuid, nguid: [u8; 16],
serial: String } }
implements! { model::VolumeIdentity: Value, Stored, Clone, Eq }
structure! { model::VolumeObserved { health: model::VolumeHealth, size: model::Bytes, generation: u64,
allocated: Option<model::Bytes>, shortfall: Option<model::Problem>, refused_host: Option<String>,
attached_revision: Option<model::Revision>, paths: Vec<model::PathObserved>,
rdma_paths: Vec<model::PathObserved>, portals: Vec<model::PathObserved>,
replica: Option<desired::ReplicaReport>, integrity: Option<model::IntegrityReport> } }
implements! { model::VolumeObserved: Value, Stored, Clone, Default, Eq }
enumeration! { model::VolumeState {
    Creating,
    Online,
    Degraded { reason: String, message: String },
    Unavailable { reason: String, message: String },
    Faulted { reason: String, message: String },
    Released,
    Deleting
} }
implements! { model::VolumeState: Value, Stored, Clone, Eq }
