//! Order of a volume's backups by a logical clock, because a wall clock may be wrong.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Logical time of a backup's snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupOrder {
    /// Incarnation of the control plane. Revisions of different incarnations do not compare.
    incarnation: u64,
    /// Raft index of the command that created the snapshot.
    revision: u64,
    /// True if the snapshot was taken for this backup, so that it had the volume's newest data.
    is_fresh: bool,
}

impl BackupOrder {
    /// Annotation with the order as JSON.
    pub const ANNOTATION: &str = "basalt.storage/order";

    /// Makes the order of a snapshot, which `is_fresh` if it was taken for its backup.
    #[must_use]
    pub fn new(incarnation: u64, revision: u64, is_fresh: bool) -> Self {
        Self { incarnation, revision, is_fresh }
    }

    /// Returns the arguments of [`Self::new`].
    #[must_use]
    pub fn parts(self) -> (u64, u64, bool) {
        (self.incarnation, self.revision, self.is_fresh)
    }

    /// Reads the order from the annotations of a backup's description. Older releases wrote none.
    #[must_use]
    pub fn of(annotations: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(annotations.get(Self::ANNOTATION)?).ok()
    }

    /// Tells whether `one` has later data than `other`. Returns `None` if only their times can tell.
    #[must_use]
    pub fn is_later(one: Option<Self>, other: Option<Self>) -> Option<bool> {
        match (one, other) {
            (Some(one), Some(other)) if one.incarnation == other.incarnation => {
                (one.revision != other.revision).then_some(one.revision > other.revision)
            }
            (Some(one), Some(other)) if one.incarnation < other.incarnation => {
                other.is_fresh.then_some(false)
            }
            (Some(one), _) => one.is_fresh.then_some(true),
            (None, _) => None,
        }
    }
}
