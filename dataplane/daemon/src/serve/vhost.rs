//! vhost-user-blk sockets of `basaltd serve`.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context;
use basalt_bdev::BlockDevice;
use basalt_reactor::{Handle, Remote};
use basalt_vhost::{BlockDoor, BlockOptions, WriteData};

/// NQN of a subsystem without a listener, which no host sees.
pub(super) const UNUSED_NQN: &str = "nqn.2026-01.storage.basalt:vhost";
/// Longest sleep of a socket's reactor. Another reactor notes that a disk has grown, and wakes nobody.
const GROWTH_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that sockets and devices pair up, before a file is created.
pub(super) fn check(options: &super::Options) -> anyhow::Result<()> {
    let (sockets, devices) = (options.sockets.len(), options.devices.len());
    anyhow::ensure!(
        sockets == 0 || sockets == devices,
        "{sockets} --vhost and {devices} --device: a socket serves one disk, so give one --vhost for each --device"
    );
    Ok(())
}

/// Serves each device at the socket of the same position. The reactors take the sockets in turn.
///
/// The devices are open, so their claims are held: the kernel has ended all writes of a killed daemon before any is replayed.
pub(super) fn listen(
    sockets: &[PathBuf],
    devices: Vec<Arc<dyn BlockDevice>>,
    reactors: &[Remote],
) -> anyhow::Result<()> {
    for ((socket, device), reactor) in sockets.iter().zip(devices).zip(reactors.iter().cycle()) {
        let serial = super::serial(&std::path::absolute(socket)?.to_string_lossy());
        let options = BlockOptions { serial: serial.clone(), write_data: WriteData::InPlace };
        let (path, (tell, told)) = (socket.clone(), mpsc::sync_channel(1));
        reactor.post(move |handle| {
            let door = BlockDoor::listen(handle, &path, device, options);
            // The receiver waits below.
            drop(tell.send(door.map(|door| drop(handle.spawn(keep(handle.clone(), door))))));
        })?;
        told.recv().context("the reactor ended while it started")??;
        tracing::info!(socket = %socket.display(), serial, "serving vhost-user-blk");
    }
    Ok(())
}

/// Keeps a socket for as long as its reactor runs.
async fn keep(handle: Handle, _door: BlockDoor) {
    loop {
        handle.sleep(GROWTH_INTERVAL).await;
    }
}
