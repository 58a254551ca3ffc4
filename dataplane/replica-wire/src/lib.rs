//! Calls from a mirror to the members of its volume, and the record that they keep (docs/replication-protocol.md).

mod call;
mod link;
mod record;

pub use call::{Call, CallError, Raised, Reply, Session};
pub use link::{Dialer, Link, LocalFuture};
pub use record::{MemberRecord, Regions};
