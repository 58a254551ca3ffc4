//! Frozen types of release 0.2.0. The product uses those of [`super::v2`].

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use super::BackupTargetStatus;
use crate::{Size, rules};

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
    validation = Rule::new("!self.spec.url.startsWith('s3:') || has(self.spec.credentialsSecret)").message(
        "spec.credentialsSecret is required for S3: name a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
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
pub struct BackupTargetSpec {
    /// `s3://bucket/prefix`, or `file:///path` for a folder that all nodes share. Immutable.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^(s3://[-._A-Za-z0-9]+(/[^?#]*)?|file:///[^?#]+)$')").message(
        "spec.url must be s3://bucket, s3://bucket/prefix or file:///path; a server's address belongs in spec.endpoint"))]
    pub url: String,

    /// Address of an S3-compatible server, such as `https://s3.example.com:9000`. Absent: Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^@?# ]+$')").message(
        "spec.endpoint must begin with https:// or http://, and have no credentials: for example https://s3.example.com:9000"))]
    pub endpoint: Option<String>,

    /// Region of the bucket. Absent: `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub region: Option<String>,

    /// True to name the bucket in the host name instead of the path, as some stores require.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted: bool,

    /// Name of a Secret in Basalt's namespace with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, and
    /// optionally `AWS_SESSION_TOKEN` and `ca.crt`. Running backups pick up its changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::name_of("credentialsSecret", "Secret in Basalt's namespace"))]
    pub credentials_secret: Option<String>,

    /// Name of a Secret in Basalt's namespace whose entry `key` is the backup key. Encrypted volumes need it,
    /// so keep a copy outside the cluster. A restore also tries the other entries, which may hold older keys.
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
}
