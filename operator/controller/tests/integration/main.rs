//! Tests of the operator, against a simulated apiserver and against a real one.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backups;
mod crash;
mod election;
mod real_apiserver;
mod removal;
mod unreadable;
mod world;
