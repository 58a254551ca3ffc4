//! The target's end: listeners and connections of one reactor.

pub(crate) mod connection;
mod listener_group;
mod options;
pub(crate) mod receive_memory;
mod sender;
mod server;
mod worker;

pub use listener_group::SharedListener;
pub use options::TcpTargetOptions;
pub use server::{ListenError, TcpTarget, TcpTargetControl, TcpTargetStats};
