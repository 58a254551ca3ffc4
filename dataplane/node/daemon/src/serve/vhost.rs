//! vhost-user and vfio-user sockets of `basaltd serve`.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context;
use basalt_nvmf_vfio_user::{NvmeOptions, NvmeServer};
use basalt_reactor::{Handle, Remote};
use basalt_scsi::{Lun, Target, UNITS_MAX};
use basalt_vhost::{BlockOptions, BlockServer, ListenError, ScsiOptions, ScsiServer, WriteData};

use super::Options;
use super::disks::{self, Disk, Disks};
use super::lun_file::LunFile;

/// Longest sleep of a socket's reactor. Another reactor notes that a disk has grown, and wakes nobody.
const GROWTH_INTERVAL: Duration = Duration::from_secs(1);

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
    disks: &[Disk],
    opener: &Disks,
    reactors: &[Remote],
) -> anyhow::Result<Option<LunFile>> {
    let mut reactors = reactors.iter().cycle();
    for ((socket, disk), reactor) in options.sockets.iter().zip(disks).zip(&mut reactors) {
        let (serial, path, device) =
            (disks::serial(&name(socket)?), socket.clone(), Arc::clone(&disk.for_guests));
        let options = BlockOptions { serial: serial.clone(), write_data: WriteData::InPlace };
        keep(reactor, move |handle| BlockServer::listen(handle, &path, device, options))?;
        tracing::info!(socket = %socket.display(), serial, "serving vhost-user-blk");
    }
    for ((socket, disk), reactor) in options.nvme_sockets.iter().zip(disks).zip(&mut reactors) {
        let (serial, path, Disk { for_guests: device, uuid, .. }) =
            (disks::serial(&name(socket)?), socket.clone(), disk.clone());
        let options =
            NvmeOptions { serial: serial.clone(), uuid, nguid: uuid, write_data: WriteData::InPlace };
        keep(reactor, move |handle| NvmeServer::listen(handle, &path, device, options))?;
        tracing::info!(socket = %socket.display(), serial, "serving NVMe over vfio-user");
    }
    let (Some(socket), Some(reactor)) = (&options.scsi_socket, reactors.next()) else { return Ok(None) };
    let target = Target::new();
    for (lun, disk) in (0..).zip(disks) {
        target.add_unit(Lun(lun), Arc::clone(&disk.unit))?;
    }
    // A guest that reconnects must find all its disks at once.
    let open = |path: &Path| LunFile::open(path, &target, opener, reactor);
    let lun_file = options.lun_file.as_deref().map(open).transpose()?;
    let (path, options) =
        (socket.clone(), ScsiOptions { initiator: name(socket)?, write_data: WriteData::InPlace });
    keep(reactor, move |handle| ScsiServer::listen(handle, &path, target, options))?;
    tracing::info!(socket = %socket.display(), "serving vhost-user-scsi");
    Ok(lun_file)
}

/// Opens a socket on a reactor, and keeps it for as long as that runs.
fn keep<D: 'static>(
    reactor: &Remote,
    listen: impl FnOnce(&Handle) -> Result<D, ListenError> + Send + 'static,
) -> anyhow::Result<()> {
    async fn hold<D>(handle: Handle, _door: D) {
        loop {
            handle.sleep(GROWTH_INTERVAL).await;
        }
    }
    let (tell, told) = mpsc::sync_channel(1);
    reactor.post(move |handle| {
        // The receiver waits below.
        drop(tell.send(listen(handle).map(|server| drop(handle.spawn(hold(handle.clone(), server))))));
    })?;
    Ok(told.recv().context("the reactor ended while it started")??)
}
