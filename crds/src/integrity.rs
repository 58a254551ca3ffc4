//! Checksums and scrubs: their part of the status of a `Volume` or `Snapshot`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Observed integrity of data that has checksums. A block has 4 KiB. A volume's counts include its snapshots.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct IntegrityStatus {
    /// `Verified`: every block has a trusted checksum. `Verifying`: some have none yet. `Repairing`: a
    /// replica has bad blocks. `Conflicting`: the replicas differ. `Damaged`: blocks are lost.
    pub state: String,
    /// Gravest finding and its remedy, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Blocks without a trusted checksum, after a crash or while checksums are being added. Absent until they
    /// are counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified_blocks: Option<i64>,
    /// Progress of the running scrub in percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_percent: Option<i32>,
    /// True from a request for a scrub until that scrub has ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scrub_requested: bool,
    /// End of the last complete scrub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_scrubbed: Option<String>,
    /// Blocks of all replicas that have failed their checksums since their pools were opened.
    pub found_blocks: i64,
    /// Blocks that the last scrub repaired.
    pub repaired_blocks: i64,
    /// Blocks in which the last scrub found the replicas to differ, with nothing to tell which is right.
    pub conflicting_blocks: i64,
    /// Blocks of all replicas that cannot be read now.
    pub bad_blocks: i64,
    /// Blocks without a good copy. They read as media errors until they are overwritten.
    pub lost_blocks: i64,
    /// Byte offsets of the first lost blocks, at most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_offsets: Vec<i64>,
    /// Snapshot to which `lostOffsets` refers. Absent: the volume itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_snapshot: Option<String>,
}
