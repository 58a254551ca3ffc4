//! Plans of the installer, carried out in a model of Kubernetes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod batches;
mod disks;
mod firewall;
mod machines;
mod places;
mod pods;
mod shares;
mod upgrades;
mod world;
