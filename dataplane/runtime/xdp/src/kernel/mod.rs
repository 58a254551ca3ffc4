//! Linux's side: the interface, the XDP program, the AF_XDP sockets and the memory of connections.
#![allow(unsafe_code, reason = "system calls, and rings that are shared with the kernel")]

mod interface;
mod program;
mod queue;
mod ring;
mod socket_memory;

use std::io;

pub(crate) use interface::Interface;
pub(crate) use program::Program;
pub(crate) use queue::{FRAME_BYTES, MTU_MAX, Receiver, Sender, open_queue};
pub(crate) use socket_memory::SocketMemory;

/// Result of a system call that sets `errno`.
fn checked(result: impl Into<i64>) -> io::Result<i32> {
    i32::try_from(result.into()).ok().filter(|value| *value >= 0).ok_or_else(io::Error::last_os_error)
}
