//! Logged writes: the records that a write sends to the checksum log (`pool::checksum_log`).

use std::mem;
use std::ops::Range;

use basalt_bdev::{Completion, IoError, Request};
use basalt_dma::{Buffer, Payload, crc32c};

use super::{Checker, LockedUnits, units_of};
use crate::checksums::{length, private_copy, sector_sums, zeroes_crc};
use crate::layout::checksum_log::LoggedWrite;
use crate::layout::checksums::Entry;
use crate::layout::{PAGE_BYTES, UNIT_BYTES};
use crate::metadata_client::{GrantedChunk, MetadataResponse, TableRequest};

/// Treatment of a write.
#[derive(Clone, Copy)]
pub(crate) enum Logging<'a> {
    /// Other replicas vouch for the data.
    Off,
    /// The write is logged. No map names the units that these chunks of its grant lack.
    On(&'a [GrantedChunk]),
}

impl Logging<'_> {
    /// Treatment of a write without a grant.
    pub(crate) fn in_place(is_logged: bool) -> Self {
        if is_logged { Self::On(&[]) } else { Self::Off }
    }
}

impl Checker {
    /// Runs a logged write to the destinations of a grant.
    pub(crate) async fn run_granted(
        &self,
        disk: usize,
        granted: &[GrantedChunk],
        mut request: Request,
    ) -> Completion {
        let copy = private_copy(&request.payload, &self.handle);
        let own = copy.map(|copy| mem::replace(&mut request.payload, copy));
        let result = self.run(disk, &mut request, Logging::On(granted)).await;
        Completion { tag: request.tag, result, payload: own.unwrap_or(request.payload) }
    }

    /// Appends records to the log. They stay there while the response lives.
    pub(super) async fn log(
        &self,
        records: Vec<LoggedWrite>,
        durably: bool,
    ) -> Result<Option<MetadataResponse>, IoError> {
        if records.is_empty() {
            return Ok(None);
        }
        self.call(TableRequest::Log { records, durably }).await.map(Some)
    }

    /// Returns the records of a write that gives locked units these entries. No payload stands for zeroes.
    pub(super) fn records_of(
        &self,
        claim: &LockedUnits,
        (bytes, payload): (&Range<u64>, &Payload),
        entries: &[Entry],
        granted: &[GrantedChunk],
    ) -> Vec<LoggedWrite> {
        let (pool, zeroes) = (&self.volume.pool, Entry::trusted(zeroes_crc()));
        let is_first = |unit: u64| {
            granted.iter().any(|chunk| {
                let nth = unit.wrapping_sub(pool.first_unit(chunk.destination()));
                nth < pool.chunk_units() && chunk.missing() & 1 << nth != 0
            })
        };
        let records = units_of(bytes).zip(entries).map(|(unit, new)| LoggedWrite {
            unit,
            old: (!is_first(unit)).then(|| claim.get(unit)),
            new: *new,
            sectors: None,
        });
        let changes = |it: &LoggedWrite| !(payload.is_empty() && it.old == Some(zeroes) && it.new == zeroes);
        records.filter(changes).collect()
    }

    /// Adds the checksums of sectors to the records of units that may be torn. The table has none of the old
    /// sectors, so the units are read, unless they are zeroes or `examined` has their content.
    pub(super) async fn add_sectors(
        &self,
        records: &mut [LoggedWrite],
        (bytes, payload): (&Range<u64>, &Payload),
        examined: &[(u64, Buffer)],
    ) {
        let known = |unit: u64| examined.iter().find(|(it, _)| *it == unit).map(|(_, content)| content);
        let part_of = |unit: u64| bytes.start.max(unit * UNIT_BYTES)..bytes.end.min((unit + 1) * UNIT_BYTES);
        // A write of one sector counts too: the disk's cache may keep it, and lose an earlier one.
        let may_tear = |record: &LoggedWrite| record.old.is_some() && record.new.is_trusted();
        let zeroes = Some(Entry::trusted(zeroes_crc()));
        let is_needed = |it: &&LoggedWrite| may_tear(it) && it.old != zeroes && known(it.unit).is_none();
        let mut needed = records.iter().filter(is_needed).map(|it| it.unit);
        let (first, mut found): (_, Option<Buffer>) = (needed.next(), None);
        if let Some(first) = first {
            found = self.read_units(first..needed.next_back().unwrap_or(first) + 1).await.ok();
        }
        let mut content = vec![0; PAGE_BYTES];
        for record in records.iter_mut().filter(|record| may_tear(record)) {
            match (known(record.unit), first.zip(found.as_ref())) {
                _ if record.old == zeroes => content.fill(0),
                (Some(known), _) => content.copy_from_slice(known),
                (None, Some((first, found))) => {
                    content.copy_from_slice(&found[length(record.unit - first) * PAGE_BYTES..][..PAGE_BYTES]);
                }
                (None, None) => {
                    // The write may still succeed. Nothing could tell a torn one from rot.
                    record.old = record.old.map(Entry::doubted);
                    continue;
                }
            }
            let is_sound = record.old.and_then(Entry::crc) == Some(crc32c(&content));
            let (old, part) = (is_sound.then(|| sector_sums(&content)), part_of(record.unit));
            let written = &mut content[length(part.start % UNIT_BYTES)..][..length(part.end - part.start)];
            match payload.len() {
                0 => written.fill(0),
                // The new data of a compare-and-write is the second half.
                all => payload.copy_to(all - length(bytes.end - part.start), written),
            }
            let new = sector_sums(&content);
            record.sectors = Some([old.unwrap_or(new), new]);
        }
    }
}
