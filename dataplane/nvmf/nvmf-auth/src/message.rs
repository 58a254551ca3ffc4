//! Messages of a transaction (include/linux/nvme.h, `nvmf_auth_dhchap_*_data`).
//!
//! Numbers are little-endian, and dots are reserved. HL is the hash's length, and DL that of the public
//! value.
//!
//! ```text
//!            0     1    2  4   6     7      8       9      10  12   16
//! Negotiate  00h   00h  .. id  SC_C  count  descriptors of 64 bytes
//! Challenge  01h   01h  .. id  HL    .      hash    group  DL  S1   C1, public value
//! Reply      01h   02h  .. id  HL    .      has C2  .      DL  S2   R1, C2, public value
//! Success1   01h   03h  .. id  HL    .      has R2  .      ..  .... R2
//! Success2   01h   04h  .. id  .     .      .       .      ..  ....
//! Failure2   00h   F0h  .. id  01h   reason
//! Failure1   00h   F1h  .. id  01h   reason
//! ```
//!
//! A descriptor has the protocol (01h), a reserved byte, the numbers of hashes and of groups, and 30 bytes
//! for each of the two lists.

use crate::error::Reason;

const COMMON: u8 = 0;
const DH_HMAC_CHAP: u8 = 1;
const NEGOTIATE: [u8; 2] = [COMMON, 0x00];
const CHALLENGE: [u8; 2] = [DH_HMAC_CHAP, 0x01];
const REPLY: [u8; 2] = [DH_HMAC_CHAP, 0x02];
const SUCCESS1: [u8; 2] = [DH_HMAC_CHAP, 0x03];
const SUCCESS2: [u8; 2] = [DH_HMAC_CHAP, 0x04];
const FAILURE2: [u8; 2] = [COMMON, 0xf0];
const FAILURE1: [u8; 2] = [COMMON, 0xf1];
const DESCRIPTOR_BYTES: usize = 64;
const LIST_BYTES: usize = 30;
/// The only reason code: authentication failure.
const FAILURE_CODE: u8 = 1;

/// One message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// Identifier of the transaction, which the host chooses.
    pub transaction: u16,
    /// Kind and content.
    pub body: Body<'a>,
}

/// Challenge of either end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Challenge<'a> {
    /// Sequence number, never zero.
    pub sequence: u32,
    /// Random bytes, as many as the hash has.
    pub value: &'a [u8],
}

/// Kind and content of a message. Algorithms are identifiers, since a peer may know more of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body<'a> {
    /// Host's offer of DH-HMAC-CHAP, without a secure channel.
    Negotiate {
        /// Hashes, at most 30.
        hashes: &'a [u8],
        /// Groups, at most 30.
        groups: &'a [u8],
    },
    /// Controller's choice and challenge.
    Challenge {
        /// Chosen hash.
        hash: u8,
        /// Chosen group.
        group: u8,
        /// Challenge to the host.
        challenge: Challenge<'a>,
        /// Public value of the controller.
        public: &'a [u8],
    },
    /// Host's response.
    Reply {
        /// Response to the controller's challenge.
        response: &'a [u8],
        /// Challenge to the controller, as long as the response.
        challenge: Option<Challenge<'a>>,
        /// Public value of the host.
        public: &'a [u8],
    },
    /// Controller's acceptance.
    Success1 {
        /// Length of the hash.
        hash_bytes: usize,
        /// Response to the host's challenge.
        response: Option<&'a [u8]>,
    },
    /// Host's acceptance.
    Success2,
    /// Controller's refusal.
    Failure1(Reason),
    /// Host's refusal.
    Failure2(Reason),
}

/// Transaction identifier of a message, however damaged its rest is.
pub(crate) fn transaction_of(bytes: &[u8]) -> u16 {
    if let [_, _, _, _, low, high, ..] = *bytes { u16::from_le_bytes([low, high]) } else { 0 }
}

/// True for a message that begins a transaction.
pub fn is_negotiate(bytes: &[u8]) -> bool {
    bytes.starts_with(&NEGOTIATE)
}

impl<'a> Message<'a> {
    /// Reads a message. Padding behind it is ignored.
    ///
    /// # Errors
    /// The reason that the sender is to be told.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Reason> {
        let mut rest = Reader(bytes);
        let [kind, id, _, _, _, _, sixth, seventh] = rest.array()?;
        let body = match [kind, id] {
            NEGOTIATE if sixth != 0 => return Err(Reason::Concatenation),
            NEGOTIATE => negotiate(rest.take(usize::from(seventh) * DESCRIPTOR_BYTES)?)?,
            FAILURE1 => Body::Failure1(Reason::from_code(seventh)),
            FAILURE2 => Body::Failure2(Reason::from_code(seventh)),
            kind @ (CHALLENGE | REPLY | SUCCESS1 | SUCCESS2) => exchanged(kind, usize::from(sixth), rest)?,
            _ => return Err(Reason::Order),
        };
        Ok(Self { transaction: transaction_of(bytes), body })
    }

    /// Returns the bytes.
    ///
    /// # Panics
    /// If a list or a value is longer than its length field allows.
    pub fn emit(&self) -> Vec<u8> {
        let byte = |length: usize| u8::try_from(length).expect("a length fits its field");
        let word = |length: usize| u16::try_from(length).expect("a length fits its field").to_le_bytes();
        let head = |[kind, id]: [u8; 2], sixth: u8, seventh: u8| {
            let [low, high] = self.transaction.to_le_bytes();
            [kind, id, 0, 0, low, high, sixth, seventh]
        };
        match self.body {
            Body::Negotiate { hashes, groups } => {
                let mut lists = [[0; LIST_BYTES]; 2];
                lists[0][..hashes.len()].copy_from_slice(hashes);
                lists[1][..groups.len()].copy_from_slice(groups);
                let descriptor = [DH_HMAC_CHAP, 0, byte(hashes.len()), byte(groups.len())];
                [&head(NEGOTIATE, 0, 1)[..], &descriptor, lists.as_flattened()].concat()
            }
            Body::Challenge { hash, group, challenge: Challenge { sequence, value }, public } => {
                let head = head(CHALLENGE, byte(value.len()), 0);
                [&head[..], &[hash, group], &word(public.len()), &sequence.to_le_bytes(), value, public]
                    .concat()
            }
            Body::Reply { response, challenge, public } => {
                let (head, flag) = (head(REPLY, byte(response.len()), 0), [u8::from(challenge.is_some()), 0]);
                // The challenge has its place even if there is none.
                let zeroes = vec![0; response.len()];
                let Challenge { sequence, value } =
                    challenge.unwrap_or(Challenge { sequence: 0, value: &zeroes });
                [&head[..], &flag, &word(public.len()), &sequence.to_le_bytes(), response, value, public]
                    .concat()
            }
            Body::Success1 { hash_bytes, response } => {
                let (head, flag) = (head(SUCCESS1, byte(hash_bytes), 0), [u8::from(response.is_some())]);
                [&head[..], &flag, &[0; 7], response.unwrap_or_default()].concat()
            }
            Body::Success2 => [head(SUCCESS2, 0, 0), [0; 8]].concat(),
            Body::Failure1(reason) => head(FAILURE1, FAILURE_CODE, reason as u8).to_vec(),
            Body::Failure2(reason) => head(FAILURE2, FAILURE_CODE, reason as u8).to_vec(),
        }
    }
}

fn negotiate(descriptors: &[u8]) -> Result<Body<'_>, Reason> {
    let ours = descriptors.chunks_exact(DESCRIPTOR_BYTES).find(|descriptor| descriptor[0] == DH_HMAC_CHAP);
    let mut rest = Reader(ours.ok_or(Reason::Protocol)?);
    let [_, _, hashes, groups] = rest.array()?;
    let mut list = |length: u8| rest.take(LIST_BYTES)?.get(..usize::from(length)).ok_or(Reason::Payload);
    Ok(Body::Negotiate { hashes: list(hashes)?, groups: list(groups)? })
}

/// Reads a message with a header of 16 bytes, from byte 8 on.
fn exchanged(kind: [u8; 2], hash_bytes: usize, mut rest: Reader<'_>) -> Result<Body<'_>, Reason> {
    let [eighth, ninth] = rest.array()?;
    let public_bytes = usize::from(u16::from_le_bytes(rest.array()?));
    let sequence = u32::from_le_bytes(rest.array()?);
    let challenge =
        |value| if sequence == 0 { Err(Reason::Payload) } else { Ok(Challenge { sequence, value }) };
    let has_value = if eighth > 1 { Err(Reason::Payload) } else { Ok(eighth == 1) };
    Ok(match kind {
        CHALLENGE => {
            let challenge = challenge(rest.take(hash_bytes)?)?;
            Body::Challenge { hash: eighth, group: ninth, challenge, public: rest.take(public_bytes)? }
        }
        REPLY => {
            let (response, value) = (rest.take(hash_bytes)?, rest.take(hash_bytes)?);
            let challenge = has_value?.then(|| challenge(value)).transpose()?;
            Body::Reply { response, challenge, public: rest.take(public_bytes)? }
        }
        SUCCESS1 => {
            Body::Success1 { hash_bytes, response: has_value?.then(|| rest.take(hash_bytes)).transpose()? }
        }
        _ => Body::Success2,
    })
}

/// Bytes that are not read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], Reason> {
        self.0.split_off(..length).ok_or(Reason::Payload)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Reason> {
        self.take(N)?.try_into().map_err(|_| Reason::Payload)
    }
}
