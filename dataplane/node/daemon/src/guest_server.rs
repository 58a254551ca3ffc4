//! Server of a virtual machine's socket, whatever its protocol.

use basalt_agent::LocalFuture;
use basalt_nvmf_vfio_user::NvmeServer;
use basalt_vhost::{BlockServer, ScsiServer, SocketStatus};

pub(crate) enum Server {
    Block(BlockServer),
    Scsi(ScsiServer),
    Nvme(NvmeServer),
}

impl Server {
    pub(crate) fn status(&self) -> SocketStatus {
        match self {
            Self::Block(server) => server.status(),
            Self::Scsi(server) => server.status(),
            Self::Nvme(server) => server.status(),
        }
    }

    /// Hangs up and removes the socket at once. The future ends when the devices have completed all I/O.
    pub(crate) fn close(self) -> LocalFuture<()> {
        match self {
            Self::Block(server) => Box::pin(server.close()),
            Self::Scsi(server) => Box::pin(server.close()),
            Self::Nvme(server) => Box::pin(server.close()),
        }
    }
}
