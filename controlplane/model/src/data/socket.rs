//! Sockets for virtual machines: attachments whose host is a daemon (docs/internals/attachments.md).

use super::Volume;
use crate::ids::{NodeName, VolumeId};
use crate::nodes::{Node, Nodes, Problem, ProblemReason, SocketObserved};
use basalt_desired::SocketProtocol;
use std::collections::BTreeMap;

impl Volume {
    /// Returns the nodes with a connected guest that loses this volume if their daemon stops. QEMU does not
    /// reconnect a vfio-user socket.
    pub fn bound_guests(&self) -> impl Iterator<Item = &NodeName> {
        let is_bound =
            |socket: &SocketObserved| socket.connected && socket.listens_by(SocketProtocol::VfioUser);
        self.sockets.iter().filter(move |(_, socket)| is_bound(socket)).map(|(node, _)| node)
    }
}

/// Sockets that a volume has now. A new one waits for all detaches, so that no late write of its predecessor
/// follows its own.
pub(crate) fn of_volume(volume: &Volume, nodes: &Nodes) -> BTreeMap<NodeName, SocketObserved> {
    let wanted = volume.attachments.sockets().map(|attachment| &attachment.node);
    wanted
        .filter(|name| volume.attachments.detaching.is_empty() || volume.sockets.contains_key(*name))
        .map(|name| (name.clone(), observed(volume.id, name, nodes.get(name))))
        .collect()
}

fn observed(volume: VolumeId, name: &NodeName, node: Option<&Node>) -> SocketObserved {
    let mut seen = node.and_then(|node| node.observed.sockets.get(&volume)).cloned().unwrap_or_default();
    match node {
        None => {
            let message = format!(
                "there is no StorageNode {name}: create one, which needs no pool, or correct spec.vhost.nodes"
            );
            seen.problem = Some(Problem::new(ProblemReason::NoSuchNode, message));
        }
        Some(node) if !node.liveness.is_live() => {
            seen.problem = Some(Problem::new(
                ProblemReason::NodeNotConnected,
                "its daemon is not connected to the control plane",
            ));
        }
        Some(_) => {}
    }
    seen
}
