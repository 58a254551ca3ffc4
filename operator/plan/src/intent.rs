//! Changes that the operator asks of the control plane, and refusals.

use basalt_model::{Mutation, RequestId};

use crate::key;
use crate::object::Facts;

/// Change that is asked of the control plane for one object, keyed so that sending it twice is the same as
/// once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// Follows from the owner, the object's generation, what was seen, and the content: a retry after a crash
    /// has the same one, another content never has.
    pub request: RequestId,
    /// Change, under the UID of the object for which it is asked: the control plane refuses when another one
    /// owns the name.
    pub mutation: Mutation,
}

impl Intent {
    /// Verbs of the mutations that the operator makes.
    pub const VERBS: [&str; 11] = [
        "put_node",
        "delete_node",
        "create_volume",
        "update_volume",
        "set_attachments",
        "delete_volume",
        "release_volume",
        "revert_volume",
        "create_snapshot",
        "delete_snapshot",
        "release_snapshot",
    ];

    /// A mutation with its [key](key::of). `seen` is the revision of what it changes, 0 where it creates.
    pub(crate) fn new(facts: &Facts<'_>, seen: u64, mutation: Mutation) -> Self {
        Self { request: key::of(facts, seen, &mutation), mutation }
    }
}

/// The control plane has refused an intent; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    /// Kind of the refusal.
    pub kind: RejectionKind,
    /// The control plane's sentence.
    pub message: String,
}

/// Kinds of refusal that users can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionKind {
    /// Something that the request names does not exist.
    NotFound,
    /// The name is taken, or the thing differs.
    Conflict,
    /// The request is wrong in itself.
    Invalid,
    /// Not possible in the present state.
    Precondition,
    /// No pool has room.
    Exhausted,
    /// The quota of the namespace does not allow it.
    Quota,
    /// No pool is in service yet.
    NoPool,
    /// The topology selects none of the pools.
    NoMatch,
    /// All selected pools are drained or on unschedulable nodes.
    Closed,
    /// Not supported yet.
    Unsupported,
    /// The operator itself may not do this.
    Forbidden,
}

impl RejectionKind {
    /// The reason that stands in a condition.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::NotFound => "NotFound",
            Self::Conflict => "Conflict",
            Self::Invalid => "Invalid",
            Self::Precondition => "NotPossibleNow",
            // The CSI driver answers both with `RESOURCE_EXHAUSTED`.
            Self::Exhausted | Self::NoMatch | Self::Closed => "NoRoom",
            Self::Quota => "QuotaExceeded",
            Self::NoPool => "WaitingForPool",
            Self::Unsupported => "Unsupported",
            Self::Forbidden => "Forbidden",
        }
    }
}
