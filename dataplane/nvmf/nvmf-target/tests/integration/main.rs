//! Tests of the NVMe target without a transport.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod authentication;
mod both_protocols;
mod connections;
mod epochs;
mod host_rules;
mod reservations;
mod sessions;
mod support;
