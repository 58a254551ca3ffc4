//! Short handshake: both ends prove a key together with a pair secret, without a key exchange.
//!
//! docs/internals/pair-secrets.md has the messages, and says why they are safe.

use openssl::error::ErrorStack;
use openssl::md::Md;
use openssl::memcmp;
use openssl::pkey::Id;
use openssl::pkey_ctx::PkeyCtx;
use openssl::rand::rand_bytes;
use openssl::sha::sha256;

use crate::channel::{Buffers, Channel};
use crate::cipher::Secret;
use crate::handshake::{Handshake, Step, failure};
use crate::pair::{NAME_BYTES, PairSecret};
use crate::{Failure, KeyLookup, Psk, TlsError};

/// First byte of a hello, and of the answer that accepts it.
pub(crate) const SHORT_HELLO: u8 = 0xb5;
/// Answers that refuse the key, and the name of the pair secret.
const REFUSED: u8 = 0xb6;
const UNKNOWN_PAIR: u8 = 0xb7;

const RANDOM_BYTES: usize = 32;
const PROOF_BYTES: usize = 32;
/// Offsets in a hello.
const NAME_AT: usize = 3;
const IDENTITY_AT: usize = NAME_AT + NAME_BYTES + RANDOM_BYTES;
/// Most bytes of an identity. A longer one is refused.
const IDENTITY_BYTES_MAX: usize = 1024;
const ANSWER_BYTES: usize = 1 + RANDOM_BYTES + PROOF_BYTES;

/// Short handshake between two steps.
pub(crate) enum Short {
    /// A client has yet to make its hello.
    Offer(Psk, PairSecret),
    /// A server awaits the hello.
    Hello(KeyLookup, Vec<PairSecret>),
    /// A client awaits the answer to this hello.
    Answer(Psk, PairSecret, Vec<u8>),
    /// A server awaits the client's proof.
    Proof(Psk, StreamKeys),
}

/// Proofs and traffic secrets of one stream.
pub(crate) struct StreamKeys(Secret);

impl Short {
    /// True if `input` is enough for a step.
    pub(crate) fn is_due(&self, input: &[u8]) -> bool {
        match self {
            Self::Offer(..) => true,
            Self::Hello(..) => identity_bytes(input)
                .is_some_and(|bytes| bytes > IDENTITY_BYTES_MAX || split_hello(input).is_some()),
            Self::Answer(..) => {
                input.len() >= ANSWER_BYTES || input.first().is_some_and(|kind| *kind != SHORT_HELLO)
            }
            Self::Proof(..) => input.len() >= PROOF_BYTES,
        }
    }

    /// Identity of the key, once it is chosen.
    pub(crate) fn identity(&self) -> &[u8] {
        match self {
            Self::Offer(psk, _) | Self::Answer(psk, ..) | Self::Proof(psk, _) => &psk.identity,
            Self::Hello(..) => &[],
        }
    }

    /// Takes a step that is due.
    pub(crate) fn step(self, buffers: Buffers) -> Step {
        let broken = failure(TlsError::Library, self.identity());
        let step = match self {
            Self::Offer(psk, pair) => offer(psk, pair, buffers),
            Self::Hello(lookup, pairs) => answer(&lookup, &pairs, buffers),
            Self::Answer(psk, pair, hello) => prove(psk, &pair, &hello, buffers),
            Self::Proof(psk, keys) => accept(psk, &keys, buffers),
        };
        step.unwrap_or_else(|_| Step::Failed(broken, Buffers::default()))
    }
}

fn offer(psk: Psk, pair: PairSecret, mut buffers: Buffers) -> Result<Step, ErrorStack> {
    // The server refuses an identity whose length does not fit.
    let length = u16::try_from(psk.identity.len()).unwrap_or(u16::MAX).to_be_bytes();
    let hello = [&[SHORT_HELLO][..], &length[..], pair.name(), &random()?[..], &psk.identity[..]].concat();
    buffers.push(&hello);
    buffers.push(&hello_proof(&psk, &pair, &hello)?);
    Ok(Step::Continue(Handshake::short(Short::Answer(psk, pair, hello), buffers)))
}

fn answer(lookup: &KeyLookup, pairs: &[PairSecret], mut buffers: Buffers) -> Result<Step, ErrorStack> {
    let Some((hello, proof)) = split_hello(buffers.input()) else {
        return Ok(refuse(failure(TlsError::Protocol, &[])));
    };
    let identity = &hello[IDENTITY_AT..];
    let Some(pair) = pairs.iter().find(|pair| hello[NAME_AT..].starts_with(pair.name())) else {
        return Ok(refuse(failure(TlsError::UnknownPair, identity)));
    };
    let mut error = TlsError::UnknownIdentity;
    for psk in lookup(identity) {
        if memcmp::eq(&hello_proof(&psk, pair, hello)?, proof) {
            let (random, used) = (random()?, hello.len() + PROOF_BYTES);
            let keys = StreamKeys::derive(&psk, pair, hello, &random)?;
            buffers.consume(used);
            buffers.push(&[&[SHORT_HELLO][..], &random[..], keys.servers_proof()].concat());
            return Ok(Step::Continue(Handshake::short(Short::Proof(psk, keys), buffers)));
        }
        error = TlsError::WrongKey;
    }
    Ok(refuse(failure(error, identity)))
}

fn prove(psk: Psk, pair: &PairSecret, hello: &[u8], mut buffers: Buffers) -> Result<Step, ErrorStack> {
    let error = match buffers.input() {
        [SHORT_HELLO, rest @ ..] => {
            let (random, proof) = rest[..ANSWER_BYTES - 1].split_at(RANDOM_BYTES);
            let keys = StreamKeys::derive(&psk, pair, hello, random)?;
            if memcmp::eq(keys.servers_proof(), proof) {
                buffers.consume(ANSWER_BYTES);
                buffers.push(keys.clients_proof());
                let channel = Channel::with_secrets(buffers, keys.traffic_secrets(), &psk, true)?;
                return Ok(Step::Done(psk, Box::new(channel)));
            }
            TlsError::Refused
        }
        [REFUSED, ..] => TlsError::Refused,
        [UNKNOWN_PAIR, ..] => TlsError::UnknownPair,
        _ => TlsError::Protocol,
    };
    Ok(Step::Failed(failure(error, &psk.identity), Buffers::default()))
}

fn accept(psk: Psk, keys: &StreamKeys, mut buffers: Buffers) -> Result<Step, ErrorStack> {
    if !memcmp::eq(keys.clients_proof(), &buffers.input()[..PROOF_BYTES]) {
        return Ok(refuse(failure(TlsError::WrongKey, &psk.identity)));
    }
    buffers.consume(PROOF_BYTES);
    let [clients, servers] = keys.traffic_secrets();
    let channel = Channel::with_secrets(buffers, [servers, clients], &psk, false)?;
    Ok(Step::Done(psk, Box::new(channel)))
}

fn refuse(failure: Failure) -> Step {
    let mut alert = Buffers::default();
    alert.push(&[if failure.error == TlsError::UnknownPair { UNKNOWN_PAIR } else { REFUSED }]);
    Step::Failed(failure, alert)
}

impl StreamKeys {
    fn derive(psk: &Psk, pair: &PairSecret, hello: &[u8], random: &[u8]) -> Result<Self, ErrorStack> {
        let bytes = 2 * (PROOF_BYTES + psk.secret.len());
        derive(psk, pair, "basalt stream", &[hello, random].concat(), bytes).map(Self)
    }

    fn servers_proof(&self) -> &[u8] {
        &self.0[..PROOF_BYTES]
    }

    fn clients_proof(&self) -> &[u8] {
        &self.0[PROOF_BYTES..2 * PROOF_BYTES]
    }

    /// Secrets with which the client and the server send.
    fn traffic_secrets(&self) -> [Secret; 2] {
        let both = &self.0[2 * PROOF_BYTES..];
        let (clients, servers) = both.split_at(both.len() / 2);
        [clients, servers].map(|secret| Secret::new(secret.to_vec()))
    }
}

fn hello_proof(psk: &Psk, pair: &PairSecret, hello: &[u8]) -> Result<Secret, ErrorStack> {
    derive(psk, pair, "basalt hello", hello, PROOF_BYTES)
}

/// HKDF with SHA-256 (RFC 5869) of both secrets.
fn derive(
    psk: &Psk,
    pair: &PairSecret,
    label: &str,
    text: &[u8],
    bytes: usize,
) -> Result<Secret, ErrorStack> {
    let mut hkdf = PkeyCtx::new_id(Id::HKDF)?;
    hkdf.derive_init()?;
    hkdf.set_hkdf_md(Md::sha256())?;
    hkdf.set_hkdf_salt(pair.secret())?;
    hkdf.set_hkdf_key(&psk.secret)?;
    hkdf.add_hkdf_info(&[label.as_bytes(), &sha256(text)[..]].concat())?;
    let mut output = Secret::new(vec![0; bytes]);
    hkdf.derive(Some(&mut output[..]))?;
    Ok(output)
}

fn random() -> Result<[u8; RANDOM_BYTES], ErrorStack> {
    let mut bytes = [0; RANDOM_BYTES];
    rand_bytes(&mut bytes)?;
    Ok(bytes)
}

fn identity_bytes(input: &[u8]) -> Option<usize> {
    let &[_, high, low] = input.first_chunk::<NAME_AT>()?;
    Some(usize::from(u16::from_be_bytes([high, low])))
}

/// Splits off a hello and its proof; `None` unless both are whole and within the limit.
fn split_hello(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = IDENTITY_AT + identity_bytes(input).filter(|bytes| *bytes <= IDENTITY_BYTES_MAX)?;
    Some(input.get(..end + PROOF_BYTES)?.split_at(end))
}
