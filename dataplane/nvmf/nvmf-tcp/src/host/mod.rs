//! The initiator's end: connections to a controller, as queue pairs on a reactor or behind blocking calls.
//!
//! [`connect`] brings a controller up on a reactor; its [`IoQueue`]s take commands and give outcomes like a
//! block device's channel. [`Multipath`] keeps a namespace in use over several controllers. [`blocking`] runs
//! a reactor of its own on a thread for tools and tests. All of them also run over another transport: see
//! [`basalt_nvmf_host::HostTransport`].

mod admin;
mod any_connection;
mod authenticate;
pub mod blocking;
pub(crate) mod connection;
mod controller;
mod io_queue;
mod load;
mod multipath;
mod queries;

pub use basalt_nvmf_host::Refused;
pub use controller::{
    Controller, ControllerEvents, TcpHostOptions, connect, connect_admin, connect_queue, discover,
};
pub use io_queue::{AsyncIoQueue, IoQueue};
pub use load::{Load, LoadFailure, LoadReport, Progress, Work, pattern};
pub use multipath::{AsyncMultipath, Multipath, MultipathOptions};
