//! Node calls: requests that the control plane's leader relays to one daemon, and their answers.
//!
//! A call travels as JSON, and enters neither the raft log nor a desired state. Every call can be repeated.
//! `docs/internals/node-calls.md` has the protocol.

mod access;
mod backup_key;
mod backup_order;
mod backups;
mod failure;
mod holds;
mod jobs;
mod keyring;
mod release_0_3;
mod store;
#[cfg(test)]
mod tests;
mod verdict;

use std::ops::Range;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};

pub use access::{Credentials, Identity, IdentitySource, Proxy, Secret};
pub use backup_key::{BackupKey, BackupKeyError, BackupWrap};
pub use backup_order::BackupOrder;
pub use backups::{BackupId, BackupIdError, BackupInfo, BackupPage, Description};
pub use failure::{Failure, FailureKind};
pub use holds::{HoldCall, HoldState};
pub use jobs::{Job, JobState, Outcome, Progress, Task};
pub use keyring::{Keyring, StoreKey, StoreKeyId};
pub use release_0_3::VerdictForm;
pub use store::{Cloud, ConfigError, StoreConfig, StoreUrl};
pub use verdict::Verdict;

/// A request to one daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Call {
    /// Starts a job of the mover, or asks how far it is. Answered by `Answer::Job`.
    // Release 0.3.0 sends a job with a proxy or an identity under the other name, and accepts both.
    #[serde(alias = "ExtendedJob")]
    Job(Box<Job>),
    /// Stops the job with this name. Answered by `Answer::Done` once it does nothing any more.
    Cancel(String),
    /// Lists the data of a snapshot. Answered by `Answer::Changes`.
    Changes(ChangesCall),
    /// Holds or releases the writes of volumes. Answered by `Answer::Hold`.
    Hold(HoldCall),
}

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
