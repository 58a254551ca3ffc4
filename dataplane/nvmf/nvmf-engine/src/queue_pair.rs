//! One queue pair: commands in, completions out.

mod capsules;
mod fused;
mod limits;

use basalt_bdev::{Completion, OpenError, Operation};
use basalt_dma::{Buffer, BufferQuota, Lent, Payload};
use basalt_nvme_wire::opcode::Admin;
use basalt_nvme_wire::{Sqe, Status};
use basalt_nvmf_target::{Activity, BlockCommand, Nsid, Queue, Refusal, Reply, Step, aborted_with};
use basalt_nvmf_transport::CommandId;
use basalt_reactor::Progress;
use basalt_stream::Permit;

pub use self::capsules::NoBuffer;
use self::capsules::in_capsule;
use crate::aborts::Aborts;
use crate::command_table::{NoSlot, State, Work};
use crate::in_flight::{DataProgress, InFlight};
use crate::queue_channels::QueueChannels;
use crate::transport::{CapsuleWrite, Transfer, Transport};
use crate::{Context, NamespaceChannels};

/// Violation by a host that has sent more commands than its queue has entries. The transport ends the
/// connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueFull;

/// Reason why a queue pair has ended on its own. The transport then closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The controller or the queue has ended.
    Over,
    /// The host owes the data of too many commands that were aborted.
    DataOwed,
}

/// Queue pair of one connection: the admin queue or an I/O queue of a controller.
#[derive(Debug)]
pub struct QueuePair {
    queue: Queue,
    in_flight: InFlight,
    channels: QueueChannels,
    /// First half of a fused pair whose second half has not come.
    open_first: Option<usize>,
    aborts: Aborts,
    /// Connects that were refused, for the log.
    refusals: Vec<Refusal>,
}

impl QueuePair {
    /// Queue pair of a fresh connection. The tags of its requests name `connection`.
    #[must_use]
    pub fn new(queue: Queue, connection: usize, quota: BufferQuota) -> Self {
        let mut in_flight = InFlight::new(connection, quota, queue.entries(), queue.has_flow_control());
        in_flight.table.set_entries(queue.entries() as usize);
        Self {
            queue,
            in_flight,
            channels: QueueChannels::default(),
            open_first: None,
            aborts: Aborts::default(),
            refusals: Vec::new(),
        }
    }

    /// Connection that the tag of a request names.
    #[must_use]
    pub fn connection_of(tag: u64) -> usize {
        InFlight::connection_of(tag)
    }

    /// Protocol state of the queue.
    #[must_use]
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Protocol state of the queue, for what a transport learns before the first command.
    pub fn queue_mut(&mut self) -> &mut Queue {
        &mut self.queue
    }

    /// Accounts the connection as a replication link, once it serves a replica.
    #[inline]
    pub fn classify(&mut self, permit: &mut Permit) {
        if self.queue().serves_member() {
            permit.count_as_link(self.quota());
        }
    }

    /// Share of the reactor's memory.
    pub fn quota(&mut self) -> &mut BufferQuota {
        &mut self.in_flight.table.quota
    }

    /// Number of requests at devices.
    #[must_use]
    pub fn submitted(&self) -> usize {
        self.in_flight.submitted()
    }

    /// True while work is in progress that produces no transport event, so the queue pair must be polled.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.in_flight.has_waiting() || self.submitted() > 0
    }

    /// Bytes of the largest transfer from the host that is under way; `None` if there is no transfer.
    #[must_use]
    pub fn largest_transfer(&self) -> Option<u32> {
        self.in_flight.largest_transfer()
    }

    /// Takes a command from the host with its in-capsule data. Returns a write whose device can read the data
    /// straight from the receive memory.
    ///
    /// # Errors
    /// [`QueueFull`]; the command is not taken.
    pub fn command<T: Transport>(
        &mut self,
        sqe: &Sqe,
        capsule: &[u8],
        context: &mut Context<'_, T>,
    ) -> Result<Option<CapsuleWrite>, QueueFull> {
        self.command_in(sqe, capsule, None, context)
    }

    /// Takes a command as [`Self::command`] does. A copy of its data inherits the checksums that `memory`,
    /// where the capsule lies, remembers from a digest.
    ///
    /// # Errors
    /// [`QueueFull`]; the command is not taken.
    pub fn command_in<T: Transport>(
        &mut self,
        sqe: &Sqe,
        capsule: &[u8],
        memory: Option<&Buffer>,
        context: &mut Context<'_, T>,
    ) -> Result<Option<CapsuleWrite>, QueueFull> {
        let Some(slot) = self.accept(sqe, context.transport)? else { return Ok(None) };
        let write = self.interpret(slot, capsule, memory, context);
        if self.queue.is_admin() {
            self.complete_events(context.transport);
        }
        Ok(write)
    }

    /// Takes a command whose capsule was corrupted, and fails it without interpreting it.
    ///
    /// # Errors
    /// [`QueueFull`]; the command is not taken.
    pub fn damaged_command(&mut self, sqe: &Sqe, transport: &mut impl Transport) -> Result<(), QueueFull> {
        if let Some(slot) = self.accept(sqe, transport)? {
            self.in_flight.table.remove(slot);
            self.skip(sqe, self.queue.status_of_damage(), transport);
        }
        Ok(())
    }

    /// Allocates a slot for a command. `None` if its identifier is in use, in which case it is already
    /// completed.
    fn accept(&mut self, sqe: &Sqe, transport: &mut impl Transport) -> Result<Option<usize>, QueueFull> {
        let mut slot = self.in_flight.table.insert(sqe);
        if slot == Err(NoSlot::IdInUse) && self.free_forgotten_id(sqe) {
            slot = self.in_flight.table.insert(sqe);
        }
        if slot == Err(NoSlot::Full) {
            return Err(QueueFull);
        }
        self.in_flight.head.advance();
        if slot.is_err() {
            self.skip(sqe, Status::COMMAND_ID_CONFLICT, transport);
        }
        Ok(slot.ok())
    }

    /// Drops an event request whose identifier a fabrics command uses; true if there was one.
    ///
    /// SPDK's host forgets its event requests without telling the target (`nvme_ctrlr_destruct_async` in
    /// lib/nvme/nvme_ctrlr.c). Then it shuts the controller down under their identifiers.
    #[cold]
    fn free_forgotten_id(&mut self, sqe: &Sqe) -> bool {
        let id = sqe.command_id.get();
        let is_freed = sqe.opcode == Admin::Fabrics.code() && self.queue.cancel_event_request(CommandId(id));
        if is_freed && let Some(slot) = self.in_flight.table.find_awaiting_event(id) {
            self.in_flight.table.remove(slot);
        }
        is_freed
    }

    /// Completes a command without interpreting it. It consumes an entry of the submission queue, but no
    /// slot.
    fn skip(&mut self, sqe: &Sqe, status: Status, transport: &mut impl Transport) {
        self.queue.skip(sqe, status);
        self.end_broken_first(transport);
        transport.send_completion(&self.in_flight.entry_of(sqe, &Reply::status(status)));
    }

    fn interpret<T: Transport>(
        &mut self,
        slot: usize,
        capsule: &[u8],
        memory: Option<&Buffer>,
        context: &mut Context<'_, T>,
    ) -> Option<CapsuleWrite> {
        let sqe = self.in_flight.table[slot].sqe;
        let step = self.queue.command(context.now, &sqe);
        self.end_broken_first(context.transport);
        let in_capsule = match in_capsule(&sqe, capsule) {
            Ok(data) => data,
            // The queue has answered it.
            Err(_) if matches!(step, Step::Complete(_)) => None,
            Err(status) => {
                self.refuse(slot, &step, status, context.transport);
                return None;
            }
        };
        match step {
            Step::ReceiveData { length } => match in_capsule {
                Some((_, data)) => self.interpret_data(slot, data, context),
                None => self.in_flight.request_data(slot, length, Work::Interpret, context),
            },
            Step::Block(block) => return self.begin(slot, block, in_capsule, memory, context),
            Step::FuseFirst(block) => {
                self.open_first = Some(slot);
                let work = Work::FusedFirst { second: None };
                self.begin_half(slot, block.bytes, work, in_capsule.map(|(_, data)| data), context);
            }
            Step::FuseSecond(block) => {
                let channel = self.channels.get(&self.queue, block.slot, block.operation, context);
                let first = self.open_first.ok_or(Status::ABORTED_MISSING_FUSED);
                match channel.and_then(|channel| Ok((channel, first?))) {
                    Ok((channel, first)) => {
                        self.open_first = None;
                        self.in_flight.table[first].work = Work::FusedFirst { second: Some(slot) };
                        let work = Work::FusedSecond { first, block, channel };
                        self.begin_half(slot, block.bytes, work, in_capsule.map(|(_, data)| data), context);
                    }
                    Err(status) => self.refuse(slot, &step, status, context.transport),
                }
            }
            step => self.follow(slot, step, None, context),
        }
        None
    }

    /// Starts a block command.
    #[inline]
    fn begin<T: Transport>(
        &mut self,
        slot: usize,
        block: BlockCommand,
        in_capsule: Option<(usize, &[u8])>,
        memory: Option<&Buffer>,
        context: &mut Context<'_, T>,
    ) -> Option<CapsuleWrite> {
        let channel = match self.channels.get(&self.queue, block.slot, block.operation, context) {
            Ok(channel) => channel,
            Err(status) => {
                self.in_flight.complete(slot, &Reply::status(status), context.transport);
                return None;
            }
        };
        let work = Work::Block(block, channel);
        let from_host = block.operation != Operation::Read && block.bytes > 0;
        let data = in_capsule.filter(|_| from_host).map(|(_, data)| data);
        if let Some(cost) = self.over_limit(&block) {
            self.throttle_block(slot, cost, block, channel, data);
            return None;
        }
        if from_host && in_capsule.is_none() {
            self.in_flight.request_data(slot, block.bytes, work, context);
            return None;
        }
        let command = &mut self.in_flight.table[slot];
        (command.work, command.length, command.state) = (work, block.bytes, State::Ready);
        if let Some((at, data)) = in_capsule.filter(|_| from_host) {
            if data.len() != block.bytes as usize {
                let reply = Reply::status(Status::SGL_LENGTH_INVALID.dnr());
                self.in_flight.complete(slot, &reply, context.transport);
                return None;
            }
            let has_buffer = self.in_flight.table.capsule_charge > 0;
            if has_buffer || context.channels.lends(channel) || context.transport.lends_capsules() {
                // Memory devices take data in at once: they read it from where it was received.
                return Some(CapsuleWrite { slot, at, len: data.len() });
            }
            let buffer = self.in_flight.table.copy_capsule(slot, data, memory, context.pool);
            self.in_flight.table[slot].payload = Payload::Buffer(buffer);
        }
        self.in_flight.submit(slot, context);
        None
    }

    /// Runs a write with a view of its data.
    pub fn submit_lent<T: Transport>(
        &mut self,
        write: CapsuleWrite,
        data: Lent,
        context: &mut Context<'_, T>,
    ) {
        self.in_flight.table[write.slot].payload = Payload::Lent(data);
        self.in_flight.submit(write.slot, context);
    }

    /// Runs a write with a copy of its data.
    pub fn submit_copied<T: Transport>(
        &mut self,
        write: CapsuleWrite,
        data: &[u8],
        context: &mut Context<'_, T>,
    ) {
        let buffer = self.in_flight.table.copy_capsule(write.slot, data, None, context.pool);
        self.in_flight.table[write.slot].payload = Payload::Buffer(buffer);
        self.in_flight.submit(write.slot, context);
    }

    /// Has the queue interpret the data of a command.
    fn interpret_data<T: Transport>(&mut self, slot: usize, data: &[u8], context: &mut Context<'_, T>) {
        let sqe = self.in_flight.table[slot].sqe;
        let step = self.queue.command_with_data(context.now, &sqe, data);
        self.in_flight.head.agree(self.queue.entries(), self.queue.has_flow_control());
        self.follow(slot, step, Some(data), context);
    }

    /// Follows a step that needs no more data from the host.
    fn follow<T: Transport>(
        &mut self,
        slot: usize,
        step: Step,
        data: Option<&[u8]>,
        context: &mut Context<'_, T>,
    ) {
        match step {
            Step::Complete(reply) => self.in_flight.complete(slot, &reply, context.transport),
            Step::SendData { data, reply } => {
                self.in_flight.complete_with(slot, &data, &reply, context.transport);
            }
            Step::Pending => self.in_flight.table[slot].state = State::AwaitingEvent,
            Step::AbortPending { command } => {
                if let Some(held) = self.in_flight.table.find_awaiting_event(command.0) {
                    let reply = Reply::status(Status::ABORT_REQUESTED);
                    self.in_flight.complete(held, &reply, context.transport);
                }
                self.in_flight.complete(slot, &Reply::SUCCESS, context.transport);
            }
            Step::Unmap(ranges) => {
                match self.channels.get(&self.queue, ranges.slot, Operation::Unmap, context) {
                    Ok(channel) => {
                        let command = &mut self.in_flight.table[slot];
                        if let Some(data) = data {
                            command.payload = Payload::Buffer(Buffer::copy_of(data));
                        }
                        command.work = Work::Unmap { ranges, next: 0, channel };
                        match self.discard_over_limit() {
                            None => self.in_flight.submit(slot, context),
                            Some(cost) => self.throttle(slot, cost, State::Ready),
                        }
                    }
                    Err(status) => {
                        self.in_flight.complete(slot, &Reply::status(status), context.transport);
                        return;
                    }
                }
            }
            // The queue asks for data once, and for block commands before they are started.
            Step::ReceiveData { .. } | Step::Block(_) | Step::FuseFirst(_) | Step::FuseSecond(_) => {
                let reply = Reply::status(Status::INTERNAL_ERROR);
                self.in_flight.complete(slot, &reply, context.transport);
            }
        }
        if self.queue.is_connected() {
            self.note_connected(context);
        } else {
            self.refusals.extend(self.queue.take_refusal());
        }
    }

    /// Connects that were refused since the last call, for the log.
    pub fn take_refusals(&mut self) -> Vec<Refusal> {
        std::mem::take(&mut self.refusals)
    }

    /// Namespaces whose devices could not be opened since the last call, for the log.
    pub fn take_open_failures(&mut self) -> Vec<(Nsid, OpenError)> {
        self.channels.take_failures()
    }

    /// Applies the parameters that Connect negotiated.
    fn note_connected<T: Transport>(&mut self, context: &mut Context<'_, T>) {
        self.in_flight.table.set_entries(self.queue.entries() as usize);
        if self.channels.is_empty() {
            self.open_channels(context.now, context.channels);
        }
        self.complete_events(context.transport);
    }

    /// Transfer from the host with this tag, if it is under way.
    #[must_use]
    pub fn transfer(&self, tag: u16) -> Option<Transfer> {
        let command = self.in_flight.table.get(usize::from(tag))?;
        let (State::Receiving { received } | State::Failed { received, .. } | State::Draining { received }) =
            command.state
        else {
            return None;
        };
        Some(Transfer { command_id: command.id(), length: command.length, received })
    }

    /// Memory of a transfer that is under way.
    pub fn transfer_buffer(&mut self, tag: u16) -> &mut Buffer {
        let Payload::Buffer(buffer) = &mut self.in_flight.table[usize::from(tag)].payload else {
            unreachable!("data is received into a buffer")
        };
        buffer
    }

    /// Goes on with a command of whose data `received` bytes are there, all of them `intact` or not.
    pub fn data_received<T: Transport>(
        &mut self,
        tag: u16,
        received: u32,
        intact: bool,
        context: &mut Context<'_, T>,
    ) {
        let slot = usize::from(tag);
        let damage = (!intact).then(|| self.queue.status_of_damage());
        match self.in_flight.note_data(slot, received, damage) {
            DataProgress::Partial => {}
            DataProgress::Failed(status) => self.fail(slot, status, context.transport),
            DataProgress::Complete => match self.in_flight.table[slot].work {
                Work::Interpret => {
                    let payload = std::mem::take(&mut self.in_flight.table[slot].payload);
                    let Payload::Buffer(buffer) = payload else {
                        unreachable!("data is received into a buffer")
                    };
                    self.interpret_data(slot, &buffer, context);
                }
                Work::FusedFirst { .. } | Work::FusedSecond { .. } => self.half_ready(slot, context),
                Work::Block(..) | Work::Unmap { .. } => self.run(slot, context),
            },
        }
    }

    /// Gives a command that had to wait to its device, if it may still run.
    fn run<T: Transport>(&mut self, slot: usize, context: &mut Context<'_, T>) {
        let queue = &self.queue;
        self.in_flight.run(slot, context, |work, channels| may_run(queue, work, channels));
    }

    /// Returns memory of the pool to the quota: that much of the data that was sent is out.
    pub fn data_sent(&mut self, pool_bytes: usize) {
        self.in_flight.table.quota.release(pool_bytes);
    }

    /// Retries the commands that wait for a device.
    pub fn retry_devices<T: Transport>(&mut self, context: &mut Context<'_, T>) -> Progress {
        let queue = &self.queue;
        self.in_flight.retry_backlog(context, |work, channels| may_run(queue, work, channels))
    }

    /// Retries the commands that wait for the limits or for memory.
    pub fn retry_memory<T: Transport>(&mut self, context: &mut Context<'_, T>) -> Progress {
        let released = self.release_throttled(context);
        let queue = &self.queue;
        self.in_flight.retry_starved(context, |work, channels| may_run(queue, work, channels)).or(released)
    }

    /// Goes on with a command whose device has finished a request.
    pub fn completed<T: Transport>(&mut self, completion: Completion, context: &mut Context<'_, T>) {
        let queue = &self.queue;
        self.in_flight.completed(completion, context, |work, channels| may_run(queue, work, channels));
        self.aborts.settle(&self.in_flight.table, context.channels);
    }

    /// Fails a command with `status` before it starts, although the queue has accepted it with `step`.
    fn refuse(&mut self, slot: usize, step: &Step, status: Status, transport: &mut impl Transport) {
        match step {
            Step::FuseFirst(_) => self.queue.fail_first(status),
            Step::FuseSecond(_) => {
                if let Some(first) = self.open_first.take() {
                    self.in_flight.abandon(first, aborted_with(status), transport);
                }
            }
            _ => {}
        }
        self.in_flight.complete(slot, &Reply::status(status), transport);
    }

    /// Completes a command with `status`, and the other half with it if it is one of a pair. None of its data
    /// is on the way.
    fn fail(&mut self, slot: usize, status: Status, transport: &mut impl Transport) {
        if let Work::FusedFirst { second: None } = self.in_flight.table[slot].work {
            self.open_first = None;
            self.queue.fail_first(status);
        }
        self.in_flight.fail(slot, status, transport);
    }

    /// Completes commands whose events have happened.
    pub fn complete_events(&mut self, transport: &mut impl Transport) {
        while let Some((command, reply)) = self.queue.next_event() {
            if let Some(slot) = self.in_flight.table.find_awaiting_event(command.0) {
                self.in_flight.complete(slot, &reply, transport);
            }
        }
    }

    /// Checks the timeouts: the host's keep alive, and data that does not arrive.
    ///
    /// # Errors
    /// [`Ended`].
    pub fn tick<T: Transport>(&mut self, context: &mut Context<'_, T>) -> Result<(), Ended> {
        while let Some(slot) = self.in_flight.table.find_overdue(context.now) {
            if !self.in_flight.end_without_data(slot, context.transport) {
                return Err(Ended::DataOwed);
            }
        }
        let activity = self.queue.tick(context.now);
        self.apply(activity, context)
    }

    /// Applies changes of the configuration. Call it when [`basalt_nvmf_target::Target::version`] has grown.
    ///
    /// # Errors
    /// [`Ended`].
    pub fn refresh<T: Transport>(&mut self, context: &mut Context<'_, T>) -> Result<(), Ended> {
        let activity = self.queue.refresh();
        self.apply(activity, context)
    }

    fn apply<T: Transport>(&mut self, activity: Activity, context: &mut Context<'_, T>) -> Result<(), Ended> {
        self.refusals.extend(self.queue.take_refusal());
        match activity {
            Activity::Unchanged => {}
            Activity::Namespaces => self.open_channels(context.now, context.channels),
            Activity::Connected => self.note_connected(context),
            Activity::Over => return Err(Ended::Over),
        }
        self.fail_throttled(context);
        self.complete_events(context.transport);
        Ok(())
    }

    /// Executes abort requests. False if one is a liveness check and the host has disconnected; the transport
    /// then closes the connection.
    #[must_use]
    pub fn handle_abort_requests<T: Transport>(&mut self, context: &mut Context<'_, T>) -> bool {
        let mut has_host = true;
        for request in self.queue.take_abort_requests() {
            if !request.asks_for_host() {
                self.aborts.execute(request, &mut self.in_flight, context);
            } else if context.transport.has_host_left() {
                self.queue.host_has_left(&request);
                has_host = false;
            }
        }
        self.aborts.settle(&self.in_flight.table, context.channels);
        has_host
    }

    /// Drops everything except the requests at devices. Call it once, when the connection is closed and
    /// nothing writes into the buffers of transfers any more.
    pub fn close(&mut self, channels: &mut NamespaceChannels) {
        self.channels.release(channels);
        self.in_flight.close();
    }

    /// Drops a request that a device has finished after [`Self::close`].
    pub fn discard(&mut self, completion: Completion) {
        self.in_flight.discard(&completion);
    }
}

/// Decides if a command may still run whose data has come, or that had to wait.
///
/// # Errors
/// The status that it ends with.
fn may_run(queue: &Queue, work: &Work, channels: &NamespaceChannels) -> Result<(), Status> {
    let (operation, channel) = match work {
        Work::Block(block, channel) | Work::FusedSecond { block, channel, .. } => (block.operation, channel),
        Work::Unmap { channel, .. } => (Operation::Unmap, channel),
        Work::Interpret | Work::FusedFirst { .. } => return Ok(()),
    };
    // The device says so if the namespace is gone.
    channels.name(*channel).map_or(Ok(()), |namespace| queue.may_run(namespace, operation))
}
