//! Jobs of the mover (docs/internals/backups.md).

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    BackupId, BackupInfo, BackupPage, BackupWrap, Call, Description, Failure, StoreConfig, Verdict,
    VerdictForm,
};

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
    /// `Outcome::Verified`.
    Verify {
        /// The history.
        history: VolumeId,
        /// The form of the outcome that the caller asks for.
        #[serde(default, skip_serializing_if = "VerdictForm::is_of_release_0_3")]
        form: VerdictForm,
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

/// State of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// The job waits for others to end.
    Queued,
    /// The job runs.
    Running {
        /// Work done so far.
        progress: Progress,
    },
    /// The job has succeeded.
    Done(Outcome),
    /// The job has failed.
    Failed(Failure),
}

/// Progress of a backup or restore, in bytes of the volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Bytes that are done.
    pub done: u64,
    /// Bytes in all. Zero until they are known.
    pub total: u64,
}

/// Result of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The target works.
    Probed {
        /// Identity of a folder target, for [`StoreConfig::folder_id`].
        folder_id: Option<String>,
    },
    /// The backup is published.
    Backup(Box<BackupInfo>),
    /// The import is sealed.
    Restored,
    /// The backup is gone.
    Deleted,
    /// One page of backups.
    Page(BackupPage),
    /// The backups of a history are verified.
    Verified(Verdict),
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
        Self::Job(Box::new(job))
    }
}

impl Progress {
    /// Returns the share that is done, from 0 to 100.
    #[must_use]
    pub fn percent(self) -> u8 {
        let percent = self.done.saturating_mul(100).checked_div(self.total).unwrap_or(0);
        u8::try_from(percent).map_or(100, |percent| percent.min(100))
    }
}
