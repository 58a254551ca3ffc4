//! virtio-blk over a block device (virtio_blk.h).

mod command;
mod config;
mod disk;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_reactor::Handle;
pub use basalt_vmm::WriteData;

use crate::transport::{ListenError, ServerHandle, SocketFile, SocketStatus};
pub(crate) use disk::Disk;

/// Options of a vhost-user-blk socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockOptions {
    /// Serial number. The guest sees its first 20 bytes.
    pub serial: String,
    /// Write protection for this socket alone.
    pub read_only: bool,
    /// Memory of write data.
    pub write_data: WriteData,
}

/// A vhost-user-blk socket with all its queues, on one reactor and over one channel. Dropping it closes it in
/// the background.
///
/// A new size of the device is noticed in the reactor's next turn. Requests that are fenced or fail for a
/// transient reason are retried.
pub struct BlockServer(ServerHandle<Disk>);

impl BlockServer {
    /// Serves `device` at `socket`.
    ///
    /// A guest that reconnects has its in-flight log replayed at once. So no write of an earlier process may
    /// be able to overtake one that `device` takes: the caller holds the disk's lock, or has fenced that
    /// process.
    ///
    /// # Errors
    /// [`ListenError`].
    pub fn listen(
        handle: &Handle,
        socket: &Path,
        device: Arc<dyn BlockDevice>,
        options: BlockOptions,
    ) -> Result<Self, ListenError> {
        let disk = Disk::open(handle, device, options)?;
        Ok(Self(ServerHandle::open(handle, Some(SocketFile::bind(handle, socket)?), disk)))
    }

    /// Has `hook` called whenever a stopped device starts, before its first request. The guest may have come
    /// from another daemon then, whose writes must be fenced.
    pub fn on_start(&self, hook: Box<dyn Fn()>) {
        self.0.on_start(hook);
    }

    /// State of the socket.
    #[must_use]
    pub fn status(&self) -> SocketStatus {
        self.0.status()
    }

    /// Hangs up and removes the socket at once. The future ends when the device has completed all that it
    /// took. Those requests stay in the in-flight log for a successor.
    pub fn close(self) -> impl Future<Output = ()> {
        self.0.close()
    }
}

impl fmt::Debug for BlockServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockServer").field(&self.status()).finish()
    }
}
