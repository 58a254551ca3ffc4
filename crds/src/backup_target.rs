//! `BackupTarget` (`bbt`): a bucket or folder that holds backups.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Condition, Size, rules};

/// Specification of a backup target: where the store is, and how to use it.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "basalt.storage",
    version = "v1alpha1",
    kind = "BackupTarget",
    plural = "backuptargets",
    singular = "backuptarget",
    shortname = "bbt",
    category = "basalt",
    status = "BackupTargetStatus",
    derive = "PartialEq",
    cel,
    doc = "A bucket or folder that holds backups. Deleting this object deletes none of them.",
    validation = Rule::new("self.metadata.name.size() <= 63").message(
        "metadata.name of a BackupTarget has at most 63 characters: choose a shorter name"),
    validation = Rule::new("self.spec.url == oldSelf.spec.url").message(
        "spec.url is immutable, because Backups refer to it: delete this BackupTarget and create it again, which deletes no backup"),
    validation = Rule::new("self.spec.url.startsWith('file:') || has(self.spec.credentialsSecret) || has(self.spec.identity)").message(
        "spec.credentialsSecret is required for S3, Google Cloud Storage and Azure: name a Secret with the keys, or set spec.identity"),
    validation = Rule::new("!self.spec.url.startsWith('file:') || (!has(self.spec.identity) && !has(self.spec.proxy))").message(
        "spec.identity and spec.proxy do not apply to a folder: leave them out"),
    validation = Rule::new("!self.spec.url.startsWith('file:') || \
        (!has(self.spec.endpoint) && !has(self.spec.region) && !has(self.spec.credentialsSecret))").message(
        "spec.endpoint, spec.region and spec.credentialsSecret do not apply to a folder: leave them out"),
    printcolumn(name = "URL", type_ = "string", json_path = ".spec.url"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether the store has passed its last probe"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Read-Only", type_ = "boolean", json_path = ".spec.readOnly"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = "1")
)]
#[non_exhaustive]
pub struct BackupTargetSpec {
    /// `s3://bucket/prefix`, `gs://bucket/prefix`, `az://account/container/prefix`, or `file:///path` for a
    /// folder that all nodes share. Immutable.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^((s3:/|gs:/|az://[a-z0-9]+)/[-._A-Za-z0-9]+(/[^?#]*)?|file:///[^?#]+)$')").message(
        "spec.url must be s3://bucket/prefix, gs://bucket/prefix, az://account/container/prefix or file:///path; a server's address belongs in spec.endpoint"))]
    pub url: String,

    /// Address of the server, such as `https://s3.example.com:9000`. Absent: that of the public cloud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^@?# ]+$')").message(
        "spec.endpoint must begin with https:// or http://, and have no credentials: for example https://s3.example.com:9000"))]
    pub endpoint: Option<String>,

    /// Region of an S3 bucket. Absent: `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub region: Option<String>,

    /// True to name the bucket in the host name instead of the path, as some stores require.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted: bool,

    /// Name of a Secret in Basalt's namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`,
    /// `GOOGLE_SERVICE_ACCOUNT_KEY`, `AZURE_STORAGE_KEY` or `AZURE_STORAGE_SAS_TOKEN`. It may also have
    /// `AWS_SESSION_TOKEN`, `PROXY_USERNAME`, `PROXY_PASSWORD` and `ca.crt`. Running backups pick up changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::name_of("credentialsSecret", "Secret in Basalt's namespace"))]
    pub credentials_secret: Option<String>,

    /// Name of a Secret in Basalt's namespace whose entry `key` is the backup key. It encrypts all backups,
    /// so keep a copy outside the cluster. The other entries may hold the keys of older backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::name_of("keySecret", "Secret in Basalt's namespace"))]
    pub key_secret: Option<String>,

    /// Limit on each node's traffic with the store in bytes per second, such as 100Mi. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1M')) >= 0").message(
        "spec.bandwidth must be bytes per second, at least 1M, for example 100Mi; leave it out for no limit"))]
    pub bandwidth: Option<Size>,

    /// True if this cluster only restores from the store, and neither writes nor deletes there.
    #[serde(default)]
    pub read_only: bool,

    /// Source of short-lived credentials, which replace the keys in `credentialsSecret`. Absent: no token
    /// service and no metadata service is asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<Identity>,

    /// HTTP proxy for the store and the token service, such as `http://proxy.example.com:3128`. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^http://[^@?# ]+$')").message(
        "spec.proxy must begin with http://, and have no credentials: put PROXY_USERNAME and PROXY_PASSWORD into the Secret"))]
    pub proxy: Option<String>,

    /// Days after which each Backup is read and verified again, within `bandwidth`. 0 turns that off.
    /// Absent: 7, or 0 for a read-only target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 3650))]
    pub verify_every_days: Option<u32>,
}

/// Source of a target's short-lived credentials.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Identity {
    /// `WebIdentity`: the cloud trusts the ServiceAccount `basalt-backups`. `Instance`: each node has the
    /// role of its machine.
    pub source: IdentitySource,

    /// For a web identity: the ARN of a role of AWS, the provider of a workload identity pool of Google, or a
    /// client id of Azure. For an instance of Azure: the client id of one of its identities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048))]
    pub role: Option<String>,

    /// Tenant of a web identity of Azure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub tenant: Option<String>,

    /// Address of the token service or the metadata service. Absent: that of the public cloud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^@?# ]+$')").message(
        "spec.identity.endpoint must begin with https:// or http://, and have no credentials"))]
    pub endpoint: Option<String>,
}

/// Kind of an [`Identity`].
#[derive(JsonSchema, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IdentitySource {
    /// A token of a ServiceAccount, which the cloud's token service exchanges.
    #[default]
    WebIdentity,
    /// The metadata service of each node.
    Instance,
}

/// Observed state of a backup target. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BackupTargetStatus {
    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// Identity of a folder, from its first probe. A node that finds another one there refuses to use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder_id: Option<String>,

    /// Histories whose newest verified backup is damaged. The next backup of each is verified after a day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_histories: Option<Vec<String>>,

    /// `Ready`: the Secrets are valid, and the store has passed its last probe.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}
