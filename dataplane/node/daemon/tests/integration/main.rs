//! Tests that run `basaltd`.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod pool;
mod rpc;
