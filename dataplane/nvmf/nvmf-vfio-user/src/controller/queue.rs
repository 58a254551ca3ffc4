//! A submission queue as a queue pair of the engine, with guest memory as its transport.

use std::collections::VecDeque;
use std::ops::Range;

use basalt_dma::{Lent, Payload, Segment};
use basalt_nvme_wire::opcode::Admin;
use basalt_nvme_wire::{Cqe, Sgl, Sqe, Status, fabrics};
use basalt_nvmf_engine::{Context, DataRequest, QueuePair, Transport};

use super::ENTRIES_MAX;
use super::pages::{OUTSIDE, Pages};
use super::rings::SubmissionRing;
use super::subsystem::{Subsystem, adapt_identify, adapt_log};
use crate::bus::Bus;
use crate::memory::Memory;

/// Identifier at the engine that no command of the guest has.
const NO_SLOT: u16 = u16::MAX;

/// Command of the guest. The engine knows it by the index of its slot.
#[derive(Default)]
struct Slot {
    /// The guest's identifier; `None` while the slot is free.
    id: Option<u16>,
    pages: Pages,
}

#[derive(Default)]
struct Commands {
    slots: Vec<Slot>,
    free: Vec<u16>,
    /// Transfers that the engine has yet to hear of: tag, bytes, and whether they are intact.
    received: VecDeque<(u16, u32, bool)>,
    /// Completions of this turn, with the guest's identifiers.
    done: Vec<Cqe>,
}

pub(super) struct SubmissionQueue {
    pub(super) id: u16,
    pub(super) ring: SubmissionRing,
    /// Completion queue; `None` once closed. A closed queue stays until the device has returned its requests.
    pub(super) completes_to: Option<usize>,
    pub(super) pair: QueuePair,
    /// True if the guest was asked to write the doorbell's register.
    pub(super) is_armed: bool,
    commands: Commands,
}

impl SubmissionQueue {
    pub(super) fn new(id: u16, ring: SubmissionRing, completes_to: usize, subsystem: &Subsystem) -> Self {
        Self {
            id,
            ring,
            completes_to: Some(completes_to),
            pair: subsystem.queue_pair(id),
            is_armed: false,
            commands: Commands::default(),
        }
    }

    /// Runs a fabrics command of our own. The guest sees no completion.
    pub(super) fn fabrics(
        &mut self,
        command: fabrics::Command,
        data: &[u8],
        subsystem: &mut Subsystem,
        bus: &Bus,
    ) {
        let length = u32::try_from(data.len()).expect("the data is short");
        let sqe = Sqe { sgl: Sgl::InCapsule { offset: 0, length }.emit(), ..command.emit(NO_SLOT) };
        self.engine(subsystem, bus, |pair, context| pair.command(&sqe, data, context))
            .expect("the queue is empty");
    }

    #[inline]
    pub(super) fn outstanding(&self) -> usize {
        self.commands.slots.len() - self.commands.free.len()
    }

    /// Starts the next command of the ring. False if it has to stay there for now.
    #[inline]
    pub(super) fn start(&mut self, sqe: &Sqe, subsystem: &mut Subsystem, bus: &Bus) -> bool {
        let Commands { slots, free, .. } = &mut self.commands;
        if free.is_empty()
            && let Ok(index @ ..ENTRIES_MAX) = u16::try_from(slots.len())
        {
            free.push(index);
            slots.push(Slot::default());
        }
        let Some(&index) = free.last() else { return false };
        let slot = &mut slots[usize::from(index)];
        let pointer = subsystem.data_pointer(self.id == 0, sqe);
        match pointer.and_then(|sgl| slot.pages.walk(sqe, sgl.length() as usize, &bus.memory).map(|()| sgl)) {
            Ok(sgl) => {
                free.pop();
                slot.id = Some(sqe.command_id.get());
                let Sqe { flags, command_id, .. } = Sqe::new(sqe.opcode, index);
                let sqe = Sqe { flags, command_id, sgl: sgl.emit(), ..*sqe };
                self.engine(subsystem, bus, |pair, context| pair.command(&sqe, &[], context))
                    .expect("a slot was free");
            }
            Err(OUTSIDE) if subsystem.handle.now() < bus.remap_until => return false,
            Err(status) => self.complete(sqe.command_id.get(), Err(status)),
        }
        self.ring.advance();
        true
    }

    /// Completes a command that the engine has not seen.
    pub(super) fn complete(&mut self, id: u16, result: Result<u32, Status>) {
        let status = result.err().map_or(Status::SUCCESS, Status::dnr);
        self.commands.done.push(Cqe { dw0: result.unwrap_or(0).into(), ..Cqe::new(id, 0, status) });
    }

    /// Moves the completions of this turn to `sink`.
    #[inline]
    pub(super) fn take_done(&mut self, sink: &mut VecDeque<Cqe>) {
        let (sq_id, sq_head) = (self.id.into(), self.ring.own.into());
        for cqe in &self.commands.done {
            sink.push_back(Cqe { sq_id, sq_head, ..*cqe });
        }
        self.commands.done.clear();
    }

    /// The engine's identifier for one of the guest.
    pub(super) fn slot_of(&self, id: u16) -> u16 {
        (0..)
            .zip(&self.commands.slots)
            .find(|(_, slot)| slot.id == Some(id))
            .map_or(NO_SLOT, |(index, _)| index)
    }

    /// True if an outstanding command has data in a range of guest memory.
    pub(super) fn uses(&self, range: &Range<u64>) -> bool {
        self.commands.slots.iter().any(|slot| slot.id.is_some() && slot.pages.overlaps(range))
    }

    /// Abandons all commands. Guest memory is written no more.
    pub(super) fn close(&mut self, subsystem: &mut Subsystem) {
        if self.completes_to.take().is_some() {
            self.pair.close(&mut subsystem.channels);
        }
    }

    /// Calls the engine, and tells it of the transfers that it has asked for meanwhile: they take no time.
    #[inline]
    pub(super) fn engine<R>(
        &mut self,
        subsystem: &mut Subsystem,
        bus: &Bus,
        call: impl FnOnce(&mut QueuePair, &mut Context<'_, Dma<'_>>) -> R,
    ) -> R {
        let Subsystem { handle, channels, in_place, .. } = subsystem;
        let transport =
            &mut Dma { commands: &mut self.commands, memory: &bus.memory, in_place: *in_place, sent: 0 };
        let mut context = Context { now: handle.now(), pool: handle.buffers(), channels, transport };
        let result = call(&mut self.pair, &mut context);
        while let Some((tag, bytes, intact)) = context.transport.commands.received.pop_front() {
            self.pair.data_received(tag, bytes, intact, &mut context);
        }
        if transport.sent > 0 {
            self.pair.data_sent(transport.sent);
        }
        result
    }
}

/// The engine's view of the guest during one call.
pub(super) struct Dma<'a> {
    commands: &'a mut Commands,
    memory: &'a Memory,
    in_place: Option<usize>,
    /// Bytes of the pool that reads have brought and that are still charged.
    sent: usize,
}

impl Dma<'_> {
    #[inline]
    fn pages(&self, sqe: &Sqe) -> &Pages {
        &self.commands.slots[usize::from(sqe.command_id.get())].pages
    }

    #[inline]
    fn deliver<'a>(&mut self, sqe: &Sqe, data: impl IntoIterator<Item = Segment<'a>>, completion: &Cqe) {
        match self.pages(sqe).write(data, self.memory) {
            Some(()) => self.send_completion(completion),
            None => self.send_completion(&Cqe::new(sqe.command_id.get(), 0, OUTSIDE)),
        }
    }
}

impl Transport for Dma<'_> {
    fn copies_lent_data(&self) -> bool {
        false
    }

    fn has_host_left(&mut self) -> bool {
        false
    }

    #[inline]
    fn lend_data(&mut self, sqe: &Sqe) -> Option<Lent> {
        self.pages(sqe).lend(self.in_place?, self.memory)
    }

    #[inline]
    fn request_data(&mut self, request: DataRequest<'_>) {
        let intact = self.pages(request.sqe).read(request.buffer, self.memory).is_some();
        self.commands.received.push_back((request.tag, request.sqe.sgl.length.get(), intact));
    }

    #[inline]
    fn send_data(&mut self, sqe: &Sqe, data: Payload, completion: &Cqe, _: bool) {
        self.sent += data.pool_bytes();
        self.deliver(sqe, data.segments(), completion);
    }

    fn send_bytes(&mut self, sqe: &Sqe, data: &[u8], completion: &Cqe) {
        let mut page = data.to_vec();
        if sqe.opcode == Admin::Identify.code() {
            adapt_identify(sqe, &mut page).expect("the engine has made the page");
        } else if sqe.opcode == Admin::GetLogPage.code() {
            adapt_log(sqe, &mut page);
        }
        self.deliver(sqe, [Segment::new(&page)], completion);
    }

    #[inline]
    fn send_completion(&mut self, completion: &Cqe) {
        let index = completion.command_id.get();
        if let Some(id) = self.commands.slots.get_mut(usize::from(index)).and_then(|slot| slot.id.take()) {
            self.commands.free.push(index);
            self.commands.done.push(Cqe { command_id: id.into(), ..*completion });
        }
    }
}
