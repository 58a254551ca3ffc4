//! Writes with a grant: first writes and copy-on-write.
//!
//! The owner picks a destination for each chunk, and says which units it must have afterwards. The channel
//! writes the data there, and fills those units up with their old content. Then it ends the grant, and the
//! extent map points to the new data. So a crash leaves the old data or the new, never a mixture.

use std::ops::Range;
use std::sync::atomic::Ordering;

use basalt_bdev::{BlockCount, IoError};
use basalt_clock::{mark, planted};
use basalt_dma::Buffer;
use basalt_replica_wire::PageCheck;

use super::{Durability, SlowPath};
use crate::checksums::length;
use crate::layout::checksums::Entry;
use crate::layout::{ChunkAddress, PAGE_BYTES, ones};
use crate::metadata_client::{
    Few, GrantedChunk, GrantedData, MetadataRequest, MetadataResponse, Wanted, WriteGrant,
};
use crate::split_payload::SplitPayload;

/// Most bytes of a write that gets zeroes ahead. A larger one would write more zeroes than it saves commits.
const SMALL_BYTES_MAX: u64 = 16 << 10;

/// Kind of request that needs a grant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    Small,
    Large,
    /// Announced repair of bad units.
    Repair,
    /// All of its chunks must be whole and adjacent on one disk.
    Contiguous,
}

impl WriteKind {
    pub(super) fn of(bytes: u64) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::Small } else { Self::Large }
    }
}

impl SlowPath {
    /// Writes blocks of one extent with a grant. A member may have died unnoticed, so a write that fails on
    /// one without other data of the volume is repeated elsewhere.
    pub(super) async fn write_granted(
        &self,
        blocks: Range<u64>,
        payload: &mut SplitPayload,
        fua: bool,
        kind: WriteKind,
    ) -> Result<(), IoError> {
        let (start, mut avoided, mut cause) = (payload.position(), 0, None);
        loop {
            let grant = self.grant(&blocks, kind, avoided).await.map_err(|error| cause.unwrap_or(error))?;
            let Err(error) = self.use_grant(&grant, blocks.clone(), payload, fua, kind).await else {
                return Ok(());
            };
            let disks = grant.chunks.iter().fold(0, |disks, it| disks | 1 << it.destination().disk());
            match disks & !1 & !avoided & !self.volume.disks_used.load(Ordering::Acquire) {
                0 => return Err(error),
                members => (avoided, cause) = (avoided | members, Some(error)),
            }
            payload.rewind(start);
        }
    }

    async fn use_grant(
        &self,
        grant: &WriteGrant,
        blocks: Range<u64>,
        payload: &mut SplitPayload,
        fua: bool,
        kind: WriteKind,
    ) -> Result<(), IoError> {
        if planted!("lvol-mapping-before-data") {
            self.end_grant(grant.id, Ok(GrantedData::Cached), fua).await?;
            return self.write_chunks(&grant.chunks, blocks, payload, fua.into()).await;
        }
        if kind == WriteKind::Repair && Box::pin(self.repair_shared(&grant.chunks, &blocks, payload)).await {
            return self.end_grant(grant.id, Ok(GrantedData::Unwritten), false).await;
        }
        // FUA saves the flush before the group. Writes that meet in the journal share that flush instead,
        // which is cheaper on a disk without FUA and does not keep the extent locked.
        let changes_map = grant.chunks.iter().any(|granted| granted.before != granted.after);
        let intends = (fua || !self.volume.pool.volatile)
            && kind != WriteKind::Repair
            && grant.may_intend
            && self.is_one_new_run(&grant.chunks, &blocks);
        let forces = intends || (fua && (grant.is_alone || !changes_map));
        let data =
            if forces || !self.volume.pool.volatile { GrantedData::Durable } else { GrantedData::Cached };
        let forces = forces && !planted!("lvol-cached-data-taken-for-durable");
        let durability = if intends { Durability::WithIntent(grant.id) } else { forces.into() };
        let result = self.write_chunks(&grant.chunks, blocks, payload, durability).await;
        self.end_grant(grant.id, result.map(|()| data), fua).await
    }

    /// True if a grant takes one write to the lead, which overwrites no unit that the volume has. An append
    /// does not count: the next one overwrites its zeroes, and would wait for the confirmation.
    fn is_one_new_run(&self, chunks: &[GrantedChunk], blocks: &Range<u64>) -> bool {
        let start = chunks[0].destination();
        let fits = |(nth, granted): (usize, &GrantedChunk)| {
            let (part, first) =
                (self.part_of(granted, blocks), self.chunk_range(granted.chunk, blocks.start).start);
            let new = granted.missing() & self.volume.pool.all_units();
            let touched = self.volume.units_of(part.start - first..part.end - first);
            touched & !new == 0
                && new & !(touched | granted.before.own()) == 0
                && start.is_before(granted.destination(), nth)
                && (chunks.len() == 1 || self.with_fill(granted, &part) == part)
        };
        start.disk() == 0 && chunks.iter().enumerate().all(fits)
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
            is_done &= match granted.before.locate(at).0 {
                Some(source) if source != granted.destination() => {
                    let content = |target: &mut [u8]| data.copy_to(nth * PAGE_BYTES, target);
                    self.checker.restore(self.volume.pool.first_unit(source) + at, content).await == Ok(true)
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

    /// Asks for the right to write blocks of one extent, without new space on the `avoided` disks.
    pub(super) async fn grant(
        &self,
        blocks: &Range<u64>,
        kind: WriteKind,
        avoided: u64,
    ) -> Result<WriteGrant, IoError> {
        let (contiguous, is_small) = (kind == WriteKind::Contiguous, kind == WriteKind::Small);
        let extent = self.volume.extent_of(blocks.start);
        let chunks = self.chunks_of(blocks);
        let (head, tail) = if contiguous { (u16::MAX, u16::MAX) } else { self.edges_of(blocks) };
        let wanted = Wanted { chunks, head, tail, contiguous, is_small, avoided };
        match self.call(MetadataRequest::GrantWrite { extent, wanted }).await? {
            MetadataResponse::Granted(grant) => Ok(grant),
            _ => Err(IoError::Aborted),
        }
    }

    /// Ends a grant. After a success the extent map points to the new data.
    pub(super) async fn end_grant(
        &self,
        grant: u64,
        result: Result<GrantedData, IoError>,
        fua: bool,
    ) -> Result<(), IoError> {
        let durable = fua || !self.volume.pool.volatile;
        let data = result.unwrap_or(GrantedData::Unwritten);
        let ended = self.call(MetadataRequest::EndWrite { grant, data, durable }).await;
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
        durability: Durability,
    ) -> Result<(), IoError> {
        let mut at = blocks.start;
        let (mut rest, mut runs) = (chunks, Few::new());
        while let Some(first) = rest.first() {
            // One write for neighbouring chunks of one extent that need no fill.
            let mut count = 0;
            while rest.get(count).is_some_and(|next| {
                let part = self.part_of(next, &blocks);
                first.destination().is_before(next.destination(), count)
                    && self.with_fill(next, &part) == part
            }) {
                count += 1;
            }
            let end = self.part_of(&rest[count.max(1) - 1], &blocks).end;
            runs.push((self.bytes(end - at), (*first, at..end, count == 0)));
            (at, rest) = (end, &rest[count.max(1)..]);
        }
        assert_eq!(at, blocks.end, "the grant covers the request");
        let written = payload.side_by_side(&runs, async |(first, part, needs_fill), payload| {
            if *needs_fill {
                return Box::pin(self.write_filled(first, part, payload, durability)).await;
            }
            let lba = self.volume.lba_of(first.destination(), part.start % self.volume.chunk_blocks());
            self.write_to_disk(
                chunks,
                (first.destination().disk(), lba, part.end - part.start),
                payload,
                durability,
            )
            .await
        });
        written.await
    }

    /// Part of the blocks that lies in a chunk.
    fn part_of(&self, granted: &GrantedChunk, blocks: &Range<u64>) -> Range<u64> {
        let chunk = self.chunk_range(granted.chunk, blocks.start);
        chunk.start.max(blocks.start)..chunk.end.min(blocks.end)
    }

    /// Extends `part` over the units that the destination lacks.
    fn with_fill(&self, granted: &GrantedChunk, part: &Range<u64>) -> Range<u64> {
        let (start, unit) = (self.chunk_range(granted.chunk, part.start).start, self.volume.unit_blocks());
        match span_of(granted.missing() & self.volume.pool.all_units()) {
            Some(units) => part.start.min(start + units.start * unit)..part.end.max(start + units.end * unit),
            None => part.clone(),
        }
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
        durability: Durability,
    ) -> Result<(), IoError> {
        let start = self.chunk_range(granted.chunk, part.start).start;
        let [all, part] = [&self.with_fill(granted, part), part].map(|of| of.start - start..of.end - start);
        let mut fill = self.fill_of(granted, all, part.clone()).await?;
        let written = payload.take(self.bytes(part.end - part.start));
        let from = length(self.bytes(part.start - fill.blocks.start));
        written.copy_to(0, &mut fill.buffer[from..from + written.len()]);
        payload.put_done(written);
        self.write_fill(granted, fill, durability).await
    }

    /// Returns the old content of some blocks of a chunk, as far as the destination lacks it: zeroes for
    /// holes, and poison for corrupt units. `written` are the blocks among them that the caller replaces.
    pub(super) async fn fill_of(
        &self,
        granted: &GrantedChunk,
        blocks: Range<u64>,
        written: Range<u64>,
    ) -> Result<Fill, IoError> {
        let (volume, before) = (&self.volume, granted.before);
        let unwritten =
            volume.units_of(0..written.start) | volume.units_of(written.end..volume.chunk_blocks());
        let kept = granted.missing() & unwritten & volume.units_of(blocks.clone());
        if kept & before.holes() != 0 && kept & before.own() != 0 {
            mark!("lvol-hole-copied");
        }
        // An append must not fail for lack of memory for its zeroes.
        let mut buffer =
            self.handle.buffers().take_or_allocate(length(self.bytes(blocks.end - blocks.start)));
        buffer.fill(0);
        let mut fill = Fill { buffer, blocks, entries: Vec::new() };
        for (source, units) in
            [(before.source(), kept & before.own()), (before.base(), kept & before.inherited())]
        {
            let Some((source, span)) = source.zip(span_of(units)) else { continue };
            mark!("lvol-piece-copied");
            let (data, checks) = self.read_units(source, span.clone(), units >> span.start).await?;
            for unit in ones(units).map(|unit| unit as u64) {
                let (nth, block) =
                    (length(unit - span.start), unit * volume.unit_blocks() - fill.blocks.start);
                fill.buffer[length(self.bytes(block))..][..PAGE_BYTES]
                    .copy_from_slice(&data[nth * PAGE_BYTES..][..PAGE_BYTES]);
                match checks.get(nth) {
                    Some(PageCheck::Unverified(_)) => fill.entries.push((unit, Entry::UNKNOWN)),
                    // The checksum still tells which copy on another replica is the right one.
                    Some(PageCheck::Bad(Some(crc))) if volume.units_of(written.clone()) & 1 << unit == 0 => {
                        fill.entries.push((unit, Entry::trusted(*crc).with_bad(true)));
                    }
                    _ => {}
                }
            }
        }
        fill.entries.sort_unstable_by_key(|(unit, _)| *unit);
        Ok(fill)
    }

    pub(super) async fn write_fill(
        &self,
        granted: &GrantedChunk,
        fill: Fill,
        durability: Durability,
    ) -> Result<(), IoError> {
        let (to, Fill { blocks, buffer, entries }) = (granted.destination(), fill);
        let lba = self.volume.lba_of(to, blocks.start);
        let place = (to.disk(), lba, blocks.end - blocks.start);
        // No record may name the copies of suspects before their entries are set.
        let durability = match durability {
            Durability::WithIntent(_) if !entries.is_empty() => Durability::Forced,
            other => other,
        };
        self.write_to_disk(&[*granted], place, &mut SplitPayload::of(buffer.into()), durability).await?;
        self.checker.set_entries(self.volume.pool.first_unit(to), &entries).await
    }

    /// Reads units of a chunk, and checks those in the bits of `needed`, which count from the first.
    async fn read_units(
        &self,
        source: ChunkAddress,
        units: Range<u64>,
        needed: u16,
    ) -> Result<(Buffer, Vec<PageCheck>), IoError> {
        if !self.volume.checksums.records() {
            let blocks = (units.end - units.start) * self.volume.unit_blocks();
            let lba = self.volume.lba_of(source, units.start * self.volume.unit_blocks());
            return Ok((
                self.disk(source.disk())?.read(lba, BlockCount(blocks), self.buffer(blocks)?).await?,
                Vec::new(),
            ));
        }
        let first = self.volume.pool.first_unit(source);
        let units = first + units.start..first + units.end;
        let unchecked = if planted!("lvol-copy-blesses-rot") { u16::MAX } else { !needed };
        match self.checker.salvage(units.clone(), unchecked).await {
            Err(IoError::Medium) => Box::pin(self.checker.salvage_each(units, needed)).await,
            found => found,
        }
    }
}

/// Old content of some blocks of a chunk, on its way to the destination.
pub(super) struct Fill {
    /// Offsets in the chunk.
    blocks: Range<u64>,
    buffer: Buffer,
    /// Entries that unverified and corrupt units must get after the write, by ascending unit.
    entries: Vec<(u64, Entry)>,
}

/// Units from the first to the last of a mask. `None` if it is empty.
fn span_of(units: u16) -> Option<Range<u64>> {
    Some(units.trailing_zeros().into()..u64::from(units.checked_ilog2()?) + 1)
}
