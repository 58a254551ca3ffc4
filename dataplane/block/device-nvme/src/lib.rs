//! NVMe disks driven from user space, through VFIO or vfio-user.
//!
//! Owns [`Controller`] and [`NvmeDevice`]. Reactors touch only memory: rings and doorbells. Registers, admin
//! commands and resets belong to one supervisor per controller, on a thread of its own. Never binds a disk to
//! a driver. Begin reading at [`Controller::open`]; a request passes `device.rs`, `dispatcher.rs`, `job.rs`,
//! `io_queue.rs` and `queue_pair.rs`. docs/internals/nvme-driver.md has the rules.
#![allow(unsafe_code, reason = "memory that is shared with a device is this crate's job")]

mod admin;
mod barrier;
mod controller;
mod device;
mod dispatcher;
mod doorbells;
mod error;
mod function;
mod health;
mod identify;
mod io_queue;
mod job;
mod mapping;
mod namespace;
mod queue_pair;
mod quirks;
mod shared;
#[cfg(feature = "testing")]
pub mod sim;
mod supervisor;
mod transfer;
mod zns;
mod zones;

pub use controller::{Controller, ControllerOptions, ControllerState, Location, locked_bytes_min};
pub use device::NvmeDevice;
pub use error::NvmeError;
pub use health::Health;
pub use identify::{Identity, NamespaceInfo};
pub use zns::ZoneDescriptor;
pub use zones::NvmeZones;
