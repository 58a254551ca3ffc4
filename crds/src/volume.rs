//! `Volume` (`bv`): what a user asks for and gets.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use std::collections::BTreeMap;

use kube::core::Rule;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::integrity::IntegrityStatus;
use crate::login::{Authentication, SealedLogin};
use crate::replication::Replication;
use crate::storage_node::{LABEL_KEYS, LABEL_VALUES, label_value};
use crate::vhost::{SocketStatus, Vhost};
pub use crate::volume_states::{AnaState, PathStatus, ReplicaState, ReplicaStatus, VolumePhase};
use crate::{Condition, Retention, Size, rules};

/// Specification of a volume: a block device of a size, served under one NQN and one namespace UUID for its
/// whole life.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "Volume",
    plural = "volumes",
    singular = "volume",
    shortname = "bv",
    category = "basalt",
    status = "VolumeStatus",
    derive = "PartialEq",
    selectable = ".status.settled",
    cel,
    doc = "A block device served over NVMe-oF, iSCSI or a VM's socket. `kubectl get bv` shows its health.",
    validation = Rule::new("self.metadata.name.size() <= 63").message(
        "metadata.name of a Volume has at most 63 characters: choose a shorter name"),
    validation = rules::no_shrink(),
    validation = crate::revert::closed(),
    validation = rules::checksums_stay(),
    validation = rules::restore_stays(),
    validation = rules::restore_alone(),
    validation = rules::new_scrub_interval(),
    validation = rules::changed_scrub_interval(),
    validation = kept("volumeId", &rules::same_id("volumeId"),
        "spec.volumeId is immutable once the volume exists: leave it out, or create another Volume object to adopt another volume"),
    validation = kept("topology", &[
        rules::same(&["topology", "node"], "''"),
        rules::same(&["topology", "pool"], "''"),
        rules::same(&["topology", "poolLabels"], "{}"),
    ].join(" && "),
        "spec.topology is immutable once the volume is placed: to place the data elsewhere, create another Volume and copy into it"),
    validation = kept("source", &rules::same(&["source", "snapshot"], "''"),
        "spec.source is immutable once the volume exists: create another Volume to restore another snapshot"),
    validation = kept("thin", "self.spec.thin == oldSelf.spec.thin",
        "spec.thin is immutable once the volume exists: create another Volume and copy into it"),
    validation = kept("encrypted", &rules::same(&["encrypted"], "false"),
        "spec.encrypted is immutable once the volume exists: create another Volume and copy into it"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase",
        description = "Pending, Creating, Online, Degraded, Unavailable, Faulted or Deleting"),
    printcolumn(name = "Size", type_ = "string", json_path = ".spec.size",
        description = "Requested size; hosts see status.size"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether hosts can read and write"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why it is, or is not, ready"),
    printcolumn(name = "Synced", type_ = "string", json_path = ".status.conditions[?(@.type==\"Synced\")].status",
        description = "Whether the specification is in effect"),
    printcolumn(name = "Node", type_ = "string", json_path = ".status.targetNode",
        description = "The node whose path is optimized"),
    printcolumn(name = "Address", type_ = "string", json_path = ".status.endpoint",
        description = "Address of the first path"),
    printcolumn(name = "Used", type_ = "string", json_path = ".status.used",
        description = "Space that it takes in its pool"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Claim", type_ = "string", json_path = ".metadata.annotations.basalt\\.storage/claim",
        description = "Last claim of the volume"),
    printcolumn(name = "In-Sync", type_ = "string", json_path = ".status.inSync", priority = "1",
        description = "Replicas that are in sync and in service, of those asked for"),
    printcolumn(name = "NQN", type_ = "string", json_path = ".status.nqn", priority = "1"),
    printcolumn(name = "Message", type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = "1")
)]
#[x_kube(
    validation = Rule::new("!has(self.source) || !has(self.volumeId)").message(
        "spec.source and spec.volumeId exclude each other: an adopted volume keeps its data"),
    validation = Rule::new("!has(self.attachments) || !has(self.allowedHosts) || \
        self.attachments.all(a, !('*' in self.allowedHosts) && !(a.hostNqn in self.allowedHosts))").message(
        "spec.allowedHosts would let a node of spec.attachments in, so that it could never be cut off: remove \"*\" and the node's NQN \
        from spec.allowedHosts"),
    validation = Rule::new("self.transport == 'iscsi' || !has(self.allowedHosts) || \
        self.allowedHosts.all(host, !host.matches('^(iqn|eui|naa)[.]'))").message(
        "spec.allowedHosts has an iSCSI name, which needs spec.transport: iscsi"),
    validation = Rule::new("oldSelf.transport != 'iscsi' || self.transport == 'iscsi' || \
        !has(self.attachments) || self.attachments.size() == 0").message(
        "spec.transport must stay iscsi while nodes are attached, because they may use it: stop the volume's pods first"),
    validation = Rule::new("!has(self.vhost) || self.transport in ['vhost', 'vhost-scsi', 'vfio-user']").message(
        "spec.vhost needs spec.transport: vhost, vhost-scsi or vfio-user"),
    validation = Rule::new("!(self.transport in ['vhost', 'vhost-scsi', 'vfio-user']) || \
        !has(self.attachments) || self.attachments.size() == 0").message(
        "spec.transport: vhost, vhost-scsi or vfio-user excludes spec.attachments: \
        a volume is for virtual machines or for pods, so stop its pods first"),
    validation = Rule::new("!(self.transport in ['vhost', 'vhost-scsi', 'vfio-user']) || \
        !has(self.allowedHosts) || !('*' in self.allowedHosts)").message(
        "spec.allowedHosts with \"*\" excludes spec.transport: vhost, vhost-scsi and vfio-user, \
        because no socket could be cut off: remove \"*\"; a socket needs no entry")
)]
pub struct VolumeSpec {
    /// Size of the volume: a quantity such as 10Gi, 1.5Ti or 100M, or a number of bytes, rounded up to the
    /// next MiB; `status.size` is the result. Raise it and the volume grows while hosts use it.
    #[x_kube(
        validation = rules::size(),
        validation = Rule::new("!isQuantity(string(self)) || \
            quantity(string(self)).compareTo(quantity('1Pi')) <= 0").message("spec.size must be at most 1Pi")
    )]
    pub size: Size,

    /// Number of replicas, each on a different node: 1, 2 or 3. Absent: three, or as many as there are
    /// storage nodes, rising as nodes come. If the field is absent and the volume or its backup has a fixed
    /// count, the operator writes that count here. Can be changed while hosts use the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self >= 1 && self <= 3").message(
        "spec.replicas must be 1, 2 or 3"))]
    pub replicas: Option<i32>,

    /// Least number of in-sync replicas with which a write completes, at most the number of replicas. With
    /// fewer, writes wait and reads go on. Absent: 1. Can be changed at any time. It is also a parameter of a
    /// StorageClass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self >= 1 && self <= 3").message(
        "spec.minInSync must be 1, 2 or 3"))]
    pub min_in_sync: Option<i32>,

    /// Rules for spreading and repairing the replicas. Absent: the defaults of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,

    /// Thin provisioning: space is allocated on the first write to a block, and freed when hosts discard it.
    /// Thin volumes share the space that thick volumes leave in their pool. When the pool is full, writes to
    /// unallocated blocks fail with Capacity Exceeded. Default: false, which reserves all space at creation.
    /// Immutable once the volume exists.
    #[serde(default)]
    pub thin: bool,

    /// Encryption at rest with AES-256-XTS, under a key that the volume shares with its snapshots and their
    /// clones. With `source` it must be as for the snapshot's volume. Default: false. Immutable once the
    /// volume exists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,

    /// Write protection: hosts can only read, and writes fail with Namespace is Write Protected. Default:
    /// false. Can be changed at any time.
    #[serde(default)]
    pub read_only: bool,

    /// If false, the volume bypasses the caches of its pools. Absent: true. Can be changed at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<bool>,

    /// Durability of writes. `WriteThrough` (default): a write is durable when it completes. `Unsafe`: it is
    /// durable only after a flush, and hosts are not told if a power failure of a storage node loses it.
    /// Can be changed at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_cache: Option<WriteCache>,

    /// A checksum for each 4 KiB of data, checked at every read. Absent: true for a new volume, and unchanged
    /// for an existing one. Can be turned on while hosts use the volume, and never off. With `source` the
    /// default follows the snapshot, and a thin volume always inherits its checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,

    /// Time from the end of one scrub to the start of the next, for example 24h or 30d, or `never`. Only a
    /// volume with checksums is scrubbed. From 1m to 3650d. Absent: 7d. Can be changed at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::scrub_interval())]
    pub scrub_interval: Option<String>,

    /// I/O limits of all hosts together. An absent rate, or 0, is no limit. Can be changed at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<crate::limits::Limits>,

    /// Additional way to reach the volume. With every value the volume is served at all NVMe listeners of its
    /// nodes. `tcp` (default): no other. `rdma`: the condition `RdmaReady` reports whether every path has
    /// RDMA. `iscsi`: the volume is also served at the iSCSI listeners of its nodes. `vhost`: virtual
    /// machines get a vhost-user-blk socket. `vhost-scsi`: the socket is a vhost-user-scsi controller.
    /// `vfio-user`: it is an NVMe controller. A change closes the present sockets.
    #[serde(default)]
    pub transport: Transport,

    /// Nodes that offer a socket; needs the transport `vhost`, `vhost-scsi` or `vfio-user`. Absent: the nodes
    /// that have a socket already, or else the node where the volume is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vhost: Option<Vhost>,

    /// Restricts the nodes and pools that may hold the volume. Absent: any pool that has room. Immutable once
    /// the volume is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology: Option<Topology>,

    /// NQNs and iSCSI names of the hosts that may connect. Empty or absent: no host. `["*"]`: any host, and
    /// the condition `AccessRestricted` becomes `False`. Can be changed at any time.
    #[serde(default)]
    #[schemars(length(max = 128), inner(length(min = 1, max = 223)))]
    #[x_kube(
        merge_strategy = ListMerge::Set,
        validation = Rule::new("self.all(host, host == '*' || \
            host.matches('^nqn[.][0-9]{4}-[0-9]{2}[.][!-~]+$') || \
            host.matches('^(iqn[.][0-9]{4}-[0-9]{2}[.][-.:_0-9A-Za-z]+|(eui[.]|naa[.]([0-9A-Fa-f]{16})?)[0-9A-Fa-f]{16})$'))").message(
            "spec.allowedHosts entries must be host NQNs such as nqn.2014-08.org.nvmexpress:uuid:... \
            (a host prints its own with `cat /etc/nvme/hostnqn`), iSCSI names such as iqn.1993-08.org.debian:01:5f0c \
            (in /etc/iscsi/initiatorname.iscsi), or \"*\" alone for any host"),
        validation = Rule::new("self.all(host, !host.matches('(?i)^iqn[.]2026-01[.]storage[.]basalt:'))").message(
            "spec.allowedHosts must not have names that begin with iqn.2026-01.storage.basalt: list the host's own name, not the target's"),
        validation = Rule::new("!('*' in self) || self.size() == 1").message(
            "spec.allowedHosts with \"*\" lets any host in: remove the other entries, or remove \"*\"")
    )]
    pub allowed_hosts: Vec<String>,

    /// Names of Secrets of the type `basalt.storage/host` in Basalt's namespace. Each admits one host, which
    /// must authenticate by DH-HMAC-CHAP, TLS or CHAP. Can be changed at any time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128), inner(length(min = 1, max = 253)))]
    #[x_kube(
        merge_strategy = ListMerge::Set,
        validation = Rule::new("self.all(name, name.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'))").message(
            "spec.hostSecrets entries must be names of Secrets, without a namespace; never put a secret itself there")
    )]
    pub host_secrets: Vec<String>,

    /// Kubernetes nodes that may connect in addition to `allowedHosts`. Written by the CSI driver. A node
    /// that is removed from the list loses access, and leaves `status.attachments` once its I/O has drained.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into()]))]
    pub attachments: Vec<Attachment>,

    /// Secrets and addresses of the nodes in `attachments`, by node. Written by the CSI driver.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 256))]
    pub logins: BTreeMap<String, SealedLogin>,

    /// True once the volume was formatted or used. Written by the CSI driver. It clears `status.blank`
    /// permanently, even if this field is removed again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub initialized: bool,

    /// Hint for placement: the `StorageNode` that gets the volume if it has room and `topology` allows it.
    /// Read once, at creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub preferred_node: Option<String>,

    /// Handling of the data when this object is deleted. `Delete` (default): the data goes to the trash for
    /// `trashRetention`. `Retain`: the volume is released; it keeps its data and can be adopted with
    /// `volumeId`.
    #[serde(default)]
    pub reclaim_policy: ReclaimPolicy,

    /// Time for which the data can be restored from the trash after this object is deleted, for example 24h,
    /// 90m or 7d; 0 deletes it at once. Absent: the retention of the cluster. Read at the time of the
    /// deletion, and ignored with `reclaimPolicy: Retain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("string(self).matches('^(0|([0-9]+[wdhms])+)$')").message(
        "spec.trashRetention must be a number with w, d, h, m or s, for example 24h, 90m or 7d, or 0 to keep nothing"))]
    pub trash_retention: Option<Retention>,

    /// Initial content of the volume. Absent: zeroes. Immutable once the volume exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<VolumeSource>,

    /// Request to revert the detached volume to a snapshot, or to take that back. It takes effect once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<crate::revert::Revert>,

    /// Backup to begin with, or to follow as a standby. The volume exists once the data is fetched and
    /// verified. `encrypted` must be as for the backup's volume. Excludes `source` and `volumeId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<crate::restore::Restore>,

    /// Id of an existing volume to adopt, or to restore from the trash, instead of creating a new one.
    /// Excludes `source`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 36))]
    #[x_kube(validation = Rule::new(UUID).message(
        "spec.volumeId must be a lower-case UUID as `kubectl basalt volumes` shows it; \
        leave it out to create a new volume"))]
    pub volume_id: Option<String>,
}

/// Rule for a UUID in lower case.
pub(crate) const UUID: &str =
    "self.matches('^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$')";

/// Rule for a field that can be corrected until the volume exists.
fn kept(field: &str, same: &str, message: &str) -> Rule {
    rules::kept("volumeId", field, same, message)
}

/// Access of one Kubernetes node to a volume.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Attachment {
    /// Name of the Node.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.attachments[].node must be the name of a Node"))]
    pub node: String,
    /// NQN with which the node connects.
    #[schemars(length(min = 1, max = 223))]
    #[x_kube(validation = Rule::new("self.matches('^nqn[.][0-9]{4}-[0-9]{2}[.][!-~]+$')").message(
        "spec.attachments[].hostNqn must be a host NQN such as nqn.2014-08.org.nvmexpress:uuid:..."))]
    pub host_nqn: String,
    /// Host identifier with which the node connects, a UUID. The NQN is refused with any other. The node's
    /// iSCSI name is made of it.
    #[schemars(length(max = 36))]
    #[x_kube(validation = Rule::new(UUID).message("spec.attachments[].hostId must be a lower-case UUID"))]
    pub host_id: String,
    /// Write protection for this node alone.
    #[serde(default)]
    pub read_only: bool,
}

/// Observed state of one attachment.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct AttachmentStatus {
    /// Name of the Node.
    pub node: String,
    /// NQN with which the node connects.
    pub host_nqn: String,
    /// `Attaching`: the target may not admit the node yet. `Attached`: the target admits it. `Detaching`: the
    /// node is losing access, and may still write.
    pub state: AttachmentState,
    /// Way in which the target recognises the node: `Tls`, `DhChap` or `Chap` by a secret, `Address` by its
    /// addresses alone, `None` by its name alone. `Pending`: it cannot connect until it has staged the
    /// volume. Only `Tls` encrypts the node's traffic.
    #[serde(default)]
    pub authentication: Authentication,
    /// Addresses from which the node may connect. Absent: any, unless `authentication` is `Pending`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Version of the node's login that the target has confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<i64>,
}

/// Progress of an attachment.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachmentState {
    /// Asked for; the target may not let the node in yet.
    Attaching,
    /// The target lets the node in.
    Attached,
    /// The node is to be cut off, and may still write.
    Detaching,
}

/// Initial content of a volume.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSource {
    /// Name of the Snapshot to restore. The volume is placed where the snapshot is, and may be larger. Once
    /// the volume is online, the snapshot can be deleted.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.source.snapshot must be the name of a Snapshot"))]
    pub snapshot: String,
}

/// Transport by which hosts reach a volume.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// NVMe/TCP.
    #[default]
    Tcp,
    /// NVMe/RDMA.
    Rdma,
    /// vhost-user-blk.
    Vhost,
    /// iSCSI, in addition to NVMe/TCP.
    Iscsi,
    /// vhost-user-scsi.
    #[serde(rename = "vhost-scsi")]
    VhostScsi,
    /// NVMe over vfio-user.
    #[serde(rename = "vfio-user")]
    VfioUser,
}

impl Transport {
    /// Returns true if virtual machines reach the volume at sockets.
    #[must_use]
    pub fn has_sockets(self) -> bool {
        matches!(self, Self::Vhost | Self::VhostScsi | Self::VfioUser)
    }
}

/// Placement of a volume. All given conditions must hold.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Topology {
    /// Name of the `StorageNode` that must hold the volume. With several replicas: the node on which the
    /// first one is placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.topology.node must be the name of a StorageNode"))]
    pub node: Option<String>,
    /// Name that the pool of every replica must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message(
        "spec.topology.pool must be the name of a pool"))]
    pub pool: Option<String>,
    /// Labels that the pool of every replica must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 16, "additionalProperties" = label_value()))]
    #[x_kube(validation = Rule::new(LABEL_KEYS).message(
        "spec.topology.poolLabels must have keys of at most 63 letters, digits, dashes, dots and underscores, for example tier, which may \
        follow a domain and a slash, for example example.com/tier"))]
    #[x_kube(validation = Rule::new(LABEL_VALUES).message(
        "spec.topology.poolLabels must have values of letters, digits, dashes, dots and underscores that begin and end with a letter \
        or digit, for example nvme"))]
    pub pool_labels: BTreeMap<String, String>,
}

/// Durability of a write that has completed.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteCache {
    /// Each write is durable when it completes.
    WriteThrough,
    /// A write is durable only after a flush, or with Force Unit Access.
    Unsafe,
}

/// Handling of the data when the object is deleted.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReclaimPolicy {
    /// The data is deleted with the object, and can be brought back for `spec.trashRetention`.
    #[default]
    Delete,
    /// The data stays, is served to nobody, and can be adopted with `spec.volumeId`.
    Retain,
}

/// Observed state of a volume. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct VolumeStatus {
    /// Summary of the conditions, in one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<VolumePhase>,
    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The NVMe qualified name under which hosts connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<String>,
    /// The name of its iSCSI target, with `transport: iscsi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<String>,
    /// The UUID of the namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// Id of the volume in the control plane. Another object can adopt the volume by naming it in
    /// `spec.volumeId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<String>,
    /// UID of the object that owns the data in the control plane: this object, or an earlier one whose data
    /// it took over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_uid: Option<String>,
    /// UID of the earlier object that owns this name, while the reason is `NameTaken` and this object could
    /// take its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_taken_by: Option<String>,
    /// Id of the Basalt cluster that holds the data. The operator does nothing while another cluster answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Size that hosts see, as a quantity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// Space that the volume takes in its pool, as a quantity, including space shared with snapshots. May lag
    /// by a few seconds, or longer with more than 128 volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<String>,
    /// The node whose path is ANA-optimized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_node: Option<String>,
    /// Address and port of the first entry of `paths`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Fencing epoch of the target, as `incarnation.counter`. It rises whenever the target changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<String>,
    /// Reason for the last change of the target; absent for the first target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch_cause: Option<String>,
    /// Number of replicas that the volume is to have: `spec.replicas`, or the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired_replicas: Option<i32>,
    /// Number of replicas that are in sync and online, and the number requested, for example 2/3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<String>,
    /// Addresses at which hosts can connect by NVMe/TCP, the optimized ones first. A host connects to all of
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into(), "address".into(), "port".into()]))]
    pub paths: Vec<PathStatus>,
    /// Addresses at which hosts can connect by NVMe/RDMA, the optimized ones first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into(), "address".into(), "port".into()]))]
    pub rdma_paths: Vec<PathStatus>,
    /// Addresses at which hosts can connect by iSCSI. Hosts see an inaccessible path as a standby (ALUA).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into(), "address".into(), "port".into()]))]
    pub portals: Vec<PathStatus>,
    /// Sockets for virtual machines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into()]))]
    pub sockets: Vec<SocketStatus>,
    /// Replicas of the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into(), "pool".into()]))]
    pub replicas: Vec<ReplicaStatus>,
    /// Findings of checksums and scrubs; absent without checksums. May lag by a few seconds. With more than
    /// 128 volumes, the progress of a scrub changes in steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<IntegrityStatus>,
    /// Outcome of `spec.revert`; absent before the first revert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<crate::revert::RevertStatus>,

    /// State of `spec.restore`, with the time of the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<crate::restore::RestoreStatus>,
    /// Kubernetes nodes that have access, or may have it. An entry leaves once its node is cut off and its
    /// I/O has drained.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["node".into()]))]
    pub attachments: Vec<AttachmentStatus>,
    /// Public key of the operator, to which nodes seal their entries in `spec.logins`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealing_key: Option<String>,
    /// Feature level of the cluster, from 21 on. Nodes choose the kind of their login by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<i64>,
    /// True while the volume is safe to format: it was created empty, and was never adopted, opened to
    /// `allowedHosts` or `hostSecrets`, or marked as `initialized`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blank: bool,
    /// True while the volume is online and not shared, and its conditions show neither a problem nor work in
    /// progress. `kubectl get bv --field-selector status.settled!=true` lists all other volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub settled: bool,
    /// `Ready`: hosts can read and write. `Synced`: the spec is in effect. `AccessRestricted`: only named
    /// hosts may connect. `AttachmentsSynced`: no attach or detach is in progress. `HostSecretsReady`: the
    /// target has the present version of each Secret in `spec.hostSecrets`. With several replicas,
    /// `Redundant`: all are in sync; `Placed`: their placement satisfies the count, the spread rule and all
    /// drains; `HostsReachTarget`: no host is cut off from the target. By `spec.transport`, `SocketsReady`:
    /// each socket can be used; `RdmaReady` or `IscsiReady`: each node with a path has that transport. Three
    /// are present only while they apply: `PoolsHaveRoom` (`False`): a full pool refuses writes that need new
    /// space; `HostRefused`: a host that is not allowed tried to connect; `EarlierData`: released data of an
    /// earlier Volume of this name exists. The message of `SpaceMeasured` begins with the space that the
    /// volume takes with its snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}
