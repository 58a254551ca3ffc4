//! Replicas as they lie on the disks.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use basalt_bdev::{AsyncChannel, BlockDevice, Lba};
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_dma::Buffer;
use basalt_e2e::fabric::{Fabric, Fault, Node};
use basalt_lvol::id::VolumeId;
use basalt_lvol::{Pool, PoolDisk, VolumeStatus};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{DiskOptions, Handle, Reactor, ReactorOptions};

/// Kills all daemons, compares each replica of a volume with the model, and waits until the volume is back.
pub(crate) fn compare(fabric: &Fabric, volume: &str, model: &[u8]) -> Result<()> {
    let status = fabric.healthy(volume)?;
    let id = status["uuid"].as_str().context("no UUID")?.parse()?;
    Node::ALL.into_iter().try_for_each(|node| Fault::Kill.strike(fabric, node))?;
    for node in Node::ALL {
        let mut reactor = Reactor::new(Box::new(RealDriver::new()?), &ReactorOptions::default());
        let (handle, disk) = (reactor.handle(), fabric.disk(node));
        let mut task = reactor.handle().spawn(async move {
            let content = read(&handle, disk, id).await;
            handle.stop();
            content
        });
        reactor.run();
        let content = task.take_output().context("the reactor ended early")??;
        ensure!(content.len() >= model.len(), "the replica on {node} is too small");
        if let Some(sector) = content.chunks(512).zip(model.chunks(512)).position(|(is, due)| is != due) {
            bail!("sector {sector} of the replica on {node} is wrong");
        }
    }
    Node::ALL.into_iter().try_for_each(|node| Fault::Kill.heal(fabric, node))?;
    let is_back = |object: &serde_json::Value| object["status"]["epoch"] != status["epoch"];
    fabric.cluster.wait("volumes", volume, basalt_e2e::fabric::DEADLINE, "at a new epoch", is_back)?;
    fabric.healthy(volume).map(drop)
}

async fn read(handle: &Handle, disk: PathBuf, id: VolumeId) -> Result<Vec<u8>> {
    const STEP_BYTES: usize = 128 << 10;
    let name = disk.display().to_string();
    let options = UringOptions {
        name: name.clone(),
        uuid: uuid::Uuid::nil(),
        block_size: None,
        disk: DiskOptions::default(),
    };
    // The kernel may hold the lock of a killed daemon for a moment.
    let device =
        basalt_e2e::pods::wait_until("the disk is free", || Ok(UringDevice::open(handle, &disk, &options)?))?;
    let disks = vec![PoolDisk { name, device: Arc::new(device) }];
    let cluster = basalt_lvol::inspect(handle, disks.clone()).await?.cluster;
    let pool = Pool::import(handle, cluster, disks).await?;
    let Some(VolumeStatus::Ready(_, volume)) = pool.volume(id) else { bail!("{disk:?} has no replica") };
    let channel = AsyncChannel::new(handle, volume.open(handle)?);
    let step = volume.info().block_size().blocks_in(STEP_BYTES as u64);
    let mut content = Vec::new();
    for lba in (0..volume.info().blocks().0).step_by(usize::try_from(step.0)?) {
        content.extend_from_slice(&channel.read(Lba(lba), step, Buffer::zeroed(STEP_BYTES)).await?);
    }
    Ok(content)
}
