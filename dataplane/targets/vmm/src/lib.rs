//! The link to a virtual machine monitor, or front end: a Unix socket, and the memory that it shares.
//!
//! vhost-user and vfio-user are built on it. The crate knows no message and no device type, never blocks, and
//! trusts no front end. Begin reading at [`ServerHandle`] and [`Window`].
#![allow(unsafe_code, reason = "guest memory is shared with another process")]

mod mapping;
mod rights;
mod server;
mod sigbus;
mod socket_file;
mod watched;

pub use mapping::{MapError, Window};
pub use rights::{receive_with, send_with};
pub use server::{Backend, ServerHandle, SocketStatus, Turn};
pub use sigbus::LossFlag;
pub use socket_file::{ListenError, SOCKET_PATH_BYTES_MAX, SocketFile};
pub use watched::Watched;

/// Memory in which the device gets the data of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WriteData {
    /// A buffer of the reactor's pool: for devices that replicate or checksum, or whose disks others use too.
    #[default]
    Copied,
    /// The guest's own, if it is contiguous and aligned. The guest can change it, or take it away, while the
    /// device reads it.
    InPlace,
}
