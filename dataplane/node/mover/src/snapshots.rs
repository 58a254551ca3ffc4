//! The agent's snapshots as sources and sinks of backups.

use std::cell::RefCell;
use std::ops::Range;

use basalt_agent::{AccessError, ImportWriter, SnapshotAccess, SnapshotReader};
use basalt_backup::{Data, Reply, Sink, Source};
use basalt_calls::{Changes, ChangesCall, Failure, FailureKind};
use basalt_ids::VolumeId;

/// Ranges in a page of changes. Their JSON takes less than 256 KiB.
const PAGE_RANGES_MAX: usize = 4096;
/// Buffers that a restore keeps for later steps.
const SPARES_MAX: usize = 4;

/// Snapshot that a backup reads.
pub(crate) struct Snapshot {
    pub(crate) reader: SnapshotReader,
    /// Counter of the bytes that are read.
    pub(crate) count: fn(usize),
    /// Memory of earlier reads. New memory costs a page fault for each 4 KiB.
    pub(crate) spare: RefCell<Vec<Vec<u8>>>,
}

/// Import that a restore fills.
pub(crate) struct Import<'a> {
    pub(crate) writer: &'a ImportWriter,
    /// Counter of the bytes that are written.
    pub(crate) count: fn(usize),
    /// Memory of earlier writes.
    pub(crate) spare: RefCell<Vec<Vec<u8>>>,
}

/// Answers a call for changed ranges.
///
/// # Errors
/// `NotFound` if the snapshot or the base is not on this node, or the failure of the pool.
pub async fn changes(snapshots: &SnapshotAccess, call: &ChangesCall) -> Result<Changes, Failure> {
    let listed = async { page(&snapshots.open(call.snapshot).await?, call.base, call.from).await };
    listed.await.map_err(|error| match error {
        AccessError::NotHere(_) | AccessError::BaseAbsent => Failure::new(FailureKind::NotFound, error),
        error => failure(error),
    })
}

impl Source for Snapshot {
    fn changes(&self, base: Option<VolumeId>, from: u64) -> Reply<'_, Option<Changes>> {
        Box::pin(async move {
            match page(&self.reader, base, from).await {
                Err(AccessError::BaseAbsent) => Ok(None),
                listed => listed.map(Some).map_err(failure),
            }
        })
    }

    fn read(&self, range: Range<u64>) -> Reply<'_, Data> {
        Box::pin(async move {
            let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
            let spare = self.spare.borrow_mut().pop().unwrap_or_default();
            let (bytes, lost) = self.reader.read_into(range.start, length, spare).await.map_err(failure)?;
            (self.count)(length);
            Ok(Data { bytes, lost })
        })
    }

    fn recycle(&self, bytes: Vec<u8>) {
        self.spare.borrow_mut().push(bytes);
    }
}

impl Sink for Import<'_> {
    fn damage(&self) -> Reply<'_, Vec<Range<u64>>> {
        Box::pin(async move { self.writer.damage().await.map_err(failure) })
    }

    fn read_back(&self, range: Range<u64>) -> Reply<'_, Option<Data>> {
        Box::pin(async move {
            let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
            let (bytes, lost) = self.writer.read(range.start, length).await.map_err(failure)?;
            Ok(Some(Data { bytes, lost }))
        })
    }

    fn is_mixed(&self) -> bool {
        self.writer.is_mixed()
    }

    fn poison(&self, hole: Range<u64>) -> Reply<'_, ()> {
        Box::pin(async move { self.writer.poison(hole).await.map_err(failure) })
    }

    fn write(&self, offset: u64, bytes: Vec<u8>) -> Reply<'_, ()> {
        Box::pin(async move {
            let length = bytes.len();
            let written = self.writer.write(offset, bytes).await.map_err(failure)?;
            let mut spare = self.spare.borrow_mut();
            // A step with several writes gives back more buffers than it has taken.
            spare.truncate(SPARES_MAX - 1);
            spare.push(written);
            (self.count)(length);
            Ok(())
        })
    }

    fn spare(&self) -> Vec<u8> {
        self.spare.borrow_mut().pop().unwrap_or_default()
    }

    fn zero(&self, range: Range<u64>) -> Reply<'_, ()> {
        Box::pin(async move { self.writer.zero(range).await.map_err(failure) })
    }

    fn checkpoint(&self, offset: u64) -> Reply<'_, ()> {
        Box::pin(async move { self.writer.save(offset).await.map_err(failure) })
    }
}

/// Converts the error of a job. A snapshot that is absent may be on its way, and a bad block may be repaired.
pub(crate) fn failure(error: AccessError) -> Failure {
    let kind = match error {
        AccessError::PoolFull { .. } => FailureKind::NoSpace,
        AccessError::Invalid(_) => FailureKind::Invalid,
        _ => return Failure::of_pool(error),
    };
    Failure::new(kind, error)
}

async fn page(reader: &SnapshotReader, base: Option<VolumeId>, from: u64) -> Result<Changes, AccessError> {
    let page = reader.changes(base, from, PAGE_RANGES_MAX).await?;
    let ranges = page.changes.into_iter().map(|change| change.range).collect();
    Ok(Changes { size: reader.size(), ranges, next: page.next })
}
