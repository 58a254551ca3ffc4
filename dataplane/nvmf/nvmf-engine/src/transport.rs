//! Messages that a transport carries for a queue pair.

use basalt_dma::{Buffer, Lent, Payload};
use basalt_nvme_wire::{Cqe, Sqe};

/// Transfer of a command's data from the host to the controller.
#[derive(Debug)]
pub struct DataRequest<'a> {
    /// Command, whose data pointer says where the host has the data.
    pub sqe: &'a Sqe,
    /// Tag of the transfer, to be told to [`QueuePair::data_received`](crate::QueuePair::data_received).
    pub tag: u16,
    /// Memory for the data, as long as the transfer. The buffer stays in place until the transfer has ended
    /// or the queue pair is closed.
    pub buffer: &'a mut Buffer,
}

/// Progress of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// Identifier of the command.
    pub command_id: u16,
    /// Bytes in all.
    pub length: u32,
    /// Bytes that have come.
    pub received: u32,
}

/// Write whose data lies in the transport's receive memory: to be lent or copied from there with
/// [`QueuePair::submit_lent`](crate::QueuePair::submit_lent) or
/// [`QueuePair::submit_copied`](crate::QueuePair::submit_copied).
#[derive(Debug, Clone, Copy)]
pub struct CapsuleWrite {
    pub(crate) slot: usize,
    /// Offset of the data: at first from the start of the capsule's data.
    pub at: usize,
    /// Bytes.
    pub len: usize,
}

impl CapsuleWrite {
    /// Counts the offset from `bytes` earlier.
    #[must_use]
    #[inline]
    pub fn behind(self, bytes: usize) -> Self {
        Self { at: self.at + bytes, ..self }
    }
}

/// Sending side of one connection: a queue pair calls it, and static dispatch makes that free.
///
/// No method blocks or fails. A transport queues what it cannot send at once, and has its queue pair closed
/// when the connection breaks.
///
/// | message | TCP | RDMA |
/// |---|---|---|
/// | [`request_data`](Self::request_data) | R2T; the host answers with data PDUs | RDMA READ with the key of the command's data pointer |
/// | [`send_data`](Self::send_data) | data PDU, with the success flag or a response PDU | RDMA WRITE, then SEND of the completion |
/// | [`send_completion`](Self::send_completion) | response PDU | SEND |
pub trait Transport {
    /// True if a device's own memory is copied before it is sent: a digest is to cover data that stands
    /// still, or the memory is not registered with the network card.
    fn copies_lent_data(&self) -> bool;

    /// True if every device may read a write's data from its capsule: each capsule is an aligned buffer of
    /// its own.
    fn lends_capsules(&self) -> bool {
        false
    }

    /// True if the host has ended the connection, though the transport may not have come to it yet.
    fn has_host_left(&mut self) -> bool;

    /// A view of all data of a block command in the host's own memory, if its device may read it there.
    fn lend_data(&mut self, _sqe: &Sqe) -> Option<Lent> {
        None
    }

    /// Moves a command's data from the host into a buffer.
    fn request_data(&mut self, request: DataRequest<'_>);

    /// Sends the data of a read and then its completion, which is a success. With `implied` the host does
    /// without that completion where the transport can say success in another way. Memory that the data holds
    /// of the pool is charged until [`QueuePair::data_sent`](crate::QueuePair::data_sent).
    fn send_data(&mut self, sqe: &Sqe, data: Payload, completion: &Cqe, implied: bool);

    /// Sends data that was made for the command, as log pages are, and then its completion.
    fn send_bytes(&mut self, sqe: &Sqe, data: &[u8], completion: &Cqe);

    /// Sends the completion of a command.
    fn send_completion(&mut self, completion: &Cqe);
}
