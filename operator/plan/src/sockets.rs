//! Sockets of a `Volume` for virtual machines: the attachments that represent them, and their status.

use basalt_crds::vhost::SocketStatus;
use basalt_crds::volume::Transport;
use basalt_crds::{self as crds, Status};
use basalt_model::{Attachment, HostId, SocketProtocol, Volume, VolumeId};
use sha2::{Digest, Sha256};

use crate::InvalidSpec;
use crate::condition_reason::{ConditionReason, of_problem};
use crate::spec::named;

pub(crate) const READY: &str = "SocketsReady";

/// Returns the sockets of a volume as users see them.
#[must_use]
pub fn socket_statuses(volume: &Volume) -> Vec<SocketStatus> {
    let statuses = volume.sockets.iter().map(|(node, seen)| SocketStatus {
        node: node.to_string(),
        path: seen.path.clone(),
        connected: seen.connected,
        qemu: seen.path.as_deref().map(|path| qemu_arguments(volume.id, path)),
        message: seen.problem.as_ref().map(|problem| problem.message.clone()),
    });
    statuses.collect()
}

/// Attachments for the sockets that an object asks for. `present` is its volume, if the control plane has
/// answered.
#[must_use]
pub fn asked(object: &crds::Volume, present: Option<&Volume>) -> Vec<Attachment> {
    if !object.spec.transport.has_sockets() || object.metadata.deletion_timestamp.is_some() {
        return Vec::new();
    }
    let nodes: Vec<&str> = match (&object.spec.vhost, present) {
        (Some(vhost), _) => vhost.nodes.iter().map(String::as_str).collect(),
        // A socket stays where its virtual machine runs, also when the target moves.
        (None, Some(volume)) if volume.attachments.sockets().next().is_some() => {
            volume.attachments.sockets().map(|socket| socket.node.as_str()).collect()
        }
        (None, Some(volume)) => vec![volume.placement.node.as_str()],
        (None, None) => object
            .status
            .iter()
            .flat_map(|status| &status.sockets)
            .map(|socket| socket.node.as_str())
            .collect(),
    };
    // The condition Synced names a node that is left out.
    nodes.into_iter().filter_map(|node| attachment(node).ok()).collect()
}

/// Protocol of a transport's sockets; the default if it has none.
pub(crate) fn protocol(transport: Transport) -> SocketProtocol {
    match transport {
        Transport::VhostScsi => SocketProtocol::VhostScsi,
        Transport::VfioUser => SocketProtocol::VfioUser,
        Transport::Vhost | Transport::Tcp | Transport::Rdma | Transport::Iscsi => SocketProtocol::VhostBlk,
    }
}

/// Refuses nodes that can have no socket.
pub(crate) fn check(spec: &crds::VolumeSpec) -> Result<(), InvalidSpec> {
    spec.vhost.iter().flat_map(|vhost| &vhost.nodes).try_for_each(|node| attachment(node).map(drop))
}

/// Condition [`READY`]; `None` if no socket is asked for. `attaching` is the reason why the attachments are
/// not in effect.
pub(crate) fn condition(
    object: &crds::Volume,
    present: &Volume,
    attaching: Option<&ConditionReason>,
) -> Option<(Status, ConditionReason)> {
    let asked = asked(object, Some(present));
    let wanted = protocol(object.spec.transport);
    let problem_of = |socket: &Attachment| {
        let (node, seen) = (&socket.node, present.sockets.get(&socket.node));
        let applying = || ConditionReason::new("Applying", format!("node {node} has no socket yet"));
        // Until then the target refuses the node, which is no fault.
        if !present.attachments.attached.contains(socket) {
            return Some(attaching.cloned().unwrap_or_else(applying));
        }
        match seen.and_then(|seen| seen.problem.as_ref()).map(of_problem) {
            Some(ConditionReason { name, message }) => {
                Some(ConditionReason::new(name, format!("node {node}: {message}")))
            }
            None if present.spec.policy().socket_protocol != wanted => Some(ConditionReason::new(
                "Applying",
                "spec.transport is not in effect yet: the condition Synced says why",
            )),
            None => seen.is_none_or(|seen| !seen.listens_by(wanted)).then(applying),
        }
    };
    let message = "status.sockets has QEMU's arguments. The guest's memory must be shared: \
                   -object memory-backend-memfd,id=mem,size=SIZE,share=on -machine memory-backend=mem";
    match asked.iter().find_map(problem_of) {
        Some(reason) => Some((Status::False, reason)),
        None => (!asked.is_empty()).then(|| (Status::True, ConditionReason::new("Listening", message))),
    }
}

/// Attachment of a node's daemon. NQN and identifier follow from the node's name; a release that changed them
/// would cut guests off.
fn attachment(node: &str) -> Result<Attachment, InvalidSpec> {
    let nqn = format!("{}{node}", Attachment::SOCKET_NQN_PREFIX);
    let digest = Sha256::digest(&nqn);
    Ok(Attachment {
        node: named("spec.vhost.nodes", node.parse())?,
        host_nqn: named("spec.vhost.nodes", nqn.parse())?,
        host_id: HostId::from_random(u128::from_be_bytes(std::array::from_fn(|index| digest[index]))),
        read_only: false,
        vhost: true,
    })
}

/// Arguments for one disk; those of several volumes can stand side by side. QEMU's options write a comma
/// twice.
fn qemu_arguments(volume: VolumeId, path: &str) -> String {
    let kind = match SocketProtocol::of_path(path) {
        SocketProtocol::VhostBlk => "blk",
        SocketProtocol::VhostScsi => "scsi",
        // Only the JSON form of -device takes an address (QEMU's docs/system/devices/vfio-user.rst).
        SocketProtocol::VfioUser => {
            let path = serde_json::Value::from(path);
            return format!(
                r#"-device {{"driver":"vfio-user-pci","socket":{{"type":"unix","path":{path}}}}}"#
            );
        }
    };
    let (id, path) = (hex::encode(&volume.to_bytes()[..4]), path.replace(',', ",,"));
    format!(
        "-chardev socket,id=basalt-{id},path={path},reconnect=1 -device vhost-user-{kind}-pci,chardev=basalt-{id}"
    )
}
