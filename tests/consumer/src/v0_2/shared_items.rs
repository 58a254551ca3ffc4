//! Types of other crates that the client takes or returns, at any depth.

use super::*;

enumeration! { calls::Answer {
    Done,
    Job { 0: Box<calls::JobState> },
    Changes { 0: calls::Changes },
    Hold { 0: calls::HoldState },
    Failed { 0: calls::Failure }
} }
implements! { calls::Answer: Value, Stored, Clone }
enumeration! { calls::Call {
    Job { 0: Box<calls::Job> },
    Cancel { 0: String },
    Changes { 0: calls::ChangesCall },
    Hold { 0: calls::HoldCall }
} }
implements! { calls::Call: Value, Stored, Clone }
structure! { calls::Changes { size: u64, ranges: Vec<std::ops::Range<u64>>, next: Option<u64> } }
implements! { calls::Changes: Value, Stored, Clone, Eq }
structure! { calls::ChangesCall { snapshot: model::VolumeId, base: Option<model::VolumeId>, from: u64 } }
implements! { calls::ChangesCall: Value, Stored, Clone }
structure! { calls::BackupWrap { check: model::KeyCheck, wrap: Vec<u8> } }
implements! { calls::BackupWrap: Value, Stored, Clone, Eq }
structure! { calls::BackupId { history: model::VolumeId, backup: uuid::Uuid } }
implements! { calls::BackupId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
structure! { calls::BackupInfo { id: calls::BackupId, taken_at_ms: u64, size: u64, block_size: u32,
snapshot: model::VolumeId, stored_bytes: u64, sent_bytes: u64, description: calls::Description,
key: Option<calls::BackupWrap> } }
implements! { calls::BackupInfo: Value, Stored, Clone, Eq }
structure! { calls::BackupPage { backups: Vec<calls::BackupInfo>, damaged: Vec<calls::Failure>,
next: Option<String> } }
implements! { calls::BackupPage: Value, Stored, Clone, Default, Eq }
structure! { calls::Description { name: String, volume: String, claim: Option<String>,
volume_mode: Option<String>, file_system: Option<String>, annotations: BTreeMap<String, String> } }
implements! { calls::Description: Value, Stored, Clone, Default, Eq }
structure! { calls::Failure { kind: calls::FailureKind, message: String } }
implements! { calls::Failure: Stored, Clone, Eq, Error, Send, Sync }
enumeration! { calls::FailureKind { Invalid, Denied, NotFound, Damaged, Unsupported, NoSpace, Unavailable } }
implements! { calls::FailureKind: Value, Stored, Copy, Eq }
enumeration! { calls::HoldCall {
    Begin { token: String, volumes: Vec<(model::VolumeId, model::Epoch)> },
    End { token: String }
} }
implements! { calls::HoldCall: Value, Stored, Clone, Eq }
enumeration! { calls::HoldState {
    Intact { 0: u64 },
    Broken
} }
implements! { calls::HoldState: Value, Stored, Copy, Eq }
structure! { calls::Job { name: String, store: calls::StoreConfig, task: calls::Task } }
implements! { calls::Job: Value, Stored, Clone }
enumeration! { calls::JobState {
    Queued,
    Running { progress: calls::Progress },
    Done { 0: calls::Outcome },
    Failed { 0: calls::Failure }
} }
implements! { calls::JobState: Value, Stored, Clone, Eq }
enumeration! { calls::Outcome {
    Probed { folder_id: Option<String> },
    Backup { 0: Box<calls::BackupInfo> },
    Restored,
    Deleted,
    Page { 0: calls::BackupPage }
} }
implements! { calls::Outcome: Value, Stored, Clone, Eq }
structure! { calls::Progress { done: u64, total: u64 } }
implements! { calls::Progress: Value, Stored, Copy, Default, Eq }
enumeration! { calls::Task {
    Probe,
    Backup { id: calls::BackupId, snapshot: model::VolumeId, taken_at_ms: u64,
        description: calls::Description, key: Option<calls::BackupWrap> },
    Restore { id: calls::BackupId, snapshot: model::VolumeId, base: Option<calls::BackupId> },
    Delete { id: calls::BackupId },
    Describe { id: calls::BackupId },
    List { history: Option<model::VolumeId>, page: Option<String> }
} }
implements! { calls::Task: Value, Stored, Clone, Eq }
structure! { calls::Credentials { access_key_id: String, secret_access_key: String,
session_token: Option<String> } }
implements! { calls::Credentials: Value, Stored, Clone, Eq }
structure! { calls::StoreConfig { url: calls::StoreUrl, endpoint: Option<String>, region: Option<String>,
virtual_hosted: bool, credentials: Option<calls::Credentials>, ca: Option<String>,
bandwidth: Option<std::num::NonZeroU64>, read_only: bool, folder_id: Option<String> } }
implements! { calls::StoreConfig: Value, Stored, Clone, Eq }
enumeration! { calls::StoreUrl {
    S3 { bucket: String, prefix: String },
    Folder { 0: std::path::PathBuf }
} }
implements! { calls::StoreUrl: Value, Stored, Clone, Eq, Display, FromStr }
enumeration! { model::CacheMode { WriteThrough, WriteBack, WriteAround, PassThrough } }
implements! { model::CacheMode: Value, Stored, Copy, Default, Ord }
enumeration! { model::CacheState { Online, Draining, Offline, Lost } }
implements! { model::CacheState: Value, Stored, Copy, Ord }
structure! { model::VacantDisk { model: String, paths: BTreeSet<String> } }
implements! { model::VacantDisk: Value, Stored, Clone, Default, Eq }
structure! { model::IntegrityReport { unverified: Option<u64>, bad: u64, bad_offsets: Vec<u64>, found: u64,
adopted: u64, scrub_percent: Option<u8>, scrubbed_at: Option<u64>, scrubbed_request: u64, repaired: u64,
conflicts: u64 } }
implements! { model::IntegrityReport: Value, Stored, Clone, Default, Eq }
structure! { model::IoLimits { iops: u64, read_iops: u64, write_iops: u64, bandwidth: u64,
read_bandwidth: u64, write_bandwidth: u64, burst_seconds: u32 } }
implements! { model::IoLimits: Value, Stored, Copy, Default, Eq }
enumeration! { model::Cores {
    Count { 0: u32 },
    List { 0: Vec<u32> }
} }
implements! { model::Cores: Value, Stored, Clone, Eq }
structure! { model::Listener { transport: model::Transport, bind: std::net::SocketAddr,
advertise: std::net::SocketAddr } }
implements! { model::Listener: Value, Stored, Copy, Ord }
enumeration! { model::Transport { Tcp, Rdma, Iscsi } }
implements! { model::Transport: Value, Stored, Copy, Default, Ord }
enumeration! { model::DiskDriver { Kernel, Vfio } }
implements! { model::DiskDriver: Value, Stored, Copy, Default, Eq, Display }
structure! { model::NvmeHealth { critical_warning: u8, temperature_kelvin: u16, available_spare_percent: u8,
used_percent: u8, media_errors: u64, unsafe_shutdowns: u64 } }
implements! { model::NvmeHealth: Value, Stored, Copy, Default, Eq }
structure! { model::NvmeReport { driver: model::DiskDriver, pci: String, serial: String, model: String,
firmware: String, health: Option<model::NvmeHealth> } }
implements! { model::NvmeReport: Value, Stored, Clone, Default, Eq }
structure! { model::VolumePolicy { read_only: bool, iscsi: bool, uncached: bool, checksums: bool,
scrub_interval: Option<u64>, scrub_request: Option<u64>, limits: model::IoLimits,
socket_protocol: model::SocketProtocol } }
implements! { model::VolumePolicy: Value, Stored, Clone, Default, Eq }
enumeration! { desired::MirrorPhase { Fencing, Serving, NeedsEpoch } }
implements! { desired::MirrorPhase: Value, Stored, Copy, Eq }
structure! { desired::MirrorReport { epoch: model::Epoch, phase: desired::MirrorPhase,
stored_version: model::SetVersion, request: Option<desired::SetRequest>,
rebuilds: BTreeMap<model::ReplicaId, u8>, failures: BTreeMap<model::ReplicaId, String>,
snapshots: BTreeMap<model::VolumeId, BTreeSet<model::ReplicaId>>, awaited: BTreeSet<model::ReplicaId> } }
implements! { desired::MirrorReport: Value, Stored, Clone, Eq }
structure! { desired::ReplicaReport { id: model::ReplicaId, block_size: Option<u32>,
silent_target: Option<model::Epoch>, stored: Option<desired::StoredSet>, hosts: BTreeSet<String>,
mirror: Option<desired::MirrorReport>, copied_percent: Option<u8>, write_through: bool,
silent_hosts: BTreeSet<String> } }
implements! { desired::ReplicaReport: Value, Stored, Clone, Eq }
enumeration! { model::ReplicaRole { InSync, Leaving, Rebuilding, OutOfSync } }
implements! { model::ReplicaRole: Value, Stored, Copy, Eq }
structure! { desired::SetRequest { from: model::SetVersion, members: BTreeSet<model::ReplicaId> } }
implements! { desired::SetRequest: Value, Stored, Clone, Eq }
structure! { desired::StoredSet { epoch: model::Epoch, version: model::SetVersion,
members: BTreeSet<model::ReplicaId>, named: BTreeSet<model::ReplicaId>,
access: Option<desired::HostAccess> } }
implements! { desired::StoredSet: Value, Stored, Clone, Default, Eq }
structure! { desired::UnlistedReplica { pool: String, id: model::ReplicaId, block_size: u32, size: u64 } }
implements! { desired::UnlistedReplica: Value, Stored, Clone, Eq }
enumeration! { model::DiskHealth { Online, Suspected, Faulted, Offline } }
implements! { model::DiskHealth: Value, Stored, Copy, Ord }
enumeration! { model::PoolHealth { Pending, Online, ReadOnly, Faulted } }
implements! { model::PoolHealth: Value, Stored, Copy, Ord }
structure! { model::HostSecret { host: String, version: String, files: BTreeMap<String, String> } }
implements! { model::HostSecret: Value, Stored, Clone, Default, Eq }
structure! { model::Login { version: u64, proof: model::Proof, keys: Vec<model::LoginKey>,
addresses: Option<BTreeSet<std::net::IpAddr>> } }
implements! { model::Login: Value, Stored, Clone, Eq }
structure! { model::LoginKey { 0: [u8; 16] } }
implements! { model::LoginKey: Value, Stored, Copy, Eq }
enumeration! { model::Proof { None, DhChap, Tls } }
implements! { model::Proof: Value, Stored, Copy, Ord }
enumeration! { model::SocketProtocol { VhostBlk, VhostScsi, VfioUser } }
implements! { model::SocketProtocol: Value, Stored, Copy, Default, Eq }
structure! { desired::AttachedHost { nqn: String, id: [u8; 16], read_only: bool } }
implements! { desired::AttachedHost: Value, Stored, Clone, Eq }
structure! { desired::AttachedHosts { revision: Option<u64>, hosts: Vec<desired::AttachedHost>,
logins: BTreeMap<String, model::Login>, secrets: BTreeMap<String, model::HostSecret> } }
implements! { desired::AttachedHosts: Value, Stored, Clone, Default, Eq }
structure! { desired::HostAccess { reservation: model::Reservation, attached: desired::AttachedHosts } }
implements! { desired::HostAccess: Value, Stored, Clone, Default, Eq }
structure! { model::Reservation { life: u64, number: u64, state: Vec<u8> } }
implements! { model::Reservation: Value, Stored, Clone, Default, Eq }
structure! { identity::CertificateFiles { ca: std::path::PathBuf, certificate: std::path::PathBuf,
key: std::path::PathBuf } }
implements! { identity::CertificateFiles: Value, Clone, Eq }
enumeration! { identity::Security {
    Tls { 0: Arc<identity::Credentials> },
    Plaintext { 0: identity::Identity }
} }
implements! { identity::Security: Value, Clone }
function! { identity::Credentials::load, (
&identity::CertificateFiles) -> Result<Arc<identity::Credentials>, identity::IdentityError> }
function! { identity::Credentials::from_pem, (Vec<u8>, Vec<u8>,
Vec<u8>) -> Result<Arc<identity::Credentials>, identity::IdentityError> }
function! { identity::Credentials::identity, (&identity::Credentials) -> &identity::Identity }
function! { identity::Credentials::reload_if_changed, (
&identity::Credentials) -> Result<bool, identity::IdentityError> }
future! { identity::Credentials::follow_files, (Arc<identity::Credentials>, Duration) -> () }
implements! { identity::Credentials: Value }
enumeration! { identity::IdentityError {
    Name { part: &'static str, value: String },
    Uri { uri: String },
    File { action: &'static str, path: std::path::PathBuf, source: std::io::Error },
    Content { path: std::path::PathBuf, expected: &'static str },
    OtherCluster { path: std::path::PathBuf, found: String, expected: String },
    NotOneIdentity { found: usize },
    Issue { 0: _ },
    Parse { 0: _ },
    Tls { 0: _ },
    Verifier { 0: _ },
    PlaintextOffLoopback { address: std::net::SocketAddr }
} }
implements! { identity::IdentityError: Error, Send, Sync }
function! { identity::Identity::new, (String, identity::Role,
String) -> Result<identity::Identity, identity::IdentityError> }
function! { identity::Identity::cluster, (&identity::Identity) -> &str }
function! { identity::Identity::role, (&identity::Identity) -> identity::Role }
function! { identity::Identity::name, (&identity::Identity) -> &str }
implements! { identity::Identity: Value, Clone, Ord, Hash, Display, FromStr }
enumeration! { identity::Role { Member, Node, Operator, Cli, Csi } }
implements! { identity::Role: Value, Copy, Ord, Hash, Display }
implements! { identity::Tunnel: Value, Clone }
structure! { model::ClusterId { 0: uuid::Uuid } }
implements! { model::ClusterId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
structure! { model::KeyId { 0: uuid::Uuid } }
implements! { model::KeyId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
structure! { model::PoolId { 0: uuid::Uuid } }
implements! { model::PoolId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
structure! { model::VolumeId { 0: uuid::Uuid } }
implements! { model::VolumeId: Value, Stored, Copy, Ord, Hash, Display, FromStr }
structure! { model::Epoch { incarnation: u64, counter: u64 } }
implements! { model::Epoch: Value, Stored, Copy, Default, Ord, Hash, Display }
function! { model::DataKey::new, (&[u8]) -> Option<model::DataKey> }
function! { model::DataKey::expose, (&model::DataKey) -> &[u8; 64] }
function! { model::DataKey::check, (&model::DataKey) -> model::KeyCheck }
implements! { model::DataKey: Value, Clone, Eq }
structure! { model::KeyCheck { 0: [u8; 16] } }
implements! { model::KeyCheck: Value, Stored, Copy, Ord }
structure! { model::WrappedKey { id: model::KeyId, check: model::KeyCheck, version: u32, wrap: String } }
implements! { model::WrappedKey: Value, Stored, Clone, Eq }
enumeration! { model::PoolLayout { Concatenated, Striped } }
implements! { model::PoolLayout: Value, Stored, Copy, Default, Eq, Display }
structure! { model::ReplicaId { 0: u32 } }
implements! { model::ReplicaId: Value, Stored, Copy, Ord, Hash, Display }
structure! { model::SetVersion { 0: u64 } }
implements! { model::SetVersion: Value, Stored, Copy, Default, Ord, Hash, Display }
enumeration! { wire::WireError {
    Missing { field: &'static str },
    Name { field: &'static str, source: model::InvalidName },
    Uuid { field: &'static str, source: uuid::Error },
    Address { field: &'static str, source: std::net::AddrParseError },
    HostPort { field: &'static str, value: String },
    Unknown { field: &'static str, value: i32 },
    Range { field: &'static str },
    Json { field: &'static str, why: String },
    Duplicate { field: &'static str, key: String }
} }
implements! { wire::WireError: Clone, Eq, Error, Send, Sync }
