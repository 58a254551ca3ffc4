//! Writes with a grant: first writes and copy-on-write.
//!
//! The owner picks a destination for each chunk. The channel writes the data there and fills up the rest of
//! the chunk. Then it ends the grant, and the extent map points to the new data. So a crash leaves the old
//! data or the new, never a mixture.

use std::ops::Range;

use basalt_bdev::{BlockCount, IoError};
use basalt_clock::{mark, planted};
use basalt_dma::Buffer;
use basalt_replica_wire::PageCheck;

use super::SlowPath;
use crate::layout::checksums::Entry;
use crate::layout::{ExtentAddress, PAGE_BYTES, UNIT_BYTES};
use crate::metadata_client::{Fill, GrantedChunk, MetadataRequest, MetadataResponse, WriteGrant};
use crate::split_payload::SplitPayload;

impl SlowPath {
    /// Writes blocks of one extent with a grant.
    pub(super) async fn write_granted(
        &self,
        blocks: Range<u64>,
        payload: &mut SplitPayload,
        fua: bool,
        is_repair: bool,
    ) -> Result<(), IoError> {
        let grant = self.grant(&blocks, false).await?;
        if planted!("lvol-mapping-before-data") {
            self.end_grant(grant.id, Ok(()), fua).await?;
            return self.write_chunks(&grant.chunks, blocks, payload, fua).await;
        }
        if is_repair && self.repair_shared(&grant.chunks, &blocks, payload).await {
            return self
                .call(MetadataRequest::EndWrite { grant: grant.id, ok: false, durable: false })
                .await
                .map(drop);
        }
        let result = self.write_chunks(&grant.chunks, blocks, payload, fua).await;
        self.end_grant(grant.id, result, fua).await
    }

    /// Repairs bad units in place, for all that share them, if the write has the content that they should
    /// have. True if that was all of the write, whose payload is used then.
    async fn repair_shared(
        &self,
        chunks: &[GrantedChunk],
        blocks: &Range<u64>,
        payload: &mut SplitPayload,
    ) -> bool {
        let unit = self.volume.unit_blocks();
        let (data, mut is_done) = (payload.take(self.bytes(blocks.end - blocks.start)), true);
        let units = chunks.iter().flat_map(|granted| {
            let part = self.part_of(granted, blocks);
            (part.start / unit..part.end / unit)
                .map(move |at| (granted, at % (self.volume.chunk_blocks() / unit)))
        });
        for (nth, (granted, at)) in units.enumerate() {
            is_done &= match granted.fill {
                Fill::CopyFrom(source) if granted.holes & 1 << at == 0 => {
                    let content = |target: &mut [u8]| data.copy_to(nth * PAGE_BYTES, target);
                    self.checker.restore(self.first_unit(source, granted.chunk) + at, content).await
                        == Ok(true)
                }
                _ => false,
            };
        }
        if is_done {
            payload.put_done(data)
        } else {
            payload.put_back(data)
        }
        is_done
    }

    /// First unit of a chunk of a disk's extent, for its checksum.
    pub(super) fn first_unit(&self, address: ExtentAddress, chunk: usize) -> u64 {
        self.volume.pool.first_unit(address)
            + chunk as u64 * self.volume.chunk_blocks() / self.volume.unit_blocks()
    }

    /// Asks for the right to write blocks of one extent. `contiguous`: all of their chunks in one extent of a
    /// disk.
    pub(super) async fn grant(&self, blocks: &Range<u64>, contiguous: bool) -> Result<WriteGrant, IoError> {
        let extent = self.volume.extent_of(blocks.start);
        let chunks = self.chunks_of(blocks);
        let (head, tail) = if contiguous { (u16::MAX, u16::MAX) } else { self.edges_of(blocks) };
        match self.call(MetadataRequest::GrantWrite { extent, chunks, head, tail, contiguous }).await? {
            MetadataResponse::Granted(grant) => Ok(grant),
            _ => Err(IoError::Aborted),
        }
    }

    /// Ends a grant. After a success the extent map points to the new data.
    pub(super) async fn end_grant(
        &self,
        grant: u64,
        result: Result<(), IoError>,
        fua: bool,
    ) -> Result<(), IoError> {
        let durable = fua || !self.volume.pool.volatile;
        let ended = self.call(MetadataRequest::EndWrite { grant, ok: result.is_ok(), durable }).await;
        result.and(ended.map(drop))
    }

    /// Bits of the chunks that some blocks of one extent touch.
    fn chunks_of(&self, blocks: &Range<u64>) -> u16 {
        let chunk = |block: u64| self.volume.within_extent(block) / self.volume.chunk_blocks();
        (chunk(blocks.start)..=chunk(blocks.end - 1)).fold(0, |bits, chunk| bits | 1 << chunk)
    }

    /// Bits of the units that the blocks touch: in their first chunk from the start on, in their last chunk
    /// up to the end.
    fn edges_of(&self, blocks: &Range<u64>) -> (u16, u16) {
        let length = self.volume.chunk_blocks();
        let (start, end) = (blocks.start % length, (blocks.end - 1) % length + 1);
        (self.volume.units_of(start..length), self.volume.units_of(0..end))
    }

    async fn write_chunks(
        &self,
        chunks: &[GrantedChunk],
        blocks: Range<u64>,
        payload: &mut SplitPayload,
        fua: bool,
    ) -> Result<(), IoError> {
        let mut at = blocks.start;
        let mut rest = chunks;
        while let Some(first) = rest.first() {
            // One write for neighbouring chunks of one extent that need no fill.
            let mut count = 0;
            while rest.get(count).is_some_and(|next| {
                let part = self.part_of(next, &blocks);
                next.address == first.address
                    && next.chunk == first.chunk + count
                    && self.with_fill(next, &part) == part
            }) {
                count += 1;
            }
            if count == 0 {
                let part = self.part_of(first, &blocks);
                self.write_filled(first, &part, payload, fua).await?;
                at = part.end;
                rest = &rest[1..];
                continue;
            }
            let end = self.part_of(&rest[count - 1], &blocks).end;
            let lba = self.volume.lba_of(first.address, self.volume.within_extent(at));
            self.write_to_disk(first.address.disk(), lba, end - at, payload, fua).await?;
            at = end;
            rest = &rest[count..];
        }
        assert_eq!(at, blocks.end, "the grant covers the request");
        Ok(())
    }

    /// Part of the blocks that lies in a chunk.
    fn part_of(&self, granted: &GrantedChunk, blocks: &Range<u64>) -> Range<u64> {
        let chunk = self.chunk_range(granted.chunk, blocks.start);
        chunk.start.max(blocks.start)..chunk.end.min(blocks.end)
    }

    /// Extends `part` by the fill that must be written with it: the whole chunk for a copy, whole units where
    /// it ends in a hole.
    fn with_fill(&self, granted: &GrantedChunk, part: &Range<u64>) -> Range<u64> {
        let chunk = self.chunk_range(granted.chunk, part.start);
        if matches!(granted.fill, Fill::CopyFrom(_)) {
            return chunk;
        }
        let unit = self.volume.unit_blocks();
        let is_hole = |block: u64| {
            granted.holes & self.volume.units_of(block - chunk.start..block - chunk.start + 1) != 0
        };
        let start = if is_hole(part.start) { part.start / unit * unit } else { part.start };
        let end = if is_hole(part.end - 1) { part.end.next_multiple_of(unit) } else { part.end };
        start..end
    }

    /// Blocks of the volume in a chunk of the extent that holds `block`.
    pub(super) fn chunk_range(&self, chunk: usize, block: u64) -> Range<u64> {
        let start = block - self.volume.within_extent(block) + chunk as u64 * self.volume.chunk_blocks();
        start..start + self.volume.chunk_blocks()
    }

    /// Writes a part of a chunk together with its fill.
    async fn write_filled(
        &self,
        granted: &GrantedChunk,
        part: &Range<u64>,
        payload: &mut SplitPayload,
        fua: bool,
    ) -> Result<(), IoError> {
        let all = self.with_fill(granted, part);
        let (mut buffer, entries) = match granted.fill {
            Fill::CopyFrom(_) => self.fill_of(granted, part.start - all.start..part.end - all.start).await?,
            Fill::Keep | Fill::Zeroes => (self.zeroes(all.end - all.start)?, Vec::new()),
        };
        let written = payload.take(self.bytes(part.end - part.start));
        let from = usize::try_from(self.bytes(part.start - all.start)).unwrap_or(usize::MAX);
        written.copy_to(0, &mut buffer[from..from + written.len()]);
        payload.put_done(written);
        let lba = self.volume.lba_of(granted.address, self.volume.within_extent(all.start));
        let channel = self.disk(granted.address.disk())?;
        channel.write(lba, BlockCount(all.end - all.start), buffer, fua).await?;
        self.checker.set_entries(self.first_unit(granted.address, granted.chunk), &entries).await
    }

    /// Fill of a whole chunk: zeroes, or a copy with zeroes in its holes and poison for its corrupt units.
    /// `written` are the blocks within the chunk that the caller replaces. Also returns, by index, the
    /// entries that unverified and corrupt units must get after the write.
    pub(super) async fn fill_of(
        &self,
        granted: &GrantedChunk,
        written: Range<u64>,
    ) -> Result<(Buffer, Vec<(u64, Entry)>), IoError> {
        let blocks = self.volume.chunk_blocks();
        let Fill::CopyFrom(source) = granted.fill else { return Ok((self.zeroes(blocks)?, Vec::new())) };
        mark!("lvol-piece-copied");
        let kept = (self.volume.units_of(0..written.start) | self.volume.units_of(written.end..blocks))
            & !granted.holes;
        let (mut buffer, checks) = if self.volume.checksums.records() {
            let first = self.first_unit(source, granted.chunk);
            let unchecked = if planted!("lvol-copy-blesses-rot") { u16::MAX } else { granted.holes };
            let units = first..first + blocks / self.volume.unit_blocks();
            match self.checker.salvage(units.clone(), unchecked).await {
                Err(IoError::Medium) => Box::pin(self.checker.salvage_each(units, kept)).await?,
                found => found?,
            }
        } else {
            let lba = self.volume.lba_of(source, granted.chunk as u64 * blocks);
            let buffer = self.buffer(blocks)?;
            (self.disk(source.disk())?.read(lba, BlockCount(blocks), buffer).await?, Vec::new())
        };
        let unit = usize::try_from(UNIT_BYTES).unwrap_or(usize::MAX);
        for (index, part) in buffer.chunks_mut(unit).enumerate() {
            if granted.holes & 1 << index != 0 {
                mark!("lvol-hole-copied");
                part.fill(0);
            }
        }
        let wholly_kept = kept & !self.volume.units_of(written);
        let entries = (0..).zip(checks).filter_map(|(nth, check): (u64, _)| match check {
            PageCheck::Unverified(_) if kept & 1 << nth != 0 => Some((nth, Entry::UNKNOWN)),
            // The checksum still tells which copy on another replica is the right one.
            PageCheck::Bad(Some(crc)) if wholly_kept & 1 << nth != 0 => {
                Some((nth, Entry::trusted(crc).with_bad(true)))
            }
            _ => None,
        });
        Ok((buffer, entries.collect()))
    }
}
