//! Tests of whole clusters of members, on a simulated network.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod belonging;
mod cluster;
mod cordons;
mod counts;
mod floor;
mod groups;
mod measurements;
mod replay;
mod reservations;
mod snapshots;
mod sockets;
mod trash;
mod world;
