//! Public items of `basalt-crds`.

use super::*;

const _: &str = crds::FIELD_MANAGER;
const _: &str = crds::FINALIZER;
const _: &str = crds::GROUP;
const _: &str = crds::OWNER_UID_ANNOTATION;
const _: &str = crds::VERSION;
const _: &str = crds::ADDRESS_ANNOTATION;
const _: &str = crds::INTERFACES_ANNOTATION;
const _: &str = crds::backup::BACKUP_ID_ANNOTATION;
structure! { crds::Backup { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::BackupSpec, status: Option<crds::BackupStatus> } }
function! { crds::Backup::new, (&str, crds::BackupSpec) -> crds::Backup }
function! { crds::Backup::validate_cel, (&crds::Backup) -> Result<(), _> }
function! { crds::Backup::validate_cel_update, (&crds::Backup, &crds::Backup) -> Result<(), _> }
implements! { crds::Backup: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
enumeration! { crds::backup::BackupPhase { Pending, Running, Ready, Failed, Deleting } }
function! { crds::backup::BackupPhase::as_str, (crds::backup::BackupPhase) -> &'static str }
implements! { crds::backup::BackupPhase: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::BackupSpec { target: String, volume: Option<String>, snapshot: Option<String>,
backup_id: Option<String>, reclaim_policy: Option<crds::volume::ReclaimPolicy> } }
implements! { crds::BackupSpec: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::BackupStatus { phase: Option<crds::backup::BackupPhase>, observed_generation: Option<i64>,
backup_id: Option<String>, volume: Option<String>, snapshot_id: Option<String>,
taken_at: Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::Time>, size: Option<String>,
encrypted: bool, progress: Option<i32>, sent_bytes: Option<i64>, node: Option<String>, failures: u32,
conditions: Vec<crds::Condition> } }
implements! { crds::BackupStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::BackupTarget { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::BackupTargetSpec, status: Option<crds::BackupTargetStatus> } }
function! { crds::BackupTarget::new, (&str, crds::BackupTargetSpec) -> crds::BackupTarget }
function! { crds::BackupTarget::validate_cel, (&crds::BackupTarget) -> Result<(), _> }
function! { crds::BackupTarget::validate_cel_update, (&crds::BackupTarget,
&crds::BackupTarget) -> Result<(), _> }
implements! { crds::BackupTarget: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
structure! { crds::BackupTargetSpec { url: String, endpoint: Option<String>, region: Option<String>,
virtual_hosted: bool, credentials_secret: Option<String>, key_secret: Option<String>,
bandwidth: Option<crds::Size>, read_only: bool } }
implements! { crds::BackupTargetSpec: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::BackupTargetStatus { observed_generation: Option<i64>, folder_id: Option<String>,
conditions: Vec<crds::Condition> } }
implements! { crds::BackupTargetStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::cache::Cache { disks: Vec<String>, mode: crds::cache::CacheMode,
sequential_cutoff: Option<crds::Size>, dirty_limit_percent: Option<i32>, allow_single_replicas: bool } }
function! { crds::cache::Cache::bars_single_replicas, (&crds::cache::Cache) -> bool }
implements! { crds::cache::Cache: Value, Stored, Clone, Default, PartialEq, JsonSchema }
enumeration! { crds::cache::CacheMode { WriteThrough, WriteBack, WriteAround, PassThrough } }
implements! { crds::cache::CacheMode: Value, Stored, Copy, Default, Eq, JsonSchema }
enumeration! { crds::cache::CacheState { Online, Draining, Offline, Lost, Unknown } }
implements! { crds::cache::CacheState: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::cache::CacheStatus { state: crds::cache::CacheState, mode: crds::cache::CacheMode,
capacity: String, used: String, dirty: String, hit_percent: Option<i32>, cleaned_per_second: String,
message: Option<String> } }
implements! { crds::cache::CacheStatus: Value, Stored, Clone, PartialEq, JsonSchema }
function! { <crds::Conditions<'static>>::new, (&[crds::Condition], i64,
k8s_openapi::jiff::Timestamp) -> crds::Conditions<'static> }
function! { <crds::Conditions<'static>>::set, (&mut crds::Conditions<'static>, &str, crds::Status, &str,
String) -> () }
function! { <crds::Conditions<'static>>::keep, (&mut crds::Conditions<'static>, &str) -> () }
function! { <crds::Conditions<'static>>::finish, (crds::Conditions<'static>) -> Vec<crds::Condition> }
implements! { crds::Conditions<'static>: Value }
enumeration! { crds::Status { True, False, Unknown } }
function! { crds::Status::as_str, (crds::Status) -> &'static str }
implements! { crds::Status: Value, Copy, Eq, Display }
const _: &str = crds::firewall::ANNOTATION;
const _: &str = crds::firewall::CONFIG_MAP;
const _: &str = crds::firewall::EXEMPT;
structure! { crds::firewall::Firewall { enabled: Option<bool>, exempt: Vec<String> } }
implements! { crds::firewall::Firewall: Value, Stored, Clone, Default, Eq, JsonSchema }
const _: &str = crds::firewall::IN_PLACE;
const _: &str = crds::firewall::LISTENERS;
const _: &str = crds::firewall::RECEIPT;
const _: &str = crds::group_snapshot::GROUP_LABEL;
structure! { crds::group_snapshot::GroupMember { volume: String, snapshot: String, snapshot_id: String } }
implements! { crds::group_snapshot::GroupMember: Value, Stored, Clone, Eq, JsonSchema }
enumeration! { crds::group_snapshot::GroupPhase { Pending, Creating, Ready, Unavailable, Failed, Deleting } }
implements! { crds::group_snapshot::GroupPhase: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::GroupSnapshot { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::GroupSnapshotSpec, status: Option<crds::GroupSnapshotStatus> } }
function! { crds::GroupSnapshot::new, (&str, crds::GroupSnapshotSpec) -> crds::GroupSnapshot }
function! { crds::GroupSnapshot::validate_cel, (&crds::GroupSnapshot) -> Result<(), _> }
function! { crds::GroupSnapshot::validate_cel_update, (&crds::GroupSnapshot,
&crds::GroupSnapshot) -> Result<(), _> }
function! { crds::GroupSnapshot::token, (&crds::GroupSnapshot, u32) -> String }
implements! { crds::GroupSnapshot: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
structure! { crds::GroupSnapshotSpec { volumes: Vec<String>, selector: Option<crds::schedule::Selector> } }
implements! { crds::GroupSnapshotSpec: Value, Stored, Clone, PartialEq, JsonSchema }
structure! { crds::GroupSnapshotStatus { phase: Option<crds::group_snapshot::GroupPhase>, attempts: u32,
taken_at: Option<String>, members: Vec<crds::group_snapshot::GroupMember>,
conditions: Vec<crds::Condition> } }
implements! { crds::GroupSnapshotStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
const _: &str = crds::group_snapshot::TOKEN_PREFIX;
const _: usize = crds::group_snapshot::VOLUMES_MAX;
structure! { crds::integrity::IntegrityStatus { state: String, message: Option<String>,
unverified_blocks: Option<i64>, scrub_percent: Option<i32>, scrub_requested: bool,
last_scrubbed: Option<String>, found_blocks: i64, repaired_blocks: i64, conflicting_blocks: i64,
bad_blocks: i64, lost_blocks: i64, lost_offsets: Vec<i64>, lost_snapshot: Option<String> } }
implements! { crds::integrity::IntegrityStatus: Value, Stored, Clone, Default, Eq, JsonSchema }
const _: u32 = crds::KUBERNETES_MINOR_MIN;
implements! { crds::OldKubernetes: Clone, Eq, Error, Send, Sync }
function! { crds::check_kubernetes, (&str, &str) -> Result<(), crds::OldKubernetes> }
implements! { crds::limits::InvalidRate: Clone, Eq, Error, Send, Sync }
structure! { crds::limits::Limits { iops: Option<crds::Size>, read_iops: Option<crds::Size>,
write_iops: Option<crds::Size>, bandwidth: Option<crds::Size>, read_bandwidth: Option<crds::Size>,
write_bandwidth: Option<crds::Size>, burst: Option<crds::Retention> } }
function! { crds::limits::Limits::of, ([u64; 6], u32) -> Option<crds::limits::Limits> }
function! { crds::limits::Limits::rates, (&crds::limits::Limits) -> [Option<&crds::Size>; 6] }
implements! { crds::limits::Limits: Value, Stored, Clone, Default, Eq, JsonSchema }
function! { crds::limits::parse_rate, (&str) -> Result<u64, crds::limits::InvalidRate> }
enumeration! { crds::login::Authentication { None, Pending, Address, DhChap, Tls } }
implements! { crds::login::Authentication: Value, Stored, Copy, Default, Eq, JsonSchema }
const _: &str = crds::login::LOGINS_LABEL;
const _: &str = crds::login::NAT_ANNOTATION;
structure! { crds::login::SealedLogin { version: Option<i64>, sealing_key: String, sealed: String } }
implements! { crds::login::SealedLogin: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::Manifest { file_name: &'static str, content: String } }
implements! { crds::Manifest: Value, Clone, Eq }
enumeration! { crds::ManifestError {
    Serialize { kind: &'static str, source: _ }
} }
implements! { crds::ManifestError: Error, Send, Sync }
function! { crds::manifests, () -> Result<Vec<crds::Manifest>, crds::ManifestError> }
structure! { crds::nodes::DiskRule { enabled: bool, models: Vec<String>, paths: Vec<String>,
min_size: Option<String>, max_size: Option<String>, node_selector: BTreeMap<String, String>,
pool_labels: BTreeMap<String, String> } }
implements! { crds::nodes::DiskRule: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::nodes::NodeRules { network: Option<String>, replace_member_after: Option<String>,
claim_disks: Option<crds::nodes::DiskRule> } }
implements! { crds::nodes::NodeRules: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::nodes::Replacement { old: crds::storage_cluster::MemberStatus, new: i64 } }
implements! { crds::nodes::Replacement: Value, Stored, Clone, Eq, JsonSchema }
enumeration! { crds::nvme::DiskDriver { Kernel, Vfio } }
implements! { crds::nvme::DiskDriver: Value, Stored, Copy, Default, Eq, JsonSchema }
structure! { crds::nvme::NvmeHealth { warnings: Vec<String>, temperature_celsius: Option<i32>,
available_spare_percent: i32, used_percent: i32, media_errors: i64, unsafe_shutdowns: i64 } }
implements! { crds::nvme::NvmeHealth: Value, Stored, Clone, PartialEq, JsonSchema }
structure! { crds::nvme::NvmeStatus { driver: crds::nvme::DiskDriver, pci: String, serial: String,
model: String, firmware: String, health: Option<crds::nvme::NvmeHealth> } }
implements! { crds::nvme::NvmeStatus: Value, Stored, Clone, PartialEq, JsonSchema }
function! { crds::is_object_name, (&str) -> bool }
structure! { crds::pods::PodSettings { resources: crds::pods::Resources,
tolerations: Option<Vec<k8s_openapi::api::core::v1::Toleration>>,
node_selector: BTreeMap<String, String> } }
implements! { crds::pods::PodSettings: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::pods::Pods { control: crds::pods::PodSettings, daemon: crds::pods::PodSettings,
csi_controller: crds::pods::PodSettings, sidecars: crds::pods::SidecarSettings,
csi_node: crds::pods::PodSettings, initiator: crds::pods::PodSettings } }
implements! { crds::pods::Pods: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::pods::Resources { requests: BTreeMap<String, String>, limits: BTreeMap<String, String> } }
implements! { crds::pods::Resources: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::pods::SidecarSettings { resources: crds::pods::Resources } }
implements! { crds::pods::SidecarSettings: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::replication::Replication { spread_label: Option<String>,
rebuild_bandwidth: Option<crds::Size>, replace_after: Option<String>, follow_pod: bool } }
implements! { crds::replication::Replication: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::replication::ReplicationDefaults { rebuilds_per_node: Option<i32>,
evacuate_disks: Option<bool>, rebuild_bandwidth: Option<crds::Size>, replace_after: Option<String> } }
implements! { crds::replication::ReplicationDefaults: Value, Stored, Clone, Default, Eq, JsonSchema }
const _: &str = crds::restore::NOT_RESTORED;
structure! { crds::restore::Restore { target: String, backup_id: String, standby: bool } }
implements! { crds::restore::Restore: Value, Stored, Clone, Default, Eq, JsonSchema }
enumeration! { crds::restore::RestorePhase { Restoring, Standby, Promoting, Restored } }
implements! { crds::restore::RestorePhase: Value, Stored, Copy, Default, Eq, JsonSchema }
structure! { crds::restore::RestoreStatus { phase: crds::restore::RestorePhase, backup_id: Option<String>,
taken_at: Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::Time>, taken_at_millis: i64,
snapshot: Option<String>, fetches: u32, size: Option<String>, fetching: Option<String>,
progress: Option<i32>, reason: String, message: String } }
implements! { crds::restore::RestoreStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
enumeration! { crds::Retention {
    Number { 0: u64 },
    Text { 0: String }
} }
implements! { crds::Retention: Value, Stored, Clone, Eq, Display, JsonSchema }
structure! { crds::revert::Revert { action: crds::revert::RevertAction, snapshot: Option<String>,
volume_id: String, number: i64 } }
implements! { crds::revert::Revert: Value, Stored, Clone, Eq, JsonSchema }
enumeration! { crds::revert::RevertAction { Revert, Undo, Discard } }
implements! { crds::revert::RevertAction: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::revert::RevertStatus { number: i64, action: crds::revert::RevertAction,
snapshot: Option<String>, kept: Option<String>, history: String, earlier: Vec<String> } }
implements! { crds::revert::RevertStatus: Value, Stored, Clone, Eq, JsonSchema }
const _: &str = crds::NOT_AS_CREATED;
structure! { crds::schedule::Failure { volume: String, message: String } }
implements! { crds::schedule::Failure: Value, Stored, Clone, Eq, JsonSchema }
enumeration! { crds::schedule::Operator { In, NotIn, Exists, DoesNotExist } }
implements! { crds::schedule::Operator: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::schedule::Requirement { key: String, operator: crds::schedule::Operator,
values: Vec<String> } }
implements! { crds::schedule::Requirement: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::schedule::Run { number: i64,
scheduled_time: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time, start_seconds: i64, succeeded: u32,
skipped: u32, pending: u32, failed: u32, failures: Vec<crds::schedule::Failure> } }
implements! { crds::schedule::Run: Value, Stored, Clone, PartialEq, JsonSchema }
const _: &str = crds::schedule::SCHEDULE_LABEL;
structure! { crds::Schedule { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::ScheduleSpec, status: Option<crds::ScheduleStatus> } }
function! { crds::Schedule::new, (&str, crds::ScheduleSpec) -> crds::Schedule }
function! { crds::Schedule::validate_cel, (&crds::Schedule) -> Result<(), _> }
function! { crds::Schedule::validate_cel_update, (&crds::Schedule, &crds::Schedule) -> Result<(), _> }
implements! { crds::Schedule: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
structure! { crds::ScheduleSpec { task: crds::schedule::Task, target: Option<String>, cron: String,
time_zone: Option<String>, selector: crds::schedule::Selector,
retention: Option<crds::schedule::SnapshotRetention>, suspend: bool } }
implements! { crds::ScheduleSpec: Value, Stored, Clone, PartialEq, JsonSchema }
structure! { crds::ScheduleStatus { observed_generation: Option<i64>, volumes: u32, snapshots: u32,
next_run_time: Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::Time>,
last_run: Option<crds::schedule::Run>,
last_success_time: Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::Time>, running_seconds: i64,
history: Vec<crds::schedule::Series>, conditions: Vec<crds::Condition> } }
implements! { crds::ScheduleStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::schedule::Selector { match_labels: BTreeMap<String, String>,
match_expressions: Vec<crds::schedule::Requirement>, namespaces: Vec<String> } }
implements! { crds::schedule::Selector: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::schedule::Series { first: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time,
last: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time } }
implements! { crds::schedule::Series: Value, Stored, Clone, PartialEq, JsonSchema }
structure! { crds::schedule::SnapshotRetention { count: Option<u32>, age: Option<String> } }
implements! { crds::schedule::SnapshotRetention: Value, Stored, Clone, Default, Eq, JsonSchema }
enumeration! { crds::schedule::Task { Snapshot, Trim, Backup } }
function! { crds::schedule::Task::as_str, (crds::schedule::Task) -> &'static str }
implements! { crds::schedule::Task: Value, Stored, Copy, Eq, JsonSchema }
enumeration! { crds::Size {
    Bytes { 0: u64 },
    Text { 0: String }
} }
function! { crds::Size::bytes, (&crds::Size) -> Result<u64, crds::SizeError> }
function! { crds::Size::exact_bytes, (&crds::Size) -> Option<u64> }
implements! { crds::Size: Value, Stored, Clone, Eq, Display, JsonSchema }
enumeration! { crds::SizeError {
    NotASize { given: String, example: String },
    TooLarge { 0: String }
} }
implements! { crds::SizeError: Clone, Eq, Error, Send, Sync }
function! { crds::format_bytes, (u64) -> String }
structure! { crds::Snapshot { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::SnapshotSpec, status: Option<crds::SnapshotStatus> } }
function! { crds::Snapshot::new, (&str, crds::SnapshotSpec) -> crds::Snapshot }
function! { crds::Snapshot::validate_cel, (&crds::Snapshot) -> Result<(), _> }
function! { crds::Snapshot::validate_cel_update, (&crds::Snapshot, &crds::Snapshot) -> Result<(), _> }
implements! { crds::Snapshot: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
enumeration! { crds::snapshot::SnapshotPhase { Pending, Creating, Ready, Unavailable, Faulted, Deleting } }
function! { crds::snapshot::SnapshotPhase::as_str, (crds::snapshot::SnapshotPhase) -> &'static str }
implements! { crds::snapshot::SnapshotPhase: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::SnapshotSpec { volume: String, reclaim_policy: crds::volume::ReclaimPolicy,
snapshot_id: Option<String> } }
implements! { crds::SnapshotSpec: Value, Stored, Clone, PartialEq, JsonSchema }
structure! { crds::SnapshotStatus { phase: Option<crds::snapshot::SnapshotPhase>,
observed_generation: Option<i64>, snapshot_id: Option<String>, volume_id: Option<String>,
owner_uid: Option<String>, cluster_id: Option<String>, size: Option<String>, used: Option<String>,
taken_at: Option<String>, node: Option<String>, pool: Option<String>,
integrity: Option<crds::integrity::IntegrityStatus>, conditions: Vec<crds::Condition> } }
implements! { crds::SnapshotStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
const _: u16 = crds::storage_cluster::API_PORT;
const _: &str = crds::storage_cluster::CLI_SECRET;
const _: &str = crds::storage_cluster::COMPONENT_LABEL;
const _: &str = crds::storage_cluster::CSI_SECRET;
enumeration! { crds::storage_cluster::ClusterPhase { Installing, Ready, Degraded, Upgrading, Paused } }
implements! { crds::storage_cluster::ClusterPhase: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::storage_cluster::Daemon { pin: bool, exclusive_only: bool, checksum_memory: Option<String>,
data_scrub_rate: Option<String>, backup_folder: Option<String> } }
implements! { crds::storage_cluster::Daemon: Value, Stored, Clone, Default, Eq, JsonSchema }
enumeration! { crds::storage_cluster::DrainPolicy { Standard, Strict, Evict, Unguarded } }
implements! { crds::storage_cluster::DrainPolicy: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::storage_cluster::Image { repository: String, tag: String,
pull_policy: crds::storage_cluster::PullPolicy, pull_secrets: Vec<String> } }
implements! { crds::storage_cluster::Image: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::storage_cluster::Member { id: i64, node: String } }
implements! { crds::storage_cluster::Member: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::storage_cluster::MemberStatus { id: i64, node: String, address: String } }
implements! { crds::storage_cluster::MemberStatus: Value, Stored, Clone, Eq, JsonSchema }
const _: &str = crds::storage_cluster::NAME;
enumeration! { crds::storage_cluster::PullPolicy { IfNotPresent, Never } }
implements! { crds::storage_cluster::PullPolicy: Value, Stored, Copy, Eq, JsonSchema }
const _: &str = crds::storage_cluster::STORAGE_LABEL;
structure! { crds::storage_cluster::Sidecars { provisioner: String, attacher: String, resizer: String,
snapshotter: String } }
implements! { crds::storage_cluster::Sidecars: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::storage_cluster::SnapshotMetadata { image: String, tls_secret: String } }
implements! { crds::storage_cluster::SnapshotMetadata: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::StorageCluster { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::StorageClusterSpec, status: Option<crds::StorageClusterStatus> } }
function! { crds::StorageCluster::new, (&str, crds::StorageClusterSpec) -> crds::StorageCluster }
function! { crds::StorageCluster::validate_cel, (&crds::StorageCluster) -> Result<(), _> }
function! { crds::StorageCluster::validate_cel_update, (&crds::StorageCluster,
&crds::StorageCluster) -> Result<(), _> }
implements! { crds::StorageCluster: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
structure! { crds::StorageClusterSpec { image: crds::storage_cluster::Image,
sidecars: crds::storage_cluster::Sidecars, member_count: i32, members: Vec<crds::storage_cluster::Member>,
nodes: crds::nodes::NodeRules, firewall: crds::firewall::Firewall, feature_level: Option<i32>,
trash_retention: Option<crds::Retention>, replication: Option<crds::replication::ReplicationDefaults>,
drain_policy: Option<crds::storage_cluster::DrainPolicy>,
volume_defaults: crds::storage_cluster::VolumeDefaults, daemon: crds::storage_cluster::Daemon,
kubelet_dir: String, controller_node_selector: BTreeMap<String, String>, pods: crds::pods::Pods,
capacity_tracking: bool, group_snapshots: bool,
snapshot_metadata: Option<crds::storage_cluster::SnapshotMetadata>,
upgrade: Option<crds::storage_cluster::UpgradePolicy> } }
implements! { crds::StorageClusterSpec: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::StorageClusterStatus { phase: Option<crds::storage_cluster::ClusterPhase>,
observed_generation: Option<i64>, namespace: Option<String>, cluster_id: Option<String>,
version: Option<String>, feature_level: Option<i64>, members: Vec<crds::storage_cluster::MemberStatus>,
replacement: Option<crds::nodes::Replacement>, upgrade: Option<crds::storage_cluster::UpgradeStatus>,
conditions: Vec<crds::Condition> } }
implements! { crds::StorageClusterStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::storage_cluster::UpgradePolicy { paused: bool, tolerate: Vec<String> } }
implements! { crds::storage_cluster::UpgradePolicy: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::storage_cluster::UpgradeStatus { target: String, known_problems: Vec<String>,
step: Option<String>, since: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time,
healthy_since: Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::Time> } }
implements! { crds::storage_cluster::UpgradeStatus: Value, Stored, Clone, PartialEq, JsonSchema }
structure! { crds::storage_cluster::VolumeDefaults { thin: bool, replicas: Option<i32> } }
implements! { crds::storage_cluster::VolumeDefaults: Value, Stored, Clone, Eq, JsonSchema }
enumeration! { crds::storage_node::AllocationUnit { Kib64, Kib128, Kib256, Kib512, Mib1 } }
function! { crds::storage_node::AllocationUnit::bytes, (crds::storage_node::AllocationUnit) -> u64 }
implements! { crds::storage_node::AllocationUnit: Value, Stored, Copy, Default, Eq, JsonSchema }
enumeration! { crds::storage_node::CoreSet {
    Count { 0: u32 },
    List { 0: String }
} }
implements! { crds::storage_node::CoreSet: Value, Stored, Clone, Default, Eq, JsonSchema }
structure! { crds::storage_node::Listener { name: String, transport: crds::storage_node::Transport,
bind: String, advertise: Option<String> } }
function! { crds::storage_node::Listener::advertised, (&crds::storage_node::Listener) -> &str }
implements! { crds::storage_node::Listener: Value, Stored, Clone, PartialEq, JsonSchema }
implements! { crds::storage_node::NoAllocationUnit: Clone, Eq, Error, Send, Sync }
structure! { crds::storage_node::Pool { name: String, disks: Vec<String>, driver: crds::nvme::DiskDriver,
layout: crds::storage_node::PoolLayout, allocation_unit: crds::storage_node::AllocationUnit,
labels: BTreeMap<String, String>, over_provisioning_percent: Option<i32>,
cache: Option<crds::cache::Cache> } }
function! { crds::storage_node::Pool::all_disks, (&crds::storage_node::Pool) -> _ }
implements! { crds::storage_node::Pool: Value, Stored, Clone, Default, PartialEq, JsonSchema }
enumeration! { crds::storage_node::PoolLayout { Concatenated, Striped } }
implements! { crds::storage_node::PoolLayout: Value, Stored, Copy, Default, Eq, JsonSchema }
structure! { crds::StorageNode { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::StorageNodeSpec, status: Option<crds::StorageNodeStatus> } }
function! { crds::StorageNode::effective_spec, (&crds::StorageNode) -> crds::StorageNodeSpec }
function! { crds::StorageNode::new, (&str, crds::StorageNodeSpec) -> crds::StorageNode }
function! { crds::StorageNode::validate_cel, (&crds::StorageNode) -> Result<(), _> }
function! { crds::StorageNode::validate_cel_update, (&crds::StorageNode,
&crds::StorageNode) -> Result<(), _> }
function! { crds::StorageNode::zoned_spec, (&crds::StorageNode) -> crds::StorageNodeSpec }
implements! { crds::StorageNode: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
structure! { crds::StorageNodeSpec { address: String, cores: crds::storage_node::CoreSet,
listeners: Vec<crds::storage_node::Listener>, pools: Vec<crds::storage_node::Pool>, unschedulable: bool,
unsafe_no_iommu: bool } }
implements! { crds::StorageNodeSpec: Value, Stored, Clone, PartialEq, JsonSchema }
enumeration! { crds::storage_node::Transport { Tcp, Rdma, Iscsi } }
function! { crds::storage_node::Transport::socket_address, (crds::storage_node::Transport,
&str) -> Result<std::net::SocketAddr, std::net::AddrParseError> }
implements! { crds::storage_node::Transport: Value, Stored, Copy, Default, Eq, JsonSchema }
structure! { crds::storage_node::BlankDisk { path: String, capacity: String } }
implements! { crds::storage_node::BlankDisk: Value, Stored, Clone, PartialEq, JsonSchema }
enumeration! { crds::storage_node::DiskState { Online, Suspected, Faulted, Offline } }
implements! { crds::storage_node::DiskState: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::storage_node::DiskStatus { path: String, pool: String,
state: crds::storage_node::DiskState, message: Option<String>, nvme: Option<crds::nvme::NvmeStatus> } }
implements! { crds::storage_node::DiskStatus: Value, Stored, Clone, PartialEq, JsonSchema }
enumeration! { crds::storage_node::NodePhase { Pending, Online, Degraded, Offline, Deleting } }
function! { crds::storage_node::NodePhase::as_str, (crds::storage_node::NodePhase) -> &'static str }
implements! { crds::storage_node::NodePhase: Value, Stored, Copy, Eq, JsonSchema }
enumeration! { crds::storage_node::PoolState { Pending, Online, Degraded, Faulted, Unknown } }
implements! { crds::storage_node::PoolState: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::storage_node::PoolStatus { name: String, state: crds::storage_node::PoolState,
capacity: Option<String>, used: Option<String>, committed: Option<String>, provisioned: Option<String>,
allocation_unit: Option<String>, message: Option<String>, cache: Option<crds::cache::CacheStatus> } }
implements! { crds::storage_node::PoolStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::StorageNodeStatus { phase: Option<crds::storage_node::NodePhase>,
observed_generation: Option<i64>, cluster_id: Option<String>, version: Option<String>,
endpoint: Option<String>, rdma_endpoints: Vec<String>, portals: Vec<String>, capacity: Option<String>,
used: Option<String>, volumes: Option<i64>, pools: Vec<crds::storage_node::PoolStatus>,
disks: Vec<crds::storage_node::DiskStatus>, blank_disks: Vec<crds::storage_node::BlankDisk>,
conditions: Vec<crds::Condition> } }
implements! { crds::StorageNodeStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
const _: &str = crds::trim::REPORT_ANNOTATION;
const _: &str = crds::trim::REQUEST_ANNOTATION;
structure! { crds::trim::Report { request: String, node: String,
time: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time, state: crds::trim::State } }
implements! { crds::trim::Report: Value, Stored, Clone, PartialEq }
enumeration! { crds::trim::State {
    Running,
    Trimmed { bytes: u64 },
    Skipped { message: String },
    Failed { message: String }
} }
implements! { crds::trim::State: Value, Stored, Clone, Eq }
function! { crds::trim::pending, (&crds::Volume) -> Option<&str> }
function! { crds::trim::report, (&crds::Volume) -> Option<crds::trim::Report> }
function! { crds::trim::why_skipped, (&crds::Volume) -> Option<&'static str> }
structure! { crds::vhost::SocketStatus { node: String, path: Option<String>, connected: bool,
qemu: Option<String>, message: Option<String> } }
implements! { crds::vhost::SocketStatus: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::vhost::Vhost { nodes: Vec<String> } }
implements! { crds::vhost::Vhost: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::volume::Attachment { node: String, host_nqn: String, host_id: String, read_only: bool } }
implements! { crds::volume::Attachment: Value, Stored, Clone, Eq, JsonSchema }
enumeration! { crds::volume::AttachmentState { Attaching, Attached, Detaching } }
implements! { crds::volume::AttachmentState: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::volume::AttachmentStatus { node: String, host_nqn: String,
state: crds::volume::AttachmentState, authentication: crds::login::Authentication, addresses: Vec<String>,
login: Option<i64> } }
implements! { crds::volume::AttachmentStatus: Value, Stored, Clone, Default, Eq, JsonSchema }
enumeration! { crds::volume::ReclaimPolicy { Delete, Retain } }
implements! { crds::volume::ReclaimPolicy: Value, Stored, Copy, Default, Eq, JsonSchema }
structure! { crds::volume::Topology { node: Option<String>, pool: Option<String>,
pool_labels: BTreeMap<String, String> } }
implements! { crds::volume::Topology: Value, Stored, Clone, Default, Eq, JsonSchema }
enumeration! { crds::volume::Transport { Tcp, Rdma, Vhost, Iscsi, VhostScsi, VfioUser } }
function! { crds::volume::Transport::has_sockets, (crds::volume::Transport) -> bool }
implements! { crds::volume::Transport: Value, Stored, Copy, Default, Eq, JsonSchema }
structure! { crds::Volume { metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
spec: crds::VolumeSpec, status: Option<crds::VolumeStatus> } }
function! { crds::Volume::missed_its_restore, (&crds::Volume) -> bool }
function! { crds::Volume::awaits_revert, (&crds::Volume) -> bool }
function! { crds::Volume::is_or_was, (&crds::Volume, &str) -> bool }
function! { crds::Volume::new, (&str, crds::VolumeSpec) -> crds::Volume }
function! { crds::Volume::validate_cel, (&crds::Volume) -> Result<(), _> }
function! { crds::Volume::validate_cel_update, (&crds::Volume, &crds::Volume) -> Result<(), _> }
function! { crds::Volume::attached_nodes, (&crds::Volume) -> BTreeSet<&str> }
function! { crds::Volume::is_observed, (&crds::Volume) -> bool }
function! { crds::Volume::has_cut_off, (&crds::Volume, &str) -> bool }
implements! { crds::Volume: Value, Stored, Clone, PartialEq, JsonSchema, Resource, CustomResourceExt }
structure! { crds::volume::VolumeSource { snapshot: String } }
implements! { crds::volume::VolumeSource: Value, Stored, Clone, Eq, JsonSchema }
structure! { crds::VolumeSpec { size: crds::Size, replicas: i32,
replication: Option<crds::replication::Replication>, thin: bool, encrypted: bool, read_only: bool,
cache: Option<bool>, checksums: Option<bool>, scrub_interval: Option<String>,
limits: Option<crds::limits::Limits>, transport: crds::volume::Transport,
vhost: Option<crds::vhost::Vhost>, topology: Option<crds::volume::Topology>, allowed_hosts: Vec<String>,
host_secrets: Vec<String>, attachments: Vec<crds::volume::Attachment>,
logins: BTreeMap<String, crds::login::SealedLogin>, initialized: bool, preferred_node: Option<String>,
reclaim_policy: crds::volume::ReclaimPolicy, trash_retention: Option<crds::Retention>,
source: Option<crds::volume::VolumeSource>, revert: Option<crds::revert::Revert>,
restore: Option<crds::restore::Restore>, volume_id: Option<String> } }
implements! { crds::VolumeSpec: Value, Stored, Clone, Default, PartialEq, JsonSchema }
structure! { crds::VolumeStatus { phase: Option<crds::volume::VolumePhase>, observed_generation: Option<i64>,
nqn: Option<String>, iqn: Option<String>, uuid: Option<String>, volume_id: Option<String>,
owner_uid: Option<String>, cluster_id: Option<String>, size: Option<String>, used: Option<String>,
target_node: Option<String>, endpoint: Option<String>, epoch: Option<String>, epoch_cause: Option<String>,
in_sync: Option<String>, paths: Vec<crds::volume::PathStatus>, rdma_paths: Vec<crds::volume::PathStatus>,
portals: Vec<crds::volume::PathStatus>, sockets: Vec<crds::vhost::SocketStatus>,
replicas: Vec<crds::volume::ReplicaStatus>, integrity: Option<crds::integrity::IntegrityStatus>,
revert: Option<crds::revert::RevertStatus>, restore: Option<crds::restore::RestoreStatus>,
attachments: Vec<crds::volume::AttachmentStatus>, sealing_key: Option<String>, blank: bool,
conditions: Vec<crds::Condition> } }
implements! { crds::VolumeStatus: Value, Stored, Clone, Default, PartialEq, JsonSchema }
enumeration! { crds::volume::AnaState { Optimized, NonOptimized, Inaccessible, Change } }
implements! { crds::volume::AnaState: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::volume::PathStatus { node: String, address: String, port: i32,
ana_state: crds::volume::AnaState } }
implements! { crds::volume::PathStatus: Value, Stored, Clone, PartialEq, JsonSchema }
enumeration! { crds::volume::ReplicaState { Creating, Online, Rebuilding, OutOfSync, Leaving, Unknown,
Faulted } }
implements! { crds::volume::ReplicaState: Value, Stored, Copy, Eq, JsonSchema }
structure! { crds::volume::ReplicaStatus { node: String, pool: String, state: crds::volume::ReplicaState,
rebuild_percent: Option<i32>, message: Option<String> } }
implements! { crds::volume::ReplicaStatus: Value, Stored, Clone, PartialEq, JsonSchema }
enumeration! { crds::volume::VolumePhase { Pending, Creating, Online, Degraded, Unavailable, Faulted,
Deleting } }
function! { crds::volume::VolumePhase::as_str, (crds::volume::VolumePhase) -> &'static str }
implements! { crds::volume::VolumePhase: Value, Stored, Copy, Eq, JsonSchema }
const _: &str = crds::ZONE_LABEL;
