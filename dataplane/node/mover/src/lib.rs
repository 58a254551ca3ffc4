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
            Task::Backup { id, snapshot, taken_at_ms, description, key } => {
                let reader = match self.snapshots.open(snapshot).await {
                    Ok(reader) => reader,
                    // A published backup does not need its snapshot any more.
                    Err(error) => return describe(store, id).await.map_err(|_| failure(error)),
                };
                let info = BackupInfo {
                    id,
                    taken_at_ms,
                    size: reader.size(),
                    block_size: reader.block_size(),
                    snapshot,
                    stored_bytes: 0,
                    sent_bytes: 0,
                    description,
                    key,
                };
                let source = Snapshot(reader, self.count_read);
                let info = basalt_backup::backup(store, &source, info, self.nonce, self.progress).await?;
                let (sent_bytes, lost_blocks) = (info.sent_bytes, info.lost_blocks());
                tracing::info!(backup = %id, sent_bytes, lost_blocks, "a backup is published");
                Ok(Outcome::Backup(Box::new(info)))
            }
            Task::Restore { id, snapshot, base } => self.restore(id, snapshot, base).await,
            Task::Delete { id } => {
                basalt_backup::delete(store, id).await?;
                tracing::info!(backup = %id, "a backup is deleted");
                Ok(Outcome::Deleted)
            }
            Task::Describe { id } => describe(store, id).await,
            Task::List { history, page } => list(store, history, page.as_deref()).await,
        }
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
        let sink = Import(&writer, self.count_written);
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
    Ok(Outcome::Page(BackupPage { backups, next, damaged: Vec::new() }))
}
