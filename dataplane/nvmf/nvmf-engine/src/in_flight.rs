//! Commands in flight: their memory, their requests to devices, their completions and aborts.

use std::collections::VecDeque;

use basalt_bdev::{
    BlockCount, ChannelId, Completion, IoError, Lba, Operation, Request, SubmitError, Throttle,
};
use basalt_dma::{Buffer, BufferPool, BufferQuota, Lent, Payload, pool_bytes};
use basalt_nvme_wire::{Cqe, Sqe, Status};
use basalt_nvmf_target::{Reply, aborted_with, fused_statuses, status_of};
use basalt_reactor::Progress;

use crate::command_table::{CommandTable, State, Work};
use crate::queue_channels::ASSOCIATION_FENCED;
use crate::submission_head::SubmissionHead;
use crate::transport::{DataRequest, Transport};
use crate::{Context, NamespaceChannels};

/// Bits of a tag that hold a command's slot in its table. The others identify the connection.
const TAG_SLOT_BITS: u32 = 16;

/// Most bytes that one request fills with zeroes: the largest buffer of a pool, and the largest unit of
/// allocation.
const ZEROES_PER_REQUEST_BYTES: u64 = 1 << 20;

/// Outcome of giving a command to its device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Submission {
    /// The device has it, or it has ended.
    Done,
    /// The device's queue is full.
    QueueFull,
    /// No memory for it, or none within the quota.
    NoMemory,
}

/// Progress of the transfer of a command's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataProgress {
    /// More is to come, or the command has ended before.
    Partial,
    /// All of it is there, and the command is ready.
    Complete,
    /// All of it is there, and the command ends with this status.
    Failed(Status),
}

/// Commands of one queue pair from their acceptance to their completion.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) table: CommandTable,
    pub(crate) head: SubmissionHead,
    /// Commands that wait for the I/O limits; `None` unless the queue serves a volume to a host.
    pub(crate) throttle: Option<Throttle>,
    /// First part of the tags of requests.
    tag_base: u64,
    /// Commands that wait for room in a device's queue, in order.
    backlog: VecDeque<usize>,
    /// Commands that hold no memory and wait for some, in order. Commands of the backlog, which hold some,
    /// never wait behind them.
    starved: VecDeque<usize>,
    /// Number of requests at devices.
    submitted: usize,
    /// Commands whose data was requested from the host.
    receiving: usize,
    /// Size in bytes of the largest such transfer since `receiving` was last zero.
    largest_transfer: u32,
}

impl InFlight {
    pub(crate) fn new(connection: usize, quota: BufferQuota, entries: u32, flow_control: bool) -> Self {
        Self {
            table: CommandTable::new(quota),
            head: SubmissionHead::new(entries, flow_control),
            throttle: None,
            tag_base: (connection as u64) << TAG_SLOT_BITS,
            backlog: VecDeque::new(),
            starved: VecDeque::new(),
            submitted: 0,
            receiving: 0,
            largest_transfer: 0,
        }
    }

    /// Connection that the tag of a request names.
    pub(crate) fn connection_of(tag: u64) -> usize {
        usize::try_from(tag >> TAG_SLOT_BITS).unwrap_or(usize::MAX)
    }

    fn slot_of(tag: u64) -> usize {
        usize::try_from(tag & ((1 << TAG_SLOT_BITS) - 1)).unwrap_or(usize::MAX)
    }

    /// Number of requests at devices.
    pub(crate) fn submitted(&self) -> usize {
        self.submitted
    }

    /// True while commands wait for the limits, for memory or for a device.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.backlog.is_empty() || self.is_starved() || self.is_throttled()
    }

    pub(crate) fn is_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.throttle.as_ref().is_some_and(Throttle::has_waiting)
    }

    /// True while commands are under way that need neither memory nor input to move on.
    pub(crate) fn is_running(&self) -> bool {
        self.submitted > 0 || !self.backlog.is_empty() || self.is_throttled()
    }

    /// Bytes of the largest transfer from the host that is under way; `None` if there is no transfer.
    #[inline]
    pub(crate) fn largest_transfer(&self) -> Option<u32> {
        (self.receiving > 0).then_some(self.largest_transfer)
    }

    #[inline]
    fn entry(&self, slot: usize, reply: &Reply) -> Cqe {
        self.entry_of(&self.table[slot].sqe, reply)
    }

    /// Completion entry for a command that has no slot in the table.
    pub(crate) fn entry_of(&self, sqe: &Sqe, reply: &Reply) -> Cqe {
        reply.entry(sqe.command_id.get(), self.head.field(sqe))
    }

    /// Completes a command.
    #[inline]
    pub(crate) fn complete(&mut self, slot: usize, reply: &Reply, transport: &mut impl Transport) {
        transport.send_completion(&self.entry(slot, reply));
        self.table.remove(slot);
    }

    /// Completes a command with `status`, and the other half with it if it is one of a pair. None of its data
    /// is on the way.
    pub(crate) fn fail(&mut self, slot: usize, status: Status, transport: &mut impl Transport) {
        if let Work::FusedFirst { second: Some(other) } | Work::FusedSecond { first: other, .. } =
            self.table[slot].work
        {
            self.abandon(other, aborted_with(status), transport);
        }
        self.complete(slot, &Reply::status(status), transport);
    }

    /// Completes a command that no device has with `status`, unless it has failed by itself: at once, or when
    /// its data has come.
    pub(crate) fn abandon(&mut self, slot: usize, status: Status, transport: &mut impl Transport) {
        let command = &mut self.table[slot];
        command.work = Work::Interpret;
        match command.state {
            State::Receiving { received } => command.state = State::Failed { received, status },
            State::Failed { .. } | State::Draining { .. } => {}
            State::NeedsBuffer | State::Ready => {
                self.backlog.retain(|waiting| *waiting != slot);
                self.starved.retain(|waiting| *waiting != slot);
                if let Some(throttle) = &mut self.throttle {
                    throttle.remove(&|waiting| waiting == slot);
                }
                self.complete(slot, &Reply::status(status), transport);
            }
            State::Free | State::AwaitingEvent | State::AwaitingPair | State::Submitted => {
                self.complete(slot, &Reply::status(status), transport);
            }
        }
    }

    /// Sends data that was made for a command, and completes it.
    pub(crate) fn complete_with(
        &mut self,
        slot: usize,
        data: &[u8],
        reply: &Reply,
        transport: &mut impl Transport,
    ) {
        let entry = self.entry(slot, reply);
        match data {
            [] => transport.send_completion(&entry),
            data => transport.send_bytes(&self.table[slot].sqe, data, &entry),
        }
        self.table.remove(slot);
    }

    fn complete_read<T: Transport>(&mut self, slot: usize, mut data: Payload, context: &mut Context<'_, T>) {
        if let Payload::Lent(view) = &data
            && context.transport.copies_lent_data()
        {
            data = Payload::Buffer(own_copy(view, context.pool));
        }
        self.table.quota.charge(data.pool_bytes());
        let (entry, implied) = (self.entry(slot, &Reply::SUCCESS), !self.head.flow_control);
        context.transport.send_data(&self.table[slot].sqe, data, &entry, implied);
        self.table.remove(slot);
    }

    /// Requests a command's data from the host, at once or when there is a buffer for it.
    pub(crate) fn request_data<T: Transport>(
        &mut self,
        slot: usize,
        length: u32,
        work: Work,
        context: &mut Context<'_, T>,
    ) {
        let command = &mut self.table[slot];
        // A command that has waited must be checked again, which the end of a transfer does.
        let may_lend = command.state == State::Free && matches!(work, Work::Block(..));
        (command.work, command.length, command.state) = (work, length, State::NeedsBuffer);
        if may_lend && let Some(view) = context.transport.lend_data(&command.sqe) {
            command.payload = Payload::Lent(view);
            return self.submit(slot, context);
        }
        if !self.starved.is_empty() || !self.try_request_data(slot, context) {
            self.starved.push_back(slot);
        }
    }

    fn try_request_data<T: Transport>(&mut self, slot: usize, context: &mut Context<'_, T>) -> bool {
        let length = self.table[slot].length;
        let Some(mut buffer) = self.table.take_buffer(slot, length as usize, context.pool) else {
            return false;
        };
        if self.receiving == 0 {
            self.largest_transfer = 0;
        }
        self.receiving += 1;
        self.largest_transfer = self.largest_transfer.max(length);
        let command = &mut self.table[slot];
        command.state = State::Receiving { received: 0 };
        let tag = u16::try_from(slot).unwrap_or(u16::MAX);
        context.transport.request_data(DataRequest { sqe: &command.sqe, tag, buffer: &mut buffer });
        command.payload = Payload::Buffer(buffer);
        true
    }

    /// Notes how much of a command's data has come. `damage` is the status for data that is not intact.
    pub(crate) fn note_data(&mut self, slot: usize, received: u32, damage: Option<Status>) -> DataProgress {
        let command = &mut self.table[slot];
        command.state = match command.state {
            State::Failed { status, .. } => State::Failed { received, status },
            State::Draining { .. } => State::Draining { received },
            _ => damage.map_or(State::Receiving { received }, |status| State::Failed { received, status }),
        };
        if received < command.length {
            return DataProgress::Partial;
        }
        match command.state {
            State::Draining { .. } => {
                self.table.remove(slot);
                DataProgress::Partial
            }
            State::Failed { status, .. } => {
                self.receiving -= 1;
                DataProgress::Failed(status)
            }
            _ => {
                command.state = State::Ready;
                self.receiving -= 1;
                DataProgress::Complete
            }
        }
    }

    /// True if a command that is ready needs memory before its device can have it. A read does, unless the
    /// device lends its own and the transport sends it from there.
    #[inline]
    fn needs_memory<T: Transport>(&self, slot: usize, context: &Context<'_, T>) -> bool {
        let command = &self.table[slot];
        match command.work {
            Work::Block(block, channel) if block.operation == Operation::Read => {
                command.charged == 0
                    && (context.transport.copies_lent_data() || !context.channels.lends(channel))
            }
            _ => false,
        }
    }

    /// Reserves memory for a read. If the transport sends only from the pool, this takes a buffer; otherwise
    /// the device takes one. A view that a device lends is copied after the whole batch was submitted, when
    /// it is in the CPU cache. Until then its memory is only charged to the quota.
    fn take_read_memory<T: Transport>(&mut self, slot: usize, context: &Context<'_, T>) -> bool {
        let Work::Block(block, channel) = self.table[slot].work else { return true };
        let bytes = block.bytes as usize;
        if !context.transport.copies_lent_data() || context.channels.lends(channel) {
            return self.table.try_charge(slot, pool_bytes(bytes));
        }
        let Some(buffer) = self.table.take_buffer(slot, bytes, context.pool) else { return false };
        self.table[slot].payload = Payload::Buffer(buffer);
        true
    }

    /// Submits a command to its device, or queues it until there is memory or room in the device's queue.
    pub(crate) fn submit<T: Transport>(&mut self, slot: usize, context: &mut Context<'_, T>) {
        self.table[slot].state = State::Ready;
        if !self.starved.is_empty() && self.needs_memory(slot, context) {
            self.starved.push_back(slot);
            return;
        }
        match self.try_submit(slot, context) {
            Submission::Done => {}
            Submission::QueueFull => self.backlog.push_back(slot),
            Submission::NoMemory => self.starved.push_back(slot),
        }
    }

    /// Gives a command that had to wait to its device, if it may still run.
    pub(crate) fn run<T: Transport>(
        &mut self,
        slot: usize,
        context: &mut Context<'_, T>,
        may_run: impl Fn(&Work, &NamespaceChannels) -> Result<(), Status>,
    ) {
        match may_run(&self.table[slot].work, context.channels) {
            Ok(()) => self.submit(slot, context),
            Err(status) => self.fail(slot, status, context.transport),
        }
    }

    fn try_submit<T: Transport>(&mut self, slot: usize, context: &mut Context<'_, T>) -> Submission {
        if self.needs_memory(slot, context) && !self.take_read_memory(slot, context) {
            return Submission::NoMemory;
        }
        let tag = self.tag(slot);
        let command = &mut self.table[slot];
        command.state = State::Ready;
        let (request, channel) = match &mut command.work {
            Work::Interpret | Work::FusedFirst { .. } => unreachable!("this command has no block request"),
            Work::Block(block, channel) | Work::FusedSecond { block, channel, .. } => {
                let payload = std::mem::take(&mut command.payload);
                let (operation, lba, mut blocks) = (block.operation, block.lba, block.blocks);
                if let Operation::WriteZeroes { .. } = operation {
                    blocks = next_zeroes(context.channels, *channel, lba, blocks).unwrap_or(blocks);
                }
                (Request { tag, operation, lba, blocks, payload }, *channel)
            }
            Work::Unmap { ranges, next, channel } => {
                let Payload::Buffer(data) = &command.payload else { unreachable!("ranges are kept") };
                let Some(at) = (*next..ranges.count).find(|at| ranges.request(data, *at).is_some()) else {
                    self.complete(slot, &Reply::SUCCESS, context.transport);
                    return Submission::Done;
                };
                *next = at;
                let Some((lba, blocks)) = ranges.request(data, at) else { unreachable!("found above") };
                (Request::unmap(tag, lba, blocks), *channel)
            }
        };
        match context.channels.submit(channel, request) {
            Ok(()) => {
                self.table[slot].state = State::Submitted;
                self.submitted += 1;
                Submission::Done
            }
            Err(SubmitError::Closed) => {
                self.fail(slot, Status::INVALID_NAMESPACE.dnr(), context.transport);
                Submission::Done
            }
            Err(SubmitError::Full(rejected)) => {
                let command = &mut self.table[slot];
                if let Work::Block(..) | Work::FusedSecond { .. } = command.work {
                    command.payload = rejected.0.payload;
                }
                Submission::QueueFull
            }
        }
    }

    /// Retries the commands that wait for a device. `may_run` returns the status for a command that may not
    /// run any more.
    pub(crate) fn retry_backlog<T: Transport>(
        &mut self,
        context: &mut Context<'_, T>,
        may_run: impl Fn(&Work, &NamespaceChannels) -> Result<(), Status>,
    ) -> Progress {
        let mut progress = Progress::Idle;
        for _ in 0..self.backlog.len() {
            let Some(slot) = self.backlog.front().copied() else { break };
            match may_run(&self.table[slot].work, context.channels) {
                Err(status) => self.fail(slot, status, context.transport),
                Ok(()) => match self.try_submit(slot, context) {
                    Submission::Done => {}
                    Submission::QueueFull => break,
                    Submission::NoMemory => self.starved.push_back(slot),
                },
            }
            self.backlog.pop_front();
            progress = Progress::Busy;
        }
        progress
    }

    /// Retries the commands that wait for memory. `may_run` returns the status for a command that may not run
    /// any more.
    pub(crate) fn retry_starved<T: Transport>(
        &mut self,
        context: &mut Context<'_, T>,
        may_run: impl Fn(&Work, &NamespaceChannels) -> Result<(), Status>,
    ) -> Progress {
        let mut progress = Progress::Idle;
        while let Some(slot) = self.starved.front().copied() {
            if self.table[slot].state == State::NeedsBuffer {
                if !self.try_request_data(slot, context) {
                    break;
                }
            } else if let Err(status) = may_run(&self.table[slot].work, context.channels) {
                self.fail(slot, status, context.transport);
            } else {
                match self.try_submit(slot, context) {
                    Submission::Done => {}
                    Submission::QueueFull => self.backlog.push_back(slot),
                    Submission::NoMemory => break,
                }
            }
            // Ending a command does not end those that wait before others.
            debug_assert_eq!(self.starved.front(), Some(&slot));
            self.starved.pop_front();
            progress = Progress::Busy;
        }
        progress
    }

    /// Continues a command whose device has completed a request. `may_run` is checked between the requests of
    /// one command, because its host can lose the right to write meanwhile.
    pub(crate) fn completed<T: Transport>(
        &mut self,
        completion: Completion,
        context: &mut Context<'_, T>,
        may_run: impl Fn(&Work, &NamespaceChannels) -> Result<(), Status>,
    ) {
        self.submitted -= 1;
        let slot = Self::slot_of(completion.tag);
        debug_assert_eq!(self.table[slot].state, State::Submitted);
        if let Some(abort) = &mut self.table[slot].abort
            && let Some(status) = abort.returned(completion.result)
        {
            self.fail(slot, status, context.transport);
            return;
        }
        if let Err(error) = completion.result
            && let Some(status) = self.outage(slot, error, context)
        {
            self.fail(slot, status, context.transport);
            return;
        }
        let result = completion.result;
        match &mut self.table[slot].work {
            Work::Interpret | Work::FusedFirst { .. } => unreachable!("this command has no block request"),
            Work::Block(..) | Work::FusedSecond { .. } if result == Err(IoError::NoMemory) => {
                self.try_later(slot, completion.payload);
            }
            Work::FusedSecond { first, block, .. } => {
                let (first, [compared, written]) = (*first, fused_statuses(block.operation, result));
                self.complete(first, &Reply::status(compared), context.transport);
                self.complete(slot, &Reply::status(written), context.transport);
            }
            Work::Block(block, _) => match (block.operation, result) {
                (Operation::Read, Ok(())) => self.complete_read(slot, completion.payload, context),
                (Operation::WriteZeroes { .. }, Ok(())) => self.zeroed(slot, context, may_run),
                (operation, result) => {
                    self.complete(slot, &Reply::status(status_of(operation, result)), context.transport);
                }
            },
            Work::Unmap { .. } if result == Err(IoError::NoMemory) => {
                let ranges = std::mem::take(&mut self.table[slot].payload);
                self.try_later(slot, ranges);
            }
            Work::Unmap { next, .. } => {
                *next += 1;
                match result {
                    Ok(()) => self.run(slot, context, may_run),
                    Err(_) => {
                        let reply = Reply::status(status_of(Operation::Unmap, result));
                        self.complete(slot, &reply, context.transport);
                    }
                }
            }
        }
    }

    /// Drops a request that a device has finished after the connection closed.
    pub(crate) fn discard(&mut self, completion: &Completion) {
        self.submitted -= 1;
        self.table.remove(Self::slot_of(completion.tag));
    }

    /// Status of a command whose device is gone or fenced, as long as its host should wait for the device to
    /// return.
    #[cold]
    fn outage<T: Transport>(&self, slot: usize, error: IoError, context: &Context<'_, T>) -> Option<Status> {
        let channel = self.table[slot].work.channel()?;
        if error == IoError::Fenced && context.channels.epoch(channel).is_some() {
            return Some(ASSOCIATION_FENCED);
        }
        context.channels.name(channel)?.note_failure(context.now, error)
    }

    /// Goes on with a Write Zeroes command after one of its requests.
    fn zeroed<T: Transport>(
        &mut self,
        slot: usize,
        context: &mut Context<'_, T>,
        may_run: impl Fn(&Work, &NamespaceChannels) -> Result<(), Status>,
    ) {
        let Work::Block(block, channel) = &mut self.table[slot].work else {
            unreachable!("it writes zeroes")
        };
        let Some(done) = next_zeroes(context.channels, *channel, block.lba, block.blocks) else {
            self.fail(slot, Status::INVALID_NAMESPACE.dnr(), context.transport);
            return;
        };
        block.lba.0 += done.0;
        block.blocks.0 -= done.0;
        if block.blocks.0 > 0 {
            self.run(slot, context, may_run);
        } else {
            self.complete(slot, &Reply::SUCCESS, context.transport);
        }
    }

    /// Queues a command for a retry, because its device had no memory for it.
    fn try_later(&mut self, slot: usize, payload: Payload) {
        let command = &mut self.table[slot];
        (command.payload, command.state) = (payload, State::Ready);
        self.backlog.push_back(slot);
    }

    /// Tag of a command's request.
    pub(crate) fn tag(&self, slot: usize) -> u64 {
        self.tag_base | slot as u64
    }

    /// Completes an aborted command though its data has not come; what comes of it later is dropped. False if
    /// the host owes the data of as many such commands as its queue has entries.
    #[must_use]
    pub(crate) fn end_without_data(&mut self, slot: usize, transport: &mut impl Transport) -> bool {
        let State::Failed { received, status } = self.table[slot].state else {
            unreachable!("its data is on the way")
        };
        if !self.table.try_drain(slot, received) {
            return false;
        }
        self.receiving -= 1;
        transport.send_completion(&self.entry(slot, &Reply::status(status)));
        true
    }

    /// Drops all commands but those that devices have.
    pub(crate) fn close(&mut self) {
        self.backlog.clear();
        self.starved.clear();
        self.throttle = None;
        for slot in 0..self.table.len() {
            if !matches!(self.table[slot].state, State::Free | State::Submitted) {
                self.table.remove(slot);
            }
        }
    }
}

/// Returns the blocks for the next request of a Write Zeroes command, which is split so that it cannot
/// monopolise the reactor or the disk. Requests end at multiples of the limit, so that they cover whole units
/// of allocation. `None` once the channel is closed.
fn next_zeroes(
    channels: &NamespaceChannels,
    channel: ChannelId,
    lba: Lba,
    left: BlockCount,
) -> Option<BlockCount> {
    let block_size = channels.name(channel)?.device().info().block_size();
    let limit = block_size.blocks_in(ZEROES_PER_REQUEST_BYTES).0;
    Some(BlockCount(left.0.min(limit - lba.0 % limit)))
}

/// Copy of a device's memory, in a buffer of the pool, or of the heap where the pool has none. Such buffers
/// are at most as many as the queue has entries.
fn own_copy(view: &Lent, pool: &BufferPool) -> Buffer {
    let mut buffer = pool.take_or_allocate(view.len());
    view.copy_to(0, &mut buffer);
    buffer
}
