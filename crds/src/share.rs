//! Messages about a share: a volume whose file system an NFS server exports to several nodes.
//!
//! Each message is JSON in an annotation, and its fields are only added. `docs/internals/shares.md` has the
//! protocol.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::ResourceExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Volume;
pub use crate::share_cause::Cause;

/// Annotation of a `Volume` with the CSI controller's [`Request`].
pub const REQUEST_ANNOTATION: &str = "basalt.storage/share-request";
/// Annotation of a `Volume` with the operator's [`State`].
pub const STATE_ANNOTATION: &str = "basalt.storage/share";
/// Annotation of a server's Lease with its [`Report`].
pub const REPORT_ANNOTATION: &str = "basalt.storage/share-report";
/// Label of a share's pod, Service, Lease and companion, with the name of the shared volume.
pub const VOLUME_LABEL: &str = "basalt.storage/share-of";
/// Label of a Node whose node service knows shares: `true` if its kernel can mount them, else `false`.
pub const NODE_LABEL: &str = "attach.basalt.storage/nfs";
/// Component label of the servers' pods.
pub const COMPONENT: &str = "share";
/// Beginning of the names of a share's objects.
pub const NAME_PREFIX: &str = "basalt-share-";
/// TCP port of a share's Service.
pub const PORT: u16 = 2049;
/// TCP port of a server in its pod. The firewall recognises connections to shares by it.
pub const SERVER_PORT: u16 = 20_490;

/// Returns true for the name of a companion: the small volume with a share's recovery records.
#[must_use]
pub fn is_companion(volume: &str) -> bool {
    let digest = volume.strip_prefix(NAME_PREFIX);
    digest.is_some_and(|digest| digest.len() == 16 && digest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Desired clients of a share.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Request {
    /// Number that rises with each change.
    pub revision: u64,
    /// Nodes to which the volume is published, without their addresses.
    pub clients: BTreeMap<String, Client>,
    /// `ext4` or `xfs`; empty if the claim names none.
    pub file_system: String,
    /// Mount options of the PersistentVolume.
    pub mount_options: Vec<String>,
    /// Class parameter `attach`, for the server's node.
    pub attach: String,
}

/// Access of one node to a share.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Client {
    /// True if the server refuses the node's writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Addresses from which the node may mount.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
}

/// State of a share. It is absent while the volume has neither clients nor a server.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct State {
    /// Step of the server's life.
    pub phase: Phase,
    /// Reason why the next step waits, or a fault of a serving share; empty if there is none.
    pub message: String,
    /// Time at which the share last began or ceased to serve, in seconds since 1970.
    pub since: i64,
    /// Identifier of the time from the first publish to the last unpublish.
    pub session: String,
    /// Name of the companion volume and of the Service.
    pub companion: String,
    /// ClusterIP of the Service; fixed for the session.
    pub address: Option<IpAddr>,
    /// Number of servers that the session has had.
    pub term: u64,
    /// Name of the present or last server's pod and Lease.
    pub pod: String,
    /// Node of that server.
    pub node: String,
    /// Reason why the last server was replaced.
    #[serde(flatten)]
    pub cause: Cause,
    /// Revision of the request from which `clients` was made.
    pub revision: u64,
    /// Nodes that the server is to admit.
    pub clients: BTreeMap<String, Client>,
    /// Last revision that is in effect.
    pub confirmed: u64,
    /// Size of the volume to which the server has grown the file system.
    pub size_bytes: u64,
}

/// Step of a server's life.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// No node is attached, and none is chosen.
    #[default]
    Placing,
    /// The server's node is chosen, and the server does not answer.
    Starting,
    /// The server answers.
    Serving,
    /// The server is asked to end.
    Stopping,
    /// The server's node is being cut off from both volumes.
    Fencing,
}

/// A server's account of itself.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Report {
    /// True if the last probe through NFS has succeeded.
    pub serving: bool,
    /// Reason why it does not serve, or another lasting fault; empty if there is none.
    pub message: String,
    /// [`State::revision`] whose clients the export has.
    pub revision: u64,
    /// Size of the volume to which the file system has been grown.
    pub size_bytes: u64,
}

impl Request {
    /// Reads a volume's request.
    #[must_use]
    pub fn of(volume: &Volume) -> Option<Self> {
        read(volume, REQUEST_ANNOTATION)
    }
}

impl State {
    /// Reads the state of a volume's share.
    #[must_use]
    pub fn of(volume: &Volume) -> Option<Self> {
        read(volume, STATE_ANNOTATION)
    }
}

impl Report {
    /// Reads the report in a server's Lease.
    #[must_use]
    pub fn of(lease: &impl ResourceExt) -> Option<Self> {
        read(lease, REPORT_ANNOTATION)
    }
}

impl Volume {
    /// Returns true for a client, and for any node while a change of the clients is not confirmed.
    pub(crate) fn may_export_to(&self, node: &str) -> bool {
        let request = Request::of(self).unwrap_or_default();
        request.clients.contains_key(node)
            || State::of(self).is_some_and(|it| it.confirmed < request.revision)
    }

    /// Returns true if the volume has NFS clients or a server. Its attachment then belongs to the operator.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.annotations().contains_key(STATE_ANNOTATION)
            || Request::of(self).is_some_and(|request| !request.clients.is_empty())
    }
}

fn read<T: DeserializeOwned>(object: &impl ResourceExt, annotation: &str) -> Option<T> {
    serde_json::from_str(object.annotations().get(annotation)?).ok()
}
