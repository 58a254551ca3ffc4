//! The ciphers of the data path, from AWS-LC (docs/decisions/0443-ciphers-of-the-data-path.md).
//!
//! A record is read from one place and written to another, in parts, which the safe crate `aws-lc-rs` does
//! not offer. The contracts are those of AWS-LC's include/openssl/cipher.h.
#![allow(unsafe_code, reason = "calls of a C library")]

mod context;
mod gcm;
mod xts;

pub use context::Direction;
pub use gcm::{Forged, Gcm, NONCE_BYTES, TAG_BYTES};
pub use xts::Xts;
