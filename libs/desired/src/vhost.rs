//! Desired state and reports of sockets for virtual machines (docs/guide/vms.md).

use std::net::SocketAddr;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};

use crate::limits::IoLimits;
use crate::report::Problem;
use crate::secrets::LoginKey;
use crate::volume::AttachedHost;

/// Host NQN of a daemon's sockets, without the node's name.
pub const SOCKET_NQN_PREFIX: &str = "nqn.2026-01.storage.basalt:vhost:";

/// Socket that a node should offer for a volume. The node need not hold a replica.
///
/// The socket is an attachment (docs/internals/attachments.md): the target fences it like any attached host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredSocket {
    /// Volume behind the socket.
    pub volume: VolumeId,
    /// Name of the volume, for people. Another volume may get it later, so the socket's path is made of the
    /// id.
    pub name: String,
    /// NQN of the subsystem.
    pub nqn: String,
    /// Namespace id.
    pub nsid: u32,
    /// Namespace UUID.
    pub uuid: [u8; 16],
    /// Serial number that the guest sees: at most 20 ASCII characters.
    pub serial: String,
    /// Write protection of the volume or of this attachment.
    pub read_only: bool,
    /// Identity with which the node connects. The volume's desired state lists it among the attached hosts.
    pub host: AttachedHost,
    /// Key that the node proves by DH-HMAC-CHAP; `None` for a socket that a release before 0.3.0 has made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<LoginKey>,
    /// Nodes with a path to the volume, ascending by name; this one may be among them.
    pub targets: Vec<SocketTarget>,
    /// I/O limits of the volume, by which the socket throttles its guest before it takes buffers.
    #[serde(default, skip_serializing_if = "IoLimits::is_default")]
    pub limits: IoLimits,
    /// Protocol that it speaks.
    #[serde(default, skip_serializing_if = "SocketProtocol::is_default")]
    pub protocol: SocketProtocol,
}

/// Protocol of a socket, which decides the device that a guest sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SocketProtocol {
    /// vhost-user-blk: a virtio disk.
    #[default]
    VhostBlk,
    /// vhost-user-scsi: a SCSI controller with one disk.
    VhostScsi,
    /// vfio-user: an NVMe controller with one namespace.
    VfioUser,
}

impl SocketProtocol {
    /// Returns true for vhost-user-blk.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Value of a Volume's `spec.transport`.
    #[must_use]
    pub fn transport(self) -> &'static str {
        match self {
            Self::VhostBlk => "vhost",
            Self::VhostScsi => "vhost-scsi",
            Self::VfioUser => "vfio-user",
        }
    }

    /// End of the socket's file name. vhost-user does not negotiate the type of device, so a guest that
    /// reconnects must never find another type at its path.
    #[must_use]
    pub fn suffix(self) -> &'static str {
        match self {
            Self::VhostBlk => ".sock",
            Self::VhostScsi => ".scsi",
            Self::VfioUser => ".nvme",
        }
    }

    /// Protocol of the socket that a daemon reports at `path`.
    #[must_use]
    pub fn of_path(path: &str) -> Self {
        [Self::VhostScsi, Self::VfioUser]
            .into_iter()
            .find(|it| path.ends_with(it.suffix()))
            .unwrap_or_default()
    }
}

/// Node with a path to the volume of a socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketTarget {
    /// Name of the node.
    pub node: String,
    /// Addresses for NVMe/TCP.
    pub addresses: Vec<SocketAddr>,
    /// Addresses for NVMe/RDMA.
    pub rdma_addresses: Vec<SocketAddr>,
}

/// Observed state of a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketReport {
    /// Volume behind the socket.
    pub volume: VolumeId,
    /// Absolute path at which the daemon listens; `None` while it does not.
    pub path: Option<String>,
    /// True while a virtual machine is connected.
    pub connected: bool,
    /// Reason why there is no socket, or why its I/O waits or has ended.
    pub problem: Option<Problem>,
}
