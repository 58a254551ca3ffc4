//! Checksums of data and their scrub, as a node reports them (docs/internals/checksums.md).

use serde::{Deserialize, Serialize};

/// Bytes of data whose checksums take one byte of a daemon's memory, rounded down to leave room for their
/// index.
pub const DATA_PER_CHECKSUM_MEMORY: u64 = 850;

/// Observed integrity of one copy of a volume or snapshot that has checksums. The figures may lag by some
/// seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntegrityReport {
    /// Blocks of 4 KiB of this copy that have no trusted checksum yet; `None` until they are counted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unverified: Option<u64>,
    /// Blocks of this copy that read as a media error now.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bad: u64,
    /// Byte offsets of the first [`Self::OFFSETS_MAX`] of them, ascending.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bad_offsets: Vec<u64>,
    /// Blocks of this copy that have failed their checksums since its pool was opened.
    #[serde(default, skip_serializing_if = "is_default")]
    pub found: u64,
    /// Blocks of this copy that have got a checksum without a write since its pool was opened.
    #[serde(default, skip_serializing_if = "is_default")]
    pub adopted: u64,
    /// Progress of the running scrub.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrub_percent: Option<u8>,
    /// End of the last complete scrub, in seconds since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrubbed_at: Option<u64>,
    /// Value of [`crate::VolumePolicy::scrub_request`] when that scrub began.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrubbed_request: u64,
    /// Blocks that it repaired.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repaired: u64,
    /// Blocks in which it found the replicas to differ, with nothing to tell which is right.
    #[serde(default, skip_serializing_if = "is_default")]
    pub conflicts: u64,
}

impl IntegrityReport {
    /// Most offsets of bad blocks in a report.
    pub const OFFSETS_MAX: usize = 16;
}

/// Returns the bytes that the checksum table of a pool takes at most (docs/internals/disk-format.md).
#[must_use]
pub fn checksum_table_bytes(capacity: u64, extent_bytes: u64, disks: u64) -> u64 {
    (capacity / 840 / extent_bytes.max(1)).saturating_add(disks).saturating_mul(extent_bytes)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
