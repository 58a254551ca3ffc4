//! Actions of the planner, and their results.

use std::sync::Arc;

use basalt_calls::{BackupWrap, Failure, FailureKind, JobState, Task};
use basalt_crds::{Backup, BackupTarget, Volume};
use basalt_model::{KeyId, Mutation, NodeName, VolumeId};
use serde_json::Value;

use super::BackupReason;
use crate::{Definition, Event, Rejection};

/// One step for one subject. Every action can be repeated.
#[derive(Debug)]
pub enum Action {
    /// Changes an object unless it has changed, and then publishes the events.
    Write(Object, Change, Vec<Event>),
    /// Asks the control plane for a change.
    Mutate(Box<Mutation>),
    /// Lets an idle base be deleted when its space is needed. Answered by [`Reply::Marked`].
    MarkExpendable(VolumeId),
    /// Starts or polls a job. Answered by [`Reply::Job`].
    Run(Box<Work>),
    /// Wraps a data key with the target's backup key. Answered by [`Reply::Wrapped`].
    WrapKey(Arc<BackupTarget>, KeyId),
    /// Unwraps a backup's data key, and gives it to an import's family. Answered by [`Reply::Supplied`].
    SupplyKey(Arc<BackupTarget>, BackupWrap, KeyId),
    /// Reads the definition of Backups past every cache. Answered by [`Reply::Definition`].
    ReadDefinition,
}

/// Object in the version that a plan has seen.
#[derive(Debug)]
pub enum Object {
    /// A BackupTarget.
    Target(Arc<BackupTarget>),
    /// A Backup.
    Backup(Arc<Backup>),
    /// A Volume.
    Volume(Arc<Volume>),
}

/// Change of an object.
#[derive(Debug)]
pub enum Change {
    /// The whole new status.
    Status(Value),
    /// A merge patch of the metadata.
    Metadata(Value),
}

/// Job of a mover, without the target's credentials.
#[derive(Debug)]
pub struct Work {
    /// The mover's node.
    pub node: NodeName,
    /// Name of the job there.
    pub name: String,
    /// The store.
    pub target: Arc<BackupTarget>,
    /// The task.
    pub task: Task,
}

/// Answer to an action.
#[derive(Debug)]
pub enum Reply {
    /// The write or mutation has taken effect, or was out of date.
    Done,
    /// The base is expendable.
    Marked,
    /// State of the job.
    Job(Box<JobState>),
    /// The wrapped key.
    Wrapped(BackupWrap),
    /// The family has its key.
    Supplied(KeyId),
    /// The definition.
    Definition(Definition),
}

/// Reason why work does not advance, as a condition shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Kind of problem, for the planner.
    pub(super) reason: BackupReason,
    /// Cause and remedy.
    pub message: String,
}

impl Problem {
    pub(super) fn new(reason: BackupReason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    /// The control plane or the node does not answer. This says nothing about the store or the job.
    pub fn no_mover(message: impl ToString) -> Self {
        Self::new(BackupReason::MoverUnreachable, message)
    }

    /// The target's spec or one of its Secrets cannot be used.
    pub fn invalid_target(message: impl ToString) -> Self {
        Self::new(BackupReason::TargetInvalid, message)
    }

    /// A key is missing or wrong.
    pub fn no_key(message: impl ToString) -> Self {
        Self::new(BackupReason::BackupKeyNeeded, message)
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        let reason = match failure.kind {
            FailureKind::Invalid => BackupReason::TargetInvalid,
            FailureKind::Denied => BackupReason::StoreDenied,
            FailureKind::NotFound => BackupReason::BackupNotFound,
            FailureKind::Damaged => BackupReason::BackupDamaged,
            FailureKind::Unsupported => BackupReason::Unsupported,
            FailureKind::NoSpace => BackupReason::NoSpaceLeft,
            FailureKind::KeyNeeded => BackupReason::BackupKeyNeeded,
            FailureKind::PoolUnavailable => BackupReason::SnapshotUnavailable,
            FailureKind::Unavailable | FailureKind::TargetIncomplete => BackupReason::StoreUnavailable,
        };
        Self { reason, message: failure.message }
    }
}

impl From<Rejection> for Problem {
    fn from(Rejection { kind, message }: Rejection) -> Self {
        Self { reason: BackupReason::Rejected(kind), message }
    }
}
