//! One control-plane member as a state machine: time, peer messages, client requests and node messages in;
//! messages, replies and desired states out.
//!
//! The crate owns the sessions with the nodes' daemons, and reconciles the replicated state with their
//! reports. It uses no tokio, no tonic and no wall clock: the server or the simulator passes the time in.
//! Begin with [`api`] and [`Member`].

pub mod api;

mod cordons;
mod entropy;
mod floor;
mod founding;
mod history;
mod keys;
mod measurements;
mod member;
mod membership;
mod peers;
mod pending;
mod queries;
mod recover;
mod refused;
mod requests;
mod running_time;
mod scheduling;
mod sessions;
mod slice;
mod snapshots;

pub use api::*;
pub use member::Member;
pub use recover::{EmptyMember, Inspected, Recovered, inspect, recover};
pub use slice::SLICE;
pub use snapshots::{InstallJob, LoadedSnapshot, SnapshotJob};
