//! Block requests, and their translation to NVMe commands and back.

use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::{ReadWrite, Status, dsm};
use basalt_nvmf_host::{Command, Data, IoCommand};
use rustix::io::Errno;

use crate::kernel::{Geometry, TRANSFER_BYTES_MAX};

/// Namespace of every volume (docs/reference/volume-identity.md).
pub(super) const NSID: u32 = 1;
/// Most bytes of one command without data: Write Zeroes takes 65,536 blocks, of 512 bytes at least.
const RANGE_BYTES_MAX: u64 = 32 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Read,
    Write { fua: bool },
    Flush,
    Discard,
    WriteZeroes { deallocate: bool, fua: bool },
}

impl Operation {
    pub(super) fn changes_data(self) -> bool {
        !matches!(self, Self::Read | Self::Flush)
    }

    pub(super) fn moves_data(self) -> bool {
        matches!(self, Self::Read | Self::Write { .. })
    }
}

/// Request of the kernel. A long range takes several commands, and shrinks with each.
#[derive(Debug)]
pub(super) struct Request {
    /// Frontend's tag of the request.
    pub(super) tag: u64,
    pub(super) operation: Operation,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    /// One of the frontend's buffers, with the data at its start.
    pub(super) buffer: Buffer,
}

/// Meaning of a completion for its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposition {
    Done(Result<(), Errno>),
    /// The rest of the range needs another command.
    Continue,
}

impl Request {
    /// True for whole blocks within the volume that the buffer can hold.
    pub(super) fn fits(&self, geometry: Geometry) -> bool {
        self.operation == Operation::Flush
            || (self.bytes > 0
                && (self.offset | self.bytes).is_multiple_of(1 << geometry.block_shift)
                && self.offset.checked_add(self.bytes).is_some_and(|end| end <= geometry.bytes)
                && (!self.operation.moves_data() || self.bytes <= TRANSFER_BYTES_MAX.into()))
    }

    /// Returns the next command. It takes the buffer along until [`Request::take_back`].
    pub(super) fn command(&mut self, block_shift: u8) -> Command {
        let bytes = self.command_bytes();
        let blocks = ReadWrite::new(self.offset >> block_shift, bytes >> block_shift);
        let mut data = || {
            self.buffer.set_len(bytes as usize);
            std::mem::take(&mut self.buffer)
        };
        match self.operation {
            Operation::Read => IoCommand::Read(blocks).with(NSID, Data::ToHost(data())),
            Operation::Write { fua } => {
                IoCommand::Write(ReadWrite { fua, ..blocks }).with(NSID, Data::ToController(data().into()))
            }
            Operation::Flush => IoCommand::Flush.with(NSID, Data::None),
            Operation::Discard => {
                Command::deallocate(NSID, &[dsm::Range::new(blocks.first_block, blocks.block_count)])
            }
            Operation::WriteZeroes { deallocate, fua } => {
                IoCommand::WriteZeroes(ReadWrite { deallocate, fua, ..blocks }).with(NSID, Data::None)
            }
        }
    }

    /// Takes back the buffer of a completed command.
    pub(super) fn take_back(&mut self, payload: Payload) {
        match payload {
            _ if !self.operation.moves_data() => {}
            Payload::Buffer(buffer) => self.buffer = buffer,
            // The target answered before all data was sent, so the connection still reads the memory.
            shared => {
                self.buffer = Buffer::zeroed(TRANSFER_BYTES_MAX as usize);
                self.buffer.set_len(shared.len());
                shared.copy_to(0, &mut self.buffer);
            }
        }
    }

    /// Applies the status of the last command.
    pub(super) fn complete(&mut self, status: Status) -> Disposition {
        let done = u64::from(self.command_bytes());
        match status.bare() {
            Status::SUCCESS if done < self.bytes => {
                self.offset += done;
                self.bytes -= done;
                Disposition::Continue
            }
            Status::SUCCESS => Disposition::Done(Ok(())),
            Status::CAPACITY_EXCEEDED => Disposition::Done(Err(Errno::NOSPC)),
            // Never EINVAL or ENOSYS: `lo_req_flush` and `fuse_fsync` give them other meanings.
            _ => Disposition::Done(Err(Errno::IO)),
        }
    }

    /// Returns the length of the next command. Ranges are split at multiples of their limit, so that no split
    /// divides an extent of the pool.
    #[expect(clippy::cast_possible_truncation, reason = "at most RANGE_BYTES_MAX")]
    fn command_bytes(&self) -> u32 {
        let skipped = if self.operation.moves_data() { 0 } else { self.offset % RANGE_BYTES_MAX };
        self.bytes.min(RANGE_BYTES_MAX - skipped) as u32
    }
}
