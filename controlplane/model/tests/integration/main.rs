//! Tests of the state machine: its commands, and what is stored of it.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod apply;
mod changes;
mod replay;
mod stored;
