//! One reactor's I/O queue to a remote replica.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use basalt_bdev::provider::check;
use basalt_bdev::{Channel, Completion, DeviceInfo, IoError, OpenError, Rejected, Request};
use basalt_nvme_wire::Status;
use basalt_nvmf_host::{BringupError, Outcome, QueueError};
use basalt_nvmf_tcp::host::{IoQueue, connect_queue};
use basalt_nvmf_transport::QueueId;
use basalt_reactor::{Handle, Progress, Task};
use slab::Slab;

use crate::association::Association;
use crate::handshakes::{Purpose, in_turn};
use crate::transfer::{Transfer, result_of};

/// Queue depth of a channel. Further requests are rejected.
const DEPTH: usize = 128;
/// Most retries of a command whose data was corrupted in transit. After that, the link's I/O ends.
const RETRIES_MAX: u8 = 3;

/// Channel of a remote device. Requests wait while its queue connects.
pub(crate) struct RemoteChannel {
    handle: Handle,
    info: Arc<DeviceInfo>,
    association: Arc<Association>,
    id: QueueId,
    queue: Queue,
    transfers: Slab<Transfer>,
    unsent: VecDeque<Chunk>,
    sent: Slab<Chunk>,
    outcomes: Vec<Outcome>,
    finished: Vec<Completion>,
}

enum Queue {
    Connecting(Task<Result<IoQueue, BringupError>>),
    Up(Box<IoQueue>),
    Closed,
}

/// Block range of a transfer, sent as one command or split further.
struct Chunk {
    transfer: usize,
    blocks: Range<u64>,
    retries: u8,
}

impl RemoteChannel {
    pub(crate) fn open(
        handle: &Handle,
        info: &Arc<DeviceInfo>,
        association: &Arc<Association>,
    ) -> Result<Self, OpenError> {
        if association.has_io_ended() {
            return Err(OpenError::DeviceGone);
        }
        let id = association.add_queue(handle.remote()).ok_or(OpenError::NoChannels)?;
        let (on, to) = (handle.clone(), Arc::clone(association));
        let connecting = handle.spawn(async move {
            in_turn(&on, &to.options, Purpose::Io, connect_queue(&on, &to.options, &to.facts, id)).await
        });
        Ok(Self {
            handle: handle.clone(),
            info: Arc::clone(info),
            association: Arc::clone(association),
            id,
            queue: Queue::Connecting(connecting),
            transfers: Slab::new(),
            unsent: VecDeque::new(),
            sent: Slab::new(),
            outcomes: Vec::new(),
            finished: Vec::new(),
        })
    }

    /// Sends what the queue has room for, and receives.
    fn exchange(&mut self) -> Result<Progress, BringupError> {
        if let Queue::Connecting(task) = &mut self.queue
            && let Some(connected) = task.take_output()
        {
            self.queue = Queue::Up(Box::new(connected?));
        }
        let Queue::Up(queue) = &mut self.queue else { return Ok(Progress::Idle) };
        while queue.has_room()
            && let Some(mut chunk) = self.unsent.pop_front()
        {
            let transfer = &mut self.transfers[chunk.transfer];
            let cut = transfer.cut(&chunk.blocks, self.association.facts.transfer_bytes_max);
            if cut < chunk.blocks.end {
                self.unsent.push_front(Chunk { blocks: cut..chunk.blocks.end, ..chunk });
                chunk.blocks.end = cut;
            }
            let command = transfer.command(&chunk.blocks, self.handle.buffers());
            let taken = queue.submit(self.sent.insert(chunk) as u64, command);
            assert!(taken.is_ok(), "the queue has room");
        }
        let progress = queue.poll(&mut self.outcomes);
        queue.over().map_or(Ok(progress), |error| Err(error.into()))
    }

    fn take_outcomes(&mut self) {
        let mut outcomes = std::mem::take(&mut self.outcomes);
        for outcome in outcomes.drain(..) {
            let chunk = self.sent.remove(usize::try_from(outcome.tag).unwrap_or(usize::MAX));
            self.transfers[chunk.transfer].take_back(&chunk.blocks, outcome.payload);
            match outcome.result.map(|cqe| cqe.status()) {
                Ok(Status::TRANSIENT_TRANSPORT) | Err(QueueError::DataDigest)
                    if chunk.retries < RETRIES_MAX =>
                {
                    self.unsent.push_back(Chunk { retries: chunk.retries + 1, ..chunk });
                }
                ended => {
                    let result = ended.map_or(Err(IoError::DeviceGone), result_of);
                    if result == Err(IoError::DeviceGone) {
                        self.association.end_io(format_args!("a command ended with {ended:?}"));
                    }
                    self.finish_blocks(&chunk, result);
                }
            }
        }
        self.outcomes = outcomes;
        // The rest of a request that has failed is not sent.
        while let Some(chunk) =
            self.unsent.pop_front_if(|chunk| self.transfers[chunk.transfer].result.is_err())
        {
            self.finish_blocks(&chunk, Ok(()));
        }
    }

    fn finish_blocks(&mut self, chunk: &Chunk, result: Result<(), IoError>) {
        if self.transfers[chunk.transfer].finish_blocks(&chunk.blocks, result) {
            self.finished.push(self.transfers.remove(chunk.transfer).complete());
        }
    }

    fn fail_all(&mut self) {
        match std::mem::replace(&mut self.queue, Queue::Closed) {
            Queue::Connecting(task) => task.abort(),
            Queue::Up(mut queue) => {
                queue.close();
                queue.poll(&mut self.outcomes);
            }
            Queue::Closed => {}
        }
        self.take_outcomes();
        while let Some(chunk) = self.unsent.pop_front() {
            self.finish_blocks(&chunk, Err(IoError::DeviceGone));
        }
    }
}

impl Channel for RemoteChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        if self.transfers.len() + self.finished.len() >= DEPTH {
            return Err(Rejected(request));
        }
        match check(&self.info, &request) {
            // Leave the range check to the replica: it may have grown, with the event still on its way.
            Ok(()) | Err(IoError::OutOfRange) if request.lba.checked_add(request.blocks).is_some() => {
                let (transfer, blocks) =
                    Transfer::new(request, self.info.block_size(), self.handle.buffers());
                self.unsent.push_back(Chunk {
                    transfer: self.transfers.insert(transfer),
                    blocks,
                    retries: 0,
                });
            }
            refused => self.finished.push(request.complete(refused.and(Err(IoError::OutOfRange)))),
        }
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        if !self.association.has_io_ended() {
            match self.exchange() {
                // The socket may hold more data without another readiness event, and a channel cannot tell
                // its poller that it was busy. So ask for another turn.
                Ok(Progress::Busy) => self.handle.wake_at(self.handle.now()),
                Ok(Progress::Idle) => {}
                Err(error) => self.association.end_io(error),
            }
            self.take_outcomes();
        }
        if self.association.has_io_ended() {
            self.fail_all();
        }
        let count = self.finished.len();
        completions.append(&mut self.finished);
        count
    }
}

impl Drop for RemoteChannel {
    fn drop(&mut self) {
        self.association.remove_queue(self.id);
        if self.sent.iter().any(|(_, chunk)| self.transfers[chunk.transfer].modifies()) {
            self.association.end_io("a channel was dropped with writes in flight");
        }
        if let Queue::Connecting(task) = std::mem::replace(&mut self.queue, Queue::Closed) {
            task.abort();
        }
    }
}
