//! Table of attachments, and the order of steps that create, grow and remove one.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use anyhow::Context;
use basalt_initiator::{Attach, Attachment, Code, Failure, Key, State};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::child::Child;
use crate::kernel::{self, Interface, Mark};
use crate::records::{Record, Records};

/// Most attachments; a further one is refused. Each locks memory for its buffers.
pub(crate) const VOLUMES_MAX: usize = 128;
/// Deadline of a step that needs the target. Two fit into a client's deadline.
const STEP_TIMEOUT: Duration = Duration::from_secs(25);

/// All attachments of this node.
pub(crate) struct Attachments {
    records: Records,
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
    /// Lock per volume, which serialises the calls that change its device.
    locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    slots: Arc<Semaphore>,
}

struct Entry {
    record: Record,
    child: Child,
    device: PathBuf,
    size_bytes: AtomicU64,
    _slot: Option<OwnedSemaphorePermit>,
}

impl Attachments {
    /// Lists the devices of an earlier process as lost. They stay until they are detached, so that no other
    /// volume gets a number that a pod still uses.
    pub(crate) fn recover(records: Records) -> anyhow::Result<Self> {
        let mut entries = BTreeMap::new();
        for record in records.read().context("cannot read the records in --state-dir")? {
            let Some(device) = kernel::interface(record.attach.method)?.find(record.mark)? else {
                records.remove(record.mark)?;
                continue;
            };
            let volume = record.attach.volume.clone();
            tracing::warn!(
                volume,
                ?device,
                "found a device of an earlier process: restart the pods that use it"
            );
            let entry = Entry { record, child: Child::ended(), device, size_bytes: 0.into(), _slot: None };
            entries.insert(volume, Arc::new(entry));
        }
        Ok(Self {
            records,
            entries: entries.into(),
            locks: Mutex::default(),
            slots: Arc::new(Semaphore::new(VOLUMES_MAX)),
        })
    }

    pub(crate) fn list(&self) -> Vec<Attachment> {
        lock(&self.entries).values().map(|entry| entry.describe()).collect()
    }

    pub(crate) async fn attach(&self, attach: Attach) -> Result<Attachment, Failure> {
        let volume = attach.volume.clone();
        let _guard = self.volume_lock(&volume).await;
        if let Ok(entry) = self.entry(&volume) {
            entry.alive()?;
            if attach
                != (Attach {
                    paths: attach.paths.clone(),
                    rdma_paths: attach.rdma_paths.clone(),
                    key: attach.key,
                    ..entry.record.attach.clone()
                })
            {
                let message = format!("volume {volume} is attached with other settings: detach it first");
                return Err(Failure::new(Code::Conflict, message));
            }
            attach.key.into_iter().for_each(|key| entry.child.set_key(key));
            return self.set_paths(&volume, attach.paths, attach.rdma_paths);
        }
        let slot = Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            Failure::new(
                Code::Exhausted,
                format!("this node has {VOLUMES_MAX} volumes, the limit: use another node"),
            )
        })?;
        let record = Record { mark: Mark::random(), attach };
        match self.create(record.clone(), slot).await {
            Ok(entry) => {
                tracing::info!(volume, device = ?entry.device, "attached");
                let attachment = entry.describe();
                lock(&self.entries).insert(volume, Arc::new(entry));
                Ok(attachment)
            }
            Err(failure) => {
                if let Err(error) = self.remove(&record).await {
                    tracing::error!(volume, %error, "cannot undo a failed attachment");
                }
                Err(failure)
            }
        }
    }

    /// Replaces a volume's addresses without taking its lock, since the lock's holder may be waiting for
    /// these paths.
    pub(crate) fn set_paths(
        &self,
        volume: &str,
        paths: Vec<SocketAddr>,
        rdma_paths: Vec<SocketAddr>,
    ) -> Result<Attachment, Failure> {
        let entry = self.entry(volume)?;
        entry.child.set_paths(paths, rdma_paths);
        entry.alive()
    }

    /// Replaces a volume's key, likewise without its lock.
    pub(crate) fn set_key(&self, volume: &str, key: Key) -> Result<Attachment, Failure> {
        let entry = self.entry(volume)?;
        entry.child.set_key(key);
        entry.alive()
    }

    pub(crate) async fn refresh_size(&self, volume: &str) -> Result<Attachment, Failure> {
        let entry = self.entry(volume)?;
        let grown = async {
            // Measure before taking the lock, so that an unavailable target does not block a detach.
            let Some(geometry) = entry.child.measure().await else { return entry.alive() };
            let _guard = self.volume_lock(volume).await;
            if geometry.bytes > entry.alive()?.size_bytes {
                let server = entry.child.report().server;
                in_kernel(&entry.record, move |kernel, mark| kernel.grow(mark, server, geometry)).await?;
                entry.size_bytes.store(geometry.bytes, Ordering::Relaxed);
                tracing::info!(volume, size_bytes = geometry.bytes, "grown");
            }
            entry.alive()
        };
        timeout(STEP_TIMEOUT, grown).await.map_err(|_| unavailable(volume, &entry.child.report().message))?
    }

    pub(crate) async fn detach(&self, volume: &str) -> Result<(), Failure> {
        let _guard = self.volume_lock(volume).await;
        let Ok(entry) = self.entry(volume) else { return Ok(()) };
        entry.stop().await;
        self.remove(&entry.record).await?;
        lock(&self.entries).remove(volume);
        tracing::info!(volume, "detached");
        Ok(())
    }

    /// Flushes every device and ends its worker. The devices stay, for the next process to remove.
    pub(crate) async fn shut_down(&self) {
        let stops: JoinSet<()> =
            lock(&self.entries).values().cloned().map(|entry| async move { entry.stop().await }).collect();
        stops.join_all().await;
    }

    async fn create(&self, record: Record, slot: OwnedSemaphorePermit) -> Result<Entry, Failure> {
        self.records.write(&record).map_err(system)?;
        let child = Child::spawn(record.clone()).map_err(system)?;
        match start_device(&record, &child).await {
            Ok((device, bytes)) => {
                Ok(Entry { record, child, device, size_bytes: bytes.into(), _slot: Some(slot) })
            }
            Err(failure) => {
                child.end().await;
                Err(failure)
            }
        }
    }

    /// Removes a device whose worker is gone, then its record.
    async fn remove(&self, record: &Record) -> Result<(), Failure> {
        in_kernel(record, |kernel, mark| kernel.remove(mark)).await?;
        self.records.remove(record.mark).map_err(system)
    }

    fn entry(&self, volume: &str) -> Result<Arc<Entry>, Failure> {
        let entry = lock(&self.entries).get(volume).cloned();
        entry.ok_or_else(|| {
            Failure::new(Code::NotFound, format!("volume {volume:?} is not attached on this node"))
        })
    }

    fn volume_lock(&self, volume: &str) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut locks = lock(&self.locks);
        locks.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = locks.get(volume).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(volume.to_owned(), Arc::downgrade(&mutex));
        mutex.lock_owned()
    }
}

impl Entry {
    fn describe(&self) -> Attachment {
        let (attach, report) = (&self.record.attach, self.child.report());
        Attachment {
            volume: attach.volume.clone(),
            method: attach.method,
            device: self.device.clone(),
            size_bytes: if report.state == State::Lost { 0 } else { self.size_bytes.load(Ordering::Relaxed) },
            read_only: attach.read_only,
            state: report.state,
            message: report.message,
        }
    }

    /// Describes the attachment, unless it is lost.
    fn alive(&self) -> Result<Attachment, Failure> {
        match self.describe() {
            Attachment { state: State::Lost, volume, message, .. } => Err(Failure::new(
                Code::Lost,
                format!("the device of volume {volume} is lost ({message}): restart the pods that use it"),
            )),
            attachment => Ok(attachment),
        }
    }

    async fn stop(&self) {
        self.flush().await;
        self.child.end().await;
    }

    /// Writes the device's page cache back and flushes the target. Gives up if the target is disconnected or
    /// too slow.
    async fn flush(&self) {
        let device = self.device.clone();
        tokio::select! {
            biased;
            _ = self.child.until(|report| report.state != State::Connected) => {}
            () = tokio::time::sleep(STEP_TIMEOUT) => {
                tracing::warn!(volume = self.record.attach.volume, "the last flush did not end in time");
            }
            flushed = in_kernel(&self.record, move |_, _| Ok(File::open(device)?.sync_all()?)) => {
                if let Err(error) = flushed {
                    tracing::warn!(volume = self.record.attach.volume, %error, "the last flush failed");
                }
            }
        }
    }
}

/// Waits for the worker's first connection, and starts the device. Returns its path and size.
async fn start_device(record: &Record, child: &Child) -> Result<(PathBuf, u64), Failure> {
    let (volume, read_only) = (&record.attach.volume, record.attach.read_only);
    let tried = child.until(|report| report.geometry.is_some() || !report.message.is_empty());
    let report = timeout(STEP_TIMEOUT, tried).await.map_err(|_| unavailable(volume, ""))?;
    let (server, geometry) =
        (report.server, report.geometry.ok_or_else(|| unavailable(volume, &report.message))?);
    let mut started = std::pin::pin!(
        in_kernel(record, move |kernel, mark| kernel.start(mark, server, geometry, read_only))
    );
    if let Ok(device) = timeout(STEP_TIMEOUT, &mut started).await {
        return Ok((device?, geometry.bytes));
    }
    // The kernel is waiting for a request. Ending the worker fails that request; only then is it known
    // whether a device is left to remove.
    child.end().await;
    started.await.and(Err(unavailable(volume, "")))
}

/// Runs system calls that may wait for a device on a thread of their own.
async fn in_kernel<T: Send + 'static>(
    record: &Record,
    calls: impl FnOnce(&dyn Interface, Mark) -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let (method, mark) = (record.attach.method, record.mark);
    let done = tokio::task::spawn_blocking(move || calls(kernel::interface(method)?, mark)).await;
    done.unwrap_or_else(|panic| Err(panic.into())).map_err(system)
}

fn unavailable(volume: &str, cause: &str) -> Failure {
    let cause =
        if cause.is_empty() { "its target does not answer: check basaltd and the network" } else { cause };
    Failure::new(Code::Unavailable, format!("volume {volume}: {cause}"))
}

fn system(error: anyhow::Error) -> Failure {
    Failure::new(Code::System, format!("{error:#}"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
