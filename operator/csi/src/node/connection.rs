//! A volume's connection and device, for all attach methods.
//!
//! Invariant: a connection exists only while its record and its annotation on the Node do. The controller
//! does not publish to a node that has the annotation, so writes that wait in an old connection never reach
//! the volume.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use basalt_crds::Volume;
use basalt_initiator::{Attach, ClientError, Code, Key, State};
use basalt_model::Proof;
use tonic::Status;

use super::methods::Method;
use super::records::Record;
use super::system::{cannot, warn};
use super::{Node, Result, fabrics, iscsi, kernel_tls, logins, paths};

/// State of a connection, with its device.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Health {
    /// Requests are served.
    Connected(PathBuf),
    /// Requests wait for the target.
    Reconnecting(PathBuf),
    /// There is no device, or its requests fail permanently.
    Lost,
}

impl Health {
    fn device(self) -> Option<PathBuf> {
        match self {
            Self::Connected(device) | Self::Reconnecting(device) => Some(device),
            Self::Lost => None,
        }
    }
}

/// An open block device. The kernel gives its name and number to no other volume meanwhile, even if the
/// connection ends.
pub(super) struct Device {
    pub(super) path: PathBuf,
    pub(super) file: File,
    pub(super) number: u64,
}

impl Device {
    pub(super) fn open(path: PathBuf) -> Result<Self> {
        let file = File::open(&path).map_err(cannot("open", &path))?;
        let number = file.metadata().map_err(cannot("examine", &path))?.rdev();
        Ok(Self { path, file, number })
    }

    pub(super) fn size_bytes(&self) -> Result<u64> {
        (&self.file).seek(SeekFrom::End(0)).map_err(cannot("measure", &self.path))
    }

    pub(super) fn flush(&self) -> Result<()> {
        self.file.sync_all().map_err(cannot("flush", &self.path))
    }
}

pub(super) async fn health(node: &Node, record: &Record) -> Result<Health> {
    if record.method == Method::Iscsi {
        return iscsi::health(record);
    }
    if record.method == Method::NvmeTcp {
        return Ok(match fabrics::device(record)? {
            Some(device) if fabrics::is_live(record)? => Health::Connected(device),
            Some(device) => Health::Reconnecting(device),
            None => Health::Lost,
        });
    }
    let mut attachments = node.initiator.list().await.map_err(refusal)?.into_iter();
    Ok(attachments.find(|found| found.volume == record.volume).map_or(Health::Lost, |found| {
        match found.state {
            State::Connected => Health::Connected(found.device),
            State::Reconnecting | State::Unknown => Health::Reconnecting(found.device),
            State::Lost => Health::Lost,
        }
    }))
}

/// Opens the volume's device, unless it is lost.
pub(super) async fn device(node: &Node, record: &Record) -> Result<Option<Device>> {
    let Some(path) = health(node, record).await?.device() else { return Ok(None) };
    let device = Device::open(path)?;
    // The name may have passed to another volume before it was opened.
    Ok((health(node, record).await?.device().as_ref() == Some(&device.path)).then_some(device))
}

/// Creates the connection, or updates its paths. Returns the volume as read after the Node was annotated.
pub(super) async fn connect(node: &Node, record: &Record) -> Result<Volume> {
    let name = &record.volume;
    let _lock = node.connection_locks.lock(name).await?;
    let record = &match node.records.get(name)? {
        Some(present) if present.ending => {
            return Err(Status::aborted(format!("Volume {name} was disconnected meanwhile")));
        }
        // Its key may have been rotated since the caller read it.
        Some(present) => Record { login: present.login, ..record.clone() },
        None => record.clone(),
    };
    node.records.put(record)?;
    node.records.step_done(name, "recorded");
    node.apiserver.announce(name).await?;
    node.records.step_done(name, "announced");
    // Read the attachment after annotating: from then on it cannot be removed and added again unnoticed.
    let mut volume = admitted(node, record).await?;
    if health(node, record).await? == Health::Lost {
        volume = logins::establish(node, record, volume).await?;
    }
    match record.method.of_initiator() {
        None if record.method == Method::Iscsi => iscsi::attach(record, &volume)?,
        None => {
            fabrics::attach(record, &paths::of(&volume)?, node.io_queues.of(&node.apiserver, &volume).await)?
        }
        Some(method) => {
            let nodes = paths::of(&volume)?;
            let Record { volume, nqn, uuid, host_nqn, host_id, read_only, .. } = record.clone();
            let [paths, rdma_paths] = paths::addresses(&nodes);
            let key = initiator_key(record);
            let attach =
                Attach { volume, method, nqn, uuid, host_nqn, host_id, paths, rdma_paths, read_only, key };
            node.initiator.attach(attach).await.map_err(refusal)?;
        }
    }
    node.records.step_done(name, "connected");
    Ok(volume)
}

/// Ends a volume's connection, if it has one. Data that was not flushed is lost.
pub(super) async fn disconnect(node: &Node, volume: &str) -> Result<()> {
    let _lock = node.connection_locks.lock(volume).await?;
    tear_down(node, volume).await
}

/// Reconciles the connection with the `Volume` object: updates its login and its paths, or disconnects if
/// the node's access was revoked.
pub(super) async fn reconcile(node: &Node, name: &str) -> Result<()> {
    let _lock = node.connection_locks.lock(name).await?;
    let Some(mut record) = node.records.get(name)? else { return node.apiserver.withdraw(name).await };
    if record.ending {
        return tear_down(node, name).await;
    }
    // An object without a status is being restored, and is treated like a missing one.
    let volume = node.apiserver.volume(name).await?.filter(|volume| nqn(volume).is_some());
    let health = health(node, &record).await?;
    match volume {
        Some(volume) if admits(&volume, &record) && health == Health::Lost => Ok(()),
        Some(volume) if admits(&volume, &record) => {
            // A failure of the login must not hold a failover back.
            let renewed = renew_login(node, &mut record, &volume).await;
            set_paths(node, &record, &volume).await.and(renewed)
        }
        // A missing object alone is no reason to stop I/O that the target still serves.
        None if matches!(health, Health::Connected(_)) => Ok(()),
        _ => {
            tracing::warn!(volume = name, "this node was cut off; the volume's device is removed");
            tear_down(node, name).await
        }
    }
}

/// Makes the device read its size from the target. With nvme-tcp the new size appears a moment later.
pub(super) async fn refresh_size(node: &Node, record: &Record) -> Result<()> {
    match record.method {
        Method::Iscsi => iscsi::refresh_size(record),
        Method::NvmeTcp => fabrics::set(record, "rescan_controller", "1"),
        _ => node.initiator.refresh_size(&record.volume).await.map(drop).map_err(refusal),
    }
}

/// Returns true if the object describes the record's volume, and allows the record's host.
pub(super) fn admits(volume: &Volume, record: &Record) -> bool {
    nqn(volume) == Some(&record.nqn)
        && volume.spec.attachments.iter().any(|entry| entry.host_nqn == record.host_nqn)
}

/// Reads the volume, which must admit the record's host.
pub(super) async fn admitted(node: &Node, record: &Record) -> Result<Volume> {
    let name = &record.volume;
    let volume = node.apiserver.volume(name).await?.filter(|volume| admits(volume, record));
    volume.ok_or_else(|| Status::aborted(format!("Volume {name} was unpublished meanwhile")))
}

async fn set_paths(node: &Node, record: &Record, volume: &Volume) -> Result<()> {
    match record.method {
        Method::Iscsi => iscsi::set_paths(record, volume),
        Method::NvmeTcp => {
            fabrics::set_paths(record, &paths::of(volume)?, node.io_queues.of(&node.apiserver, volume).await)
        }
        Method::Ublk | Method::Fuse => {
            let [tcp, rdma] = paths::addresses(&paths::of(volume)?);
            node.initiator.set_paths(&record.volume, tcp, rdma).await.map(drop).map_err(refusal)
        }
    }
}

/// Brings the login up to date: in the record, then at the host, then in the `Volume`.
async fn renew_login(node: &Node, record: &mut Record, volume: &Volume) -> Result<()> {
    let Some(own) = &record.login else { return Ok(()) };
    let takes_key = record.method != Method::NvmeTcp || fabrics::takes_key(record)?;
    let renewed = Record { login: Some(own.renewed(node, volume, takes_key).await?), ..record.clone() };
    if renewed != *record {
        node.records.put(&renewed)?;
        node.records.step_done(&record.volume, "renewed");
        *record = renewed;
    }
    if record.method == Method::NvmeTcp {
        fabrics::set_key(record)?;
    } else if let Some(key) = initiator_key(record) {
        node.initiator.set_key(&record.volume, key).await.map_err(refusal)?;
    }
    logins::announce(node, record, volume).await
}

fn initiator_key(record: &Record) -> Option<Key> {
    record.key_for(Proof::Tls).map(Key::Tls).or(record.key_for(Proof::DhChap).map(Key::DhChap))
}

/// Removes the device, the record and the annotation. The caller holds the connection lock.
async fn tear_down(node: &Node, volume: &str) -> Result<()> {
    if let Some(record) = node.records.get(volume)? {
        match record.method {
            Method::Iscsi => {
                node.records.put(&Record { ending: true, ..record.clone() })?;
                iscsi::detach(&record)?;
            }
            Method::NvmeTcp => fabrics::detach(&record).and_then(|()| kernel_tls::forget(&record))?,
            _ => node.initiator.detach(volume).await.map_err(refusal)?,
        }
        node.records.step_done(volume, "disconnected");
        node.records.remove(volume)?;
        node.records.step_done(volume, "forgotten");
    }
    // Unstaging works without the apiserver: `follow::node_object` tries again.
    warn("removing the Node's annotation", node.apiserver.withdraw(volume).await);
    Ok(())
}

fn nqn(volume: &Volume) -> Option<&String> {
    volume.status.as_ref()?.nqn.as_ref()
}

fn refusal(error: ClientError) -> Status {
    let ClientError::Failed(failure) = error else { return Status::unavailable(error.to_string()) };
    let code = match failure.code {
        Code::Unsupported | Code::Conflict => tonic::Code::FailedPrecondition,
        Code::Exhausted => tonic::Code::ResourceExhausted,
        Code::Unavailable | Code::Lost | Code::NotFound => tonic::Code::Unavailable,
        Code::Invalid | Code::System => tonic::Code::Internal,
    };
    Status::new(code, failure.message)
}
