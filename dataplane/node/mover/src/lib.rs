//! The work of the mover's tasks: `basalt_backup`, between a store and the snapshots of a node
//! (docs/internals/backups.md).
//!
//! It needs no runtime, so the simulator runs it. The daemon adds the job table, the threads and real stores.

mod snapshots;

use basalt_agent::{AccessError, SnapshotAccess};
use basalt_backup::{Progress, Store};
use basalt_calls::{BackupId, BackupInfo, BackupPage, Failure, FailureKind, Outcome, Task};
use basalt_ids::VolumeId;

pub use self::snapshots::changes;
use self::snapshots::{Import, Snapshot, failure};

/// Backups in a page of a listing. Each costs a request.
const PAGE_BACKUPS: usize = 64;
/// Most bytes that a small backup reads.
const SMALL_BYTES_MAX: u64 = 1 << 30;

/// One run of a task.
pub struct Attempt<'a> {
    /// Store of the task's target.
    pub store: &'a dyn Store,
    /// Snapshots of this node.
    pub snapshots: &'a SnapshotAccess,
    /// Random number that no other attempt has.
    pub nonce: u128,
    /// Receiver of the progress.
    pub progress: Progress<'a>,
    /// Counter of the bytes that are read from a snapshot.
    pub count_read: fn(usize),
    /// Counter of the bytes that are written to an import.
    pub count_written: fn(usize),
}

impl Attempt<'_> {
    /// Does a task. The future may be dropped at any time.
    ///
    /// # Errors
    /// The failure of the store or of the pool.
    pub async fn run(&self, task: Task) -> Result<Outcome, Failure> {
        let store = self.store;
        match task {
            Task::Probe => {
                basalt_backup::probe(store, self.nonce).await.map(|()| Outcome::Probed { folder_id: None })
            }
            Task::Backup { id, .. } => {
                let (source, info) = match self.open(task).await {
                    Ok(opened) => opened,
                    // A published backup does not need its snapshot any more.
                    Err(failure) => return describe(store, id).await.map_err(|_| failure),
                };
                let info = basalt_backup::backup(store, &source, info, self.nonce, self.progress).await?;
                let (sent_bytes, lost_blocks) = (info.sent_bytes, info.lost_blocks());
                tracing::info!(backup = %id, sent_bytes, lost_blocks, "a backup is published");
                Ok(Outcome::Backup(Box::new(info)))
            }
            Task::Restore { id, snapshot, base } => self.restore(id, snapshot, base).await,
            Task::Delete { id, others } => {
                basalt_backup::delete_among(store, id, &others).await?;
                tracing::info!(backup = %id, "a backup is deleted");
                Ok(Outcome::Deleted)
            }
            Task::Verify { history, form } => {
                let verdict = Box::pin(basalt_backup::verify_history(store, history, self.progress)).await?;
                Ok(form.outcome(verdict))
            }
            Task::Describe { id } => describe(store, id).await,
            Task::List { history, page } => list(store, history, page.as_deref()).await,
            _ => Err(Failure::new(FailureKind::Unsupported, "the mover does not know this task: upgrade it")),
        }
    }

    /// Tells whether a backup has so little to read that it may pass others. Changes nothing.
    ///
    /// # Errors
    /// `Invalid` for another task, or the failure of the store or of the pool.
    pub async fn is_small(&self, task: Task) -> Result<bool, Failure> {
        let (source, info) = self.open(task).await?;
        basalt_backup::reads_at_most(self.store, &source, &info, SMALL_BYTES_MAX).await
    }

    /// Opens the snapshot of a backup, and describes the backup.
    async fn open(&self, task: Task) -> Result<(Snapshot, BackupInfo), Failure> {
        let Task::Backup { id, snapshot, taken_at_ms, description, key } = task else {
            return Err(Failure::new(FailureKind::Invalid, "the task is no backup"));
        };
        let reader = self.snapshots.open(snapshot).await.map_err(failure)?;
        let (size, block_size) = (reader.size(), reader.block_size());
        let info = BackupInfo {
            id,
            taken_at_ms,
            size,
            block_size,
            snapshot,
            stored_bytes: 0,
            sent_bytes: 0,
            description,
            key,
            key_id: None,
        };
        Ok((Snapshot { reader, count: self.count_read, spare: Vec::new().into() }, info))
    }

    async fn restore(
        &self,
        id: BackupId,
        snapshot: VolumeId,
        base: Option<BackupId>,
    ) -> Result<Outcome, Failure> {
        let source = id.to_string();
        let (opened, base) = match self.snapshots.import(snapshot, &source, base.is_some()).await {
            Err(AccessError::BaseAbsent) => (self.snapshots.import(snapshot, &source, false).await, None),
            opened => (opened, base),
        };
        let Some(writer) = opened.map_err(failure)? else { return Ok(Outcome::Restored) };
        let size = basalt_backup::describe(self.store, id).await?.size;
        if size != writer.size() {
            let message = format!("backup {id} has {size} bytes, but its import has {}", writer.size());
            return Err(Failure::new(FailureKind::Invalid, message));
        }
        // A backup is fetched over itself in order to repair it, so all rot must be known.
        let mut next = (base == Some(id) && !writer.is_mixed()).then_some(0);
        while let Some(from) = next {
            (self.progress)(from, size);
            next = writer.verify_base(from).await.map_err(failure)?;
        }
        let sink = Import { writer: &writer, count: self.count_written, spare: Vec::new().into() };
        basalt_backup::restore(self.store, &sink, id, base, writer.resume_at(), self.progress).await?;
        writer.seal().await.map_err(failure)?;
        tracing::info!(backup = %id, %snapshot, "a backup is restored");
        Ok(Outcome::Restored)
    }
}

async fn describe(store: &dyn Store, id: BackupId) -> Result<Outcome, Failure> {
    Ok(Outcome::Backup(Box::new(basalt_backup::describe(store, id).await?)))
}

async fn list(store: &dyn Store, history: Option<VolumeId>, page: Option<&str>) -> Result<Outcome, Failure> {
    if let Some(token) = page {
        return basalt_backup::survey(store, history, token, PAGE_BACKUPS).await.map(Outcome::Page);
    }
    let backups = basalt_backup::list(store, history, None, 1).await?;
    let next = backups.last().map(|last| last.id.to_string());
    Ok(Outcome::Page(BackupPage { backups, next, ..BackupPage::default() }))
}
