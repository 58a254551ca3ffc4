//! Sending side of a target's connection: answers of a queue pair as PDUs.

use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::digest::crc32c;
use basalt_nvme_wire::pdu::{DataTransfer, Digests, FLAG_LAST, FLAG_SUCCESS, Frame, Kind, ReadyToTransfer};
use basalt_nvme_wire::{Cqe, Sqe};
use basalt_nvmf_engine::{DataRequest, Transport};
use basalt_reactor::{Progress, SocketError};
use basalt_stream::{SendQueue, Wire};
use zerocopy::IntoBytes;

use crate::pdu_writer::push_header;

/// Chunks of output beyond which no more commands are taken: a host that does not read gets no more service.
const CONGESTED_CHUNKS: usize = 1024;
/// Limit for bytes that were made for output, as completions and log pages are; at most one answer goes
/// beyond. Data of reads is bounded by the connection's quota.
const CONGESTED_BYTES: usize = 64 << 10;

/// Queued output of a connection, and how the host wants it.
#[derive(Debug)]
pub(crate) struct Sender<W> {
    pub(crate) wire: W,
    pub(crate) writer: SendQueue,
    pub(crate) digests: Digests,
    /// Alignment of data that the host wants (HPDA).
    pub(crate) data_alignment: usize,
}

impl<W: Wire> Sender<W> {
    pub(crate) fn new(wire: W) -> Self {
        Self { wire, writer: SendQueue::default(), digests: Digests::default(), data_alignment: 4 }
    }

    /// Sends what the wire takes.
    pub(crate) fn flush(&mut self) -> Result<Progress, SocketError> {
        self.writer.flush(&self.wire)
    }

    /// True while bytes wait here or in the wire.
    #[inline]
    pub(crate) fn has_output(&self) -> bool {
        !self.writer.is_empty() || self.wire.has_output()
    }

    /// True while so much output waits that no more commands are taken.
    pub(crate) fn is_congested(&self) -> bool {
        self.writer.own_bytes() >= CONGESTED_BYTES || self.writer.len() >= CONGESTED_CHUNKS
    }

    /// Queues the header of a data PDU; true if a digest is to follow the data.
    fn push_data_header(&mut self, sqe: &Sqe, length: usize, flags: u8) -> bool {
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        let frame = Frame::new(Kind::ControllerData, flags, self.digests, length, self.data_alignment);
        let command_id = sqe.command_id.get();
        let transfer = DataTransfer { command_id, transfer_tag: 0, offset: 0, length };
        push_header(&mut self.writer, &frame, &transfer.emit(&frame));
        frame.data_digest
    }

    fn push_data_digest(&mut self, digest: Option<u32>) {
        if let Some(digest) = digest {
            self.writer.push_bytes(&digest.to_le_bytes());
        }
    }
}

impl<W: Wire> Transport for Sender<W> {
    #[inline]
    fn copies_lent_data(&self) -> bool {
        self.digests.data
    }

    fn has_host_left(&mut self) -> bool {
        self.wire.has_peer_ended()
    }

    /// Ready to Transfer, one for all of the data (TCP 3.3.2.1).
    fn request_data(&mut self, request: DataRequest<'_>) {
        let frame = Frame::new(Kind::ReadyToTransfer, 0, self.digests, 0, 1);
        let length = u32::try_from(request.buffer.len()).unwrap_or(u32::MAX);
        let (command_id, transfer_tag) = (request.sqe.command_id.get(), request.tag);
        let header = ReadyToTransfer { command_id, transfer_tag, offset: 0, length }.emit(&frame);
        push_header(&mut self.writer, &frame, &header);
    }

    /// The success flag stands for the completion where the host does without (TCP 3.3.2.2).
    fn send_data(&mut self, sqe: &Sqe, data: Payload, completion: &Cqe, implied: bool) {
        let flags = if implied { FLAG_LAST | FLAG_SUCCESS } else { FLAG_LAST };
        let digest = self.push_data_header(sqe, data.len(), flags).then(|| match &data {
            Payload::Buffer(buffer) => buffer.digest(0..buffer.len()),
            data => crc32c(&data.to_vec()),
        });
        self.writer.push_payload(data);
        self.push_data_digest(digest);
        if !implied {
            self.send_completion(completion);
        }
    }

    fn send_bytes(&mut self, sqe: &Sqe, data: &[u8], completion: &Cqe) {
        let digest = self.push_data_header(sqe, data.len(), FLAG_LAST).then(|| crc32c(data));
        self.writer.push_own(Buffer::copy_of(data));
        self.push_data_digest(digest);
        self.send_completion(completion);
    }

    fn send_completion(&mut self, completion: &Cqe) {
        let frame = Frame::new(Kind::Response, 0, self.digests, 0, 1);
        let mut header = [0; 24];
        header[..8].copy_from_slice(&frame.emit());
        header[8..].copy_from_slice(completion.as_bytes());
        push_header(&mut self.writer, &frame, &header);
    }
}
