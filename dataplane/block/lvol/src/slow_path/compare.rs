//! Compare, and compare-and-write.
//!
//! Compare-and-write is atomic on one disk only. So blocks that are scattered are first made contiguous
//! there.

use std::ops::Range;

use basalt_bdev::{Completion, IoError, Lba, Request};
use basalt_clock::mark;
use basalt_dma::Payload;

use super::granted_write::WriteKind;
use super::{Begun, SlowPath};
use crate::layout::runs_of_ones;
use crate::metadata_client::{GrantedChunk, GrantedData, MetadataRequest};
use crate::split_payload::SplitPayload;
use crate::volume_shared::Lookup;

/// Attempts to make blocks contiguous while snapshots and discards scatter them again.
const CONTIGUOUS_TRIES: usize = 16;

impl SlowPath {
    pub(super) async fn compare(&self, blocks: Range<u64>, expected: &Payload) -> Result<(), IoError> {
        let buffer = self.buffer(blocks.end - blocks.start)?;
        let mut found = SplitPayload::of(buffer.into());
        self.read(blocks, &mut found).await?;
        match found.join().to_vec() == expected.to_vec() {
            true => Ok(()),
            false => Err(IoError::Miscompare),
        }
    }

    pub(super) async fn compare_and_write(&self, mut request: Request) -> Completion {
        let blocks = request.lba.0..request.lba.0 + request.blocks.0;
        let fua = request.operation.forces();
        for _ in 0..CONTIGUOUS_TRIES {
            let (disk, lba, _begun) = match self.make_contiguous(&blocks).await {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(error) => return request.complete(Err(error)),
            };
            let channel = match self.disk(disk) {
                Ok(channel) => channel,
                Err(error) => return request.complete(Err(error)),
            };
            request.lba = lba;
            let tag = request.tag;
            let mut completion = channel.run(request).await;
            if completion.result.is_ok() && fua {
                completion.result = self.sync_pending().await;
            }
            return Completion { tag, ..completion };
        }
        request.complete(Err(IoError::Aborted))
    }

    /// Returns the location of blocks that are contiguous and writable on one disk. `None` if they had to be
    /// loaded or moved first, and the caller must retry.
    async fn make_contiguous(&self, blocks: &Range<u64>) -> Result<Option<(usize, Lba, Begun<'_>)>, IoError> {
        let count = blocks.end - blocks.start;
        let begun = self.begin()?;
        match self.volume.lookup(blocks.start, count, true) {
            Lookup::Mapped { disk, lba, blocks } if blocks == count => return Ok(Some((disk, lba, begun))),
            Lookup::NotCached { extent } => {
                drop(begun);
                self.call(MetadataRequest::LoadExtents { extent }).await?;
                return Ok(None);
            }
            _ => drop(begun),
        }
        if self.volume.extent_of(blocks.start) != self.volume.extent_of(blocks.end - 1) {
            // Neighbouring extents may lie on different disks, where the operation would not be atomic.
            return Err(IoError::TooLarge);
        }
        mark!("lvol-brought-together");
        let grant = self.grant(blocks, WriteKind::Contiguous, 0).await?;
        let mut result = Ok(());
        for granted in &grant.chunks {
            result = self.fill_chunk(granted).await;
            if result.is_err() {
                break;
            }
        }
        self.end_grant(grant.id, result.map(|()| GrantedData::Cached), false).await?;
        Ok(None)
    }

    /// Writes the units that a chunk's destination lacks, so that it has all of them.
    async fn fill_chunk(&self, granted: &GrantedChunk) -> Result<(), IoError> {
        let unit = self.volume.unit_blocks();
        for units in runs_of_ones(granted.missing() & self.volume.pool.all_units()) {
            let fill = self.fill_of(granted, units.start * unit..units.end * unit, 0..0).await?;
            self.write_fill(granted, fill, false.into()).await?;
        }
        Ok(())
    }
}
