//! Files of the node's sockets for virtual machines.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use basalt_agent::nvme_tcp::MODEL;
use basalt_agent::{LocalFuture, OpenSocket, SocketServer};
use basalt_bdev::BlockDevice;
use basalt_desired::{DesiredSocket, Problem, Reason, SocketProtocol, SocketReport};
use basalt_lvol::id::VolumeId;
use basalt_nvmf_vfio_user::{NvmeOptions, NvmeServer};
use basalt_reactor::Handle;
use basalt_scsi::{AccessState, Identity, LogicalUnit, Lun, Reservations, Target, UnitConfig};
use basalt_vhost::{BlockOptions, BlockServer, ScsiOptions, ScsiServer, WriteData};

use crate::guest_server::Server;
use crate::metrics::device_meters::DeviceMeters;

/// Folder with one socket for each volume.
pub(super) struct SocketFolder {
    pub(super) folder: PathBuf,
    pub(super) meters: Arc<DeviceMeters>,
}

struct Listening {
    volume: VolumeId,
    path: PathBuf,
    server: Server,
}

impl SocketServer for SocketFolder {
    fn listen(
        &self,
        handle: &Handle,
        socket: &DesiredSocket,
        device: Arc<dyn BlockDevice>,
        take_over: Box<dyn Fn()>,
    ) -> Result<Box<dyn OpenSocket>, Problem> {
        let folder = fs::create_dir_all(&self.folder).and_then(|()| std::path::absolute(&self.folder));
        let name = format!("{}{}", socket.volume, socket.protocol.suffix());
        let path = folder.map_err(|error| unusable(&self.folder, error))?.join(name);
        let device = self.meters.metered(socket.volume.to_string(), device);
        let server =
            Server::listen(handle, &path, socket, device).map_err(|error| unusable(&self.folder, error))?;
        match &server {
            Server::Block(server) => server.on_start(take_over),
            Server::Scsi(server) => server.on_start(take_over),
            // Its guest cannot migrate.
            Server::Nvme(_) => {}
        }
        Ok(Box::new(Listening { volume: socket.volume, path, server }))
    }
}

impl Server {
    fn listen(
        handle: &Handle,
        path: &Path,
        socket: &DesiredSocket,
        device: Arc<dyn BlockDevice>,
    ) -> anyhow::Result<Self> {
        // The one copy of a write. Replicas, and a repetition after a failover, get the same bytes whatever
        // the guest does to its memory.
        let write_data = WriteData::Copied;
        // A volume's NGUID is its UUID (docs/reference/volume-identity.md).
        let (serial, uuid) = (socket.serial.clone(), socket.uuid);
        Ok(match socket.protocol {
            SocketProtocol::VhostBlk => Self::Block(BlockServer::listen(
                handle,
                path,
                device,
                BlockOptions { serial, read_only: false, write_data },
            )?),
            SocketProtocol::VhostScsi => {
                let unit = LogicalUnit::proxy(UnitConfig {
                    identity: Identity { uuid, serial, model: MODEL.to_owned() },
                    device,
                    reservations: Reservations::open(uuid, None, false)?,
                    port_group: 1,
                    access: AccessState::Optimized,
                });
                let target = Target::new();
                target.add_unit(Lun(0), unit)?;
                let options = ScsiOptions { initiator: socket.host.nqn.clone(), write_data };
                Self::Scsi(ScsiServer::listen(handle, path, target, options)?)
            }
            SocketProtocol::VfioUser => {
                let options = NvmeOptions { serial, uuid, nguid: uuid, names: None, write_data };
                Self::Nvme(NvmeServer::listen(handle, path, device, options)?)
            }
        })
    }
}

fn unusable(folder: &Path, error: impl Into<anyhow::Error>) -> Problem {
    let message = format!(
        "cannot create a socket in {} (--vhost-dir of basaltd): {:#}",
        folder.display(),
        error.into()
    );
    Problem::new(Reason::SocketFailed, message)
}

impl OpenSocket for Listening {
    fn report(&self) -> SocketReport {
        let status = self.server.status();
        SocketReport {
            volume: self.volume,
            path: Some(self.path.display().to_string()),
            connected: status.connected,
            problem: status.fault.map(|fault| Problem::new(Reason::SocketFailed, fault)),
        }
    }

    fn close(self: Box<Self>) -> LocalFuture<()> {
        self.server.close()
    }
}
