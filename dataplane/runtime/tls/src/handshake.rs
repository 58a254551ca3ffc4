//! Steps of a handshake. A helper thread runs those of TLS, because each may compute a key exchange.

use openssl::ssl::{ErrorCode, Ssl, SslStream};

use crate::channel::{Buffers, Channel};
use crate::cipher::HEADER_BYTES;
use crate::pair::PROTOCOLS;
use crate::short::Short;
use crate::{Failure, KeyLookup, Psk, TlsError, library};

/// Steps of one handshake; one that needs more fails. A retried hello takes five.
const STEPS_MAX: u32 = 12;
/// Content types of records, from `change_cipher_spec` to `application_data`.
const CONTENT_TYPES: std::ops::RangeInclusive<u8> = 20..=23;
/// Content type of the record that opens a connection.
pub(crate) const HANDSHAKE_RECORD: u8 = 22;
/// Most bytes of a `ClientHello`.
const HELLO_BYTES_MAX: usize = 16 << 10;

/// Handshake between two steps.
pub(crate) struct Handshake {
    stage: Stage,
    steps: u32,
}

enum Stage {
    /// A client has yet to make its hello. True if it asks for a pair secret.
    Offer(Psk, Buffers, bool),
    /// A server awaits the whole hello, of which it has looked at this many bytes.
    Hello(KeyLookup, Buffers, usize),
    /// The key is chosen.
    Exchange(Psk, SslStream<Buffers>),
    /// The handshake is not that of TLS, and has no key exchange.
    Short(Short, Buffers),
}

/// Result of a step.
pub(crate) enum Step {
    Continue(Handshake),
    Done(Psk, Box<Channel>),
    /// The buffers may hold an alert for the peer.
    Failed(Failure, Buffers),
}

impl Handshake {
    pub(crate) fn client(psk: Psk, offers_pair: bool) -> Self {
        Self { stage: Stage::Offer(psk, Buffers::default(), offers_pair), steps: 0 }
    }

    pub(crate) fn short(short: Short, buffers: Buffers) -> Self {
        Self { stage: Stage::Short(short, buffers), steps: 0 }
    }

    pub(crate) fn server(lookup: KeyLookup, input: &[u8]) -> Self {
        Self { stage: Stage::Hello(lookup, Buffers::holding(input), 0), steps: 0 }
    }

    pub(crate) fn is_short(&self) -> bool {
        matches!(self.stage, Stage::Short(..))
    }

    pub(crate) fn buffers(&mut self) -> &mut Buffers {
        match &mut self.stage {
            Stage::Offer(_, buffers, _) | Stage::Hello(_, buffers, _) | Stage::Short(_, buffers) => buffers,
            Stage::Exchange(_, stream) => stream.get_mut(),
        }
    }

    /// True if a step has something to work on. A peer that sends single bytes causes no step for each.
    pub(crate) fn is_due(&self) -> bool {
        match &self.stage {
            Stage::Offer(..) => true,
            Stage::Hello(_, buffers, seen) => {
                buffers.input().len() > HELLO_BYTES_MAX || whole_records(buffers.input()) > *seen
            }
            Stage::Exchange(_, stream) => whole_records(stream.get_ref().input()) > 0,
            Stage::Short(short, buffers) => short.is_due(buffers.input()),
        }
    }

    pub(crate) fn failure(&self, error: TlsError) -> Failure {
        match &self.stage {
            Stage::Offer(psk, ..) | Stage::Exchange(psk, _) => failure(error, &psk.identity),
            Stage::Hello(..) => failure(error, &[]),
            Stage::Short(short, _) => failure(error, short.identity()),
        }
    }

    pub(crate) fn step(self) -> Step {
        let steps = self.steps + 1;
        if steps > STEPS_MAX {
            return Step::Failed(self.failure(TlsError::Protocol), Buffers::default());
        }
        let step = match self.stage {
            Stage::Offer(psk, _, offers_pair) => {
                open(client(&psk, offers_pair), &[]).map(|stream| exchange(psk, stream, steps))
            }
            Stage::Hello(lookup, buffers, _) => choose(lookup, buffers, steps),
            Stage::Exchange(psk, stream) => Ok(exchange(psk, stream, steps)),
            Stage::Short(short, buffers) => Ok(short.step(buffers)),
        };
        step.unwrap_or_else(|error| Step::Failed(failure(error, &[]), Buffers::default()))
    }
}

/// Finds the key of a hello. OpenSSL takes one key for an identity, and fails if the binder does not fit. So
/// a server without keys first learns the identities, and then a fresh one tries each key on the same bytes.
/// A key that does not fit fails before the key exchange.
fn choose(lookup: KeyLookup, buffers: Buffers, steps: u32) -> Result<Step, TlsError> {
    let seen = whole_records(buffers.input());
    if buffers.input().len() > HELLO_BYTES_MAX {
        return Err(TlsError::Protocol);
    }
    let mut probe = open(library::server(None), &buffers.input()[..seen])?;
    let wants_more = probe.do_handshake().is_err_and(|error| error.code() == ErrorCode::WANT_READ);
    if wants_more && !probe.get_ref().has_output() {
        return Ok(Step::Continue(Handshake { stage: Stage::Hello(lookup, buffers, seen), steps }));
    }
    let identities = library::offered(probe.ssl()).to_vec();
    let refusal = match identities.first() {
        Some(identity) => failure(TlsError::UnknownIdentity, identity),
        None => failure(TlsError::Protocol, &[]),
    };
    let alert = if wants_more { Buffers::default() } else { std::mem::take(probe.get_mut()) };
    let mut last = Step::Failed(refusal, alert);
    for psk in identities.iter().flat_map(|identity| lookup(identity)) {
        let stream = open(library::server(Some(&psk)), buffers.input())?;
        last = exchange(psk, stream, steps);
        if !matches!(last, Step::Failed(..)) {
            break;
        }
    }
    Ok(last)
}

fn exchange(psk: Psk, mut stream: SslStream<Buffers>, steps: u32) -> Step {
    let is_tls = stream.get_ref().input().first().is_none_or(|kind| CONTENT_TYPES.contains(kind));
    // The input must go on beginning with a record's header.
    let buffers = stream.get_mut();
    buffers.held_back = buffers.input().len() - whole_records(buffers.input());
    let result = stream.do_handshake();
    stream.get_mut().held_back = 0;
    let error = match result {
        // OpenSSL counts a handshake by a pre-shared key as a resumption.
        Ok(()) if stream.ssl().session_reused() => {
            return match Channel::new(stream, &psk) {
                Some(channel) => Step::Done(psk, Box::new(channel)),
                None => Step::Failed(failure(TlsError::Library, &psk.identity), Buffers::default()),
            };
        }
        Err(error) if error.code() == ErrorCode::WANT_READ => {
            return Step::Continue(Handshake { stage: Stage::Exchange(psk, stream), steps });
        }
        _ if !is_tls => TlsError::Protocol,
        _ if stream.ssl().is_server() => TlsError::WrongKey,
        _ => TlsError::Refused,
    };
    Step::Failed(failure(error, &psk.identity), std::mem::take(stream.get_mut()))
}

fn client(psk: &Psk, offers_pair: bool) -> Result<Ssl, TlsError> {
    let mut ssl = library::client(psk)?;
    if offers_pair {
        ssl.set_alpn_protos(PROTOCOLS).map_err(|_| TlsError::Library)?;
    }
    Ok(ssl)
}

fn open(ssl: Result<Ssl, TlsError>, input: &[u8]) -> Result<SslStream<Buffers>, TlsError> {
    SslStream::new(ssl?, Buffers::holding(input)).map_err(|_| TlsError::Library)
}

pub(crate) fn failure(error: TlsError, identity: &[u8]) -> Failure {
    Failure { error, identity: identity.to_vec() }
}

/// Number of leading bytes that are whole records. Bytes that are no record count too: OpenSSL refuses them.
fn whole_records(input: &[u8]) -> usize {
    let mut at = 0;
    while let Some(&[kind, _, _, high, low]) = input[at..].first_chunk::<HEADER_BYTES>() {
        let end = at + HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
        if !CONTENT_TYPES.contains(&kind) {
            return input.len();
        }
        if end > input.len() {
            break;
        }
        at = end;
    }
    at
}
