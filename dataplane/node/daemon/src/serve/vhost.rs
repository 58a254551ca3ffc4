//! vhost-user and vfio-user sockets of `basaltd serve`.

use std::path::Path;
use std::sync::Arc;

use basalt_nvmf_vfio_user::{NvmeOptions, NvmeServer, WriteData};
use basalt_scsi::{Lun, Target, UNITS_MAX};

use super::Options;
use super::disks::{self, Disks};
use super::lun_file::LunFile;
use super::targets::exports::Export;
use super::targets::socket::Socket;
use super::targets::vhost::{Backend, Vhost};
use crate::guest_server::Server;

/// Checks that sockets and devices pair up, before a file is created.
pub(super) fn check(options: &Options) -> anyhow::Result<()> {
    let devices = options.devices.len();
    for (flag, sockets) in [("--vhost", options.sockets.len()), ("--vfio-user", options.nvme_sockets.len())] {
        anyhow::ensure!(
            sockets == 0 || sockets == devices,
            "{sockets} {flag} and {devices} --device: a socket serves one disk, so give one {flag} for each --device"
        );
    }
    anyhow::ensure!(
        options.scsi_socket.is_none() || devices <= UNITS_MAX,
        "{devices} --device: --vhost-scsi serves at most {UNITS_MAX} disks"
    );
    Ok(())
}

/// Name of a socket that stays over restarts: its absolute path.
pub(super) fn name(socket: &Path) -> anyhow::Result<String> {
    Ok(std::path::absolute(socket)?.to_string_lossy().into_owned())
}

/// Serves each device at the vhost-user-blk and vfio-user sockets of the same position, and all at the
/// vhost-user-scsi socket. The reactors take the sockets in turn. Returns the file of more LUNs, if any.
///
/// The devices are open, so their claims are held: the kernel has ended all writes of a killed daemon before
/// any is replayed.
pub(super) fn listen(
    options: &Options,
    disks: &[Arc<Export>],
    opener: &Disks,
    vhost: &mut Vhost,
) -> anyhow::Result<Option<LunFile>> {
    for (socket, disk) in options.sockets.iter().zip(disks) {
        let (serial, reactor) = (disks::serial(&name(socket)?), vhost.next_reactor(&[]));
        let disk = Some(Arc::clone(disk));
        vhost.adopt(socket, reactor, Backend::Block { disk, serial: serial.clone(), read_only: false })?;
        tracing::info!(socket = %socket.display(), serial, "serving vhost-user-blk");
    }
    for (socket, disk) in options.nvme_sockets.iter().zip(disks) {
        let (serial, path) = (disks::serial(&name(socket)?), socket.clone());
        let (device, uuid, write_data) =
            (Arc::clone(&disk.for_guests), disk.unit.identity().uuid, WriteData::InPlace);
        let options = NvmeOptions { serial: serial.clone(), uuid, nguid: uuid, names: None, write_data };
        let opened = Socket::open(&vhost.next_reactor(&[]).1, move |handle| {
            NvmeServer::listen(handle, &path, device, options).map(Server::Nvme)
        })?;
        vhost.unlisted.push((opened, Arc::clone(disk)));
        tracing::info!(socket = %socket.display(), serial, "serving NVMe over vfio-user");
    }
    let Some(socket) = &options.scsi_socket else { return Ok(None) };
    let reactor = vhost.next_reactor(&[]);
    let target = Target::new();
    for (lun, disk) in (0..).zip(disks) {
        target.add_unit(Lun(lun), Arc::clone(&disk.unit))?;
    }
    // A guest that reconnects must find all its disks at once.
    let open = |path: &Path| LunFile::open(path, &target, opener, &reactor.1);
    let lun_file = options.lun_file.as_deref().map(open).transpose()?;
    vhost.adopt(
        socket,
        reactor,
        Backend::Scsi { target, disks: (0..).zip(disks.iter().cloned()).collect() },
    )?;
    tracing::info!(socket = %socket.display(), "serving vhost-user-scsi");
    Ok(lun_file)
}
