//! Publishing: a bind mount of the staged file system, or of the device, for one pod.

use std::path::Path;

use tonic::Status;

use super::connection::{self, Device};
use super::records::Record;
use super::stage::{self, Staging};
use super::system::warn;
use super::{Node, Result, failures, mounts};

pub(super) async fn publish(node: &Node, staging: &Staging, target: &Path, read_only: bool) -> Result<()> {
    // Kubelet does not stage again for a pod that follows another on the node, even if the device was lost or
    // the file system has stopped in between.
    let (record, device) = match staged(node, staging).await? {
        Some(staged) => staged,
        None => stage::stage(node, staging).await?,
    };
    let read_only = read_only || record.read_only || staging.options.is_read_only();
    let scratch = node.records.scratch(record.uuid);
    mounts::remove_point(&scratch)?;
    if is_published(target, device.number, read_only)? {
        return Ok(());
    }
    mounts::make_point(target, record.raw_block)?;
    node.records.step_done(&record.volume, "target-made");
    let source = if record.raw_block { &device.path } else { &record.staging };
    if read_only {
        mounts::bind_read_only(source, target, &scratch, &staging.options)?;
    } else {
        mounts::bind(source, target)?;
    }
    node.records.step_done(&record.volume, "bound");
    if let Some(mount) = mounts::at(target)? {
        warn("noting a mount", node.publications.add(&record.volume, &mount));
    }
    Ok(())
}

/// Returns true if the target has the wanted mount. Removes the mount of another device.
pub(super) fn is_published(target: &Path, device: u64, read_only: bool) -> Result<bool> {
    match mounts::at(target)? {
        Some(mount) if !mount.is_of(device) => mounts::unmount(target).map(|()| false),
        Some(mount) if mount.read_only == read_only => Ok(true),
        Some(_) => {
            let access = if read_only { "for writing" } else { "read-only" };
            Err(Status::already_exists(format!(
                "the volume is published {access} at {}: unpublish it first",
                target.display()
            )))
        }
        None => Ok(false),
    }
}

pub(super) fn unpublish(node: &Node, volume: &str, target: &Path) -> Result<()> {
    let mount = mounts::at(target)?;
    mounts::unmount(target)?;
    node.records.step_done(volume, "unbound");
    if let Some(mount) = mount {
        warn("removing the note of a mount", node.publications.remove(&mount.point));
    }
    mounts::remove_point(target)?;
    node.records.step_done(volume, "target-removed");
    Ok(())
}

/// Returns the volume's device if its file system is mounted for staging, and works. Without that proof a pod
/// would write to the node's own disk. A raw block volume leaves no such proof of a finished stage, so it is
/// staged again each time.
async fn staged(node: &Node, staging: &Staging) -> Result<Option<(Record, Device)>> {
    let record = node.records.get(&staging.volume)?.filter(|record| staging.matches(record));
    let (Some(record), Some(mount)) = (record, mounts::at(&staging.path)?) else { return Ok(None) };
    if failures::has_stopped(node, &record, &staging.options).await? {
        return Ok(None);
    }
    let device = connection::device(node, &record).await?;
    Ok(device.filter(|device| mount.is_of(device.number)).map(|device| (record, device)))
}
