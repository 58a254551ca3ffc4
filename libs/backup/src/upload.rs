//! Backup of a snapshot: begin a run, send the changed chunks, publish.
//!
//! A run edits its parent's tree in ascending order. Each pack ends with the pages that its chunks have
//! changed, so each is a checkpoint with a whole tree. A later run of the same backup starts from that tree,
//! and fences the earlier run by replacing it in the head.
//!
//! A head says nothing of holes, so that older releases still read it. It names no base and no position for a
//! tree that has any, and a run that resumes from it compares every chunk.

mod transfer;

use basalt_calls::{BackupInfo, BackupOrder, Failure, FailureKind};
use basalt_clock::{mark, planted};
use uuid::Uuid;

use self::transfer::{Stop, Transfer};
use crate::failure::{conflict, is_damage};
use crate::history::{Checkpoint, Entry, Head, History, Manifest, Run, TRIES_MAX};
use crate::holes::Holes;
use crate::pack::PACK_BYTES;
use crate::page::{CHUNK, SIZE_MAX};
use crate::{Progress, Result, Source, Store, document};

/// Most backups of a history. A further one is refused.
const BACKUPS_MAX: usize = 10_000;
/// Most unfinished backups of a history. A further one fences the oldest, which loses its progress.
const PENDING_MAX: usize = 16;

/// Makes or resumes the backup that `info` describes, and returns `info` with its counts of bytes. A backup
/// that is already published is only described.
///
/// # Errors
/// `Invalid` for a deleted id or beyond a limit, `Unavailable` if another job took over or the target is an
/// incomplete copy, `Damaged`, or the failure of the store or the source.
pub async fn backup(
    store: &dyn Store,
    source: &dyn Source,
    info: BackupInfo,
    nonce: u128,
    progress: Progress<'_>,
) -> Result<BackupInfo> {
    backup_in_packs(store, source, info, nonce, progress, PACK_BYTES).await
}

/// Like [`backup`], with packs of about `pack_bytes`, up to 16 MiB.
///
/// # Errors
/// Those of [`backup`].
pub async fn backup_in_packs(
    store: &dyn Store,
    source: &dyn Source,
    info: BackupInfo,
    nonce: u128,
    progress: Progress<'_>,
    pack_bytes: usize,
) -> Result<BackupInfo> {
    if info.size > SIZE_MAX {
        return Err(Failure::new(FailureKind::Invalid, "a backup holds at most 256 TiB"));
    }
    let history = History { store, id: info.id.history };
    let transfer =
        Transfer { history, source, size: info.size, progress, pack_bytes: pack_bytes.min(PACK_BYTES) };
    let mut broken = None;
    while let Some((run, parent)) = begin(history, &info, Uuid::from_u128(nonce), broken).await? {
        let parent = parent.filter(|parent| parent.root == run.start.root);
        match Box::pin(transfer.run(run, parent.as_ref())).await {
            Ok(end) => return publish(history, run, info, end).await,
            Err(Stop::Index(failure)) if is_damage(&failure) && broken.is_none() => broken = Some(run.number),
            Err(Stop::Index(failure) | Stop::Data(failure)) => return Err(failure),
        }
    }
    Ok(history.find(info.id.backup).await?.info)
}

/// Commits a new run, unless the backup is published. It starts from nothing if it replaces the run `broken`,
/// whose tree is damaged. Returns the run, and its parent if that has holes.
async fn begin(
    history: History<'_>,
    info: &BackupInfo,
    nonce: Uuid,
    broken: Option<u32>,
) -> Result<Option<(Run, Option<Manifest>)>> {
    let (id, mut parent) = (info.id.backup, None);
    let last_run = history.last_run_with_packs().await?;
    for _ in 0..TRIES_MAX {
        let mut head = history.head().await?;
        history.check_complete(head.number, last_run)?;
        if head.entry(id).is_some() {
            return Ok(None);
        }
        let own = head.run(id).filter(|run| run.nonce == nonce);
        if own.is_some_and(|run| Some(run.number) != broken) {
            return Ok(own.map(|run| (run, parent)));
        }
        admit(&head, info)?;
        let (number, snapshot) = (head.number + 1, info.snapshot);
        let mut run = Run { id, number, nonce, snapshot, base: None, start: Checkpoint::default() };
        match (broken, own) {
            (None, _) => match inherit(history, &head, info.size, &mut run).await {
                // The run keeps what it could inherit, and sends the rest.
                Err(failure) if is_damage(&failure) => {}
                inherited => parent = inherited?,
            },
            (Some(_), Some(_)) => mark!("backup-damaged-parent-left"),
            (Some(_), None) => return Err(conflict()),
        }
        head.pending.retain(|other| other.id != id);
        head.pending.push(run);
        head.pending.drain(..head.pending.len().saturating_sub(PENDING_MAX));
        if history.propose(&head).await? && planted!("backup-create-believed") {
            return Ok(Some((run, parent)));
        }
    }
    Err(conflict())
}

fn admit(head: &Head, info: &BackupInfo) -> Result<()> {
    let message = if head.deleted.contains(&info.id.backup) && !planted!("backup-tombstone-ignored") {
        format!("the backup {} has been deleted: make a new one", info.id)
    } else if head.backups.len() >= BACKUPS_MAX {
        format!("the target holds {BACKUPS_MAX} backups of this volume, which is the limit: delete some")
    } else {
        return Ok(());
    };
    Err(Failure::new(FailureKind::Invalid, message))
}

/// Starts a run from the last checkpoint of its predecessor, or else from the newest backup. Returns that
/// backup if only its holes keep its snapshot from being the base.
async fn inherit(history: History<'_>, head: &Head, size: u64, run: &mut Run) -> Result<Option<Manifest>> {
    if let Some(earlier) = head.run(run.id) {
        run.start.root = earlier.start.root;
        let saved = document::read(history.store, &history.key("checkpoints", earlier.number)).await?;
        run.start = saved.unwrap_or(earlier.start);
        let is_same = earlier.snapshot == run.snapshot || planted!("backup-other-snapshot-resumed");
        let has_holes = std::mem::take(&mut run.start.has_holes);
        if is_same && !has_holes && run.start.position <= size.div_ceil(CHUNK) {
            mark!("backup-resumed");
            run.base = earlier.base;
        } else {
            run.start.position = 0;
        }
    } else if let Some(newest) = head.backups.last() {
        let parent = history.manifest(*newest).await?;
        run.start.root = parent.root;
        // A list of changes omits the data of a larger base that lies beyond the end.
        if parent.info.size <= size || planted!("backup-larger-parent-kept") {
            if !parent.holes.is_empty() {
                mark!("backup-parent-has-holes");
                return Ok(Some(parent));
            }
            run.base = Some(parent.info.snapshot);
        }
    }
    Ok(None)
}

/// Returns the time under which a backup is published. Every release sorts by it, so it is moved between the
/// times of the backup's neighbours in the logical order.
async fn date(history: History<'_>, info: &BackupInfo) -> Result<u64> {
    let own = BackupOrder::of(&info.description.annotations);
    let entries = if own.is_some() { history.head().await?.backups } else { Vec::new() };
    // Binary search that begins at the end, where nearly every backup belongs.
    let (mut low, mut high) = (0, entries.len());
    while low < high {
        let middle = if high == entries.len() { high - 1 } else { low.midpoint(high) };
        let other = match history.manifest(entries[middle]).await {
            Err(failure) if is_damage(&failure) => None,
            manifest => BackupOrder::of(&manifest?.info.description.annotations),
        };
        if BackupOrder::is_later(own, other).unwrap_or(info.taken_at_ms >= entries[middle].taken_at_ms) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    let ahead = entries[..low].last().filter(|earlier| earlier.taken_at_ms > info.taken_at_ms);
    // Users see whole seconds.
    let time = ahead.map_or(info.taken_at_ms, |earlier| earlier.taken_at_ms.saturating_add(1000));
    Ok(entries.get(low).map_or(time, |later| time.min(later.taken_at_ms.saturating_sub(1))))
}

async fn publish(
    history: History<'_>,
    run: Run,
    info: BackupInfo,
    (end, holes): (Checkpoint, Holes),
) -> Result<BackupInfo> {
    let taken_at_ms = date(history, &info).await?;
    let entry = Entry { id: run.id, run: run.number, taken_at_ms };
    let info = BackupInfo {
        taken_at_ms,
        stored_bytes: end.root.map_or(0, |root| root.total),
        sent_bytes: end.sent_bytes,
        ..info.with_lost_blocks(holes.blocks())
    };
    let manifest = Manifest { info, root: end.root, holes };
    history.store.put(&history.key("manifests", run.number), document::emit(&manifest)).await?;
    for _ in 0..TRIES_MAX {
        let mut head = history.head().await?;
        if let Some(entry) = head.entry(run.id) {
            history.prune("checkpoints", &|run| !head.is_open(run)).await?;
            history.prune_heads(&head).await?;
            if entry.run == run.number {
                return Ok(manifest.info);
            }
            return Ok(history.unless_deleted(run.id, history.manifest(entry).await).await?.info);
        }
        if head.run(run.id).is_none_or(|it| it.number != run.number)
            && !planted!("backup-fenced-run-publishes")
        {
            mark!("backup-run-fenced");
            break;
        }
        head.pending.retain(|other| other.id != run.id);
        head.backups.push(entry);
        head.backups.sort_by_key(|entry| entry.taken_at_ms);
        history.propose(&head).await?;
    }
    Err(conflict())
}
