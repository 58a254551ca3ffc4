//! Parts of a process that RDMA, iSCSI and sockets need.

use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_desired::{DesiredSocket, Problem, SocketReport};
use basalt_nvmf_rdma::{Provider, RdmaMeter};
use basalt_nvmf_target::Target;
use basalt_reactor::{Handle, Remote};
use basalt_replica_wire::LocalFuture;

/// Parts of a process that RDMA, iSCSI and the sockets of virtual machines need.
#[derive(Clone)]
pub struct Transports {
    /// Target that has the node's subsystems.
    pub target: Arc<Target>,
    /// Reactors other than the agent's.
    pub siblings: Vec<Remote>,
    /// RDMA devices.
    pub rdma: Arc<dyn Provider>,
    /// Counters of the RDMA listeners.
    pub rdma_meter: RdmaMeter,
    /// Registry of the iSCSI targets, which the iSCSI exporter fills.
    pub iscsi: Arc<basalt_iscsi::Targets>,
    /// Back end of sockets.
    pub sockets: Arc<dyn SocketServer>,
}

/// Back end that serves devices to virtual machines: vhost-user and vfio-user in the daemon.
pub trait SocketServer: Send + Sync {
    /// Serves `device`, which has one channel, on this reactor. The data of a write must not change until it
    /// completes. `take_over` fences the volume's other sockets: call it before a guest that may have
    /// migrated here gets a request through.
    ///
    /// # Errors
    /// The reason why there is no socket. The call is retried.
    fn listen(
        &self,
        handle: &Handle,
        socket: &DesiredSocket,
        device: Arc<dyn BlockDevice>,
        take_over: Box<dyn Fn()>,
    ) -> Result<Box<dyn OpenSocket>, Problem>;
}

/// Listening socket.
pub trait OpenSocket {
    /// State of the socket itself.
    fn report(&self) -> SocketReport;

    /// Disconnects the guest and removes the socket.
    fn close(self: Box<Self>) -> LocalFuture<()>;
}
