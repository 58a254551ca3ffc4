//! The typed client of the control plane, for the operator, CSI and the command line.
//!
//! The client tries the members in turn, follows hints to the leader, and retries with jittered back-off
//! until a deadline. Retries are safe because every change carries a request id, under which it takes effect
//! once. `basalt-wire` converts between domain types and messages. This crate holds no state of the cluster
//! and takes no decision about it.
//!
//! Begin with [`Client`] and [`Client::change`]; [`Watch`] is the stream of changes.

mod balance;
mod calls;
mod changes;
mod client;
mod cordons;
mod error;
mod keys;
mod members;
mod pages;
mod quotas;
mod recovery;
mod retry;
mod snapshots;
mod space;
mod trash;
mod watch;

pub use basalt_proto::api::Reason;
pub use changes::{Committed, Object};
pub use client::{Client, ClientConfig, ClusterStatus};
pub use error::{ClientError, root_cause, status_words};
pub use members::{MemberInfo, MemberRole, MembersInfo};
pub use pages::{Listing, Pages};
pub use watch::{Event, Watch};
