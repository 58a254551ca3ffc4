//! Space of staged volumes: statistics with the condition, and expansion.

use std::fs;
use std::path::Path;

use basalt_crds::mounts::Cause;
use tonic::Status;

use super::connection::{self, Device, Health};
use super::mounts::{self, Mount};
use super::system::{cannot, wait_for};
use super::{Node, Result, failures, file_system};
use crate::signed;
use crate::v1::volume_usage::Unit;
use crate::v1::{NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage};

const LOST: &str =
    "the volume's device is gone, because the node was cut off or basalt-initiator has ended: delete the pod";
const ERRORS: &str = "the file system has reported errors: see the node's kernel log, then delete the pod";

pub(super) async fn statistics(node: &Node, volume: &str, path: &Path) -> Result<NodeGetVolumeStatsResponse> {
    let mount = mounts::at(path)?.ok_or_else(|| not_at(volume, path))?;
    let health = match node.records.get(volume)? {
        Some(record) => connection::health(node, &record).await,
        None => Ok(Health::Lost),
    };
    let problem = match health {
        Ok(health) => problem(&health, &mount).map(str::to_owned),
        Err(error) => Some(error.message().to_owned()),
    };
    Ok(NodeGetVolumeStatsResponse {
        usage: if problem.is_some() { usage(path).unwrap_or_default() } else { usage(path)? },
        volume_condition: Some(VolumeCondition {
            abnormal: problem.is_some(),
            message: problem.unwrap_or_else(|| "the volume is connected".to_owned()),
        }),
    })
}

/// Grows the device to at least `bytes_min`, and then its file system. Returns the device's size.
pub(super) async fn expand(node: &Node, volume: &str, path: &Path, bytes_min: u64) -> Result<i64> {
    let record = node.records.get(volume)?.ok_or_else(|| not_at(volume, path))?;
    let device = connection::device(node, &record).await?.ok_or_else(|| Status::unavailable(LOST))?;
    // For a raw block volume kubelet passes the path of the most recent pod, which may be gone.
    if !record.raw_block && mount_of(&device, path)?.is_none() {
        return Err(not_at(volume, path));
    }
    connection::refresh_size(node, &record).await?;
    let goal = format!("{} to grow to {bytes_min} bytes", device.path.display());
    let bytes = wait_for(&goal, || Ok(Some(device.size_bytes()?).filter(|bytes| *bytes >= bytes_min)))?;
    if !record.raw_block {
        let mount = mount_of(&device, &record.staging)?.ok_or_else(|| not_at(volume, &record.staging))?;
        file_system::grow(&device, &mount)?;
    }
    Ok(signed(bytes))
}

fn problem(health: &Health, mount: &Mount) -> Option<&'static str> {
    let device = match (failures::of(health, mount, !mount.read_only), health) {
        (Some(Cause::FileSystemStopped), _) => return Some(ERRORS),
        (Some(_), _) | (None, Health::Lost) => return Some(LOST),
        (None, Health::Reconnecting(_)) => {
            return Some("I/O waits for the volume's target: check `kubectl get bv` and the network");
        }
        (None, Health::Connected(device)) => device,
    };
    let ext4_errors =
        fs::read_to_string(Path::new("/sys/fs/ext4").join(device.file_name()?).join("errors_count"));
    ext4_errors.is_ok_and(|count| count.trim() != "0").then_some(ERRORS)
}

fn usage(path: &Path) -> Result<Vec<VolumeUsage>> {
    if !path.is_dir() {
        return Ok(vec![amounts(Unit::Bytes, Device::open(path.to_owned())?.size_bytes()?, 0, 0)]);
    }
    of_file_system(path)
}

pub(super) fn of_file_system(path: &Path) -> Result<Vec<VolumeUsage>> {
    let space = rustix::fs::statvfs(path).map_err(cannot("measure", path))?;
    let [total, free, available] =
        [space.f_blocks, space.f_bfree, space.f_bavail].map(|blocks| blocks.saturating_mul(space.f_frsize));
    Ok(vec![
        amounts(Unit::Bytes, total, total.saturating_sub(free), available),
        amounts(Unit::Inodes, space.f_files, space.f_files.saturating_sub(space.f_ffree), space.f_ffree),
    ])
}

fn amounts(unit: Unit, total: u64, used: u64, available: u64) -> VolumeUsage {
    VolumeUsage { unit: unit.into(), total: signed(total), used: signed(used), available: signed(available) }
}

/// Returns the mount at `path`, if it is of this device.
fn mount_of(device: &Device, path: &Path) -> Result<Option<Mount>> {
    Ok(mounts::at(path)?.filter(|mount| mount.is_of(device.number)))
}

fn not_at(volume: &str, path: &Path) -> Status {
    Status::not_found(format!("no Volume {volume:?} is mounted at {}", path.display()))
}
