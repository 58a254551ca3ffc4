//! virtio-scsi over a SCSI target (virtio_scsi.h).

mod controller;
mod events;
mod limits;
mod wire;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use basalt_reactor::Handle;
use basalt_scsi::Target;

use crate::block::WriteData;
use crate::transport::{ListenError, ServerHandle, SocketFile, SocketStatus};
pub(crate) use controller::Controller;

/// Options of a vhost-user-scsi socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScsiOptions {
    /// Name of the guest as an initiator. Its registrations are kept under it, so it stays the same over
    /// restarts.
    pub initiator: String,
    /// Memory of write data.
    pub write_data: WriteData,
}

/// A vhost-user-scsi socket with all its queues, on one reactor. Dropping it closes it in the background.
///
/// The guest sees the target's units at target 0. Units that come, go or grow are noticed in one of the
/// reactor's next turns.
pub struct ScsiServer(ServerHandle<Controller>);

impl ScsiServer {
    /// Serves `target` at `socket`. The caller has fenced earlier processes, as for
    /// [`crate::BlockServer::listen`].
    ///
    /// # Errors
    /// [`ListenError`].
    pub fn listen(
        handle: &Handle,
        socket: &Path,
        target: Arc<Target>,
        options: ScsiOptions,
    ) -> Result<Self, ListenError> {
        let socket = SocketFile::bind(handle, socket)?;
        Ok(Self(ServerHandle::open(handle, Some(socket), Controller::new(handle, target, options))))
    }

    /// As [`crate::BlockServer::on_start`].
    pub fn on_start(&self, hook: Box<dyn Fn()>) {
        self.0.on_start(hook);
    }

    /// State of the socket.
    #[must_use]
    pub fn status(&self) -> SocketStatus {
        self.0.status()
    }

    /// As [`crate::BlockServer::close`].
    pub fn close(self) -> impl Future<Output = ()> {
        self.0.close()
    }
}

impl fmt::Debug for ScsiServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ScsiServer").field(&self.status()).finish()
    }
}
