//! Disks of this machine: how they are named, claimed, bound to a driver and monitored.

pub(crate) mod blank;
pub(crate) mod claims;
mod folders;
pub(crate) mod identity;
pub(crate) mod monitor;
pub(crate) mod nvme;
pub(crate) mod progress;
pub(crate) mod spec;
pub(crate) mod temperature;
pub(crate) mod vacant;
pub(crate) mod zoned;
