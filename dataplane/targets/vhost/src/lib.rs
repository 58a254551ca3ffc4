//! vhost-user back ends: a virtual machine reaches a block device through shared memory.
//!
//! `transport` owns the socket, its messages, guest memory, the rings and the in-flight log. It knows no
//! device type. `block` and `scsi` are virtio-blk and virtio-scsi on top of it, and `sim` is a front end
//! with a guest for the simulator and the fuzzer. Nothing here has a thread, blocks, or trusts a front end or
//! guest. Begin reading at [`BlockServer`] or [`ScsiServer`].
//!
//! "vhost-user" in a comment is QEMU's docs/interop/vhost-user.rst. Headers are those of Linux's
//! include/uapi/linux.
#![allow(unsafe_code, reason = "guest memory is shared with another process")]

mod block;
mod scsi;
#[cfg(feature = "testing")]
pub mod sim;
mod transport;

pub use block::{BlockOptions, BlockServer, WriteData};
pub use scsi::{ScsiOptions, ScsiServer};
pub use transport::{ListenError, SOCKET_PATH_BYTES_MAX, SocketStatus};
