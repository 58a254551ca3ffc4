//! Staging: a volume gets its device on this node, and its file system is mounted once for all pods.

use std::path::{Path, PathBuf};

use basalt_crds::Volume;
use basalt_crds::volume::Attachment;
use basalt_model::Proof;
use rustix::mount::MountFlags;
use tonic::Status;

use super::connection::{self, Device, Health};
use super::file_system::{self, Content};
use super::logins::{self, OwnLogin};
use super::mounts::{self, Options};
use super::records::Record;
use super::system::warn;
use super::{Node, Result, failures, hidden_keys};
use crate::capability::{Access, Capability, FileSystem};
use crate::context::Attach;

/// A checked request to stage a volume.
pub(super) struct Staging {
    pub(super) volume: String,
    pub(super) path: PathBuf,
    pub(super) capability: Capability,
    pub(super) options: Options,
    pub(super) attach: Attach,
    /// Least proof that the class requires.
    pub(super) required: Proof,
}

impl Staging {
    /// Returns true if the volume was staged at this path and in this form.
    pub(super) fn matches(&self, record: &Record) -> bool {
        record.staging == self.path && record.raw_block == (self.capability.access == Access::Block)
    }
}

/// Stages a volume. After a failure its device stays, for a retry or a repair, until it is unstaged or
/// unpublished.
pub(super) async fn stage(node: &Node, staging: &Staging) -> Result<(Record, Device)> {
    let name = &staging.volume;
    unstage_if_stopped(node, staging).await?;
    let record = prepare(node, staging).await?;
    let volume = connection::connect(node, &record).await?;
    let device = connection::device(node, &record).await?;
    let device =
        device.ok_or_else(|| Status::unavailable(format!("Volume {name} has lost its new device")))?;
    let Access::Mount { file_system: wanted, .. } = staging.capability.access else {
        initialize(node, &record, &volume).await?;
        return Ok((record, device));
    };
    let content = match mounts::at(&staging.path)? {
        Some(mount)
            if mount.is_of(device.number) && wanted.is_none_or(|kind| kind.as_str() == mount.file_system) =>
        {
            None
        }
        Some(mount) => {
            return Err(Status::already_exists(format!(
                "{} has another mount ({})",
                staging.path.display(),
                mount.file_system
            )));
        }
        None => Some(file_system::probe(&device)?),
    };
    if let Some(content) = content {
        let kind = choose(&content, wanted, is_blank(&volume) && !volume.spec.initialized, record.read_only)
            .map_err(|reason| Status::failed_precondition(format!("Volume {name} {reason}")))?;
        if content == Content::Nothing {
            file_system::format(&device, kind)?;
            node.records.step_done(name, "formatted");
        }
        initialize(node, &record, &volume).await?;
        let mut options = staging.options.clone();
        if record.read_only {
            options.flags |= MountFlags::RDONLY;
        } else if user_of(&device)?.is_none() {
            file_system::check(&device, kind)?;
            node.records.step_done(name, "checked");
        }
        file_system::mount(&device, kind, &staging.path, options)?;
        node.records.step_done(name, "mounted");
    }
    // A restored volume may be larger than its file system. A failure, as in a full pool, must not keep pods
    // from their data.
    if let Some(mount) = mounts::at(&staging.path)? {
        warn(&format!("growing the file system of {name}"), file_system::grow(&device, &mount));
    }
    Ok((record, device))
}

/// Unmounts and disconnects a volume. Waits while its target is unavailable, because cached writes would be
/// lost.
pub(super) async fn unstage(node: &Node, name: &str, path: &Path) -> Result<()> {
    let record = node.records.get(name)?;
    if record.as_ref().is_some_and(|record| record.staging != path) || other_owner(node, name, path).is_some()
    {
        return Ok(());
    }
    // Unmounting writes nothing back while another mount namespace has a copy of the mount.
    warn("flushing a file system", mounts::flush(path));
    mounts::unmount(path)?;
    node.records.step_done(name, "unmounted");
    if let Some(record) = record {
        mounts::remove_point(&node.records.scratch(record.uuid))?;
        if let Some(device) = connection::device(node, &record).await? {
            if let Some(user) = user_of(&device)? {
                return Err(Status::failed_precondition(format!(
                    "Volume {name} is still mounted at {}: unpublish it first",
                    user.display()
                )));
            }
            if !record.read_only {
                warn("flushing a device", device.flush());
            }
        }
    }
    connection::disconnect(node, name).await
}

/// Unstages a volume whose file system has stopped. Its device goes too: while any mount namespace has a copy
/// of the old mount, Linux would give a new mount of that device the same stopped file system.
async fn unstage_if_stopped(node: &Node, staging: &Staging) -> Result<()> {
    let name = &staging.volume;
    let Some(record) = node.records.get(name)?.filter(|record| staging.matches(record)) else {
        return Ok(());
    };
    if !failures::has_stopped(node, &record, &staging.options).await? {
        return Ok(());
    }
    if let Some(user) = failures::user_of(&record)? {
        return Err(Status::failed_precondition(format!(
            "the file system of Volume {name} has stopped, and can be mounted anew only after all its pods on \
             this node have ended: delete the pod that has {}",
            user.display()
        )));
    }
    tracing::warn!(volume = name, "the file system has stopped; staging it anew");
    unstage(node, name, &staging.path).await
}

/// Returns the record of a working connection. Otherwise clears the remains of an earlier one, and returns a
/// new record.
async fn prepare(node: &Node, staging: &Staging) -> Result<Record> {
    let Staging { volume: name, path, .. } = staging;
    let volume = node.apiserver.volume(name).await?;
    let volume = volume.ok_or_else(|| Status::not_found(format!("there is no Volume {name:?}")))?;
    if let Some(other) = other_owner(node, name, path) {
        return Err(Status::already_exists(format!("Volume {other} is staged at {}", path.display())));
    }
    let mut earlier = None;
    if let Some(record) = node.records.get(name)? {
        let is_admitted = connection::admits(&volume, &record);
        if !is_admitted || connection::health(node, &record).await? == Health::Lost {
            connection::disconnect(node, name).await?;
            earlier = (is_admitted && !record.ending).then_some(record);
        } else if staging.matches(&record) {
            return Ok(record);
        } else {
            return Err(Status::already_exists(format!(
                "Volume {name} is staged with another path or volume mode, at {}: unstage it first",
                record.staging.display()
            )));
        }
    }
    let attachment = own_attachment(node, name, &volume).await?;
    let (method, proof) = hidden_keys::choose(node, staging, &volume).await?;
    // The login of an attempt that timed out stays. A slow target would confirm none of a row of new ones.
    let earlier = earlier.filter(|record| record.method == method).and_then(|record| record.login);
    let login = match logins::sealing_key(&volume) {
        Some(_) if let Some(own) = earlier.filter(|own| own.login.proof == proof) => {
            Some(own.renewed(node, &volume, true).await?)
        }
        Some(_) => Some(OwnLogin::new(node, &volume, proof).await?),
        None if staging.required == Proof::None => None,
        None => {
            return Err(Status::failed_precondition(format!(
                "the class of Volume {name} requires authentication, and its status has no key to seal a login \
                 to: check that basalt-operator runs"
            )));
        }
    };
    mounts::unmount(path)?;
    let record = volume.status.as_ref().and_then(|status| {
        Some(Record {
            volume: name.clone(),
            method,
            nqn: status.nqn.clone()?,
            uuid: status.uuid.as_ref()?.parse().ok()?,
            host_nqn: attachment.host_nqn.clone(),
            host_id: attachment.host_id.parse().ok()?,
            read_only: attachment.read_only || volume.spec.read_only || staging.capability.is_read_only(),
            thin: volume.spec.thin,
            raw_block: staging.capability.access == Access::Block,
            staging: path.clone(),
            ending: false,
            login,
        })
    });
    record.ok_or_else(|| {
        Status::unavailable(format!("Volume {name} is not created yet: `kubectl get bv {name}` says why"))
    })
}

/// Returns this node's attachment. An earlier machine of the same name may still write through its own, so
/// the UID must match too.
async fn own_attachment<'a>(node: &Node, name: &str, volume: &'a Volume) -> Result<&'a Attachment> {
    let attachment = volume.spec.attachments.iter().find(|attachment| attachment.node == node.name);
    let attachment = attachment.ok_or_else(|| {
        Status::failed_precondition(format!(
            "Volume {name} is not published to node {}: see `kubectl get volumeattachments`",
            node.name
        ))
    })?;
    if node.apiserver.node().await?.uid.as_ref() != Some(&attachment.host_id) {
        return Err(Status::failed_precondition(format!(
            "Volume {name} is still published to an earlier Node named {}: if that lasts, delete its VolumeAttachment",
            node.name
        )));
    }
    Ok(attachment)
}

/// Returns the file system to mount, or the reason why there is none. `Ok` for [`Content::Nothing`] is the
/// permission to format.
fn choose(
    content: &Content,
    wanted: Option<FileSystem>,
    is_new: bool,
    read_only: bool,
) -> Result<FileSystem, String> {
    let found = match content {
        Content::Signature(found) => found,
        Content::Nothing if !is_new => {
            return Err("has no file system, and is never formatted because it was restored, cloned, adopted or used before: \
                inspect it with volumeMode: Block, or make a new claim".to_owned());
        }
        Content::Nothing if read_only => {
            return Err("is read-only and has no file system yet: give the claim a dataSource".to_owned());
        }
        Content::Nothing => return Ok(wanted.unwrap_or_default()),
    };
    match ([FileSystem::Ext4, FileSystem::Xfs].into_iter().find(|kind| kind.as_str() == found), wanted) {
        (None, _) => {
            Err(format!("holds {found}, which is neither ext4 nor xfs: use it with volumeMode: Block"))
        }
        (Some(kind), Some(wanted)) if kind != wanted => Err(format!(
            "holds {found}, not {}: use a class with csi.storage.k8s.io/fstype: {found}",
            wanted.as_str()
        )),
        (Some(kind), _) => Ok(kind),
    }
}

/// Revokes the permission to format, before any pod can write.
async fn initialize(node: &Node, record: &Record, volume: &Volume) -> Result<()> {
    if is_blank(volume) && !record.read_only {
        node.apiserver.initialize(volume).await?;
        node.records.step_done(&record.volume, "initialized");
    }
    Ok(())
}

fn is_blank(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.blank)
}

/// Returns a path at which the device is mounted.
fn user_of(device: &Device) -> Result<Option<PathBuf>> {
    let mut mounts = mounts::all()?.into_iter();
    Ok(mounts.find(|mount| mount.point != device.path && mount.is_of(device.number)).map(|mount| mount.point))
}

/// Returns the name of another volume that is staged at a path.
fn other_owner(node: &Node, name: &str, path: &Path) -> Option<String> {
    node.records
        .all()
        .into_iter()
        .find(|record| record.staging == path && record.volume != name)
        .map(|record| record.volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_writable_volume_is_formatted() {
        for (is_new, read_only) in [(false, false), (false, true), (true, true)] {
            assert!(choose(&Content::Nothing, None, is_new, read_only).is_err());
        }
        assert_eq!(choose(&Content::Nothing, None, true, false), Ok(FileSystem::Ext4));
    }

    #[test]
    fn a_signature_counts_on_a_new_volume_too() {
        let on = |found: &str, wanted| choose(&Content::Signature(found.to_owned()), wanted, true, false);
        assert_eq!(on("xfs", None), Ok(FileSystem::Xfs));
        assert!(on("xfs", Some(FileSystem::Ext4)).unwrap_err().contains("fstype: xfs"));
        assert!(on("crypto_LUKS", None).unwrap_err().contains("volumeMode: Block"));
    }
}
