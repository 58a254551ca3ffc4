//! Copies of chunks for compaction. Data, poison and the entries of the checksum table move as they are.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::provider::OpenError;
use basalt_bdev::{AsyncChannel, IoError, Lba};
use basalt_clock::planted;
use basalt_dma::crc32c;
use futures::future::join_all;

use super::plan::Move;
use crate::checksums::checker::lock_units;
use crate::checksums::{ChecksumResult, disk_of, length};
use crate::layout::checksums::{DISK_UNITS, Entry, PAGE_UNITS, REGION_UNITS};
use crate::layout::{PAGE_BYTES, UNIT_BYTES, runs_of_ones};
use crate::lazy_channels::LazyChannels;
use crate::pool::Inner;

/// Copier of one batch. Nothing else may write the chunks that it reads and writes.
pub(super) struct Copier<'a> {
    pool: &'a Rc<Inner>,
    disks: LazyChannels,
    /// Regions of the checksum table that have got entries.
    regions: RefCell<BTreeSet<u64>>,
    /// Pages of the table that have got suspects.
    suspect_pages: RefCell<BTreeSet<u64>>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(pool: &'a Rc<Inner>) -> Self {
        let (disks, regions, suspect_pages) = Default::default();
        Self { pool, disks, regions, suspect_pages }
    }

    /// Copies chunks side by side. It fails with [`IoError::Miscompare`] for one that does not match its
    /// checksums: the disk may return it intact another time, and a scrub must find it where it lies.
    pub(super) async fn copy(&self, moves: &[Move]) -> Result<(), IoError> {
        let copy = async |moved: &Move| {
            for units in runs_of_ones(moved.units & self.pool.shared.all_units()) {
                self.copy_units(moved, units).await?;
            }
            Ok(())
        };
        join_all(moves.iter().map(&copy)).await.into_iter().collect()
    }

    /// Makes the copies and their checksums durable. No map names them before, so no region is opened.
    pub(super) async fn flush(&self) -> Result<(), IoError> {
        let regions = self.regions.take();
        if !planted!("lvol-compaction-drops-checksums") {
            for region in &regions {
                self.pool.store_region(*region).await?;
            }
            self.pool.void_records(&regions).await?;
        }
        self.pool.flush_disks().await.map_err(|_| IoError::Medium)
    }

    /// Tells the search for suspects about those that have moved. Call it once the maps name the copies.
    pub(super) fn note_suspects(&self) {
        self.suspect_pages.take().into_iter().for_each(|page| self.pool.shared.checksums.note_suspects(page));
    }

    async fn copy_units(&self, moved: &Move, units: Range<u64>) -> Result<(), IoError> {
        let Inner { handle, shared, .. } = &**self.pool;
        let [from, to] = [moved.from, moved.to].map(|chunk| shared.first_unit(chunk) + units.start);
        let count = units.end - units.start;
        let (blocks, (disk, lba)) = (shared.block.blocks_in(count * UNIT_BYTES), self.locate(from)?);
        let data =
            disk.read(lba, blocks, handle.buffers().take_or_allocate(length(count) * PAGE_BYTES)).await?;
        if moved.has_checksums {
            let entries = self.verified_entries(from, &data).await?;
            // No chunk lies in two pages of the table.
            let page = self.pool.pin_page(to / PAGE_UNITS, false).await?;
            let lock = lock_units(handle, page, to..to + count).await;
            let had_bad = (to..to + count).any(|unit| lock.page.entry(unit).is_bad());
            (to..).zip(&entries).for_each(|(unit, entry)| lock.set(unit, *entry));
            // An entry that is unknown only because its read failed must not come back.
            lock.page.set_dirty();
            // An abandoned copy is never flushed. A bad flag left on disk would condemn the next data here.
            if had_bad && let Err(error) = self.pool.store_pinned(to / PAGE_UNITS).await {
                (to..to + count).for_each(|unit| lock.set(unit, lock.page.entry(unit).with_bad(true)));
                return Err(error);
            }
            self.regions.borrow_mut().insert(to / REGION_UNITS);
            if entries.iter().any(|entry| entry.is_suspect()) {
                self.suspect_pages.borrow_mut().insert(to / PAGE_UNITS);
            }
        }
        let (disk, lba) = self.locate(to)?;
        disk.write(lba, blocks, data, false).await.map(drop)
    }

    /// Returns the entries of units that were read from `first`  on.
    async fn verified_entries(&self, first: u64, data: &[u8]) -> Result<Vec<Entry>, IoError> {
        let page = self.pool.pin_page(first / PAGE_UNITS, false).await?;
        let entries = (0..).zip(data.chunks(PAGE_BYTES)).map(|(nth, content): (u64, _)| {
            let (entry, crc) = (page.entry(first + nth), crc32c(content));
            match ChecksumResult::of(entry, crc) {
                _ if planted!("lvol-compaction-blesses-rot") => Ok(Entry::trusted(crc)),
                // Poison keeps the checksum of the data that it stands for.
                ChecksumResult::Corrupt
                    if !entry.is_bad() || self.pool.shared.checksums.poisoned(content) == 0 =>
                {
                    Err(IoError::Miscompare)
                }
                _ => Ok(entry),
            }
        });
        entries.collect()
    }

    /// Returns the disk and the block of a unit. The channel does not fill a cache below the pool.
    fn locate(&self, unit: u64) -> Result<(AsyncChannel, Lba), IoError> {
        let (Inner { handle, shared, .. }, disk) = (&**self.pool, disk_of(unit));
        let open = || {
            shared.device(disk).ok_or(OpenError::DeviceGone)?.open_with_hint(handle, &Arc::new(true.into()))
        };
        let lba = shared.data_start(disk) + shared.block.blocks_in(unit % DISK_UNITS * UNIT_BYTES).0;
        Ok((self.disks.get(handle, disk, open)?, Lba(lba)))
    }
}
