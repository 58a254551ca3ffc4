//! One command of a host, with its memory.
//!
//! The target gets a key of its own for each command: for these bytes, in one direction, until the command
//! ends. Linux's host also has a region for each command, and completes it only once the key is invalid
//! (`nvme_rdma_process_nvme_rsp` in drivers/nvme/host/rdma.c).
//!
//! Linux registers by a work request, which user space cannot (`ibv_wr_opcode` in libibverbs/verbs.h). Memory
//! windows would save the two system calls, but siw, cxgb4 and bnxt_re have none (no `alloc_mw` in their
//! providers of rdma-core).

use basalt_dma::{Buffer, Lent, Payload};
use basalt_nvme_wire::rdma::KeyedSgl;
use basalt_nvme_wire::{Cqe, Sgl, Sqe};
use basalt_nvmf_host::{Command, Data, Outcome, QueueError};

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
}

enum Memory {
    None,
    Out { source: Option<Source>, data: Lent },
    In { mapping: Option<Mapping>, buffer: Buffer },
}

impl Slot {
    pub(super) fn new(id: u16, tag: u64, command: Command) -> Self {
        let memory = match command.data {
            Data::None | Data::ToController(Payload::None) => Memory::None,
            Data::Bytes(bytes) => Memory::Out { source: None, data: Buffer::copy_of(&bytes).into_lent() },
            Data::ToController(payload) => Memory::Out { source: None, data: contiguous(payload) },
            Data::ToHost(buffer) => Memory::In { mapping: None, buffer },
        };
        Self { tag, sqe: Sqe { command_id: id.into(), ..command.sqe }, stage: Stage::Waiting, memory }
    }

    /// Maps the memory and sets the data pointer. Returns the data of the capsule.
    pub(super) fn map(&mut self, group: &mut PollGroup, in_capsule_max: u32) -> Result<Sge, RdmaError> {
        let mapping = match &mut self.memory {
            Memory::Out { data, .. } if data.is_empty() => None,
            Memory::Out { source, data } if data.len() <= in_capsule_max as usize => {
                let sge = source.insert(group.source(data.clone())?).mapping.sge;
                self.sqe.sgl = Sgl::InCapsule { offset: 0, length: sge.length }.emit();
                return Ok(sge);
            }
            Memory::Out { source, data } => Some(&source.insert(group.expose(data.clone())?).mapping),
            Memory::In { mapping, buffer } if !buffer.is_empty() => {
                // SAFETY: the mapping is dropped before the buffer.
                Some(&*mapping.insert(unsafe { Mapping::register(&group.domain, buffer, Access::Sink) }?))
            }
            _ => None,
        };
        let keyed = mapping.map_or_else(KeyedSgl::default, |Mapping { sge, keys, .. }| KeyedSgl {
            address: sge.addr,
            // The controller refuses a command that needs more.
            length: sge.length.min(KeyedSgl::LENGTH_MAX),
            key: keys.remote,
            invalidate: false,
        });
        self.sqe.sgl = keyed.emit();
        Ok(Sge::default())
    }

    /// Ends the command, and closes its memory to the target. Its SEND has completed, or its queue pair is
    /// destroyed.
    pub(super) fn end(&mut self, result: Result<Cqe, QueueError>) {
        self.stage = Stage::Ended(result);
        match &mut self.memory {
            Memory::None => {}
            Memory::Out { source, .. } => *source = None,
            Memory::In { mapping, .. } => *mapping = None,
        }
    }

    /// Hands the memory of a command back that has ended.
    pub(super) fn into_outcome(self) -> Outcome {
        let Stage::Ended(result) = self.stage else { unreachable!("the device may still use the memory") };
        let payload = match self.memory {
            Memory::None => Payload::None,
            Memory::Out { data, .. } => data.try_into_buffer().map_or_else(Payload::Lent, Payload::Buffer),
            Memory::In { buffer, .. } => Payload::Buffer(buffer),
        };
        Outcome { tag: self.tag, result, payload }
    }
}
