//! Group commit and the life cycle of space.
//!
//! A change applies its records to the tree and queues them, without waiting in between. One task commits
//! the whole queue as one frame, so a crash leaves a prefix of the changes. Blocks that a change released
//! stay untouched until its commit is durable. A second task then discards them, so no sync waits for that.

mod commits;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::SystemTime;

use basalt_bdev::{Capabilities, IoError};
use basalt_reactor::Signal;

use crate::disk::Disk;
use crate::error::{FilesError, Result};
use crate::format::{HEADER_BYTES, MIB, Record, area_bytes, data_ranges, index};
use crate::free_list::FreeList;
use crate::journal::{Journal, PENDING_BYTES_MAX};
use crate::tree::Tree;
use crate::{FileId, NAME_BYTES_MAX, Space};

/// Longest discard. A longer range takes several.
const DISCARD_BYTES_MAX: u64 = 256 * MIB;
/// Most inline data of all files. Beyond it, some is moved to extents.
const INLINE_BYTES_MAX: u64 = 8 * MIB;
/// Unit of discards once the pool has been full: its largest chunk. Until then it is a MiB.
const FINE_DISCARD_BYTES: u64 = 64 << 10;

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
    /// All discards have ended, and the frame that says so is due.
    Finishing,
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
    /// Unit of discards, if the device takes any.
    discard_bytes: Option<u64>,
    rounds: Rounds,
    reserve: Reserve,
}

/// Counts of the rounds of the commit task. A round commits the pending changes, and may extend the reserve.
#[derive(Default)]
struct Rounds {
    begun: u64,
    ended: u64,
    /// Last round whose commit found no space, or 0 if a commit has succeeded since.
    refused: u64,
}

/// Space of the journal that the pool has allocated, in bytes of records.
#[derive(Default)]
struct Reserve {
    bytes: u64,
    /// Size that a change waits for.
    wanted: Option<u64>,
    /// Data that may be written before the next renewal. At 0, the next commit renews the reserve.
    data_bytes_left: u64,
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
            discard_bytes: disk.info().capabilities().contains(Capabilities::UNMAP).then_some(MIB),
            rounds: Rounds::default(),
            reserve: Reserve::default(),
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

    /// Makes one atomic change that adds no metadata, once the queue has room.
    pub(crate) async fn change<T>(&self, change: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        self.change_adding(0, change).await
    }

    /// Makes one atomic change, after an attempt to make room for this much more metadata.
    pub(crate) async fn change_adding<T>(
        &self,
        bytes: u64,
        change: impl FnOnce(&mut State) -> Result<T>,
    ) -> Result<T> {
        let mut may_grow = true;
        loop {
            self.until(|state| state.pending.frame.len() < PENDING_BYTES_MAX).await?;
            self.check_writable()?;
            self.state.borrow_mut().grow(self.disk.usable_bytes());
            if !may_grow || !self.state.borrow().needs_reserve(bytes) {
                break;
            }
            may_grow = self.extend_reserve(bytes).await?;
        }
        let state = &mut *self.state.borrow_mut();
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

    /// Waits for a round that extends the reserve. False if it has fallen short.
    async fn extend_reserve(&self, bytes: u64) -> Result<bool> {
        let (round, wanted) = {
            let state = &mut *self.state.borrow_mut();
            let wanted = state.tree.checkpoint_bytes + bytes;
            state.reserve.wanted = state.reserve.wanted.max(Some(wanted));
            (state.rounds.begun, wanted)
        };
        self.signal.notify();
        self.until(|state| state.rounds.ended > round).await?;
        Ok(self.state.borrow().reserve.bytes >= wanted)
    }

    /// Counts written data, and asks for a commit if the reserve is due for renewal.
    pub(crate) fn count_data(&self, bytes: u64) {
        let state = &mut *self.state.borrow_mut();
        let left = state.reserve.data_bytes_left;
        if left > 0 && state.discard_bytes.is_some() {
            state.reserve.data_bytes_left = left.saturating_sub(bytes);
            if left <= bytes {
                state.wanted = state.changes;
                self.signal.notify();
            }
        }
    }

    /// Gives all free space back to a pool that has refused a write.
    pub(crate) fn note_full_pool(&self) {
        self.state.borrow_mut().refine_discards();
        self.signal.notify();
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
        let State { changes, rounds: Rounds { begun, .. }, .. } = *self.state.borrow();
        self.state.borrow_mut().wanted = changes;
        self.signal.notify();
        self.until(|state| state.committed >= changes || state.rounds.refused > begun).await?;
        if self.state.borrow().committed >= changes { Ok(()) } else { Err(FilesError::NoSpace) }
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
        {
            let mut state = self.state.borrow_mut();
            if state.phase == Phase::Closing && state.changes > 0 {
                state.phase = Phase::Finishing;
                state.changes += 1;
            }
        }
        self.sync().await?;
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
            Phase::Closing | Phase::Finishing => Err(FilesError::Closed),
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
        let reserved = if self.rounds.refused == 0 { self.reserve.bytes } else { 0 };
        let room = self.metadata_free_bytes().min(reserved.saturating_sub(self.tree.checkpoint_bytes));
        if bytes <= room { Ok(()) } else { Err(FilesError::NoSpace) }
    }

    /// True if a larger reserve is all that this much more metadata lacks.
    fn needs_reserve(&self, bytes: u64) -> bool {
        self.check_room(bytes).is_err() && bytes <= self.metadata_free_bytes() && self.rounds.refused == 0
    }

    pub(crate) fn inline_bytes_max(&self) -> u64 {
        INLINE_BYTES_MAX.min(area_bytes(self.device_bytes) / 8)
    }

    pub(crate) fn has_inline_room(&self, bytes: u64) -> bool {
        self.tree.inline_bytes + bytes <= self.inline_bytes_max() && bytes <= self.metadata_free_bytes()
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

    /// Frees a run whose release is durable. Each unit that this empties is discarded first.
    fn reclaim(&mut self, run: Range<u64>) {
        self.reclaiming_bytes -= run.end - run.start;
        let free = self.free.insert(run.clone());
        if let Some(unit) = self.discard_bytes {
            self.discard(
                (run.start / unit * unit).max(free.start)..run.end.next_multiple_of(unit).min(free.end),
                unit,
            );
        }
    }

    /// Changes to the fine unit of discards, once.
    fn refine_discards(&mut self) {
        if self.discard_bytes == Some(MIB) {
            self.discard_bytes = Some(FINE_DISCARD_BYTES);
            self.discard_free_space();
        }
    }

    fn discard_free_space(&mut self) {
        if let Some(unit) = self.discard_bytes {
            for run in self.free.runs() {
                self.discard(run, unit);
            }
        }
    }

    /// Queues the discard of the whole units in a free range.
    fn discard(&mut self, free: Range<u64>, unit: u64) {
        let (start, end) = (free.start.next_multiple_of(unit), free.end / unit * unit);
        if start < end && self.free.take(start..end) {
            self.reclaiming_bytes += end - start;
            let starts = (start..end).step_by(index(DISCARD_BYTES_MAX));
            self.discards.extend(starts.map(|start| start..end.min(start + DISCARD_BYTES_MAX)));
        }
    }
}
