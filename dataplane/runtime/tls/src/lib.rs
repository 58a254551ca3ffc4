//! TLS 1.3 with external pre-shared keys, as a wrapper of a [`basalt_stream::Wire`].
//!
//! OpenSSL makes the handshakes on the reactor's helper threads, and never sees a socket. The crate frames
//! the later records itself, on the reactor. It knows neither NVMe nor certificates, and has no clock: the
//! owner of a connection bounds the time of its handshake. The streams of a shared connection need only one
//! such handshake among them: see [`PairSecrets`].
//!
//! docs/internals/tls.md has the design. Begin reading at [`TlsWire`].

mod channel;
mod cipher;
mod handshake;
mod library;
mod pair;
mod reader;
mod short;
#[cfg(test)]
mod tests;
mod wire;

use std::fmt;
use std::sync::Arc;

use zeroize::Zeroizing;

pub use pair::PairSecrets;
pub use wire::TlsWire;

/// Pre-shared key. `Debug` shows nothing of it.
#[derive(Clone)]
pub struct Psk {
    /// Name of the key, which travels in clear text.
    pub identity: Vec<u8>,
    /// Key: 32 bytes for `TLS_AES_128_GCM_SHA256`, or 48 for `TLS_AES_256_GCM_SHA384`.
    pub secret: Zeroizing<Vec<u8>>,
    /// True if the peer is known to follow a `KeyUpdate`, so that this end renews its traffic key.
    pub allows_key_update: bool,
}

/// Function that returns the keys which an identity may stand for. A helper thread or the reactor calls it.
pub type KeyLookup = Arc<dyn Fn(&[u8]) -> Vec<Psk> + Send + Sync>;

/// Reason why TLS ended a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsError {
    /// The server has no key under any identity that the client offers.
    UnknownIdentity,
    /// The client has not proved a key of its identity.
    WrongKey,
    /// The server does not know the pair secret that a short handshake names.
    UnknownPair,
    /// The server has sent an alert, or has not proved the key.
    Refused,
    /// The peer does not speak TLS 1.3 with a pre-shared key and a key exchange.
    Protocol,
    /// The connection ended within the handshake.
    Ended,
    /// The owner of the connection has given the handshake up.
    TimedOut,
    /// The helper thread's queue is full.
    Overloaded,
    /// A record is forged or damaged, or is an alert.
    Record,
    /// OpenSSL cannot be set up.
    Library,
}

impl TlsError {
    /// Cause and remedy in words.
    pub fn text(self) -> &'static str {
        match self {
            Self::UnknownIdentity => "there is no TLS key for that identity: check both names and the key",
            Self::WrongKey => "the TLS key is wrong, or no suite or group is common: compare the keys",
            Self::UnknownPair => "the ends of the shared connection have different secrets: try again",
            Self::Refused => "the TLS handshake was refused: both ends need the same key for these names",
            Self::Protocol => "the peer does not speak TLS 1.3 with a pre-shared key: give both ends a key",
            Self::Ended => "the peer ended the connection within the TLS handshake: read its log",
            Self::TimedOut => "the TLS handshake did not end in time",
            Self::Overloaded => "too many TLS handshakes are under way: try again",
            Self::Record => "a TLS record is damaged, or the peer has sent an alert",
            Self::Library => "OpenSSL cannot be set up for TLS 1.3: check its configuration",
        }
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for TlsError {}

/// Handshake that has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Cause.
    pub error: TlsError,
    /// Identity that the client has claimed; any bytes, or none.
    pub identity: Vec<u8>,
}

impl fmt::Debug for Psk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Psk")
    }
}
