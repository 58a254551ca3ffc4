//! Admin commands that only PCI controllers have (Base 5.4 to 5.8).

use basalt_nvme_wire::fabrics::CONTROLLER_ANY;
use basalt_nvme_wire::opcode::Admin;
use basalt_nvme_wire::pcie::QueueCommand;
use basalt_nvme_wire::{Sqe, Status};
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U16, U32};

use super::pages::pointers;
use super::queue::SubmissionQueue;
use super::rings::{CompletionQueue, Ring};
use super::{Controller, ENTRIES_MAX};
use crate::QUEUES;
use crate::bus::Bus;

pub(crate) const DOORBELL_BUFFER_CONFIG: u8 = 0x7c;
const INTERRUPT_COALESCING: u8 = 0x08;
const INTERRUPT_VECTOR: u8 = 0x09;
const CONTIGUOUS: u16 = 1 << 0;
const INTERRUPTS: u16 = 1 << 1;
const INVALID_COMPLETION_QUEUE: Status = Status::new(1, 0x00);
const INVALID_QUEUE_SIZE: Status = Status::new(1, 0x02);
const INVALID_VECTOR: Status = Status::new(1, 0x08);
const INVALID_DELETION: Status = Status::new(1, 0x0c);

impl Controller {
    /// Executes the next admin command, or gives it to the engine. False if it has to stay in its ring.
    pub(super) fn admin_command(&mut self, mut sqe: Sqe, bus: &mut Bus) -> bool {
        let [low, high] = halves(sqe.cdw10);
        if sqe.opcode == Admin::Abort.code()
            && let Some(queue) = find(&self.queues, low)
        {
            sqe.cdw10.set(u32::from(queue.slot_of(high)) << 16 | u32::from(low));
        }
        let result =
            match (QueueCommand::from_code(sqe.opcode), Admin::from_code(sqe.opcode), low.to_le_bytes()[0]) {
                (Some(command), ..) => Some(self.queue_command(command, &sqe, bus).map(|()| 0)),
                _ if sqe.opcode == DOORBELL_BUFFER_CONFIG => Some(self.shadow_doorbells(&sqe, bus)),
                // Coalescing is advice. A batch has one interrupt in any case.
                (_, Some(Admin::GetFeatures), INTERRUPT_VECTOR) => Some(Ok(halves(sqe.cdw11)[0].into())),
                (
                    _,
                    Some(Admin::SetFeatures | Admin::GetFeatures),
                    INTERRUPT_COALESCING | INTERRUPT_VECTOR,
                ) => Some(Ok(0)),
                _ => None,
            };
        let admin = self.queues[0].as_mut().expect("the command came from there");
        let Some(result) = result else { return admin.start(&sqe, &mut self.subsystem, bus) };
        admin.ring.advance();
        if self.deletion.is_none() {
            admin.complete(sqe.command_id.get(), result);
        }
        true
    }

    fn queue_command(&mut self, command: QueueCommand, sqe: &Sqe, bus: &Bus) -> Result<(), Status> {
        let ([id, last], [flags, other], [address, _]) =
            (halves(sqe.cdw10), halves(sqe.cdw11), pointers(sqe));
        let entries = match last {
            _ if flags & CONTIGUOUS == 0 => Err(Status::INVALID_FIELD),
            1..ENTRIES_MAX => Ok(last + 1),
            _ => Err(INVALID_QUEUE_SIZE),
        };
        let index = usize::from(id);
        match (command, find(&self.queues, id), find(&self.completion_queues, id)) {
            _ if !(1..QUEUES).contains(&id) => Err(Status::INVALID_QUEUE_ID),
            (QueueCommand::CreateCompletion, _, None) => match (flags & INTERRUPTS != 0).then_some(other) {
                Some(QUEUES..) => Err(INVALID_VECTOR),
                vector => self.create_completion(id, address, entries?, vector, bus),
            },
            (QueueCommand::CreateSubmission, None, _) => {
                find(&self.completion_queues, other)
                    .filter(|_| other != 0)
                    .ok_or(INVALID_COMPLETION_QUEUE)?;
                self.create_submission(id, address, entries?, other, bus)
            }
            (QueueCommand::DeleteSubmission, Some(_), _) => {
                // Its outstanding commands count as aborted when the deletion completes.
                self.queues[index].iter_mut().for_each(|queue| queue.close(&mut self.subsystem));
                for queue in self.completion_queues.iter_mut().flatten() {
                    queue.pending.retain(|cqe| cqe.sq_id != id);
                }
                self.deletion = Some((index, sqe.command_id.get()));
                Ok(())
            }
            (QueueCommand::DeleteCompletion, _, Some(_)) => {
                if self.queues.iter().flatten().any(|queue| queue.completes_to == Some(index)) {
                    return Err(INVALID_DELETION);
                }
                self.completion_queues[index] = None;
                Ok(())
            }
            _ => Err(Status::INVALID_QUEUE_ID),
        }
    }

    pub(super) fn create_completion(
        &mut self,
        id: u16,
        address: u64,
        entries: u16,
        vector: Option<u16>,
        bus: &Bus,
    ) -> Result<(), Status> {
        let ring = Ring::new(address, entries, 2 * usize::from(id) + 1, bus)?;
        insert(&mut self.completion_queues, id, CompletionQueue::new(ring, vector));
        Ok(())
    }

    pub(super) fn create_submission(
        &mut self,
        id: u16,
        address: u64,
        entries: u16,
        completes_to: u16,
        bus: &Bus,
    ) -> Result<(), Status> {
        let ring = Ring::new(address, entries, 2 * usize::from(id), bus)?;
        let controller = find(&self.queues, 0).and_then(|admin| admin.pair.queue().controller_id());
        let (connect, data) = self.subsystem.connect(id, controller.map_or(CONTROLLER_ANY, |id| id.0));
        let mut queue = SubmissionQueue::new(id, ring, completes_to.into(), &self.subsystem);
        queue.fabrics(connect, data.as_bytes(), &mut self.subsystem, bus);
        // The engine refuses more queues than the guest has asked for.
        if !queue.pair.queue().is_connected() {
            return Err(Status::INVALID_QUEUE_ID);
        }
        insert(&mut self.queues, id, queue);
        Ok(())
    }

    fn shadow_doorbells(&mut self, sqe: &Sqe, bus: &mut Bus) -> Result<u32, Status> {
        self.queues.iter_mut().flatten().for_each(|queue| queue.is_armed = true);
        let submission = self.queues.iter().flatten().map(|queue| queue.ring.doorbell);
        let completion = self.completion_queues.iter().flatten().map(|queue| queue.ring.doorbell);
        bus.doorbells
            .shadow(pointers(sqe), submission.chain(completion), &bus.memory)
            .ok_or(Status::INVALID_FIELD)?;
        Ok(0)
    }
}

/// Low and high half of a dword.
pub(super) fn halves(dword: U32) -> [u16; 2] {
    let halves: [U16; 2] = zerocopy::transmute!(dword);
    halves.map(U16::get)
}

fn find<T>(queues: &[Option<T>], id: u16) -> Option<&T> {
    queues.get(usize::from(id))?.as_ref()
}

fn insert<T>(queues: &mut Vec<Option<T>>, id: u16, queue: T) {
    queues.resize_with(queues.len().max(usize::from(id) + 1), || None);
    queues[usize::from(id)] = Some(queue);
}
