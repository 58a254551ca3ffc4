//! One command of a host, with its memory. Data outside of the capsule passes through a transfer buffer, so
//! the target gets no key to the command's own memory.

use basalt_dma::{Buffer, Lent, Payload};
use basalt_nvme_wire::rdma::KeyedSgl;
use basalt_nvme_wire::{Cqe, Sgl, Sqe};
use basalt_nvmf_host::{Command, Data, Outcome, QueueError};

use super::transfers::Transfer;
use crate::RdmaError;
use crate::poll_group::{Mapping, PollGroup, Source, contiguous};
use crate::verbs::{Access, Sge};

/// Progress of a command. It ends with both its SEND's completion and its response, which come in either
/// order.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stage {
    Waiting,
    Posted,
    Sent,
    Answered(Cqe),
    Ended(Result<Cqe, QueueError>),
}

pub(super) struct Slot {
    tag: u64,
    pub(super) sqe: Sqe,
    pub(super) stage: Stage,
    memory: Memory,
    transfer: Option<Transfer>,
}

enum Memory {
    None,
    Out { source: Option<Source>, data: Lent },
    In(Buffer),
}

impl Slot {
    pub(super) fn new(id: u16, tag: u64, command: Command) -> Self {
        let memory = match command.data {
            Data::None | Data::ToController(Payload::None) => Memory::None,
            Data::Bytes(bytes) => Memory::Out { source: None, data: Buffer::copy_of(&bytes).into_lent() },
            Data::ToController(payload) => Memory::Out { source: None, data: contiguous(payload) },
            Data::ToHost(buffer) => Memory::In(buffer),
        };
        Self {
            tag,
            sqe: Sqe { command_id: id.into(), ..command.sqe },
            stage: Stage::Waiting,
            memory,
            transfer: None,
        }
    }

    /// Maps the memory and sets the data pointer. Returns the data of the capsule.
    pub(super) fn map(&mut self, group: &mut PollGroup, in_capsule_max: u32) -> Result<Sge, RdmaError> {
        let (len, access) = match &mut self.memory {
            Memory::Out { source, data } if (1..=in_capsule_max as usize).contains(&data.len()) => {
                let sge = source.insert(group.source(data.clone())?).mapping.sge;
                self.sqe.sgl = Sgl::InCapsule { offset: 0, length: sge.length }.emit();
                return Ok(sge);
            }
            Memory::Out { data, .. } => (data.len(), Access::Source),
            Memory::In(buffer) => (buffer.len(), Access::Sink),
            Memory::None => (0, Access::Local),
        };
        let mut keyed = KeyedSgl::default();
        if len > 0 {
            let transfer = self.transfer.insert(group.transfers.take(&group.domain, len, access)?);
            let (buffer, Mapping { sge, keys, .. }) = transfer.parts();
            match &self.memory {
                Memory::Out { data, .. } => data.copy_to(0, &mut buffer[..len]),
                // A target may write less. The rest must not be another volume's data.
                _ => buffer[..len].fill(0),
            }
            // The controller refuses a command that needs more.
            let length = u32::try_from(len).unwrap_or(u32::MAX).min(KeyedSgl::LENGTH_MAX);
            keyed = KeyedSgl { address: sge.addr, length, key: keys.remote, invalidate: false };
        }
        self.sqe.sgl = keyed.emit();
        Ok(Sge::default())
    }

    /// Ends the command, and takes a read's data. Its SEND has completed, or its queue pair is destroyed.
    pub(super) fn end(&mut self, result: Result<Cqe, QueueError>) {
        match (&mut self.memory, self.transfer.take()) {
            (Memory::Out { source, .. }, _) => *source = None,
            (Memory::In(buffer), Some(mut transfer)) if result.is_ok() => {
                let len = buffer.len();
                buffer.copy_from_slice(&transfer.parts().0[..len]);
            }
            _ => {}
        }
        self.stage = Stage::Ended(result);
    }

    /// Hands the memory of a command back that has ended.
    pub(super) fn into_outcome(self) -> Outcome {
        let Stage::Ended(result) = self.stage else { unreachable!("the device may still use the memory") };
        let payload = match self.memory {
            Memory::None => Payload::None,
            Memory::Out { data, .. } => data.try_into_buffer().map_or_else(Payload::Lent, Payload::Buffer),
            Memory::In(buffer) => Payload::Buffer(buffer),
        };
        Outcome { tag: self.tag, result, payload }
    }
}
