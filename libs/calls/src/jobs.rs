//! Jobs of the mover (docs/internals/backups.md).

use serde::{Deserialize, Serialize};

use crate::{BackupInfo, BackupPage, Failure};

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
        /// Identity of a folder target, for [`crate::v2::StoreConfig::folder_id`].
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
}

impl Progress {
    /// Returns the share that is done, from 0 to 100.
    #[must_use]
    pub fn percent(self) -> u8 {
        let percent = self.done.saturating_mul(100).checked_div(self.total).unwrap_or(0);
        u8::try_from(percent).map_or(100, |percent| percent.min(100))
    }
}
