//! Calls from a standby to the target, which carry a host's reservation command
//! (docs/internals/replica-calls.md). They belong to no session.

use std::time::Duration;

use super::{DecodeError, Decoded, MESSAGE_VERSION, Reader, Writer};

const BEGIN: u8 = 0x21;
const RESERVE: u8 = 0x22;

const TICKET: u8 = 0x61;
const ENDED: u8 = 0x62;
const NOT_SERVING: u8 = 0x63;

/// Bytes of a parameter list, and of an answer's data. READ FULL STATUS of the 128 registrants that a
/// replicated volume may have takes 6,152.
const DATA_BYTES_MAX: usize = 8000;

/// Call of a standby. The epoch is that of its association.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardCall {
    /// Request for a [`ForwardAnswer::Ticket`].
    Begin,
    /// SCSI's PERSISTENT RESERVE IN or OUT.
    Reserve {
        /// Ticket that is younger than [`ForwardCall::TICKET_LIFE`].
        ticket: u64,
        /// Name of the initiator.
        initiator: String,
        /// CDB.
        cdb: [u8; 16],
        /// Parameter list.
        list: Vec<u8>,
    },
}

/// Answer of the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardAnswer {
    /// Time of the target's clock, in nanoseconds.
    Ticket(u64),
    /// Completion of the command.
    Ended {
        /// SCSI status.
        status: u8,
        /// Sense key, code and qualifier.
        sense: [u8; 3],
        /// Data for the initiator.
        data: Vec<u8>,
    },
    /// Refusal without any effect: the node does not serve that initiator at that epoch, or the ticket is too
    /// old.
    NotServing,
}

impl ForwardCall {
    /// Time within which a command must follow its ticket. A command that the network holds back for longer
    /// never runs.
    pub const TICKET_LIFE: Duration = Duration::from_secs(2);

    /// Encodes the call.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Begin => Writer::message(BEGIN).0,
            Self::Reserve { ticket, initiator, cdb, list } => {
                with_data(Writer::message(RESERVE).words(&[*ticket]).text(initiator).bytes(cdb), list)
            }
        }
    }

    /// Decodes a call.
    ///
    /// # Errors
    /// The bytes are not a valid call of a standby.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader(bytes);
        reader.version(MESSAGE_VERSION)?;
        Ok(match reader.byte()? {
            BEGIN => Self::Begin,
            RESERVE => Self::Reserve {
                ticket: reader.word()?,
                initiator: reader.text()?,
                cdb: reader.array()?,
                list: data(&mut reader)?,
            },
            _ => return Err(DecodeError::Field("kind")),
        })
    }
}

impl ForwardAnswer {
    /// Encodes the answer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Ticket(ticket) => Writer::message(TICKET).words(&[*ticket]).0,
            Self::Ended { status, sense, data } => {
                with_data(Writer::message(ENDED).bytes(&[*status]).bytes(sense), data)
            }
            Self::NotServing => Writer::message(NOT_SERVING).0,
        }
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// The bytes are not a valid answer.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader(bytes);
        reader.version(MESSAGE_VERSION)?;
        Ok(match reader.byte()? {
            TICKET => Self::Ticket(reader.word()?),
            ENDED => Self::Ended { status: reader.byte()?, sense: reader.array()?, data: data(&mut reader)? },
            NOT_SERVING => Self::NotServing,
            _ => return Err(DecodeError::Field("kind")),
        })
    }
}

/// Ends a message with data. Longer data is cut, as by an allocation length.
fn with_data(writer: Writer, data: &[u8]) -> Vec<u8> {
    let data = &data[..data.len().min(DATA_BYTES_MAX)];
    writer.count(data.len()).bytes(data).0
}

fn data(reader: &mut Reader<'_>) -> Decoded<Vec<u8>> {
    reader.list(DATA_BYTES_MAX, Reader::byte, |_, _| true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CallError, decode_call, encode_answer};

    #[test]
    fn calls_keep_their_bytes_and_are_no_calls_of_a_mirror() {
        let reserve =
            ForwardCall::Reserve { ticket: 5, initiator: "a".into(), cdb: [7; 16], list: vec![8, 9] };
        let golden = [&[1, 0x22, 5, 0, 0, 0, 0, 0, 0, 0, 1, 0, b'a'][..], &[7; 16], &[2, 0, 8, 9]].concat();
        for (call, bytes) in [(ForwardCall::Begin, vec![1, 0x21]), (reserve, golden)] {
            assert_eq!((call.encode(), ForwardCall::decode(&bytes)), (bytes.clone(), Ok(call)));
            assert!((0..bytes.len()).all(|end| ForwardCall::decode(&bytes[..end]).is_err()));
            assert!(decode_call(&bytes).is_err());
        }
    }

    #[test]
    fn answers_keep_their_bytes() {
        let ended = ForwardAnswer::Ended { status: 2, sense: [3, 4, 5], data: vec![6] };
        for (answer, bytes) in [
            (ForwardAnswer::Ticket(5), vec![1, 0x61, 5, 0, 0, 0, 0, 0, 0, 0]),
            (ended, vec![1, 0x62, 2, 3, 4, 5, 1, 0, 6]),
            (ForwardAnswer::NotServing, vec![1, 0x63]),
        ] {
            assert_eq!((answer.encode(), ForwardAnswer::decode(&bytes)), (bytes.clone(), Ok(answer)));
            assert!((0..bytes.len()).all(|end| ForwardAnswer::decode(&bytes[..end]).is_err()));
        }
        assert!(ForwardAnswer::decode(&encode_answer(&Err(CallError::Failed(String::new())))).is_err());
    }
}
