//! Write holds, which give the snapshots of a group one moment. See `docs/internals/group-snapshots.md`.

use basalt_ids::{Epoch, VolumeId};
use serde::{Deserialize, Serialize};

/// A request to the node that serves some volumes of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldCall {
    /// Makes new writes wait. The hold expires after a few seconds, and a repetition does not extend it.
    Begin {
        /// The name of the attempt, which is never used for another.
        token: String,
        /// The volumes, each with the epoch at which the node must serve it.
        volumes: Vec<(VolumeId, Epoch)>,
    },
    /// Lets the writes go on.
    End {
        /// The name of the attempt.
        token: String,
    },
}

/// The answer to a [`HoldCall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldState {
    /// The hold has stood without a gap, from its beginning until this call. The number is random, and
    /// tells it from a hold that a repeated call has begun anew.
    Intact(u64),
    /// The hold has expired, was refused, or is unknown to this process.
    Broken,
}
