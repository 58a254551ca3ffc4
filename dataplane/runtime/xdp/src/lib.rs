//! User-space TCP for listeners: smoltcp over AF_XDP, one stack per reactor
//! (docs/internals/user-space-tcp.md).
//!
//! [`attach`] diverts the segments of some listeners from the kernel, and returns a [`Shard`] for each
//! reactor. A shard feeds a [`Stack`], which has no clock. Its only system calls map the memory of a
//! connection. Its [`Socket`]s are [`basalt_stream::Wire`]s. Nothing here opens a connection, answers ARP or
//! knows NVMe.

mod error;
mod kernel;
mod shard;
mod stack;

pub use error::XdpError;
pub use shard::{Shard, attach};
pub use stack::{
    Backlog, CONNECTIONS_MAX, HALF_OPEN_MAX, LOGIN_BYTES_MAX, Owners, Socket, Stack, StackOptions, Transmit,
};
