//! Slow path: every request that cannot go to one disk as it is. Each is a task on the channel's reactor.
//!
//! These are first writes, copy-on-write after a snapshot, discards, requests whose blocks are scattered or
//! unmapped, and flushes that need the journal. A write that is not in place asks the pool's owner for a
//! grant, writes the data, and ends the grant: [`granted_write`].

mod compare;
mod discard;
mod granted_write;
mod merge;
mod verifier;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_bdev::provider::DeviceState;
use basalt_bdev::{AsyncChannel, BlockCount, Completion, IoError, Lba, Operation, Request};
use basalt_clock::planted;
use basalt_dma::{Buffer, Payload};
use basalt_reactor::Handle;
use futures::future::{OptionFuture, join, join_all};
use smallvec::smallvec;

use crate::checksums::channel::CheckedChannel;
use crate::checksums::checker::Checker;
use crate::grace_period::InFlight;
use crate::layout::HashedData;
use crate::lazy_channels::LazyChannels;
use crate::metadata_client::{Few, GrantedChunk, MetadataRequest, MetadataResponse};
use crate::split_payload::SplitPayload;
use crate::volume_shared::{Lookup, VolumeShared};
use discard::Clearing;
use granted_write::WriteKind;
pub use verifier::{Census, Verifier};

/// Interval at which a request polls for the end of a batch of compaction.
const COMPACTION_POLL: Duration = Duration::from_millis(1);

/// Way in which a write reaches its disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Cached,
    Forced,
    /// With FUA, and beside the intent of this grant.
    WithIntent(u64),
}

impl From<bool> for Durability {
    fn from(fua: bool) -> Self {
        if fua { Self::Forced } else { Self::Cached }
    }
}

/// State that the tasks of one channel share.
pub(crate) struct SlowPath {
    volume: Arc<VolumeShared>,
    handle: Handle,
    in_flight: Rc<RefCell<InFlight>>,
    /// Value of the volume's fence counter when the channel was opened.
    fence_count: u64,
    checker: Rc<Checker>,
    disks: LazyChannels,
    running: Cell<usize>,
    /// Requests of each task that has not begun. Tasks begin in this order.
    batches: RefCell<VecDeque<Few<Request>>>,
    done: RefCell<Vec<Completion>>,
}

/// Guard of a request in flight: an extent that it looks up is not reused before this is dropped.
struct Begun<'a> {
    in_flight: &'a RefCell<InFlight>,
    period: u64,
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        self.in_flight.borrow_mut().end(self.period);
    }
}

impl SlowPath {
    pub(crate) fn new(checker: Rc<Checker>, in_flight: Rc<RefCell<InFlight>>, fence_count: u64) -> Self {
        Self {
            volume: Arc::clone(&checker.volume),
            handle: checker.handle.clone(),
            checker,
            in_flight,
            fence_count,
            disks: LazyChannels::default(),
            running: Cell::new(0),
            batches: RefCell::default(),
            done: RefCell::default(),
        }
    }

    /// Number of requests whose completions were not taken.
    pub(crate) fn running(&self) -> usize {
        self.running.get()
    }

    /// Appends the completions of requests that have ended.
    pub(crate) fn take_done(&self, completions: &mut Vec<Completion>) {
        let mut done = self.done.borrow_mut();
        self.running.set(self.running.get() - done.len());
        completions.append(&mut done);
    }

    /// Starts the task of a request, or adds it to that of the request before.
    pub(crate) fn start(this: &Rc<Self>, request: Request) {
        this.running.set(this.running.get() + 1);
        let (slow, mut batches) = (Rc::clone(this), this.batches.borrow_mut());
        match batches.back_mut().filter(|batch| this.continues(batch, &request)) {
            Some(batch) => return batch.push(request),
            None => batches.push_back(smallvec![request]),
        }
        this.handle.spawn_recycled(async move {
            let batch = slow.batches.borrow_mut().pop_front().unwrap_or_default();
            let undos = slow.volume.undos.load(Ordering::Acquire);
            let merged = slow.write_merged(&batch).await;
            for request in batch {
                let is_forced = request.operation.forces() && !planted!("lvol-undone-write-acknowledged");
                let mut completion = match merged {
                    Some(result) => request.complete(result),
                    None => slow.run(request).await,
                };
                // A write in place may have relied on an undone change. That is no longer pending, so the
                // write has not waited for it.
                if is_forced && slow.volume.undos.load(Ordering::Acquire) != undos {
                    completion.result = completion.result.and(Err(IoError::Medium));
                }
                slow.done.borrow_mut().push(completion);
            }
        });
    }

    async fn run(&self, mut request: Request) -> Completion {
        let tag = request.tag;
        if request.operation == Operation::Read && matches!(request.payload, Payload::None) {
            match self.buffer(request.blocks.0) {
                Ok(buffer) => request.payload = Payload::Buffer(buffer),
                Err(error) => return request.complete(Err(error)),
            }
        }
        let blocks = request.lba.0..request.lba.0 + request.blocks.0;
        if request.operation.modifies() && !matches!(request.operation, Operation::Write { .. }) {
            self.disarm(&blocks);
        }
        match request.operation {
            Operation::Flush => {
                Completion { tag, result: Box::pin(self.flush()).await, payload: request.payload }
            }
            Operation::Unmap => {
                let result = Box::pin(self.clear(blocks, Clearing::Unmap)).await;
                Completion { tag, result, payload: request.payload }
            }
            Operation::WriteZeroes { fua, .. } => {
                let result = Box::pin(self.clear(blocks, Clearing::Zeroes { fua })).await;
                Completion { tag, result, payload: request.payload }
            }
            Operation::Read => {
                let mut payload = SplitPayload::of(request.payload);
                let result = self.read(blocks, &mut payload).await;
                Completion { tag, result, payload: payload.join() }
            }
            Operation::Write { fua } => {
                let mut payload = SplitPayload::of(request.payload);
                let result = self.write(blocks, &mut payload, fua).await;
                Completion { tag, result, payload: payload.join() }
            }
            Operation::Compare => {
                let result = Box::pin(self.compare(blocks, &request.payload)).await;
                Completion { tag, result, payload: request.payload }
            }
            Operation::CompareAndWrite { .. } => Box::pin(self.compare_and_write(request)).await,
        }
    }

    /// Reads blocks. Those that lie apart on the disks are read side by side.
    async fn read(&self, blocks: Range<u64>, payload: &mut SplitPayload) -> Result<(), IoError> {
        let mut at = blocks.start;
        while at < blocks.end {
            let (begun, mut runs) = (self.begin()?, Few::new());
            while at < blocks.end {
                let (place, count) = match self.volume.lookup(at, blocks.end - at, false) {
                    Lookup::Mapped { disk, lba, blocks } => (Some((disk, lba)), blocks),
                    Lookup::Unmapped { blocks } => (None, blocks),
                    Lookup::NotCached { .. } => break,
                    Lookup::NeedsGrant { .. } => panic!("a read needs no grant"),
                };
                runs.push((self.bytes(count), (place, count)));
                at += count;
            }
            let read =
                async |&(place, count): &_, payload: &mut _| self.read_run(place, count, payload).await;
            payload.side_by_side(&runs, read).await?;
            drop(begun);
            if at < blocks.end {
                self.call(MetadataRequest::LoadExtents { extent: self.volume.extent_of(at) }).await?;
            }
        }
        Ok(())
    }

    /// Reads neighbouring blocks of a disk, or zeroes without a place. The caller has begun.
    async fn read_run(
        &self,
        place: Option<(usize, Lba)>,
        blocks: u64,
        payload: &mut SplitPayload,
    ) -> Result<(), IoError> {
        let Some((disk, lba)) = place else {
            let mut part = payload.take(self.bytes(blocks));
            part.buffers_mut().iter_mut().for_each(|buffer| buffer.fill(0));
            payload.put_done(part);
            return Ok(());
        };
        let (channel, is_unchecked) = (self.disk(disk)?, !self.volume.checksums.checks());
        let part = payload.take(self.bytes(blocks));
        let mut completion = channel.run(Request::read(0, lba, BlockCount(blocks), part)).await;
        if is_unchecked && completion.result.is_ok() {
            completion.result = self.checker.checksums().refuse_poison(&completion.payload);
        }
        payload.put_done(completion.payload);
        completion.result
    }

    /// Ends the announced repairs of blocks that are about to change. True if this change is such a repair.
    fn disarm(&self, blocks: &Range<u64>) -> bool {
        self.volume.repairs.disarm(self.fence_count, self.bytes(blocks.start)..self.bytes(blocks.end))
    }

    async fn write(&self, blocks: Range<u64>, payload: &mut SplitPayload, fua: bool) -> Result<(), IoError> {
        let is_repair = self.disarm(&blocks);
        let kind =
            if is_repair { WriteKind::Repair } else { WriteKind::of(self.bytes(blocks.end - blocks.start)) };
        // The end of a grant commits the map. A write in place may rely on another's change that is pending.
        let mut was_in_place = false;
        let mut at = blocks.start;
        while at < blocks.end {
            let begun = self.begin()?;
            match self.volume.lookup(at, blocks.end - at, true) {
                Lookup::Mapped { .. } => {
                    at = self.write_in_place(at..blocks.end, payload, fua).await?;
                    was_in_place = true;
                }
                Lookup::NeedsGrant { blocks } => {
                    drop(begun);
                    self.write_granted(at..at + blocks, payload, fua, kind).await?;
                    at += blocks;
                }
                Lookup::NotCached { extent } => {
                    drop(begun);
                    self.call(MetadataRequest::LoadExtents { extent }).await?;
                }
                Lookup::Unmapped { .. } => panic!("a write to unmapped blocks needs a grant"),
            }
        }
        let needs_commit = || match is_repair {
            true => self.volume.has_pending_changes(),
            false => was_in_place && self.volume.has_pending_changes_in(blocks),
        };
        if fua && needs_commit() {
            self.call(MetadataRequest::Commit { durable: true }).await?;
        }
        Ok(())
    }

    /// Writes the first blocks that are writable in place, and returns their end. The caller has begun.
    async fn write_in_place(
        &self,
        blocks: Range<u64>,
        payload: &mut SplitPayload,
        fua: bool,
    ) -> Result<u64, IoError> {
        let (mut at, mut runs) = (blocks.start, Few::new());
        while at < blocks.end
            && let Lookup::Mapped { disk, lba, blocks } = self.volume.lookup(at, blocks.end - at, true)
        {
            runs.push((self.bytes(blocks), (disk, lba, blocks)));
            at += blocks;
        }
        let written = payload.side_by_side(&runs, async |&(disk, lba, blocks), payload| {
            self.write_to_disk(&[], (disk, lba, blocks), payload, fua.into()).await
        });
        written.await.map(|()| at)
    }

    /// Writes blocks of a disk. `granted` has the chunks of the write's grant, if it has one.
    async fn write_to_disk(
        &self,
        granted: &[GrantedChunk],
        (disk, lba, blocks): (usize, Lba, u64),
        payload: &mut SplitPayload,
        durability: Durability,
    ) -> Result<(), IoError> {
        let channel = self.disk(disk)?;
        let part = payload.take(self.bytes(blocks));
        let intent = match (durability, part.still()) {
            (Durability::WithIntent(grant), Some(content)) => {
                Some(MetadataRequest::Intend { grant, data: HashedData::of(self.bytes(lba.0), content) })
            }
            _ => None,
        };
        let operation = Operation::Write { fua: durability != Durability::Cached };
        let request = Request { tag: 0, operation, lba, blocks: BlockCount(blocks), payload: part };
        let completion = match !granted.is_empty() && self.volume.logs_writes() {
            true => Box::pin(self.checker.run_granted(disk, granted, request)).await,
            // The end of the grant finds out what has become of the intent.
            false => join(channel.run(request), OptionFuture::from(intent.map(|it| self.call(it)))).await.0,
        };
        payload.put_done(completion.payload);
        completion.result
    }

    async fn flush(&self) -> Result<(), IoError> {
        self.check()?;
        if self.volume.has_pending_changes() {
            return self.sync().await;
        }
        let flush = async |disk| self.disk(disk)?.flush().await;
        join_all(self.volume.disks().map(&flush)).await.into_iter().collect()
    }

    /// Makes changes of the extent map durable, if there are any that are not.
    async fn sync_pending(&self) -> Result<(), IoError> {
        if self.volume.has_pending_changes() { self.sync().await } else { Ok(()) }
    }

    /// Makes all earlier writes durable, data and map changes.
    async fn sync(&self) -> Result<(), IoError> {
        self.call(MetadataRequest::Sync).await?;
        // The pool's flush has left its suspended disks out.
        match self.volume.disks_used.load(Ordering::Acquire) & self.volume.pool.suspended() {
            0 => Ok(()),
            _ => Err(IoError::Medium),
        }
    }

    /// Begins a request, unless the volume was removed or the channel is fenced.
    fn begin(&self) -> Result<Begun<'_>, IoError> {
        let period = self.in_flight.borrow_mut().begin();
        let begun = Begun { in_flight: &self.in_flight, period };
        self.check()?;
        Ok(begun)
    }

    /// Begins a request that changes blocks in place without a grant, and looks them up. It waits for a batch
    /// of compaction, which locks them and whose copy would miss the change.
    async fn begin_in_place(&self, blocks: Range<u64>, write: bool) -> Result<(Begun<'_>, Lookup), IoError> {
        let extents = [blocks.start, blocks.end - 1].map(|block| self.volume.extent_of(block));
        let is_moving = || extents.iter().any(|extent| self.volume.pool.compacted_leaf.covers(*extent));
        loop {
            let (begun, was_moving) = (self.begin()?, is_moving());
            let found = self.volume.lookup(blocks.start, blocks.end - blocks.start, write);
            if !was_moving && !is_moving() {
                return Ok((begun, found));
            }
            drop(begun);
            self.handle.sleep(COMPACTION_POLL).await;
        }
    }

    fn check(&self) -> Result<(), IoError> {
        if self.volume.info.state() == DeviceState::Removed {
            return Err(IoError::DeviceGone);
        }
        match self.volume.fence_count.load(Ordering::Acquire) == self.fence_count {
            true => Ok(()),
            false => Err(IoError::Fenced),
        }
    }

    async fn call(&self, request: MetadataRequest) -> Result<MetadataResponse, IoError> {
        self.volume.metadata.call(self.volume.id, self.fence_count, request).await
    }

    fn disk(&self, disk: usize) -> Result<AsyncChannel, IoError> {
        self.disks.get(&self.handle, disk, || Ok(Box::new(CheckedChannel::open(&self.checker, disk)?)))
    }

    fn bytes(&self, blocks: u64) -> u64 {
        self.volume.info.block_size().bytes_of(BlockCount(blocks))
    }

    fn buffer(&self, blocks: u64) -> Result<Buffer, IoError> {
        let bytes = usize::try_from(self.bytes(blocks)).map_err(|_| IoError::TooLarge)?;
        self.handle.buffers().take(bytes).ok_or(IoError::NoMemory)
    }

    fn zeroes(&self, blocks: u64) -> Result<Buffer, IoError> {
        let bytes = usize::try_from(self.bytes(blocks)).map_err(|_| IoError::TooLarge)?;
        self.handle.buffers().take_zeroed(bytes).ok_or(IoError::NoMemory)
    }
}
