//! DH-HMAC-CHAP, the in-band authentication of NVMe over Fabrics (Base 2.0c, 8.13).
//!
//! The crate owns secrets, messages and the two ends of a transaction. Messages and random bytes go in, and
//! messages come out. It has no socket, clock or generator. A step may compute for tens of milliseconds, so
//! callers run it off their reactor. No secret appears in an error or in `Debug` output.
//!
//! docs/internals/authentication.md has the protocol. Begin reading at [`ControllerExchange`]. [`psk`] has
//! the keys of TLS.

mod command;
mod controller;
mod credentials;
mod error;
mod group;
mod hash;
mod host;
pub mod message;
mod primes;
pub mod psk;
mod response;
mod secret;
mod shared_key;
#[cfg(test)]
mod tests;

pub use command::{AUTHENTICATION_REQUESTED, AuthCommand, MESSAGE_BYTES_MAX};
pub use controller::{AuthProgress, ControllerExchange};
pub use credentials::{Credentials, FileError, HostFile};
pub use error::{AuthError, Reason};
pub use group::Group;
pub use hash::Hash;
pub use host::{AwaitingChallenge, AwaitingSuccess, HostFailure};
pub use response::{Entropy, Parties};
pub use secret::{Secret, SecretError};
pub use shared_key::SharedKey;
