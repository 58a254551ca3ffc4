//! Sockets for virtual machines: attachments whose host is a daemon (docs/internals/attachments.md).

use crate::attachment::{Attachment, AttachmentChange};
use crate::command::Body;
use crate::compose::new_key;
use crate::ids::{NodeName, Timestamp, VolumeId};
use crate::node::{Node, Problem};
use crate::state::State;
use crate::volume::Volume;
use basalt_clock::Random;
use basalt_desired::{Login, LoginKey, SocketProtocol};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Time between two steps of a key's rotation in milliseconds: half a week.
const KEY_STEP_MS: u64 = 7 * 12 * 3_600_000;

/// State of a virtual machine's socket. The default is that of one which was not reported yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketObserved {
    /// Path at which the daemon listens; `None` while it does not.
    pub path: Option<String>,
    /// True while a virtual machine is connected.
    pub connected: bool,
    /// Reason why there is no socket, or why its I/O waits or has ended.
    pub problem: Option<Problem>,
}

impl SocketObserved {
    /// Returns true if the daemon listens, and speaks `protocol`.
    pub fn listens_by(&self, protocol: SocketProtocol) -> bool {
        self.path.as_deref().map(SocketProtocol::of_path) == Some(protocol)
    }
}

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
pub(crate) fn of_volume(
    volume: &Volume,
    nodes: &BTreeMap<NodeName, Node>,
) -> BTreeMap<NodeName, SocketObserved> {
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
            seen.problem = Some(Problem::new("NoSuchNode", message));
        }
        Some(node) if !node.liveness.is_live() => {
            seen.problem =
                Some(Problem::new("NodeNotConnected", "its daemon is not connected to the control plane"));
        }
        Some(_) => {}
    }
    seen
}

impl State {
    /// Returns the next step in the rotation of the keys of one volume's sockets, if any is due
    /// (docs/internals/logins.md). The daemons of `silent` nodes would not hear of it.
    pub fn rotate_socket_keys(
        &self,
        now: Timestamp,
        silent: &BTreeSet<NodeName>,
        random: &mut dyn Random,
    ) -> Option<Body> {
        let mut volumes = self.index.sockets_by_node.values().flatten().filter_map(|id| self.volumes.get(id));
        volumes.find_map(|volume| {
            let all = &volume.attachments;
            let is_confirmed = volume.state.is_served()
                && volume.observed.as_ref().is_some_and(|seen| seen.attached_revision == all.revision);
            if !is_confirmed || silent.contains(&volume.placement.node) {
                return None;
            }
            let step = |socket: &Attachment| {
                // A clock that was set back counts as time that has passed.
                let login = all.login(socket).filter(|login| login.version.abs_diff(now.0) >= KEY_STEP_MS)?;
                Some((socket.host_nqn.to_string(), next_login(login, now, random)))
            };
            let logins: BTreeMap<_, _> =
                all.sockets().filter(|socket| !silent.contains(&socket.node)).filter_map(step).collect();
            (!logins.is_empty()).then(|| {
                // The version belongs to the volume's owner, whose next change must not be refused.
                let change = AttachmentChange::next(all.version, all.wanted());
                let change = AttachmentChange { version: all.version, logins, ..change };
                Body::SetAttachments { name: volume.name.clone(), uid: volume.uid.clone(), change }
            })
        })
    }
}

/// Takes one step. The version is its time, and is even while the second key is still to be used.
fn next_login(login: &Login, now: Timestamp, random: &mut dyn Random) -> Login {
    let mut next = login.clone();
    if login.version.is_multiple_of(2) {
        next.keys.reverse();
        next.version = now.0 | 1;
    } else {
        next.keys.truncate(1);
        next.keys.push(LoginKey(new_key(random).0));
        next.version = now.0 & !1;
    }
    next
}
