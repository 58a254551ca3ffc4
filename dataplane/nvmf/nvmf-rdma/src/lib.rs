//! NVMe over RDMA, target and host.
//!
//! The crate owns connections, work requests and memory registrations. It never interprets a command: the
//! engine does. Its state machines run over a [`Provider`]: rdma-core by [`system`], or the `fake` one.
//! Begin reading at [`RdmaTarget`] and [`RdmaConnector`].
#![allow(unsafe_code, reason = "verbs are a C interface, and a network card works on raw memory")]

mod connections;
mod error;
#[cfg(feature = "testing")]
pub mod fake;
mod host;
mod poll_group;
mod receive_queue;
mod system;
mod target;
#[cfg(test)]
mod tests;
pub mod verbs;

pub use error::RdmaError;
pub use host::{RdmaConnector, host_transport};
pub use system::system;
pub use target::{RdmaMeter, RdmaTarget, RdmaTargetStats};
pub use verbs::Provider;
