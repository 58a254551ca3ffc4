//! Sentences by which an operator of release 0.3.0 knows why a share's server was replaced.
//!
//! That operator has no `causeKind`. It decides on these words in `cause`, so they must not be reworded. It
//! drops `causeKind` whenever it writes a state, so a stored kind always belongs to the sentence beside it.

use crate::share_cause::CauseKind;

pub(crate) const OUTDATED: &str = "its image or settings were outdated";
pub(crate) const DELETED: &str = "its pod was deleted";
pub(crate) const UNUSED: &str = "it had no clients";

/// Returns the kind of a cause that was stored without one.
pub(crate) fn cause_kind(sentence: &str) -> CauseKind {
    match sentence {
        OUTDATED => CauseKind::Outdated,
        DELETED => CauseKind::Deleted,
        UNUSED => CauseKind::Unused,
        _ if sentence.ends_with(OUTDATED) => CauseKind::FailedUpgrade,
        _ => CauseKind::Other,
    }
}
