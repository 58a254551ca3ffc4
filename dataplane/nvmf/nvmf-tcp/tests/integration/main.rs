//! Tests of NVMe/TCP between our host and our target.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod authentication;
mod blocking;
mod epochs;
mod half_open;
mod loopback;
mod reservations;
mod shared_listener;
mod support;
mod tls;
