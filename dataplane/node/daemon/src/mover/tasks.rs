//! The work of each task: `basalt_backup`, between a target and the snapshots of this node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use basalt_agent::{AccessError, SnapshotAccess};
use basalt_backup::Reply;
use basalt_backup_store::Target;
use basalt_calls::{
    BackupId, BackupInfo, BackupPage, Failure, FailureKind, JobState, Outcome, Progress, StoreConfig,
    StoreUrl, Task,
};
use basalt_ids::VolumeId;
use uuid::Uuid;

use super::snapshots::{Import, Snapshot, failure};
use super::{Run, Worker, unavailable};

/// Backups in a page of a listing. Each costs a request.
const PAGE_BACKUPS: usize = 64;

/// The daemon's worker.
pub(crate) struct Tasks {
    pub(crate) snapshots: SnapshotAccess,
    /// The setting `--backup-folder`.
    pub(crate) folder: Option<PathBuf>,
}

impl Worker for Tasks {
    fn work<'a>(&'a self, run: &'a Run) -> Reply<'a, Outcome> {
        Box::pin(self.run(run))
    }
}

impl Tasks {
    async fn run(&self, run: &Run) -> Result<Outcome, Failure> {
        check_folder(&run.configs.borrow(), &run.task, self.folder.as_deref())?;
        let target = &Target::follow(run.configs.clone(), Arc::clone(&run.bandwidth))?;
        // Callers wait only for the end, so progress wakes nobody.
        let progress = &|done, total| {
            run.state.send_if_modified(|state| {
                *state = JobState::Running { progress: Progress { done, total } };
                false
            });
        };
        match run.task.clone() {
            Task::Probe => Ok(Outcome::Probed { folder_id: target.probe().await? }),
            Task::Backup { id, snapshot, taken_at_ms, description, key } => {
                let reader = match self.snapshots.open(snapshot).await {
                    Ok(reader) => reader,
                    // A published backup does not need its snapshot any more.
                    Err(error) => return describe(target, id).await.map_err(|_| failure(error)),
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
                let nonce = Uuid::new_v4().as_u128();
                let info = basalt_backup::backup(target, &Snapshot(reader), info, nonce, progress).await?;
                tracing::info!(backup = %id, sent_bytes = info.sent_bytes, "a backup is published");
                Ok(Outcome::Backup(Box::new(info)))
            }
            Task::Restore { id, snapshot, base } => self.restore(target, id, snapshot, base, progress).await,
            Task::Delete { id } => {
                basalt_backup::delete(target, id).await?;
                tracing::info!(backup = %id, "a backup is deleted");
                Ok(Outcome::Deleted)
            }
            Task::Describe { id } => describe(target, id).await,
            Task::List { history, page } => list(target, history, page.as_deref()).await,
        }
    }

    async fn restore(
        &self,
        target: &Target,
        id: BackupId,
        snapshot: VolumeId,
        base: Option<BackupId>,
        progress: basalt_backup::Progress<'_>,
    ) -> Result<Outcome, Failure> {
        let source = id.to_string();
        let (opened, base) = match self.snapshots.import(snapshot, &source, base.is_some()).await {
            Err(AccessError::BaseAbsent) => (self.snapshots.import(snapshot, &source, false).await, None),
            opened => (opened, base),
        };
        let Some(writer) = opened.map_err(failure)? else { return Ok(Outcome::Restored) };
        let size = basalt_backup::describe(target, id).await?.size;
        if size != writer.size() {
            return Err(invalid(format!(
                "backup {id} has {size} bytes, but its import has {}",
                writer.size()
            )));
        }
        basalt_backup::restore(target, &Import(&writer), id, base, writer.resume_at(), progress).await?;
        writer.seal().await.map_err(failure)?;
        tracing::info!(backup = %id, %snapshot, "a backup is restored");
        Ok(Outcome::Restored)
    }
}

async fn describe(target: &Target, id: BackupId) -> Result<Outcome, Failure> {
    Ok(Outcome::Backup(Box::new(basalt_backup::describe(target, id).await?)))
}

async fn list(target: &Target, history: Option<VolumeId>, page: Option<&str>) -> Result<Outcome, Failure> {
    if let Some(token) = page {
        return basalt_backup::survey(target, history, token, PAGE_BACKUPS).await.map(Outcome::Page);
    }
    let backups = basalt_backup::list(target, history, None, 1).await?;
    let next = backups.last().map(|last| last.id.to_string());
    Ok(Outcome::Page(BackupPage { backups, next, damaged: Vec::new() }))
}

/// Refuses a folder outside `allowed`, and changes to a folder whose identity is unknown. A [`StoreUrl`] has
/// no `..`.
pub(super) fn check_folder(config: &StoreConfig, task: &Task, allowed: Option<&Path>) -> Result<(), Failure> {
    let StoreUrl::Folder(folder) = &config.url else { return Ok(()) };
    let changes = !config.read_only && matches!(task, Task::Backup { .. } | Task::Delete { .. });
    match allowed {
        None => Err(invalid(
            "this node allows no folder targets: mount a shared file system on every node, and name it in the \
             chart's daemon.backupFolder or in basaltd's --backup-folder",
        )),
        Some(allowed) if !folder.starts_with(allowed) => Err(invalid(format!(
            "{} is outside this node's --backup-folder: choose a folder below {}",
            folder.display(),
            allowed.display()
        ))),
        Some(_) if changes && config.folder_id.is_none() => {
            Err(unavailable("the target's folder has not been probed yet: see `kubectl get backuptargets`"))
        }
        Some(_) => Ok(()),
    }
}

fn invalid(message: impl ToString) -> Failure {
    Failure::new(FailureKind::Invalid, message)
}
