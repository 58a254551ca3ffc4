//! Client and control protocol of `basalt-initiator`, the program that presents volumes as local block
//! devices.
//!
//! The library touches no device; the program in `src/program` does. Begin reading at [`Client`].
//! `docs/internals/initiator.md` has the protocol.

mod client;
pub mod protocol;

pub use client::{Client, ClientError};
pub use protocol::{Attach, Attachment, Code, Failure, Key, Method, Offer, State};
