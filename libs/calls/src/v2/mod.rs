//! Calls and jobs that can grow. Their JSON extends that of their namesakes in the crate's root.

mod access;
mod store;
#[cfg(test)]
mod tests;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::access::{Identity, IdentitySource, Proxy, Secret};
pub use self::store::{Cloud, ConfigError, StoreConfig, StoreUrl};
use crate::{BackupId, BackupWrap, ChangesCall, Description, HoldCall};

/// A request to one daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Call {
    /// Starts a job of the mover, or asks how far it is. Answered by `Answer::Job`.
    Job(Box<Job>),
    /// The same, for a job with settings that a daemon before 0.3.0 would ignore. It refuses this name.
    ExtendedJob(Box<Job>),
    /// Stops the job with this name. Answered by `Answer::Done` once it does nothing any more.
    Cancel(String),
    /// Lists the data of a snapshot. Answered by `Answer::Changes`.
    Changes(ChangesCall),
    /// Holds or releases the writes of volumes. Answered by `Answer::Hold`.
    Hold(HoldCall),
}

/// Work for a node's mover. The caller repeats it until it has ended, at least once a minute. The end is told
/// once, and the next repetition starts the job again.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// Name of the job on its node. Another task under the same name replaces it.
    pub name: String,
    /// The target. A repetition renews its credentials and its bandwidth.
    pub store: StoreConfig,
    /// The work.
    pub task: Task,
}

/// Kind and arguments of a job. Every task is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Task {
    /// Checks that the target can be read and, unless it is read-only, that it honours conditional writes.
    /// Ends with `Outcome::Probed`.
    Probe,
    /// Backs up a snapshot of this node. Ends with `Outcome::Backup`.
    Backup {
        /// The new backup.
        id: BackupId,
        /// The snapshot to read.
        snapshot: VolumeId,
        /// Time of the snapshot, in milliseconds since the Unix epoch.
        taken_at_ms: u64,
        /// Origin of the data.
        description: Description,
        /// The data key, if the volume is encrypted.
        key: Option<BackupWrap>,
    },
    /// Fills, verifies and seals an imported snapshot of this node. Ends with `Outcome::Restored`.
    Restore {
        /// The backup to read.
        id: BackupId,
        /// The import.
        snapshot: VolumeId,
        /// The backup whose data the import begins with, if the import has a base.
        base: Option<BackupId>,
    },
    /// Deletes a backup, if it exists, and the objects that no other needs. Ends with `Outcome::Deleted`.
    Delete {
        /// The backup.
        id: BackupId,
        /// Other backups of the history that are being deleted. Only a full store needs them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        others: Vec<Uuid>,
    },
    /// Reads a catalogue entry. Ends with `Outcome::Backup`.
    Describe {
        /// The backup.
        id: BackupId,
    },
    /// Reads and checks all backups of a history, and notes their damage for the next backup. Ends with
    /// the outcome of a [`crate::Verdict`].
    Verify {
        /// The history.
        history: VolumeId,
    },
    /// Lists backups. Ends with `Outcome::Page`.
    List {
        /// The only history to list.
        history: Option<VolumeId>,
        /// `BackupPage::next` of the previous page, or empty for the first. `None` asks for the newest
        /// backup alone, and fails if that cannot be read.
        page: Option<String>,
    },
}

impl Job {
    /// Makes a job.
    #[must_use]
    pub fn new(name: String, store: StoreConfig, task: Task) -> Self {
        Self { name, store, task }
    }
}

impl From<Job> for Call {
    fn from(job: Job) -> Self {
        match job.store.proxy.is_some() || job.store.identity.is_some() {
            true => Self::ExtendedJob(Box::new(job)),
            false => Self::Job(Box::new(job)),
        }
    }
}
