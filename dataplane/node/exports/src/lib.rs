//! Exports of a node: the protocols by which hosts and other nodes reach its volumes.
//!
//! Each protocol is an [`Exporter`]: NVMe/TCP, NVMe/RDMA, iSCSI and the vhost-user sockets of virtual
//! machines. [`Exports`] holds them all, together with the store of the hosts' reservations, and passes each
//! call of the agent on to every one of them in order.
//!
//! The NVMe subsystem of a volume is the base of the other protocols. RDMA listeners accept connections to
//! the same subsystems, an iSCSI disk shares the namespace's device and reservation, and a socket connects to
//! the subsystem as an NVMe host. Access rules, fencing and drains therefore hold for all of them alike.
//!
//! The crate never decides what is served, and opens no pool. Begin reading at [`Exports`].

mod clones;
mod exporter;
mod exports;
mod hosts;
mod iscsi;
mod limits;
pub mod nvme_tcp;
mod rdma;
mod refusals;
mod reservations;
mod sockets;
mod transports;

pub use exporter::{
    DRAIN_POLL, Export, ExportError, Exporter, ForwardHandler, Listeners, PeerPath, ReplicaExport,
    ReplicaPath, Withdrawal,
};
pub use exports::Exports;
pub use reservations::Reservations;
pub use transports::{OpenSocket, SocketServer, Transports};
