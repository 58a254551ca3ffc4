//! Failures of calls and jobs.

use serde::{Deserialize, Serialize};

/// Start of the message of a failure that lies in a pool. A released enum gains no variant.
const OF_POOL: &str = "in the node's pool: ";
/// Start of the message for an unfinished copy of a target.
const INCOMPLETE: &str = "the target is incomplete, because ";

/// Failure of a call or a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The cause, for programs.
    pub kind: FailureKind,
    /// The cause and the remedy, for people. Holds no secret.
    pub message: String,
}

/// Cause of a [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The request or the target's configuration is wrong.
    Invalid,
    /// The store refuses the credentials: they are wrong, have expired or lack a permission.
    Denied,
    /// The backup does not exist. Outside a job: the snapshot or volume is not on this node.
    NotFound,
    /// An object of a backup is missing or fails its checksum. The message names it.
    Damaged,
    /// The store, the daemon or the backup's format version lacks something that is needed.
    Unsupported,
    /// The pool or the folder is full.
    NoSpace,
    /// The backup is encrypted with a key that the job was not given.
    KeyNeeded,
    /// The store, the pool or the snapshot cannot be used now. A repetition may succeed.
    #[serde(other)]
    Unavailable,
}

impl Failure {
    /// Makes a failure.
    pub fn new(kind: FailureKind, message: impl ToString) -> Self {
        Self { kind, message: message.to_string() }
    }

    /// Makes a failure of the kind `Unavailable` that lies in a pool, and not in the store.
    pub fn of_pool(message: impl std::fmt::Display) -> Self {
        Self::new(FailureKind::Unavailable, format!("{OF_POOL}{message}"))
    }

    /// Returns true if [`Self::of_pool`] has made it. The operator puts the node's name in front.
    #[must_use]
    pub fn is_of_pool(&self) -> bool {
        self.message.contains(OF_POOL)
    }

    /// Makes a failure of the kind `Unavailable` for a target that lacks a part of its newest backups.
    pub fn of_incomplete_target(cause: impl std::fmt::Display) -> Self {
        Self::new(FailureKind::Unavailable, format!("{INCOMPLETE}{cause}"))
    }

    /// Returns true if [`Self::of_incomplete_target`] has made it.
    #[must_use]
    pub fn is_of_incomplete_target(&self) -> bool {
        self.message.contains(INCOMPLETE)
    }
}
