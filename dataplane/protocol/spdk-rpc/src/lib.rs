//! Codec of SPDK's JSON-RPC and of its saved configurations (docs/reference/spdk-rpc.md).
//!
//! A [`Decoder`] cuts a byte stream into [`Message`]s. A method takes its arguments out of [`Params`], and
//! [`response`] encodes its result. This crate does no I/O and knows no method. No input makes it panic.

mod config;
mod decoder;
mod error;
mod message;
mod params;
#[cfg(test)]
mod tests;

pub use config::{CONFIG_BYTES_MAX, parse_config};
pub use decoder::{DEPTH_MAX, Decoder, MESSAGE_BYTES_MAX};
pub use error::{Errno, Error};
pub use message::{Call, Message, Request, response};
pub use params::{Ignored, Params};
