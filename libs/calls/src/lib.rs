//! Node calls: requests that the control plane's leader relays to one daemon, and their answers.
//!
//! A call travels as JSON, and enters neither the raft log nor a desired state. Every call can be repeated.
//! `docs/internals/node-calls.md` has the protocol.

mod backup_key;
mod backup_order;
mod backups;
mod failure;
mod holds;
mod jobs;
mod keyring;
mod released;
mod store;
pub mod v2;
mod verdict;

use std::ops::Range;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};

pub use backup_key::{BackupKey, BackupKeyError, BackupWrap};
pub use backup_order::BackupOrder;
pub use backups::{BackupId, BackupIdError, BackupInfo, BackupPage, Description};
pub use failure::{Failure, FailureKind};
pub use holds::{HoldCall, HoldState};
pub use jobs::{JobState, Outcome, Progress};
pub use keyring::{Keyring, StoreKey, StoreKeyId};
pub use released::{Call, Job, StoreConfig, StoreUrl, Task};
pub use store::{ConfigError, Credentials};
pub use verdict::Verdict;

/// A daemon's answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// The call has taken effect.
    Done,
    /// The state of a job.
    Job(Box<JobState>),
    /// One page of ranges.
    Changes(Changes),
    /// The state of a hold.
    Hold(HoldState),
    /// The call has failed.
    Failed(Failure),
}

/// A request for the ranges in which a snapshot may differ from another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangesCall {
    /// The snapshot.
    pub snapshot: VolumeId,
    /// The snapshot to compare it with. Without one, the allocated ranges are listed.
    pub base: Option<VolumeId>,
    /// The first byte of interest.
    pub from: u64,
}

/// One page of ranges of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The size of the snapshot in bytes.
    pub size: u64,
    /// Ranges of bytes, which ascend and do not overlap.
    pub ranges: Vec<Range<u64>>,
    /// The start of the next page, if there is one.
    pub next: Option<u64>,
}
