//! Restore and verification: walk the index, fetch and verify chunks, write them. The three stages overlap.

mod diff;

use std::cell::RefCell;
use std::ops::Range;

use basalt_calls::{BackupId, BackupInfo, FailureKind};
use basalt_clock::planted;
use futures::channel::mpsc::{self, Receiver, Sender};
use futures::future::try_join3;
use futures::{SinkExt, StreamExt, TryStreamExt};

use self::diff::{Change, Diff, Old, Step};
use crate::history::History;
use crate::page::{CHUNK, CHUNK_BYTES, hash};
use crate::reader::Reader;
use crate::{Data, Progress, Reply, Result, Sink, Store};

/// Steps of up to 4 MiB that are fetched at a time.
const STEPS_IN_FLIGHT: usize = 8;
const BYTES_PER_CHECKPOINT: usize = 256 << 20;

/// Changes with their data, and the chunk at which their step ends.
type Fetched = (Vec<Change>, Vec<u8>, u64);

/// Makes `sink` equal to a backup, from the byte `from` on. The caller flushes it afterwards.
///
/// The sink began as zeroes, or as the backup `base` with zeroes after its end. Earlier tries of the same
/// restore may have written to it. If the base is deleted, damaged or locked, or the sink is mixed, the sink
/// is read and compared. The base's holes and the sink's damage are always fetched. The holes of the backup
/// are poisoned at the end.
///
/// # Errors
/// `NotFound`, also if the backup is deleted meanwhile, `Damaged`, `KeyNeeded`, or the failure of the store
/// or the sink.
pub async fn restore(
    store: &dyn Store,
    sink: &dyn Sink,
    id: BackupId,
    base: Option<BackupId>,
    from: u64,
    progress: Progress<'_>,
) -> Result<BackupInfo> {
    let [history, base_history] = [id, base.unwrap_or(id)].map(|id| History { store, id: id.history });
    let manifest = history.find(id.backup).await?;
    let mut unreadable = if base.is_some() || sink.is_mixed() { sink.damage().await? } else { Vec::new() };
    let old = match base {
        _ if sink.is_mixed() => Old::Unknown,
        None => Old::Known(None),
        Some(base) => match base_history.find(base.backup).await {
            Err(failure)
                if matches!(
                    failure.kind,
                    FailureKind::NotFound | FailureKind::Damaged | FailureKind::KeyNeeded
                ) =>
            {
                Old::lost()
            }
            Err(failure) => return Err(failure),
            Ok(base) => {
                unreadable.extend_from_slice(base.holes.ranges());
                Old::Known(base.root)
            }
        },
    };
    let (reader, base_reader, size) = (Reader::new(history), Reader::new(base_history), manifest.info.size);
    let chunks = from / CHUNK..size.div_ceil(CHUNK);
    let stale = unreadable.into_iter().filter(|_| !planted!("backup-unreadable-base-kept"));
    let stale = stale.flat_map(|range| range.start / CHUNK..range.end.div_ceil(CHUNK)).collect();
    let diff = Diff::new((&reader, manifest.root), (&base_reader, old), chunks, stale);
    let ((steps, to_fetch), (fetched, to_write)) = (mpsc::channel(STEPS_IN_FLIGHT), mpsc::channel(1));
    let stages = try_join3(
        walk(diff, steps),
        fetch(&reader, sink, size, to_fetch, fetched),
        write(sink, to_write, size, progress),
    );
    let outcome = Box::pin(stages).await;
    history.unless_deleted(id.backup, outcome).await?;
    for hole in manifest.holes.ranges() {
        sink.poison(hole.clone()).await?;
    }
    progress(size, size);
    Ok(manifest.info)
}

/// Reads a whole backup and checks all of its checksums. Returns its holes.
///
/// # Errors
/// `NotFound`, `Damaged` with the first damaged object, or the store's failure.
pub async fn verify(store: &dyn Store, id: BackupId, progress: Progress<'_>) -> Result<Vec<Range<u64>>> {
    let holes = HoleList::default();
    restore(store, &holes, id, None, 0, progress).await?;
    Ok(holes.0.take())
}

async fn walk(mut diff: Diff<'_>, mut steps: Sender<Step>) -> Result<()> {
    while let Some(step) = diff.step().await? {
        steps.send(step).await.expect("a stage that fails ends all stages");
    }
    Ok(())
}

async fn fetch(
    reader: &Reader<'_>,
    sink: &dyn Sink,
    size: u64,
    steps: Receiver<Step>,
    mut fetched: Sender<Fetched>,
) -> Result<()> {
    let mut reads = steps
        .map(|step| async move {
            let end = step.changes.last().map_or(0, |last| last.chunks.end);
            let step = without_equal_chunks(sink, size, step).await?;
            reader.chunks(&step.pointers, || sink.spare()).await.map(|bytes| (step.changes, bytes, end))
        })
        .buffered(STEPS_IN_FLIGHT);
    while let Some(step) = reads.try_next().await? {
        fetched.send(step).await.expect("a stage that fails ends all stages");
    }
    Ok(())
}

/// Leaves out the chunks that the sink has already, by their checksums.
async fn without_equal_chunks(sink: &dyn Sink, size: u64, step: Step) -> Result<Step> {
    let (mut rest, mut pointers) = (Step::default(), step.pointers.into_iter());
    for change in step.changes {
        if change.is_zero {
            rest.changes.push(change);
            continue;
        }
        let range = change.chunks.start * CHUNK..size.min(change.chunks.end * CHUNK);
        let present = if change.may_be_equal { sink.read_back(range).await? } else { None };
        let Data { mut bytes, lost } = present.unwrap_or_else(|| Vec::new().into());
        bytes.resize(bytes.len().next_multiple_of(CHUNK_BYTES), 0);
        let mut contents = bytes.chunks(CHUNK_BYTES);
        for (chunk, pointer) in change.chunks.zip(&mut pointers) {
            if contents.next().map(hash) == Some(pointer.sha256) && lost.iter().all(|at| at / CHUNK != chunk)
            {
                continue;
            }
            rest.pointers.push(pointer);
            match rest.changes.last_mut() {
                Some(last) if !last.is_zero && last.chunks.end == chunk => last.chunks.end += 1,
                _ => rest.changes.push(Change {
                    chunks: chunk..chunk + 1,
                    is_zero: false,
                    may_be_equal: false,
                }),
            }
        }
    }
    Ok(rest)
}

async fn write(
    sink: &dyn Sink,
    mut fetched: Receiver<Fetched>,
    size: u64,
    progress: Progress<'_>,
) -> Result<()> {
    let mut unsaved_bytes = 0;
    while let Some((changes, mut bytes, end)) = fetched.next().await {
        let mut used = 0;
        for Change { chunks, is_zero, .. } in changes {
            let start = chunks.start * CHUNK;
            let reached = size.min(chunks.end * CHUNK);
            if is_zero {
                sink.zero(start..reached).await?;
                continue;
            }
            let length = usize::try_from(reached - start).expect("a step has at most 4 MiB");
            let data = if length == bytes.len() {
                std::mem::take(&mut bytes)
            } else {
                bytes[used..][..length].to_vec()
            };
            sink.write(start, data).await?;
            used += length;
        }
        let reached = size.min(end * CHUNK);
        unsaved_bytes += used;
        if unsaved_bytes >= BYTES_PER_CHECKPOINT {
            sink.checkpoint(reached).await?;
            unsaved_bytes = 0;
        }
        progress(reached, size);
    }
    Ok(())
}

/// Sink that keeps nothing but the holes.
#[derive(Default)]
struct HoleList(RefCell<Vec<Range<u64>>>);

impl Sink for HoleList {
    fn poison(&self, hole: Range<u64>) -> Reply<'_, ()> {
        self.0.borrow_mut().push(hole);
        Box::pin(async { Ok(()) })
    }

    fn write(&self, _offset: u64, _bytes: Vec<u8>) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn zero(&self, _range: Range<u64>) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}
