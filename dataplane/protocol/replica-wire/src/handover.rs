//! Handover: the chunk log of a mirror that has ended, on its way to the successor.

use std::ops::Range;

use basalt_ids::{ReplicaId, SetVersion};

/// Part of one map of the chunk log. Each part is true by itself, so any of them may be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandoverPart {
    /// Version of the in-sync set when the mirror ended.
    pub set_version: SetVersion,
    /// Replica whose missed chunks these are; `None` for the unflushed chunks.
    pub replica: Option<ReplicaId>,
    /// Bytes of the volume that the part describes.
    pub within: Range<u64>,
    /// All marked bytes among those, ascending, in at most [`Reply::RANGES_MAX`](crate::Reply::RANGES_MAX)
    /// ranges.
    pub marked: Vec<Range<u64>>,
}

impl HandoverPart {
    /// Most parts of a handover. Without the rest, the successor compares whole regions.
    pub const MAX: u16 = 1024;
}
