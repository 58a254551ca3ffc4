//! Failures that several operations share.

use basalt_calls::{BackupId, Failure, FailureKind, StoreKeyId};

pub(crate) fn damaged(key: &str, problem: &str) -> Failure {
    let remedy = "put a good copy back, or delete the backups that need it";
    Failure::new(FailureKind::Damaged, format!("the object {key} is damaged ({problem}): {remedy}"))
}

pub(crate) fn unreadable(key: &str, cause: &str) -> Failure {
    let remedy = "it may be whole, so repair that cause and verify again before you delete a backup";
    Failure::new(FailureKind::Damaged, format!("the object {key} cannot be read ({cause}): {remedy}"))
}

pub(crate) fn locked(key: &str, id: StoreKeyId) -> Failure {
    let message = format!(
        "the object {key} is encrypted with another backup key, whose id is {id}: add that key to the Secret of \
         the target's spec.keySecret, or give it to the command with --key-file"
    );
    Failure::new(FailureKind::KeyNeeded, message)
}

pub(crate) fn missing(key: &str) -> Failure {
    damaged(key, "it is missing")
}

pub(crate) fn not_found(id: BackupId) -> Failure {
    Failure::new(
        FailureKind::NotFound,
        format!("the target has no backup {id}: see `kubectl basalt backup list`"),
    )
}

pub(crate) fn conflict() -> Failure {
    Failure::new(FailureKind::Unavailable, "another job has changed the backups of this volume: try again")
}

pub(crate) fn is_damage(failure: &Failure) -> bool {
    failure.kind == FailureKind::Damaged
}

pub(crate) fn is_locked(failure: &Failure) -> bool {
    failure.kind == FailureKind::KeyNeeded
}

pub(crate) fn is_full(failure: &Failure) -> bool {
    failure.kind == FailureKind::NoSpace
}
