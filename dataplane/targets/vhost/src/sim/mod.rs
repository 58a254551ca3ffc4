//! A simulated virtual machine in front of the production back end.
//!
//! [`Guest`] is a virtio-blk or virtio-scsi driver, [`Rig`] its front end and the daemon, and [`run`] the
//! scenario. Time and disks are those of a simulated world. Memory is a memfd and the socket is a pair, both
//! used by one thread alone, so a seed decides everything. A failed check panics.

mod guest;
mod migration;
mod rig;
mod scenario;
pub mod scsi;

pub use guest::{Answer, Guest};
pub use rig::{DeviceOpener, Rig, TargetOpener, target_of};
pub use scenario::{DISK_BYTES, DISK_PATH, Event, run, run_migration, run_scsi};
