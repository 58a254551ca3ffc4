//! Merging of adjacent writes that arrive in one turn. An extent has one grant at a time, so small sequential
//! first writes would otherwise reach the disk one by one.

use basalt_bdev::{IoError, Operation, Request};

use super::SlowPath;
use crate::split_payload::SplitPayload;

/// Most bytes of a merged write. Further requests begin another.
const MERGED_BYTES_MAX: u64 = 128 << 10;

impl SlowPath {
    /// True if `next` continues the writes of `batch` within their extent.
    pub(super) fn continues(&self, batch: &[Request], next: &Request) -> bool {
        let (Some(first), Some(last)) = (batch.first(), batch.last()) else { return false };
        let end = next.lba.0 + next.blocks.0;
        matches!(next.operation, Operation::Write { .. })
            && !self.volume.repairs.is_armed()
            && (next.operation, next.lba.0) == (last.operation, last.lba.0 + last.blocks.0)
            && self.bytes(end - first.lba.0) <= MERGED_BYTES_MAX
            && self.volume.extent_of(first.lba.0) == self.volume.extent_of(end - 1)
    }

    /// Writes a batch as one request, and returns the result of all. `None` if each must run by itself: it is
    /// alone, or may succeed where all together lack memory or space.
    pub(super) async fn write_merged(&self, batch: &[Request]) -> Option<Result<(), IoError>> {
        let [first, .., last] = batch else { return None };
        let blocks = first.lba.0..last.lba.0 + last.blocks.0;
        let (mut buffer, mut at) = (self.buffer(blocks.end - blocks.start).ok()?, 0);
        for Request { payload, .. } in batch {
            payload.copy_to(0, &mut buffer[at..at + payload.len()]);
            at += payload.len();
        }
        let result = self.write(blocks, &mut SplitPayload::of(buffer.into()), first.operation.forces()).await;
        Some(result).filter(|result| !matches!(result, Err(IoError::CapacityExceeded | IoError::NoMemory)))
    }
}
