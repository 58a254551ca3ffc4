//! The vhost-user transport, for any type of virtio device.

mod chain;
mod connection;
mod dirty;
mod fault;
mod inflight;
mod memory;
mod message;
mod queues;
mod ring;
mod server;
mod session;

use basalt_reactor::Progress;
pub(crate) use basalt_vmm::SocketFile;
pub use basalt_vmm::{ListenError, SOCKET_PATH_BYTES_MAX, SocketStatus};
#[cfg(feature = "testing")]
pub(crate) use basalt_vmm::{receive_with, send_with};

pub(crate) use chain::Chain;
#[cfg(feature = "testing")]
pub(crate) use message::frame;
pub(crate) use queues::{QUEUES_MAX, Queues};
pub(crate) use server::ServerHandle;

/// A type of virtio device: gives descriptor chains their meaning.
pub(crate) trait DeviceType {
    /// False if the front end keeps the configuration space itself.
    const HAS_CONFIG: bool = true;

    /// Feature bits of the type. A running guest keeps those that an earlier version offered, so none may
    /// ever be withdrawn.
    fn features(&self) -> u64;

    /// The configuration space.
    fn config(&self) -> Vec<u8>;

    /// A number that changes whenever the configuration space does.
    fn generation(&self) -> u64;

    /// Takes chains from the queues, and completes those that are done.
    fn poll(&mut self, queues: &mut Queues) -> Progress;

    /// Abandons the chains of a front end that is gone, and writes to its memory no more. True once none can
    /// take effect any more.
    fn drain(&mut self) -> bool;
}
