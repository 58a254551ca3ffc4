//! One command, and the rules for its Data-Out (RFC 7143 4.2.5.2 and 11.7).

use basalt_clock::Instant;
use basalt_dma::Buffer;
use basalt_scsi::{Sense, Status, TRANSFER_BYTES_MAX};

use crate::parameters::Parameters;
use crate::pdu::{Field, Header, NO_TAG, flag, opcode};
use crate::refusal::Violation;
use crate::sender::Position;

/// Sense data of a command that has lost data (11.4.7.2).
const PROTOCOL_SERVICE_CRC_ERROR: Sense = Sense::new(0x0b, 0x47, 0x05);

/// One command.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) header: Header,
    pub(super) state: State,
    /// Bytes that earlier parts of a long command have moved.
    pub(super) offset: u32,
    /// Memory for the data of a write: for all of the present part, or for the unsolicited data while the
    /// command is queued.
    pub(super) buffer: Buffer,
    /// Bytes of the part that have come.
    pub(super) received: usize,
    /// Data that is on its way.
    pub(super) sequence: Option<Sequence>,
    /// Outcome of a command that must not run. It gets it once no data is on its way.
    pub(super) failure: Option<(Status, Option<Sense>)>,
    /// R2Ts and Data-In PDUs that were sent.
    pub(super) numbered: u32,
    /// Bytes of the connection's quota that it holds.
    pub(super) charged: usize,
    /// True once the present part has passed the I/O limits.
    pub(super) is_paid: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The command waits for memory or for its turn.
    Queued,
    /// The command waits for the I/O limits.
    Throttled,
    /// The command has memory, and waits for its data.
    Receiving,
    /// The engine has the command.
    Running,
    /// There is no room for its unsolicited data: that is dropped, and then the command fails.
    Refused,
}

/// Data of one R2T, or the unsolicited data of a command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sequence {
    /// Transfer tag; [`NO_TAG`] for unsolicited data.
    pub(super) tag: u32,
    /// Offset of its end within the part.
    pub(super) end: usize,
    /// DataSN of its next PDU.
    pub(super) data_sn: u32,
    pub(super) since: Instant,
}

impl Task {
    /// Checks the data that comes with a command against what was negotiated.
    #[inline]
    pub(super) fn new(header: &Header, parameters: &Parameters, now: Instant) -> Result<Self, Violation> {
        let (buffer, state) = (Buffer::default(), State::Queued);
        let mut task = Self {
            header: *header,
            state,
            buffer,
            received: 0,
            sequence: None,
            failure: None,
            offset: 0,
            numbered: 0,
            charged: 0,
            is_paid: false,
        };
        let immediate = header.data_bytes();
        let first_burst = task.bytes_out().min(parameters.first_burst_bytes as usize);
        if header.task_tag() == NO_TAG {
            return Err(Violation::Protocol("a command has the reserved task tag"));
        }
        if immediate > first_burst || (immediate > 0 && !parameters.immediate_data) {
            return Err(Violation::Protocol("a command carries more immediate data than allowed"));
        }
        let end = if header.has(flag::FINAL) { immediate } else { first_burst };
        if end > immediate && parameters.initial_r2t {
            return Err(Violation::Protocol("a command announces unsolicited data, and InitialR2T is Yes"));
        }
        task.sequence = (end > 0).then_some(Sequence { tag: NO_TAG, end, data_sn: 0, since: now });
        Ok(task)
    }

    /// Bytes that the initiator has room for, and bytes that it offers. The disk has no bidirectional
    /// command.
    #[inline]
    pub(super) fn expected(&self) -> (u32, u32) {
        let bytes = self.header.get(Field::EXPECTED_BYTES);
        match (self.header.has(flag::READ), self.header.has(flag::WRITE)) {
            (_, true) => (0, bytes),
            (true, false) => (bytes, 0),
            (false, false) => (0, 0),
        }
    }

    /// Most bytes that the present part can bring back.
    #[inline]
    pub(super) fn bytes_in(&self) -> usize {
        self.expected().0.saturating_sub(self.offset).min(TRANSFER_BYTES_MAX) as usize
    }

    /// Bytes that are taken from the initiator for the present part.
    #[inline]
    pub(super) fn bytes_out(&self) -> usize {
        self.expected().1.saturating_sub(self.offset).min(TRANSFER_BYTES_MAX) as usize
    }

    #[inline]
    pub(super) fn position(&self) -> Position {
        Position { task_tag: self.header.task_tag(), offset: self.offset, number: self.numbered }
    }

    #[inline]
    pub(super) fn is_ordered(&self) -> bool {
        self.header.flags() & flag::ATTRIBUTE == flag::ORDERED
    }

    /// Checks that a Data-Out is the next one of the sequence under way.
    pub(super) fn check_data(&mut self, header: &Header) -> Result<(), Violation> {
        let sequence = self.sequence.filter(|sequence| sequence.tag == header.get(Field::TRANSFER_TAG));
        let sequence = sequence.ok_or(Violation::Protocol("a Data-Out was not asked for"))?;
        let end = self.received + header.data_bytes();
        // A wrong DataSN implies a lost PDU (7.9).
        if header.get(Field::DATA_SN) != sequence.data_sn {
            self.failure = Some((Status::CheckCondition, Some(PROTOCOL_SERVICE_CRC_ERROR)));
        }
        if header.get(Field::OFFSET) as usize != self.offset as usize + self.received {
            return Err(Violation::Protocol("a Data-Out is out of order"));
        }
        if end > sequence.end || (end < sequence.end && header.has(flag::FINAL) && sequence.tag != NO_TAG) {
            return Err(Violation::Protocol("a sequence of Data-Out does not have the requested length"));
        }
        Ok(())
    }

    /// Counts the data of a command or a Data-Out. Unsolicited data may end early; an R2T asks for the rest.
    #[inline]
    pub(super) fn note_data(&mut self, header: &Header) {
        self.received += header.data_bytes();
        self.sequence =
            self.sequence.filter(|sequence| self.received < sequence.end && !header.has(flag::FINAL));
        if let Some(sequence) = &mut self.sequence {
            sequence.data_sn = sequence.data_sn.wrapping_add(u32::from(header.opcode() == opcode::DATA_OUT));
        }
    }
}
