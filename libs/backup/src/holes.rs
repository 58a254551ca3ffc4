//! Holes: blocks that the volume had lost. A backup stores zeroes there, and its manifest lists them.

use std::ops::Range;

use basalt_calls::Failure;
use serde::{Deserialize, Serialize};

use crate::Result;

/// Unit in which data is lost.
pub const BLOCK_BYTES: u64 = 4096;
/// Most lost blocks of a backup. More suggest a failed disk, which may return, so the backup fails.
const BLOCKS_MAX: u64 = 4096;

/// Ranges of bytes, which ascend and do not touch.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Holes {
    ranges: Vec<Range<u64>>,
    /// Blocks that [`Self::push`] has added.
    #[serde(skip)]
    pushed_blocks: u64,
}

impl Holes {
    /// Adds whole blocks behind all others.
    pub(crate) fn push(&mut self, hole: Range<u64>) -> Result<()> {
        self.pushed_blocks += (hole.end - hole.start) / BLOCK_BYTES;
        match self.ranges.last_mut() {
            Some(last) if last.end == hole.start => last.end = hole.end,
            _ => self.ranges.push(hole),
        }
        if self.pushed_blocks <= BLOCKS_MAX {
            return Ok(());
        }
        Err(Failure::of_pool(format!(
            "more than {BLOCKS_MAX} blocks of the snapshot are lost: check its disk; see docs/operate/corruption.md"
        )))
    }

    pub(crate) fn ranges(&self) -> &[Range<u64>] {
        &self.ranges
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(crate) fn blocks(&self) -> u64 {
        self.ranges.iter().map(|hole| (hole.end - hole.start) / BLOCK_BYTES).sum()
    }

    /// Returns true if stored holes are whole blocks of a volume of this size, in order.
    pub(crate) fn are_valid(&self, size: u64) -> bool {
        let is_valid = |hole: &Range<u64>| {
            hole.start < hole.end && hole.end <= size && (hole.start | hole.end).is_multiple_of(BLOCK_BYTES)
        };
        self.ranges.iter().all(is_valid) && self.ranges.is_sorted_by(|one, next| one.end < next.start)
    }
}
