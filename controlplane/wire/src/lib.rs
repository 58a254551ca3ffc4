//! Conversions between domain types and the protobuf messages of `basalt-proto`.
//!
//! [`node`], [`volume`], [`snapshot`] and [`trash`] convert the objects of the client API, [`session`] the
//! messages between daemons and the leader. Both ends use this crate, and so does the simulator.
//!
//! `encode` never fails. `decode` checks everything, because the peer may be of another version or hostile;
//! its errors name the field.

pub mod attachment;
pub mod balance;
pub mod cordon;
pub mod import;
pub mod keys;
pub mod node;
pub mod quota;
pub mod recovery;
pub mod replicas;
pub mod revert;
pub mod session;
pub mod snapshot;
pub mod space;
pub mod trash;
mod vacant;
pub mod volume;

mod cache;
mod enums;
mod integrity;
mod nvme;
mod policy;
mod secrets;
mod socket;

use std::net::{AddrParseError, SocketAddr};

use basalt_model::{InvalidName, Problem};
use basalt_proto::api;

/// Reason why a message is not a domain value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// Absent field that must be there.
    #[error("{field} is missing")]
    Missing {
        /// The field.
        field: &'static str,
    },
    /// Name of the wrong form.
    #[error("{field}: {source}")]
    Name {
        /// The field.
        field: &'static str,
        /// Fault.
        source: InvalidName,
    },
    /// Text that is not a UUID.
    #[error("{field} is not a UUID: {source}")]
    Uuid {
        /// The field.
        field: &'static str,
        /// Fault.
        source: uuid::Error,
    },
    /// Text that is not an address.
    #[error("{field} is not an address (as in 127.0.0.1:4420 or [::1]:4420): {source}")]
    Address {
        /// The field.
        field: &'static str,
        /// Fault.
        source: AddrParseError,
    },
    /// Text that is not a host and a port.
    #[error("{field}: {value:?} is not host:port (as in control-1.example:7443 or [::1]:7443)")]
    HostPort {
        /// The field.
        field: &'static str,
        /// Text that stands there.
        value: String,
    },
    /// Value that this version does not know.
    #[error("{field} has the value {value}, which this version does not know")]
    Unknown {
        /// The field.
        field: &'static str,
        /// The number on the wire.
        value: i32,
    },
    /// Number that does not fit.
    #[error("{field} is out of range")]
    Range {
        /// The field.
        field: &'static str,
    },
    /// Text that is not the expected JSON.
    #[error("{field} cannot be read: {why}; use one release for all programs")]
    Json {
        /// The field.
        field: &'static str,
        /// Fault.
        why: String,
    },
    /// Two entries of a list have one key.
    #[error("{field} lists {key:?} twice")]
    Duplicate {
        /// The field.
        field: &'static str,
        /// The key.
        key: String,
    },
}

impl WireError {
    /// The field that is wrong.
    pub fn field(&self) -> &'static str {
        match self {
            WireError::Missing { field }
            | WireError::Name { field, .. }
            | WireError::Uuid { field, .. }
            | WireError::Address { field, .. }
            | WireError::HostPort { field, .. }
            | WireError::Unknown { field, .. }
            | WireError::Range { field }
            | WireError::Json { field, .. }
            | WireError::Duplicate { field, .. } => field,
        }
    }
}

/// Parses a name.
pub fn name<T>(field: &'static str, value: &str) -> Result<T, WireError>
where
    T: std::str::FromStr<Err = InvalidName>,
{
    value.parse().map_err(|source| WireError::Name { field, source })
}

/// Parses a name; `None` for an empty text.
pub fn optional_name<T>(field: &'static str, value: &str) -> Result<Option<T>, WireError>
where
    T: std::str::FromStr<Err = InvalidName>,
{
    if value.is_empty() { Ok(None) } else { name(field, value).map(Some) }
}

/// Parses an identifier that is a UUID.
pub fn uuid<T>(field: &'static str, value: &str) -> Result<T, WireError>
where
    T: std::str::FromStr<Err = uuid::Error>,
{
    value.parse().map_err(|source| WireError::Uuid { field, source })
}

/// Parses an identifier that is a UUID; `None` for an empty text.
pub fn optional_uuid<T>(field: &'static str, value: &str) -> Result<Option<T>, WireError>
where
    T: std::str::FromStr<Err = uuid::Error>,
{
    if value.is_empty() { Ok(None) } else { uuid(field, value).map(Some) }
}

/// Parses `ip:port`.
pub fn address(field: &'static str, value: &str) -> Result<SocketAddr, WireError> {
    value.parse().map_err(|source| WireError::Address { field, source })
}

/// Encodes a problem.
pub fn encode_problem(problem: &Problem) -> api::Problem {
    api::Problem { reason: problem.reason.to_string(), message: problem.message.clone() }
}

/// Decodes a problem.
pub fn decode_problem(problem: api::Problem) -> Problem {
    Problem { reason: problem.reason.into(), message: problem.message }
}

/// Rewords the error for a TLS peer that has gone, which links to a manual for programmers (rustls 0.23,
/// `UNEXPECTED_EOF_MESSAGE`). Other messages are returned unchanged. The result is only shown to people.
pub fn reword_disconnect(message: String) -> String {
    if message.starts_with("peer closed connection without sending TLS close_notify") {
        return "the peer closed the connection".to_owned();
    }
    message
}

fn text<T: ToString>(value: Option<&T>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

/// Narrows a number that is at most `max`.
fn at_most(field: &'static str, value: u32, max: u8) -> Result<u8, WireError> {
    u8::try_from(value).ok().filter(|value| *value <= max).ok_or(WireError::Range { field })
}

fn required<T>(field: &'static str, value: Option<T>) -> Result<T, WireError> {
    value.ok_or(WireError::Missing { field })
}
