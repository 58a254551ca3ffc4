//! One member of a raft group: the consensus library driven over a log of our own.
//!
//! Owns the on-disk log, hard state and snapshots (`docs/internals/control-plane-format.md`), and the
//! translation between the raft library's messages and [`PeerMessage`]. Knows no command and no socket:
//! entries are bytes, messages are values. Everything outside goes through [`Disk`]. Begin with
//! [`disk::Disk`] and [`message::PeerMessage`].

pub mod disk;
pub mod error;
pub mod group;
pub mod log;
pub mod message;

mod convert;
mod membership;
mod trace;
mod transfer;

#[cfg(feature = "testing")]
pub use disk::{CrashStyle, DiskFault};
pub use disk::{DirectoryDisk, Disk, DiskError, DiskFile, MemoryDisk};
pub use error::LogError;
pub use group::{Applied, Group, GroupConfig, GroupStatus, MemberProgress, Progress, ProposeError};
pub use log::{
    Identity, Log, LogConfig, PendingSnapshot, ReceivedSnapshot, Snapshot, SnapshotHeader, WrittenSnapshot,
};
pub use membership::{MembershipChange, RoleChange};
pub use message::{
    EntryKind, LogEntry, Membership, MessageKind, PeerBody, PeerMessage, PeerRefusal, RaftMessage,
    SnapshotAck, SnapshotChunk,
};
