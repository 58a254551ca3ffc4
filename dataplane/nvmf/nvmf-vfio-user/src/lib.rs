//! An NVMe controller on the PCI bus of a virtual machine, over vfio-user (docs/internals/vfio-user.md).
//!
//! `session` answers the client's messages, `bus` is what they set up, and `controller` carries commands
//! between the guest's queues and the engine of NVMe-oF. `sim` is a client for tests and the fuzzer.
//! Nothing here has a thread, blocks, or trusts a client or guest. Begin reading at [`NvmeServer`].
//!
//! "vfio-user" in a comment is QEMU's docs/interop/vfio-user.rst, "Base" the NVM Express Base Specification
//! 2.0c.

mod bus;
mod config_space;
mod connection;
mod controller;
mod doorbells;
mod memory;
mod session;
#[cfg(feature = "testing")]
pub mod sim;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_nvmf_transport::Nqn;
use basalt_reactor::Handle;
pub use basalt_vmm::{ListenError, SocketStatus, WriteData};
use basalt_vmm::{ServerHandle, SocketFile};

use crate::controller::Controller;

/// Queues of each kind, with the admin queue, and interrupt vectors. More processors share queues.
const QUEUES: u16 = 65;
/// Memory page of the controller (CC.MPS).
const PAGE_BYTES: usize = 4096;

/// Options of a vfio-user socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NvmeOptions {
    /// Serial number. The guest sees its first 20 bytes.
    pub serial: String,
    /// UUID of the namespace, big-endian.
    pub uuid: [u8; 16],
    /// NGUID of the namespace, big-endian.
    pub nguid: [u8; 16],
    /// NQN and model number. Without them the subsystem is named after the UUID.
    pub names: Option<(Nqn, String)>,
    /// Memory of write data.
    pub write_data: WriteData,
}

/// A vfio-user socket with one controller and one namespace, on one reactor and over one channel. Dropping it
/// closes it in the background.
///
/// A new size of the device is noticed in the reactor's next turn. Requests that are fenced or time out are
/// retried.
pub struct NvmeServer(ServerHandle<Controller>);

impl NvmeServer {
    /// Serves `device` at `socket`.
    ///
    /// # Errors
    /// [`ListenError`].
    pub fn listen(
        handle: &Handle,
        socket: &Path,
        device: Arc<dyn BlockDevice>,
        options: NvmeOptions,
    ) -> Result<Self, ListenError> {
        let controller = Controller::open(handle, device, options)?;
        Ok(Self(ServerHandle::open(handle, Some(SocketFile::bind(handle, socket)?), controller)))
    }

    /// State of the socket. Its queues are the I/O submission queues.
    #[must_use]
    pub fn status(&self) -> SocketStatus {
        self.0.status()
    }

    /// Hangs up and removes the socket at once. The future ends when the device has completed all that it
    /// took.
    pub fn close(self) -> impl Future<Output = ()> {
        self.0.close()
    }
}
