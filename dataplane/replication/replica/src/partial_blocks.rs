//! Read-modify-write: requests that begin or end within a block of the pool. Each is a task, and copies its
//! data.
//!
//! No lock is needed, because a mirror never has two writes in flight within an aligned 4 KiB. The pool
//! writes its blocks atomically, so a power failure does not harm the rest of a block.
//!
//! If a block fails its checksum, the sectors that a write leaves alone become poison. Only they stay bad.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{
    AsyncChannel, BlockDevice, BlockSize, Completion, IoError, Lba, OpenError, Operation, Rejected, Request,
};
use basalt_dma::{Buffer, Payload};
use basalt_lvol::VolumeAtEpoch;
use basalt_reactor::Handle;

/// Most tasks of a channel. Further requests are rejected.
const TASKS_MAX: usize = 64;

/// Read-modify-write tasks of one channel.
pub(crate) struct PartialBlocks {
    handle: Handle,
    volume: AsyncChannel,
    fenced: Option<Arc<VolumeAtEpoch>>,
    block: BlockSize,
    /// Number of requests whose completions have not been collected.
    running: Cell<usize>,
    done: RefCell<Vec<Completion>>,
}

impl PartialBlocks {
    pub(crate) fn open(
        handle: &Handle,
        volume: &dyn BlockDevice,
        fenced: Option<Arc<VolumeAtEpoch>>,
    ) -> Result<Rc<Self>, OpenError> {
        Ok(Rc::new(Self {
            handle: handle.clone(),
            volume: AsyncChannel::new(handle, volume.open(handle)?),
            fenced,
            block: volume.info().block_size(),
            running: Cell::new(0),
            done: RefCell::default(),
        }))
    }

    /// Starts a valid request for these bytes of the volume.
    pub(crate) fn start(self: &Rc<Self>, mut request: Request, bytes: Range<u64>) -> Result<(), Rejected> {
        if self.running.get() >= TASKS_MAX {
            return Err(Rejected(request));
        }
        self.running.set(self.running.get() + 1);
        let this = Rc::clone(self);
        drop(self.handle.spawn(async move {
            let result = this.run(&mut request, bytes).await;
            this.done.borrow_mut().push(request.complete(result));
        }));
        Ok(())
    }

    /// Appends the completions of requests that have ended.
    pub(crate) fn take_done(&self, completions: &mut Vec<Completion>) {
        let mut done = self.done.borrow_mut();
        self.running.set(self.running.get() - done.len());
        completions.append(&mut done);
    }

    /// Runs a request in up to three parts: the end of a block, whole blocks, the start of a block.
    async fn run(&self, request: &mut Request, bytes: Range<u64>) -> Result<(), IoError> {
        let Request { operation, ref mut payload, .. } = *request;
        if operation == Operation::Read && matches!(payload, Payload::None) {
            *payload = self.buffer(&bytes).into();
        }
        let block = u64::from(self.block.bytes());
        let head = bytes.start.next_multiple_of(block).min(bytes.end);
        let tail = (bytes.end / block * block).max(head);
        for part in
            [bytes.start..head, head..tail, tail..bytes.end].into_iter().filter(|part| !part.is_empty())
        {
            let whole = part.start / block * block..part.end.next_multiple_of(block);
            let within = length(whole.start, part.start)..length(whole.start, part.end);
            let at = length(bytes.start, part.start);
            let buffer = match operation {
                Operation::Read => {
                    let data = if part == whole {
                        self.read(&whole).await?
                    } else {
                        self.salvage(&whole, within.clone()).await?
                    };
                    scatter(&data[within], payload, at);
                    continue;
                }
                Operation::Write { .. } => {
                    let mut buffer =
                        if part == whole { self.buffer(&whole) } else { self.salvage(&whole, 0..0).await? };
                    payload.copy_to(at, &mut buffer[within]);
                    buffer
                }
                _ if part == whole => {
                    self.submit(operation, &whole, Payload::None).await?;
                    continue;
                }
                _ => {
                    let mut buffer = self.salvage(&whole, 0..0).await?;
                    buffer[within].fill(0);
                    buffer
                }
            };
            // Zeroes take no space in a thin volume, so a discard works in a full pool.
            let fua = operation.forces();
            match matches!(operation, Operation::Write { .. }) || buffer.iter().any(|byte| *byte != 0) {
                true => self.submit(Operation::Write { fua }, &whole, buffer.into()).await?,
                false => self.submit(operation, &whole, Payload::None).await?,
            };
        }
        Ok(())
    }

    /// Reads one block, with poison in place of its bad sectors. Fails if any `needed` byte is among them.
    async fn salvage(&self, block: &Range<u64>, needed: Range<usize>) -> Result<Buffer, IoError> {
        let verifier = match (self.read(block).await, &self.fenced) {
            (Err(IoError::Medium), Some(volume)) => volume.verifier(&self.handle),
            (read, _) => return read,
        };
        match Box::pin(verifier.salvage(block.clone())).await {
            Ok(data) if verifier.is_poison(&data[needed.clone()]) => Err(IoError::Medium),
            Err(IoError::Unsupported) => Err(IoError::Medium),
            salvaged => salvaged,
        }
    }

    async fn read(&self, bytes: &Range<u64>) -> Result<Buffer, IoError> {
        let payload = self.submit(Operation::Read, bytes, self.buffer(bytes).into()).await?;
        payload.into_buffer().ok_or(IoError::Malformed)
    }

    async fn submit(
        &self,
        operation: Operation,
        bytes: &Range<u64>,
        payload: Payload,
    ) -> Result<Payload, IoError> {
        let (lba, blocks) =
            (Lba(self.block.blocks_in(bytes.start).0), self.block.blocks_in(bytes.end - bytes.start));
        let completion = self.volume.run(Request { tag: 0, operation, lba, blocks, payload }).await;
        completion.result.map(|()| completion.payload)
    }

    /// Returns a buffer, from the heap if the reactor has none: a failed write would drop the replica from
    /// the in-sync set.
    fn buffer(&self, bytes: &Range<u64>) -> Buffer {
        let len = length(bytes.start, bytes.end);
        self.handle.buffers().take_or_allocate(len)
    }
}

/// Returns the bytes between two offsets.
pub(crate) fn length(from: u64, to: u64) -> usize {
    usize::try_from(to - from).unwrap_or(usize::MAX)
}

/// Copies bytes into a payload, from `offset` on.
fn scatter(mut bytes: &[u8], payload: &mut Payload, mut offset: usize) {
    for buffer in payload.buffers_mut() {
        let from = offset.min(buffer.len());
        let (now, later) = bytes.split_at(bytes.len().min(buffer.len() - from));
        buffer[from..from + now.len()].copy_from_slice(now);
        (bytes, offset) = (later, offset - from);
    }
}
