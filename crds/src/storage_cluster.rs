//! `StorageCluster` (`bsc`): the programs of Basalt that run in this Kubernetes.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::firewall::Firewall;
use crate::nodes::{NodeRules, Replacement};
use crate::pods::{Pods, is_default};
use crate::quota::Quotas;
use crate::replication::ReplicationDefaults;
use crate::{Condition, Retention};

/// Name of the only StorageCluster, and of the cluster in its certificates.
pub const NAME: &str = "basalt";
/// Label of the nodes that run a daemon, with the value `true`.
pub const STORAGE_LABEL: &str = "basalt.storage/storage";
/// Label that says which part of Basalt a pod is.
pub const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
/// Secret with the certificate of `kubectl basalt`.
pub const CLI_SECRET: &str = "basalt-cli";
/// Secret with the certificate of the CSI controller, for the SnapshotMetadata service.
pub const CSI_SECRET: &str = "basalt-csi";
/// Port on a member's node for clients and daemons.
pub const API_PORT: u16 = 7440;

/// Specification of the installation. The Helm chart's values have the same names.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "StorageCluster",
    plural = "storageclusters",
    singular = "storagecluster",
    shortname = "bsc",
    category = "basalt",
    status = "StorageClusterStatus",
    derive = "PartialEq",
    cel,
    doc = "The installation of Basalt. `kubectl get bsc` says whether it runs, and what an upgrade waits for.",
    validation = Rule::new("self.metadata.name == 'basalt'").message(
        "metadata.name of the StorageCluster must be basalt: a Kubernetes cluster has only one"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase",
        description = "Installing, Ready, Degraded, Upgrading or Paused"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version",
        description = "The image tag that was last rolled out completely"),
    printcolumn(name = "Level", type_ = "integer", json_path = ".status.featureLevel",
        description = "The feature level"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message")
)]
pub struct StorageClusterSpec {
    /// Images of Basalt's programs. A change starts a rolling upgrade.
    pub image: Image,
    /// Images of the CSI sidecars.
    pub sidecars: Sidecars,

    /// Number of members that the operator places when it creates the cluster and `members` is empty.
    #[x_kube(validation = Rule::new("self in [1, 3, 5]").message(
        "spec.memberCount must be 3 or 5, or 1 for a trial"))]
    pub member_count: i32,

    /// Members of the control plane. Empty: the members in `status.members` stay, and the operator replaces
    /// one that is lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 7))]
    #[x_kube(
        merge_strategy = ListMerge::Map(vec!["id".into()]),
        validation = Rule::new("self.all(a, self.exists_one(b, b.node == a.node))").message(
            "spec.members must not share a node: give each member its own")
    )]
    pub members: Vec<Member>,

    /// Rules for the addresses of nodes, for blank disks, and for lost members.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nodes: NodeRules,

    /// Firewall on every node, which keeps pods away from the daemons' listeners.
    #[serde(default, skip_serializing_if = "is_default")]
    pub firewall: Firewall,

    /// Highest feature level to use. Absent: each upgrade ends by raising the level, after which older
    /// versions cannot run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 20))]
    pub feature_level: Option<i32>,

    /// Time for which deleted data can be restored from the trash, for example 24h, 90m or 7d; 0 deletes it
    /// at once. Absent: the value that `kubectl basalt trash retention` set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("string(self).matches('^(0|([0-9]+[wdhms])+)$')").message(
        "spec.trashRetention must be a number with w, d, h, m or s, for example 24h, or 0 to keep nothing"))]
    pub trash_retention: Option<Retention>,

    /// Quotas of namespaces, which count replicas and snapshots. `kubectl basalt quota` edits this field.
    #[serde(default, skip_serializing_if = "is_default")]
    pub quotas: Quotas,

    /// Default rules for repairing replicas, for volumes that set none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationDefaults>,

    /// Rule by which `kubectl drain` may finish on a node with a daemon or a member. Absent: `Standard`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_policy: Option<DrainPolicy>,

    /// Defaults for parameters that a StorageClass leaves out.
    pub volume_defaults: VolumeDefaults,
    /// Settings of `basaltd`.
    pub daemon: Daemon,

    /// The kubelet's `--root-dir` on all nodes.
    #[schemars(length(max = 255))]
    #[x_kube(validation = Rule::new("self.matches('^(/[-_.a-zA-Z0-9]+)+$')").message(
        "spec.kubeletDir must be an absolute path, for example /var/lib/kubelet"))]
    pub kubelet_dir: String,

    /// Labels of the nodes on which the CSI controller may run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub controller_node_selector: BTreeMap<String, String>,

    /// Resources, tolerations and node selectors.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pods: Pods,

    /// True if the provisioner publishes the free capacity of each StorageClass for the scheduler. The
    /// CSIDriver's `storageCapacity` needs it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub capacity_tracking: bool,

    /// True if the snapshotter serves VolumeGroupSnapshots. It then needs their CRDs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub group_snapshots: bool,

    /// Sidecar that gives changed blocks to backup programs. Absent: none runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_metadata: Option<SnapshotMetadata>,

    /// Controls of a rolling upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradePolicy>,
}

/// Source of the images `<repository>/<program>:<tag>`.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    /// Registry and path before the program's name.
    #[schemars(length(min = 1, max = 255))]
    pub repository: String,
    /// Image tag, which is the version of Basalt.
    #[schemars(length(min = 1, max = 128))]
    pub tag: String,
    /// Pull policy of all images.
    pub pull_policy: PullPolicy,
    /// Names of pull secrets in the operator's namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pull_secrets: Vec<String>,
}

/// Pull policy. `Always` is not offered: a daemon must restart while the registry is unreachable.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullPolicy {
    /// Pulls an image that the node lacks.
    IfNotPresent,
    /// Uses only images that were loaded onto the node.
    Never,
}

/// Rule by which `kubectl drain` may finish.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainPolicy {
    /// Each replicated volume keeps an in-sync replica, and the control plane its majority. Single copies and
    /// a lone member pass with a warning.
    Standard,
    /// Single copies and a lone member block too.
    Strict,
    /// All replicas move to other nodes first, as for a machine that is replaced.
    Evict,
    /// Basalt takes no notice of cordons and drains.
    Unguarded,
}

/// Settings of external-snapshot-metadata.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotMetadata {
    /// Full image name.
    #[schemars(length(min = 1))]
    pub image: String,
    /// Secret in the operator's namespace with the `tls.crt` and `tls.key` that backup programs see.
    #[schemars(length(min = 1, max = 253))]
    pub tls_secret: String,
}

/// Full image names of the CSI sidecars.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Sidecars {
    /// Image of external-provisioner.
    pub provisioner: String,
    /// Image of external-attacher.
    pub attacher: String,
    /// Image of external-resizer.
    pub resizer: String,
    /// Image of external-snapshotter. Empty: none runs.
    pub snapshotter: String,
}

/// Placement of a member of the control plane.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Member id: bound to its node's disk, and never used again.
    #[schemars(range(min = 1))]
    pub id: i64,
    /// Name of the Node.
    #[schemars(length(min = 1, max = 253))]
    pub node: String,
}

/// Defaults for the volumes of claims.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeDefaults {
    /// True for thin provisioning: volumes take space only as they are written.
    pub thin: bool,
    /// Fixed number of replicas. Absent: three, or as many as there are storage nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 3))]
    pub replicas: Option<i32>,
}

/// Settings of all daemons.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Daemon {
    /// True if reactors are pinned to their cores.
    pub pin: bool,
    /// True if `pin` holds only for cores that the daemon has to itself. The chart's `pin: auto` sets both.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exclusive_only: bool,
    /// Most memory for checksums in each pool, in Mi or Gi. Absent: 256Mi or more. The default request of the
    /// pod does not include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("pattern" = "^[1-9][0-9]{0,5}[MG]i$"))]
    pub checksum_memory: Option<String>,
    /// Limit of each node's scrubs of data per second, in Mi or Gi, or "0" for no limit. Absent: 64Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("pattern" = "^(0|[1-9][0-9]{0,5}[MG]i)$"))]
    pub data_scrub_rate: Option<String>,
    /// Path at which every storage node has mounted one shared file system. BackupTargets may name folders in
    /// it. Absent: only S3 can be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("pattern" = "^(/[-_A-Za-z0-9][-._A-Za-z0-9]*)+$"))]
    pub backup_folder: Option<String>,
}

/// Controls of a rolling upgrade.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct UpgradePolicy {
    /// If true, the upgrade pauses before its next step.
    #[serde(default)]
    pub paused: bool,
    /// Objects whose problems do not pause an upgrade, named as in the status, for example `volume/data`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerate: Vec<String>,
}

/// Observed state of the installation. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StorageClusterStatus {
    /// Summary of the condition `Ready`, in one word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<ClusterPhase>,
    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Namespace of the pods and Secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Id of the cluster, once its control plane has answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The image tag that was last rolled out completely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The committed feature level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<i64>,
    /// Members of the control plane.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["id".into()]))]
    pub members: Vec<MemberStatus>,
    /// The replacement of a member that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacement: Option<Replacement>,
    /// The upgrade that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStatus>,
    /// Storage nodes whose daemons are not ready, while the condition `Ready` waits for pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited_nodes: Vec<String>,
    /// Storage nodes without a ready CSI node service to set the rules of an enabled firewall.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected_nodes: Vec<String>,
    /// `Ready`: all pods run as the spec says, and are ready. `StorageIsolated`: the firewall has refused
    /// a test pod on each node; the message says who can still reach the listeners.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// Phase of the installation.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterPhase {
    /// Not ready yet.
    Installing,
    /// All pods run as the spec says.
    Ready,
    /// A pod is not ready, or the spec cannot be followed.
    Degraded,
    /// Pods are restarted in turn.
    Upgrading,
    /// An upgrade is paused; it continues automatically once the cause is gone.
    Paused,
}

/// Member of the control plane with its address.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Member id.
    pub id: i64,
    /// Name of the Node.
    pub node: String,
    /// IP address of the Node.
    pub address: String,
}

/// Progress of an upgrade: the state that another operator process needs to continue it.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeStatus {
    /// Digest of the settings that are rolled out.
    pub target: String,
    /// Objects that had a problem before the upgrade began, for example `volume/data`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub known_problems: Vec<String>,
    /// Nodes whose daemons restart together. Two or more are cordoned in the control plane.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub batch: Vec<String>,
    /// Components that were restarted last, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// Time of the last restart, or of the start of the batch or the upgrade.
    pub since: Time,
    /// Time since which the cluster has had no new problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_since: Option<Time>,
}
