//! Recovery of a region that was found open, and the stores that keep its entries recoverable.
//!
//! If its mark names the pool's log, only the exposed chunks lose their trust (`pool::coverage`). Units with
//! records are read, and get the entry of the version that they hold. All other entries were stored before
//! the crash. With any other mark, all entries of the region lose their trust.

use std::collections::BTreeSet;
use std::future::ready;
use std::rc::Rc;

use basalt_bdev::IoError;
use basalt_clock::mark;
use basalt_dma::crc32c;
use futures::{StreamExt, stream};

use super::{Mark, REGION_DEPTH, Region};
use crate::checksums::{disk_of, length, sector_sums};
use crate::layout::checksum_log::LoggedWrite;
use crate::layout::checksums::{DISK_UNITS, Entries, Entry, PAGE_UNITS, entry_index};
use crate::layout::{PAGE_BYTES, UNIT_BYTES};
use crate::pool::Inner;

/// Most units in one read, and reads in flight, of a recovery.
const READ_UNITS: usize = 64;
const READ_DEPTH: usize = 16;

impl Inner {
    /// Corrects the stored entries of a page of an unclean region.
    pub(super) async fn recover_page(&self, region: &Region, number: u64, entries: &mut Entries) {
        let units = number * PAGE_UNITS..(number + 1) * PAGE_UNITS;
        let has_log = region.log.get().is_some() && region.log.get() == self.log.id();
        let is_exposed = |unit: u64| !has_log || self.exposed.borrow().contains(unit);
        for unit in units.clone().filter(|unit| is_exposed(*unit)) {
            entries[entry_index(unit)] = entries[entry_index(unit)].doubted();
        }
        let logged: Vec<_> = {
            let found = self.log.found.borrow();
            let logged = found.range(units).filter(|(unit, _)| !is_exposed(**unit));
            logged.map(|(unit, records)| (*unit, records.clone())).collect()
        };
        let runs = logged.chunk_by(|one, next| one.0 + 1 == next.0).flat_map(|run| run.chunks(READ_UNITS));
        let read = async |run: &[(u64, Vec<LoggedWrite>)]| self.read_data(run[0].0, run.len()).await;
        let runs: Vec<_> = runs.collect();
        let found: Vec<_> =
            stream::iter(runs.iter().copied().map(&read)).buffered(READ_DEPTH).collect().await;
        for (run, found) in runs.into_iter().zip(found) {
            for (nth, (unit, records)) in run.iter().enumerate() {
                // One unreadable unit must not cost its neighbours their checksums.
                let alone = if found.is_none() { self.read_data(*unit, 1).await } else { None };
                let content = found.as_ref().map(|all| &all[nth * PAGE_BYTES..][..PAGE_BYTES]);
                let entry = &mut entries[entry_index(*unit)];
                *entry = recovered(*entry, records, content.or(alone.as_deref()));
                mark!("rot-checksum-recovered");
            }
        }
    }

    /// Makes the entries of regions durable, with the data of all writes that have ended. A region that was
    /// not used since the import is recovered if `may_be_stale` says so, and is left alone otherwise.
    pub(in crate::pool) async fn persist_regions(
        self: &Rc<Self>,
        numbers: &BTreeSet<u64>,
        may_be_stale: impl Fn(u64) -> bool,
    ) -> Result<(), IoError> {
        let persist = async |number: u64| {
            let mark = self.regions.all.borrow().get(&number).map(|region| region.mark.get());
            if matches!(mark, None | Some(Mark::Unread | Mark::Unclean)) {
                if !may_be_stale(number) || self.locate_region(number).is_none() {
                    return Ok(0);
                }
                let region = self.regions.get(number);
                drop(self.lock_prepared(&region, false).await?);
                if region.mark.get() == Mark::Unclean {
                    return Err(IoError::Medium);
                }
            }
            if !self.regions.watched.borrow().contains(&number) {
                return Ok(0);
            }
            // The merge comes first: until then, a load may move deferred entries into a page.
            self.merge_region(number).await?;
            self.store_region(number).await.map(|()| self.disks_of_region(number))
        };
        let stored = stream::iter(numbers.iter().copied().map(&persist)).buffer_unordered(REGION_DEPTH);
        let disks = stored.fold(Ok(0), |all, disks| ready(all.and_then(|all: u64| Ok(all | disks?)))).await?;
        if self.flush_some(disks).await == disks { Ok(()) } else { Err(IoError::Medium) }
    }

    /// Lets the marks of the open regions name a log that has just started. After a failure a region keeps
    /// its mark until it closes.
    pub(in crate::pool) async fn renew_marks(self: &Rc<Self>) {
        let numbers = self.regions.watched.borrow().clone();
        if self.persist_regions(&numbers, |_| false).await.is_err() {
            return;
        }
        let renew = async |number: u64| {
            let region = self.regions.get(number);
            let _lock = region.lock.lock().await;
            if self.regions.is_open(number) && region.log.get() != self.log.id() {
                self.write_open_mark(&region).await.ok();
            }
        };
        stream::iter(numbers).for_each_concurrent(REGION_DEPTH, &renew).await;
    }

    async fn read_data(&self, first: u64, units: usize) -> Option<Vec<u8>> {
        let (disk, start) = (self.disk(disk_of(first))?, self.records.borrow()[disk_of(first)].data_offset);
        disk.read(start + first % DISK_UNITS * UNIT_BYTES, (units * PAGE_BYTES) as u64).await.ok()
    }
}

/// Returns the entry of a unit with records, by its content. `None`: the disk cannot read it.
fn recovered(stored: Entry, records: &[LoggedWrite], content: Option<&[u8]>) -> Entry {
    let records = &records[records.iter().rposition(|record| record.old.is_none()).unwrap_or(0)..];
    // No write to a bad unit is acknowledged before its new entry is stored.
    let Some(last) = records.last().map(|record| record.new).filter(|_| !stored.is_bad()) else {
        return stored;
    };
    let Some(content) = content else { return last.doubted() };
    let crc = crc32c(content);
    let versions = || records.iter().flat_map(|record| record.old.into_iter().chain([record.new]));
    let mut valid = versions().chain(stored.is_trusted().then_some(stored));
    if let Some(version) = valid.rfind(|version| version.crc() == Some(crc)) {
        return version;
    }
    if versions().any(|version| !version.is_trusted() && !version.is_bad()) {
        return last.doubted();
    }
    let logged = || records.iter().flat_map(|record| record.sectors.iter().flatten());
    let is_torn = (0..).zip(sector_sums(content)).all(|(nth, sum)| logged().any(|it| it[length(nth)] == sum));
    // Rot keeps the newest checksum: a repair must not take an older version for the right one.
    Entry::trusted(if is_torn { crc } else { last.crc().unwrap_or(!crc) })
}
