//! Sending half of a connection: responses as PDUs, with the sequence numbers that they carry (RFC 7143
//! 4.2.2).

use basalt_dma::{Buffer, BufferPool, BufferQuota, Payload};
use basalt_reactor::{Progress, Socket, SocketError};
use basalt_stream::SendQueue;

use crate::parameters::Parameters;
use crate::pdu::{Field, Header, NO_TAG, flag, opcode, padding};
use crate::refusal::Violation;

/// Commands that a session may have at a time.
pub const WINDOW: u32 = 256;
/// Chunks of output beyond which no more requests are taken: an initiator that does not read gets no more
/// service.
const CONGESTED_CHUNKS: usize = 1024;
/// Likewise for bytes that were made for output. Data of reads is bounded by the connection's quota.
const CONGESTED_BYTES: usize = 64 << 10;
/// Most bytes of a block. Data is cut at multiples of it, so that a block of lent memory is sent as of one
/// write.
const BLOCK_BYTES_MAX: usize = 4096;

/// Outcome of a SCSI command, as its last PDU tells it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome<'a> {
    pub(crate) status: u8,
    pub(crate) sense: &'a [u8],
    /// [`flag::OVERFLOW`], [`flag::UNDERFLOW`] or nothing, and the bytes.
    pub(crate) residual: (u8, u32),
}

/// Position of a command's next PDU.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    pub(crate) task_tag: u32,
    /// Offset in the command's data.
    pub(crate) offset: u32,
    /// DataSN: the number of R2Ts and Data-In PDUs before it.
    pub(crate) number: u32,
}

/// Queued output of a connection, and the command window.
#[derive(Debug)]
pub(crate) struct Sender {
    queue: SendQueue,
    pub(crate) parameters: Parameters,
    /// Share of the reactor's memory: for commands, and for their data until it is sent.
    pub(crate) quota: BufferQuota,
    stat_sn: u32,
    exp_cmd_sn: u32,
    /// MaxCmdSN as the initiator was last told it.
    max_cmd_sn: u32,
    /// Commands that occupy a slot of the window.
    pub(crate) in_window: u32,
}

impl Sender {
    pub(crate) fn new(quota: BufferQuota) -> Self {
        let (queue, parameters) = (SendQueue::default(), Parameters::default());
        Self { queue, parameters, quota, stat_sn: 0, exp_cmd_sn: 0, max_cmd_sn: 0, in_window: 0 }
    }

    /// Takes over the first numbers from the first login request.
    pub(crate) fn begin(&mut self, login: &Header) {
        (self.stat_sn, self.exp_cmd_sn) = (login.get(Field::EXP_STAT_SN), login.get(Field::CMD_SN));
    }

    /// Counts a request's CmdSN; false if it is outside of the window, so that the request is ignored
    /// (4.2.2.1).
    #[inline]
    pub(crate) fn accept(&mut self, request: &Header) -> Result<bool, Violation> {
        if request.is_immediate() {
            return Ok(true);
        }
        match request.get(Field::CMD_SN).wrapping_sub(self.exp_cmd_sn) {
            ahead if ahead >= self.room() => Ok(false),
            0 => {
                self.exp_cmd_sn = self.exp_cmd_sn.wrapping_add(1);
                Ok(true)
            }
            // One TCP connection keeps the order, so the gap would never be filled.
            _ => Err(Violation::Protocol("a CmdSN was skipped")),
        }
    }

    /// Counts the command that an ABORT TASK names as received, if it is the next one and was never sent
    /// (11.6.1).
    pub(crate) fn skip_aborted(&mut self, request: &Header) -> bool {
        let is_ahead = (1..=self.room()).contains(&request.get(Field::CMD_SN).wrapping_sub(self.exp_cmd_sn));
        let is_skipped = is_ahead && request.get(Field::REF_CMD_SN) == self.exp_cmd_sn;
        self.exp_cmd_sn = self.exp_cmd_sn.wrapping_add(u32::from(is_skipped));
        is_skipped
    }

    /// Commands that the initiator has been allowed to send.
    #[inline]
    fn room(&self) -> u32 {
        self.max_cmd_sn.wrapping_sub(self.exp_cmd_sn).wrapping_add(1)
    }

    #[inline]
    fn with_window(&mut self, header: Header) -> Header {
        self.max_cmd_sn = self.exp_cmd_sn.wrapping_add(WINDOW - self.in_window).wrapping_sub(1);
        header.with(Field::EXP_CMD_SN, self.exp_cmd_sn).with(Field::MAX_CMD_SN, self.max_cmd_sn)
    }

    #[inline]
    fn with_status_number(&mut self, header: Header) -> Header {
        let header = header.with(Field::STAT_SN, self.stat_sn);
        self.stat_sn = self.stat_sn.wrapping_add(1);
        header
    }

    /// Queues a PDU that takes a StatSN.
    #[inline]
    pub(crate) fn respond(&mut self, header: Header, data: &[u8]) {
        let header = self.with_status_number(header);
        let (header, digests) = (self.with_window(header), self.parameters.digests);
        self.queue.push_with(|output| digests.append(header, data, output));
    }

    /// Queues a PDU that only names the next StatSN: an R2T, or a NOP-In that nobody asked for.
    pub(crate) fn notify(&mut self, header: Header) {
        let (header, digests) =
            (self.with_window(header.with(Field::STAT_SN, self.stat_sn)), self.parameters.digests);
        self.queue.push_with(|output| digests.append_header(&header, output));
    }

    /// Queues a NOP-In that the initiator must answer with `transfer_tag`.
    pub(crate) fn ping(&mut self, transfer_tag: u32) {
        self.notify(Header::new(opcode::NOP_IN, flag::FINAL, NO_TAG).with(Field::TRANSFER_TAG, transfer_tag));
    }

    /// Queues a Reject of a PDU (11.17).
    pub(crate) fn reject(&mut self, rejected: &Header, reason: u8) {
        self.respond(Header::new(opcode::REJECT, flag::FINAL, NO_TAG).with_codes([reason, 0]), &rejected.0);
    }

    /// Queues a command's data and status. A good status rides on the last Data-In (11.7.4).
    #[inline]
    pub(crate) fn complete(&mut self, at: Position, data: Payload, outcome: Outcome<'_>, pool: &BufferPool) {
        let mut numbered = at.number;
        if !data.is_empty() {
            let status = (outcome.status == 0).then_some(outcome.residual);
            numbered = self.send_data(at, data, status, pool);
            if status.is_some() {
                return;
            }
        }
        let header = Header::new(opcode::RESPONSE, flag::FINAL | outcome.residual.0, at.task_tag)
            .with_codes([0, outcome.status])
            .with(Field::DATA_SN, numbered)
            .with(Field::RESIDUAL, outcome.residual.1);
        match u16::try_from(outcome.sense.len()) {
            Ok(0) | Err(_) => self.respond(header, &[]),
            Ok(length) => self.respond(header, &[&length.to_be_bytes(), outcome.sense].concat()),
        }
    }

    /// True if a device's memory is sent from where it is. It may change: a digest, or a PDU smaller than a
    /// block, needs a copy.
    #[inline]
    pub(crate) fn sends_lent_data(&self) -> bool {
        let Parameters { digests, segment_bytes, burst_bytes, .. } = self.parameters;
        !digests.data && segment_bytes.min(burst_bytes) as usize >= BLOCK_BYTES_MAX
    }

    /// Queues data as Data-In PDUs, and answers the next DataSN. The data is charged to the quota until it is
    /// sent.
    #[inline]
    pub(crate) fn send_data(
        &mut self,
        at: Position,
        data: Payload,
        status: Option<(u8, u32)>,
        pool: &BufferPool,
    ) -> u32 {
        let Parameters { segment_bytes, burst_bytes, .. } = self.parameters;
        let (total, mut step) = (data.len(), segment_bytes.min(burst_bytes) as usize);
        if step >= BLOCK_BYTES_MAX {
            step -= step % BLOCK_BYTES_MAX;
        }
        let mut rest = match data {
            Payload::Buffer(_) => data,
            Payload::Lent(_) if self.sends_lent_data() => data,
            _ => {
                let mut copy = pool.take_or_allocate(total);
                data.copy_to(0, &mut copy);
                Payload::Buffer(copy)
            }
        };
        let (mut offset, mut number, mut in_burst, before) = (0, at.number, 0, self.queue.pool_bytes());
        while offset < total {
            let chunk = split_front(&mut rest, step);
            let (length, is_last) = (chunk.len(), offset + chunk.len() == total);
            in_burst += length;
            let mut flags = 0;
            if is_last || in_burst + step > burst_bytes as usize {
                (flags, in_burst) = (flag::FINAL, 0);
            }
            let status = status.filter(|_| is_last);
            let header = Header::new(
                opcode::DATA_IN,
                flags | status.map_or(0, |(more, _)| flag::STATUS | more),
                at.task_tag,
            )
            .with_data_bytes(length)
            .with(Field::TRANSFER_TAG, NO_TAG)
            .with(Field::DATA_SN, number)
            .with(Field::OFFSET, u32::try_from(at.offset as usize + offset).unwrap_or(u32::MAX));
            let header = match status {
                Some((_, residual)) => self.with_status_number(header).with(Field::RESIDUAL, residual),
                None => header,
            };
            self.push_data_in(header, chunk);
            (offset, number) = (offset + length, number + 1);
        }
        self.quota.charge(self.queue.pool_bytes() - before);
        number
    }

    #[inline]
    fn push_data_in(&mut self, header: Header, data: Payload) {
        let (header, digests) = (self.with_window(header), self.parameters.digests);
        self.queue.push_with(|output| digests.append_header(&header, output));
        let padding = &[0; 3][..padding(data.len())];
        let digest = match &data {
            Payload::Buffer(buffer) if digests.data => Some(crate::pdu::digest(buffer, padding)),
            _ => None,
        };
        self.queue.push_payload(data);
        if !padding.is_empty() {
            self.queue.push_bytes(padding);
        }
        if let Some(digest) = digest {
            self.queue.push_bytes(&digest);
        }
    }

    /// Sends what the socket takes.
    pub(crate) fn flush(&mut self, socket: &Socket) -> Result<Progress, SocketError> {
        let before = self.queue.pool_bytes();
        let flushed = self.queue.flush(socket);
        self.quota.release(before - self.queue.pool_bytes());
        flushed
    }

    /// True once everything is sent.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// True while so much output waits that no more requests are taken.
    #[inline]
    pub(crate) fn is_congested(&self) -> bool {
        self.queue.own_bytes() >= CONGESTED_BYTES || self.queue.len() >= CONGESTED_CHUNKS
    }
}

/// Takes up to `bytes` from the front of a buffer or a view, without a copy.
#[inline]
fn split_front(rest: &mut Payload, bytes: usize) -> Payload {
    let length = rest.len();
    let tail = match rest {
        _ if length <= bytes => Payload::None,
        Payload::Buffer(buffer) => Payload::Buffer(Buffer::split_off(buffer, bytes)),
        Payload::Lent(view) => {
            let tail = view.slice(bytes, length - bytes);
            *view = view.slice(0, bytes);
            Payload::Lent(tail)
        }
        Payload::None | Payload::Scattered(_) => unreachable!("data is made contiguous before it is cut"),
    };
    std::mem::replace(rest, tail)
}
