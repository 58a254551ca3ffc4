//! Tests of the reactor, with the real driver and with the simulated one.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod devices;
mod engines;
mod loops;
mod real;
mod sim;
mod support;
