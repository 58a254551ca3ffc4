//! Sockets of a `Volume` for virtual machines.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Nodes that offer a volume's sockets for virtual machines.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Vhost {
    /// Names of the `StorageNode`s that offer a socket; they need not hold a replica. A node that is removed
    /// loses access before a new one gets its socket.
    #[schemars(length(max = 16), inner(length(min = 1, max = 63)))]
    #[x_kube(
        merge_strategy = ListMerge::Set,
        validation = Rule::new("self.all(n, n.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'))").message(
            "spec.vhost.nodes must be names of StorageNodes")
    )]
    pub nodes: Vec<String>,
}

/// Observed state of one socket.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
pub struct SocketStatus {
    /// The `StorageNode` that offers it.
    pub node: String,
    /// Path on that machine, once the daemon listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// True while a virtual machine is connected.
    pub connected: bool,
    /// Arguments that give a QEMU guest this disk. The guest's memory must be shared. From QEMU 9.2 on, write
    /// `reconnect-ms=1000` for `reconnect=1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qemu: Option<String>,
    /// Problem of the socket, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
