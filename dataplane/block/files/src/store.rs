//! Group commit and the life cycle of space.
//!
//! A change applies its records to the tree and queues them, without waiting in between. One task commits
//! the whole queue as one frame, so a crash leaves a prefix of the changes. Blocks that a change released
//! stay untouched until its commit is durable. A second task then discards them, so no sync waits for that.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use basalt_bdev::{Capabilities, IoError};
use basalt_reactor::Signal;

use crate::disk::Disk;
use crate::error::{FilesError, Result};
use crate::format::{HEADER_BYTES, MIB, Record, area_bytes, data_ranges, index};
use crate::free_list::FreeList;
use crate::journal::{Journal, PENDING_BYTES_MAX};
use crate::tree::Tree;
use crate::{FileId, NAME_BYTES_MAX, Space};

/// Time after which changes are committed without a sync.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Longest discard. A longer range takes several.
const DISCARD_BYTES_MAX: u64 = 256 * MIB;
/// Most inline data of all files. Beyond it, some is moved to extents.
const INLINE_BYTES_MAX: u64 = 8 * MIB;

pub(crate) struct Store {
    pub(crate) disk: Disk,
    pub(crate) state: RefCell<State>,
    signal: Signal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// Changes are refused, and the last checkpoint is due.
    Closing,
    /// Nothing is written any more. Calls get this error.
    Stopped(FilesError),
}

pub(crate) struct State {
    pub(crate) tree: Tree,
    pub(crate) free: FreeList,
    clock: fn() -> SystemTime,
    phase: Phase,
    device_bytes: u64,
    data_bytes: u64,
    pending: Batch,
    /// Number of changes so far.
    changes: u64,
    /// Number of changes that must be committed without delay.
    wanted: u64,
    /// Number of durable changes.
    committed: u64,
    /// Ranges to discard. The first stays queued while it is in flight.
    discards: VecDeque<Range<u64>>,
    /// Bytes that wait for a commit or a discard before they are free.
    reclaiming_bytes: u64,
}

/// Changes of one commit.
struct Batch {
    frame: Vec<u8>,
    has_extents: bool,
    released: Vec<Range<u64>>,
}

impl Batch {
    fn new() -> Self {
        Self { frame: vec![0; HEADER_BYTES], has_extents: false, released: Vec::new() }
    }
}

impl Store {
    pub(crate) async fn open(disk: Disk, clock: fn() -> SystemTime) -> Result<Rc<Self>> {
        let (journal, tree) = Journal::open(&disk).await?;
        let mut state = State {
            tree,
            free: FreeList::default(),
            clock,
            phase: Phase::Open,
            device_bytes: 0,
            data_bytes: 0,
            pending: Batch::new(),
            changes: 0,
            wanted: 0,
            committed: 0,
            discards: VecDeque::new(),
            reclaiming_bytes: 0,
        };
        state.grow(disk.usable_bytes());
        if !state.tree.nodes.values().flat_map(|node| node.content.blocks()).all(|run| state.free.take(run)) {
            return Err(FilesError::Damaged("extents overlap or lie outside the space for data"));
        }
        let store = Rc::new(Self { disk, state: RefCell::new(state), signal: Signal::default() });
        store.disk.handle.spawn(Rc::clone(&store).run_commits(journal));
        store.disk.handle.spawn(Rc::clone(&store).run_discards());
        Ok(store)
    }

    /// Makes one atomic change, once the queue has room.
    pub(crate) async fn change<T>(&self, change: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        self.until(|state| state.pending.frame.len() < PENDING_BYTES_MAX).await?;
        self.check_writable()?;
        let state = &mut *self.state.borrow_mut();
        state.grow(self.disk.usable_bytes());
        let output = change(state)?;
        self.count_change(state);
        Ok(output)
    }

    pub(crate) fn close_file(&self, id: FileId) {
        let state = &mut *self.state.borrow_mut();
        state.tree.set_open(id, false);
        if !state.tree.released.is_empty() && state.phase == Phase::Open {
            self.count_change(state);
        }
    }

    /// Allocates blocks, and waits for released ones if they are needed.
    pub(crate) async fn allocate(&self, bytes: u64) -> Result<Vec<Range<u64>>> {
        loop {
            self.check_writable()?;
            if self.space().free_bytes < bytes {
                return Err(FilesError::NoSpace);
            }
            if let Some(runs) = self.state.borrow_mut().free.allocate(bytes) {
                return Ok(runs);
            }
            self.sync().await?;
            self.until(|state| state.discards.is_empty() || state.free.bytes >= bytes).await?;
        }
    }

    /// Waits until released space is discarded. False if there was none.
    pub(crate) async fn finish_reclaiming(&self) -> Result<bool> {
        if self.state.borrow().reclaiming_bytes == 0 {
            return Ok(false);
        }
        self.sync().await?;
        self.until(|state| state.discards.is_empty()).await.map(|()| true)
    }

    pub(crate) fn space(&self) -> Space {
        let mut state = self.state.borrow_mut();
        state.grow(self.disk.usable_bytes());
        Space {
            total_bytes: state.data_bytes,
            free_bytes: state.free.bytes + state.reclaiming_bytes,
            files: state.tree.nodes.len() as u64,
            files_free: state.metadata_free_bytes() / (Record::NODE_BYTES + NAME_BYTES_MAX as u64),
        }
    }

    pub(crate) async fn sync(&self) -> Result<()> {
        let changes = self.state.borrow().changes;
        self.state.borrow_mut().wanted = changes;
        self.signal.notify();
        self.until(|state| state.committed >= changes).await
    }

    pub(crate) async fn close(&self) -> Result<()> {
        {
            let mut state = self.state.borrow_mut();
            if state.phase == Phase::Open {
                state.phase = Phase::Closing;
                // The checkpoint counts as a change. A file system that was only read needs none.
                state.changes += u64::from(state.changes > 0);
            }
        }
        self.sync().await?;
        self.until(|state| state.discards.is_empty()).await?;
        self.stop(FilesError::Closed);
        Ok(())
    }

    pub(crate) fn stop(&self, error: FilesError) {
        self.state.borrow_mut().phase = Phase::Stopped(error);
        self.signal.notify();
    }

    fn check_writable(&self) -> Result<()> {
        match self.state.borrow().phase {
            Phase::Open if self.disk.info().read_only() => Err(FilesError::ReadOnly),
            Phase::Open => Ok(()),
            Phase::Closing => Err(FilesError::Closed),
            Phase::Stopped(error) => Err(error),
        }
    }

    fn count_change(&self, state: &mut State) {
        state.reclaiming_bytes += state.tree.released.iter().map(|run| run.end - run.start).sum::<u64>();
        state.pending.released.append(&mut state.tree.released);
        state.changes += 1;
        if state.pending.frame.len() >= PENDING_BYTES_MAX / 2 {
            state.wanted = state.changes;
        }
        if state.wanted == state.changes || state.changes == state.committed + 1 {
            self.signal.notify();
        }
    }

    /// Waits for a condition. Fails if the store stops before it holds.
    async fn until(&self, condition: impl Fn(&State) -> bool) -> Result<()> {
        self.signal.until(|| condition(&self.state.borrow()) || self.is_stopped()).await;
        let state = self.state.borrow();
        match state.phase {
            Phase::Stopped(error) if !condition(&state) => Err(error),
            _ => Ok(()),
        }
    }

    fn is_stopped(&self) -> bool {
        matches!(self.state.borrow().phase, Phase::Stopped(_))
    }

    async fn run_commits(self: Rc<Self>, mut journal: Journal) {
        let mut batch = Batch::new();
        while self.until(|state| state.changes > state.committed).await.is_ok() {
            self.disk
                .handle
                .timeout(COMMIT_INTERVAL, self.until(|state| state.wanted > state.committed))
                .await;
            if self.is_stopped() {
                return;
            }
            // A failed flush may have dropped data, and a second one would not say so. There is no retry.
            if let Err(error) = self.commit(&mut journal, &mut batch).await {
                tracing::error!(device = self.disk.info().name(), %error, "cannot write the journal of the files");
                return self.stop(FilesError::Failed(error));
            }
        }
    }

    /// Commits the pending changes. `batch` is empty before and after; it keeps its memory.
    async fn commit(&self, journal: &mut Journal, batch: &mut Batch) -> Result<(), IoError> {
        mem::swap(batch, &mut self.state.borrow_mut().pending);
        self.signal.notify();
        let State { changes, device_bytes, phase, .. } = *self.state.borrow();
        if phase == Phase::Closing || !journal.can_append(batch.frame.len(), device_bytes) {
            let mut frame = self.state.borrow().tree.checkpoint();
            journal.checkpoint(&self.disk, &mut frame, device_bytes).await?;
        } else if batch.frame.len() > HEADER_BYTES {
            if batch.has_extents {
                self.disk.flush().await?;
            }
            if journal.append(&self.disk, &mut batch.frame).await.is_err() {
                // The next commit is a checkpoint, which includes these changes. It goes to the start of an
                // area, which a full thin pool has allocated already.
                self.state.borrow_mut().pending.released.append(&mut batch.released);
                *batch = Batch::new();
                return Ok(());
            }
        }
        let mut state = self.state.borrow_mut();
        let can_discard = self.disk.info().capabilities().contains(Capabilities::UNMAP);
        batch.released.drain(..).for_each(|run| state.reclaim(run, can_discard));
        batch.frame.truncate(HEADER_BYTES);
        batch.has_extents = false;
        state.committed = changes;
        self.signal.notify();
        Ok(())
    }

    async fn run_discards(self: Rc<Self>) {
        while self.until(|state| !state.discards.is_empty()).await.is_ok() && !self.is_stopped() {
            let range = self.state.borrow().discards[0].clone();
            let result = self.disk.discard(&range).await;
            let mut state = self.state.borrow_mut();
            state.discards.pop_front();
            state.reclaiming_bytes -= range.end - range.start;
            // A failed discard does no harm, unless it may still take effect.
            if result != Err(IoError::TimedOut) {
                state.free.insert(range);
            }
            self.signal.notify();
        }
    }
}

impl State {
    /// Applies a record and queues it. Changes of a deleted file are not stored.
    pub(crate) fn log(&mut self, id: FileId, record: Record<'_>) -> Result<()> {
        let is_deleted = self.tree.node(id).is_ok_and(|node| node.parent.is_none());
        self.tree.apply(id, record)?;
        if !is_deleted {
            record.encode(id, &mut self.pending.frame);
            self.pending.has_extents |= matches!(record, Record::Extent { .. });
        }
        Ok(())
    }

    pub(crate) fn set_attributes(&mut self, id: FileId, mode: u16, modified: SystemTime) -> Result<()> {
        let since = modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.log(
            id,
            Record::Attributes { mode, modified_ns: since.as_nanos().try_into().unwrap_or(u64::MAX) },
        )
    }

    pub(crate) fn now(&self) -> SystemTime {
        (self.clock)()
    }

    pub(crate) fn touch(&mut self, id: FileId) -> Result<()> {
        self.set_attributes(id, self.tree.node(id)?.mode, self.now())
    }

    /// Checks that the metadata may grow. A checkpoint therefore always fits, and so does a delete.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<()> {
        if bytes <= self.metadata_free_bytes() { Ok(()) } else { Err(FilesError::NoSpace) }
    }

    pub(crate) fn inline_bytes_max(&self) -> u64 {
        INLINE_BYTES_MAX.min(area_bytes(self.device_bytes) / 8)
    }

    pub(crate) fn has_inline_room(&self, bytes: u64) -> bool {
        self.tree.inline_bytes + bytes <= self.inline_bytes_max() && self.check_room(bytes).is_ok()
    }

    fn metadata_free_bytes(&self) -> u64 {
        (area_bytes(self.device_bytes) / 2).saturating_sub(self.tree.checkpoint_bytes)
    }

    fn grow(&mut self, device_bytes: u64) {
        if device_bytes > self.device_bytes {
            for range in data_ranges(self.device_bytes..device_bytes) {
                self.data_bytes += range.end - range.start;
                self.free.insert(range);
            }
            self.device_bytes = device_bytes;
        }
    }

    /// Frees a run whose release is durable. Each MiB that this empties is discarded first.
    fn reclaim(&mut self, run: Range<u64>, can_discard: bool) {
        self.reclaiming_bytes -= run.end - run.start;
        let free = self.free.insert(run.clone());
        let start = (run.start / MIB * MIB).max(free.start.next_multiple_of(MIB));
        let end = run.end.next_multiple_of(MIB).min(free.end / MIB * MIB);
        if can_discard && start < end && self.free.take(start..end) {
            self.reclaiming_bytes += end - start;
            let starts = (start..end).step_by(index(DISCARD_BYTES_MAX));
            self.discards.extend(starts.map(|start| start..end.min(start + DISCARD_BYTES_MAX)));
        }
    }
}
