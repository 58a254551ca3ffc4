//! Unmap and write-zeroes. Whole chunks give their space back to the pool; parts of chunks are written with
//! zeroes.

use std::ops::Range;

use basalt_bdev::{BlockCount, Capabilities, IoError, Operation, Request};
use basalt_dma::Payload;
use futures::future::join_all;

use super::SlowPath;
use crate::layout::CHUNKS;
use crate::metadata_client::{MetadataRequest, MetadataResponse};
use crate::split_payload::SplitPayload;
use crate::volume_shared::Lookup;

/// Extents of a thin volume that are discarded together, and so share their commits of the journal.
const THIN_BATCH: usize = 128;

/// Kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clearing {
    /// A hint: the host needs the content no more.
    Unmap,
    /// The blocks must read as zeroes.
    Zeroes { fua: bool },
}

impl Clearing {
    fn is_forced(self) -> bool {
        self == Self::Zeroes { fua: true }
    }

    /// Picks the operation for blocks that stay mapped. `None` if none is needed.
    ///
    /// Only some disks return zeroes for unmapped blocks, so only there can an unmap replace a write of
    /// zeroes. A volume that promises zeroes after an unmap gets them on all of its disks.
    fn on(self, disk: Capabilities, volume: Capabilities) -> Option<Operation> {
        let promises_zeroes = volume.contains(Capabilities::UNMAP_ZEROES);
        let fua = self.is_forced();
        match self {
            Self::Unmap if disk.contains(Capabilities::UNMAP | Capabilities::UNMAP_ZEROES) => {
                Some(Operation::Unmap)
            }
            Self::Unmap if !promises_zeroes => disk.contains(Capabilities::UNMAP).then_some(Operation::Unmap),
            _ if disk.contains(Capabilities::WRITE_ZEROES) => {
                Some(Operation::WriteZeroes { unmap: true, fua })
            }
            _ => Some(Operation::Write { fua }),
        }
    }
}

impl SlowPath {
    /// Clears blocks. The cost depends on what is mapped, not on the length of the range.
    pub(super) async fn clear(&self, blocks: Range<u64>, how: Clearing) -> Result<(), IoError> {
        let (mut at, mut met_hole) = (blocks.start, false);
        let (mut batch, batch_max) = (Vec::new(), if self.volume.thick { 1 } else { THIN_BATCH });
        while at < blocks.end {
            let rest = self.volume.extent_blocks() - self.volume.within_extent(at);
            let part = at..blocks.end.min(at + rest);
            let begun = self.begin()?;
            let found = self.volume.lookup(part.start, part.end - part.start, false);
            drop(begun);
            match found {
                Lookup::NotCached { extent } => {
                    let loaded = self.call(MetadataRequest::LoadMapped { extent }).await?;
                    if let MetadataResponse::UnmappedUntil(next) = loaded {
                        at = next * self.volume.extent_blocks();
                        met_hole = true;
                    }
                }
                Lookup::Unmapped { blocks } if self.end_of_unmapped(&part, blocks) > at => {
                    at = self.end_of_unmapped(&part, blocks);
                    met_hole = true;
                }
                Lookup::Unmapped { .. } | Lookup::Mapped { .. } | Lookup::NeedsGrant { .. } => {
                    at = part.end;
                    batch.push(part);
                }
            }
            if batch.len() == batch_max || at >= blocks.end {
                // Wait for all of them before returning the first error: none may take effect after the
                // request has failed.
                let results = join_all(batch.iter().map(|part| self.clear_in_extent(part, how))).await;
                results.into_iter().collect::<Result<(), _>>()?;
                batch.clear();
            }
        }
        if how.is_forced() {
            return self.sync_pending().await;
        }
        if met_hole { self.await_holes().await } else { Ok(()) }
    }

    /// Waits until the volume's holes survive a crash of the process. A discard is visible in memory before
    /// its journal group is written.
    async fn await_holes(&self) -> Result<(), IoError> {
        if self.volume.has_pending_changes() {
            self.call(MetadataRequest::Commit { durable: !self.volume.pool.volatile }).await?;
        }
        Ok(())
    }

    /// Returns the end of the wholly unmapped chunks at the start of `part`, given that its first `unmapped`
    /// blocks are unmapped. A chunk that also has mapped units is left out, so that it is discarded as a
    /// whole.
    fn end_of_unmapped(&self, part: &Range<u64>, unmapped: u64) -> u64 {
        match part.start + unmapped {
            end if end >= part.end => part.end,
            end => end - end % self.volume.chunk_blocks(),
        }
    }

    /// Clears blocks of one extent: discards whole chunks, writes zeroes to the rest.
    async fn clear_in_extent(&self, blocks: &Range<u64>, how: Clearing) -> Result<(), IoError> {
        if self.volume.thick && self.clear_in_place(blocks, how).await? {
            return Ok(());
        }
        let fua = how.is_forced();
        let durable = fua || !self.volume.pool.volatile;
        let extent = self.volume.extent_of(blocks.start);
        let end_of_volume = self.volume.info.blocks().0;
        let mut whole = 0;
        for chunk in 0..CHUNKS {
            let range = self.chunk_range(chunk, blocks.start);
            let part = range.start.max(blocks.start)..range.end.min(blocks.end);
            if part.is_empty() {
                continue;
            }
            let reaches_end = range.end <= blocks.end || blocks.end >= end_of_volume;
            if blocks.start <= range.start && reaches_end {
                whole |= 1 << chunk;
            } else {
                self.write_zeroes(part, fua).await?;
            }
        }
        if whole != 0 {
            self.call(MetadataRequest::Discard { extent, chunks: whole, durable }).await?;
        }
        Ok(())
    }

    /// Writes zeroes to the mapped blocks of a part of a chunk.
    async fn write_zeroes(&self, part: Range<u64>, fua: bool) -> Result<(), IoError> {
        let mut at = part.start;
        while at < part.end {
            let begun = self.begin()?;
            let found = self.volume.lookup(at, part.end - at, false);
            drop(begun);
            match found {
                Lookup::Unmapped { blocks } => {
                    self.await_holes().await?;
                    at += blocks;
                }
                Lookup::NotCached { extent } => {
                    self.call(MetadataRequest::LoadExtents { extent }).await?;
                }
                Lookup::Mapped { blocks, .. } | Lookup::NeedsGrant { blocks } => {
                    let mut zeroes = SplitPayload::of(self.zeroes(blocks)?.into());
                    self.write(at..at + blocks, &mut zeroes, fua).await?;
                    at += blocks;
                }
            }
        }
        Ok(())
    }

    /// Clears blocks on their disk, and keeps their space. False: they are not contiguous, or not writable in
    /// place.
    async fn clear_in_place(&self, blocks: &Range<u64>, how: Clearing) -> Result<bool, IoError> {
        // Hold the guard until the end: a snapshot, or another volume, must not get the blocks meanwhile.
        let (_begun, found) = self.begin_in_place(blocks.clone(), true).await?;
        let count = blocks.end - blocks.start;
        let Lookup::Mapped { disk, lba, blocks } = found else { return Ok(false) };
        if blocks != count {
            return Ok(false);
        }
        let channel = self.disk(disk)?;
        let device = self.volume.pool.device(disk).ok_or(IoError::DeviceGone)?;
        let (disk_can, mut promised) = (device.info().capabilities(), self.volume.info.capabilities());
        if self.volume.checksums.records() {
            // A checksum needs known content. An unmap is only a hint, and not worth writing data.
            if how == Clearing::Unmap
                && !promised.contains(Capabilities::UNMAP_ZEROES)
                && !disk_can.contains(Capabilities::WRITE_ZEROES)
            {
                return Ok(true);
            }
            promised = promised | Capabilities::UNMAP_ZEROES;
        }
        let Some(operation) = how.on(disk_can, promised) else { return Ok(true) };
        if let Operation::Write { fua } = operation {
            let mut zeroes = SplitPayload::of(self.zeroes(count)?.into());
            self.write_to_disk(&[], (disk, lba, count), &mut zeroes, fua.into()).await?;
            return Ok(true);
        }
        let request = Request { tag: 0, operation, lba, blocks: BlockCount(count), payload: Payload::None };
        channel.run(request).await.result?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discard_never_stands_for_zeroes() {
        let (none, unmap, zeroes) = (Capabilities::NONE, Capabilities::UNMAP, Capabilities::UNMAP_ZEROES);
        let writes = Capabilities::WRITE_ZEROES;
        let (write, make) =
            (Operation::Write { fua: false }, Operation::WriteZeroes { unmap: true, fua: false });
        let asked = Clearing::Zeroes { fua: false };
        for disk in [unmap, unmap | zeroes] {
            assert_eq!(asked.on(disk, none), Some(write));
            assert_eq!(asked.on(disk | writes, zeroes), Some(make));
        }
        assert_eq!(
            Clearing::Unmap.on(unmap | writes, none),
            Some(Operation::Unmap),
            "zeroes are not promised"
        );
        assert_eq!(Clearing::Unmap.on(unmap | zeroes, zeroes), Some(Operation::Unmap));
        assert_eq!(Clearing::Unmap.on(unmap | writes, zeroes), Some(make), "the disk joined the pool later");
        assert_eq!(Clearing::Unmap.on(writes, none), None, "the disk cannot take the hint");
    }
}
