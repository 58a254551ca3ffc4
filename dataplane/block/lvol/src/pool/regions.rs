//! Regions of the checksum table: the owner loads and stores their pages, and opens and closes them.
//!
//! Data and checksum cannot be written atomically. So a region is durably marked open before its first
//! write. When it has been idle for a while, its pages are stored, the disks are flushed, and only then it is
//! marked closed. The stored checksums of a closed region therefore fit its data. A region that is found
//! open has its entries rewritten as untrusted before anything else changes in it.
//!
//! All I/O to a region's part of the table happens under its lock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_clock::planted;
use futures::lock::Mutex;
use futures::{StreamExt, stream};

use super::Inner;
use super::quiesce::POLL_MAX;
use super::space_waiters::WAIT_MAX;
use crate::checksums::cache::{Page, Pinned, WAYS};
use crate::checksums::disk_of;
use crate::error::{DiskFault, FaultCause};
use crate::layout::checksums::{
    Entries, Entry, REGION_PAGES, REGION_UNITS, closed_mark, decode_entries, encode_entries,
};
use crate::layout::{DISKS_MAX, PAGE_BYTES};

/// Interval of the polls for idle regions. A region closes after one to two of them without a write.
const IDLE_POLL: Duration = Duration::from_secs(10);
/// Regions that are stored or closed at a time.
pub(super) const REGION_DEPTH: usize = 16;

/// Regions that were used since the import.
#[derive(Default)]
pub(super) struct Regions {
    all: RefCell<BTreeMap<u64, Rc<Region>>>,
    /// Regions that are not closed, or whose pages may be dirty.
    watched: RefCell<BTreeSet<u64>>,
    is_polling: Cell<bool>,
    /// Hand of the clock algorithm.
    hand: Cell<usize>,
    pub(super) slots: Cell<u64>,
    pub(super) loads: Cell<u64>,
}

#[derive(Default)]
struct Region {
    number: u64,
    lock: Mutex<()>,
    mark: Cell<Mark>,
    /// Counter of the pages that were made writable.
    writes: Cell<u64>,
    /// Its value at the last poll.
    polled_writes: Cell<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mark {
    #[default]
    Unread,
    /// Found open: the stored entries may be outdated.
    Unclean,
    /// The entries are right, and the mark on disk may say anything.
    Uncertain,
    Open,
    Closed,
}

impl Regions {
    pub(super) fn open(&self) -> u64 {
        self.watched()
            .iter()
            .filter(|region| matches!(region.mark.get(), Mark::Open | Mark::Uncertain))
            .count() as u64
    }

    fn get(&self, number: u64) -> Rc<Region> {
        let mut all = self.all.borrow_mut();
        Rc::clone(all.entry(number).or_insert_with(|| Rc::new(Region { number, ..Region::default() })))
    }

    fn watched(&self) -> Vec<Rc<Region>> {
        self.watched.borrow().iter().map(|number| self.get(*number)).collect()
    }
}

impl Inner {
    /// Loads and pins a page. For a write, its region is opened first.
    pub(super) async fn pin_page(self: &Rc<Self>, number: u64, write: bool) -> Result<Pinned, IoError> {
        let (region, cache) = (self.regions.get(number / REGION_PAGES), &self.shared.checksums.cache);
        let deadline = self.handle.now() + WAIT_MAX;
        loop {
            let lock = region.lock.lock().await;
            self.watch(&region);
            self.prepare_region(&region, write).await?;
            if cache.find(number).is_none() {
                self.load_page(&region, number).await?;
            }
            if write && let Some(page) = cache.find(number) {
                region.writes.update(|writes| writes + 1);
                page.allow_writes();
            }
            if let Some(pinned) = cache.pin(number, write) {
                return Ok(pinned);
            }
            if self.handle.now() >= deadline {
                return Err(IoError::NoMemory);
            }
            drop(lock);
            self.handle.sleep(POLL_MAX).await;
        }
    }

    /// Stores a pinned page durably.
    pub(super) async fn store_pinned(&self, number: u64) -> Result<(), IoError> {
        let region = self.regions.get(number / REGION_PAGES);
        let _lock = region.lock.lock().await;
        let page = self.shared.checksums.cache.find(number).ok_or(IoError::Aborted)?;
        page.set_dirty();
        self.store_page(page, true).await
    }

    /// Stores the dirty pages of a region. They are durable after the next flush.
    pub(super) async fn store_region(&self, number: u64) -> Result<(), IoError> {
        let region = self.regions.get(number);
        let _lock = region.lock.lock().await;
        for page in self.pages_of(&region) {
            self.store_page(page, false).await?;
        }
        Ok(())
    }

    /// Closes all regions without a write in flight.
    pub(super) async fn close_regions(&self) {
        self.close(self.regions.watched()).await;
    }

    /// Forgets all regions and their pages. False if one is in use.
    pub(super) fn forget_regions(&self) -> bool {
        let mut all = self.regions.all.borrow_mut();
        let is_idle = self.regions.watched.borrow().is_empty()
            && all.values().all(|region| {
                Rc::strong_count(region) == 1 && self.pages_of(region).all(|page| page.evict())
            });
        if is_idle {
            all.clear();
        }
        is_idle
    }

    async fn prepare_region(&self, region: &Region, write: bool) -> Result<(), IoError> {
        if region.mark.get() == Mark::Unread {
            let is_closed = self.read_table(region.number, REGION_PAGES, 1).await?
                == closed_mark(self.table_salt(), region.number);
            region.mark.set(if is_closed { Mark::Closed } else { Mark::Unclean });
        }
        if region.mark.get() == Mark::Unclean && (write || self.may_write_table()) {
            match self.distrust_stored(region.number).await {
                Ok(()) => region.mark.set(Mark::Uncertain),
                Err(error) if write => return Err(error),
                Err(_) => {}
            }
        }
        if write && region.mark.get() != Mark::Open {
            region.mark.set(Mark::Uncertain);
            if !planted!("lvol-region-not-marked") {
                self.write_table(region.number, REGION_PAGES, &[0; PAGE_BYTES], true).await?;
            }
            region.mark.set(Mark::Open);
        }
        Ok(())
    }

    /// Rewrites the stored entries of a region as untrusted.
    async fn distrust_stored(&self, region: u64) -> Result<(), IoError> {
        let (salt, found) = (self.table_salt(), self.read_table(region, 0, REGION_PAGES).await?);
        let (mut pages, mut has_changed) = (Vec::new(), found.is_empty());
        for (nth, number) in (region * REGION_PAGES..(region + 1) * REGION_PAGES).enumerate() {
            let mut entries =
                decode_entries(salt, number, found.chunks(PAGE_BYTES).nth(nth).unwrap_or_default());
            has_changed |= distrust(&mut entries);
            pages.push((number, entries));
        }
        if !has_changed {
            return Ok(());
        }
        let bytes: Vec<_> =
            pages.iter().map(|(number, entries)| encode_entries(salt, *number, entries)).collect();
        self.write_table(region, 0, &bytes.concat(), false).await
    }

    /// Loads a page, unless all of its slots are busy.
    async fn load_page(&self, region: &Region, number: u64) -> Result<(), IoError> {
        let bytes = self.read_table(region.number, number % REGION_PAGES, 1).await?;
        let mut entries = decode_entries(self.table_salt(), number, &bytes);
        if region.mark.get() == Mark::Unclean {
            distrust(&mut entries);
        }
        if let Some(slot) = self.vacate(region, number).await? {
            self.regions.loads.update(|loads| loads + 1);
            self.regions.slots.update(|slots| slots + u64::from(!slot.is_allocated()));
            slot.fill(number, &entries);
        }
        Ok(())
    }

    /// Returns a vacant slot for a page of the locked region. It waits for no other region's lock, which
    /// could deadlock.
    async fn vacate(&self, locked: &Region, number: u64) -> Result<Option<&Page>, IoError> {
        let slot = |way| self.shared.checksums.cache.slot(number, way % WAYS);
        if let Some(slot) = (0..WAYS).map(slot).find(|slot| slot.number().is_none()) {
            return Ok(Some(slot));
        }
        let (mut result, hand) = (Ok(None), self.regions.hand.replace((self.regions.hand.get() + 1) % WAYS));
        for slot in (hand..hand + 2 * WAYS).map(slot).filter(|slot| slot.is_cold()) {
            let Some(victim) = slot.number() else { return Ok(Some(slot)) };
            let region = self.regions.get(victim / REGION_PAGES);
            let lock = region.lock.try_lock();
            if lock.is_none() && region.number != locked.number {
                continue;
            }
            match self.store_page(slot, false).await {
                Ok(()) if slot.evict() => return Ok(Some(slot)),
                Ok(()) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Stores a page of a locked region if it is dirty. A pool that may not be written drops the changes.
    async fn store_page(&self, page: &Page, durably: bool) -> Result<(), IoError> {
        let Some((number, entries)) = page.number().zip(page.take_dirty()).filter(|_| self.may_write_table())
        else {
            return Ok(());
        };
        let bytes = encode_entries(self.table_salt(), number, &entries);
        self.write_table(number / REGION_PAGES, number % REGION_PAGES, &bytes, durably)
            .await
            .inspect_err(|_| page.set_dirty())
    }

    fn pages_of(&self, region: &Region) -> impl Iterator<Item = &Page> {
        let first = region.number * REGION_PAGES;
        (first..first + REGION_PAGES).filter_map(|number| self.shared.checksums.cache.find(number))
    }

    fn watch(self: &Rc<Self>, region: &Region) {
        self.regions.watched.borrow_mut().insert(region.number);
        if self.regions.is_polling.replace(true) {
            return;
        }
        let (pool, handle) = (Rc::downgrade(self), self.handle.clone());
        drop(self.handle.spawn(async move {
            loop {
                handle.sleep(IDLE_POLL).await;
                let Some(pool) = Weak::upgrade(&pool) else { return };
                let idle = pool.regions.watched().into_iter().filter(|region| pool.is_idle(region)).collect();
                pool.close(idle).await;
                if pool.regions.watched.borrow().is_empty() {
                    return pool.regions.is_polling.set(false);
                }
            }
        }));
    }

    /// True if no write has begun since the last call.
    fn is_idle(&self, region: &Region) -> bool {
        let written = self.pages_of(region).filter(|page| page.take_written()).count();
        region.polled_writes.replace(region.writes.get()) == region.writes.get() && written == 0
    }

    /// Closes regions with one flush of each disk. One that is written meanwhile, or meets a failure, stays
    /// open until a later poll.
    async fn close(&self, regions: Vec<Rc<Region>>) {
        let stored = stream::iter(regions).map(async |region| {
            let writes = region.writes.get();
            let is_quiet = self.pages_of(&region).filter(|page| !page.forbid_writes()).count() == 0;
            let has_changes = matches!(region.mark.get(), Mark::Open | Mark::Uncertain)
                || self.pages_of(&region).any(|page| page.may_change());
            let disks = if has_changes { self.disks_of_region(region.number) } else { 0 };
            (self.store_region(region.number).await.is_ok() && is_quiet).then_some((region, writes, disks))
        });
        let stored: Vec<_> =
            stored.buffer_unordered(REGION_DEPTH).filter_map(std::future::ready).collect().await;
        let mut unflushed = stored.iter().fold(0, |all, (.., disks)| all | disks);
        for index in 0..DISKS_MAX {
            if unflushed & 1 << index != 0
                && let Some(disk) = self.disk(index)
                && (planted!("lvol-region-closed-before-flush") || disk.flush().await.is_ok())
            {
                unflushed &= !(1 << index);
            }
        }
        let flushed = stored.iter().filter(|(.., disks)| disks & unflushed == 0);
        stream::iter(flushed)
            .for_each_concurrent(REGION_DEPTH, |(region, writes, disks)| {
                self.mark_closed(region, *writes, *disks != 0)
            })
            .await;
    }

    async fn mark_closed(&self, region: &Region, writes: u64, is_flushed: bool) {
        let _lock = region.lock.lock().await;
        if matches!(region.mark.get(), Mark::Open | Mark::Uncertain) {
            if region.writes.get() != writes || !is_flushed {
                return;
            }
            region.mark.set(Mark::Uncertain);
            let mark = closed_mark(self.table_salt(), region.number);
            if self.write_table(region.number, REGION_PAGES, &mark, true).await.is_err() {
                return;
            }
            region.mark.set(Mark::Closed);
        }
        if !self.pages_of(region).any(|page| page.may_change()) {
            self.regions.watched.borrow_mut().remove(&region.number);
        }
    }

    /// Bits of the disks with a region's data and with its part of the table.
    fn disks_of_region(&self, region: u64) -> u64 {
        1 << disk_of(region * REGION_UNITS) | self.locate_region(region).map_or(0, |(disk, _)| 1 << disk)
    }

    fn may_write_table(&self) -> bool {
        self.state.borrow().read_only.as_ref().is_none_or(|reason| reason.is_resumable())
    }

    /// Reads pages of a region. The result is empty if they are missing or unreadable.
    async fn read_table(&self, region: u64, page: u64, pages: u64) -> Result<Vec<u8>, IoError> {
        let place = self.locate_region(region).and_then(|(disk, offset)| Some((self.disk(disk)?, offset)));
        let Some((disk, offset)) = place else { return Ok(Vec::new()) };
        match disk.read(offset + page * PAGE_BYTES as u64, pages * PAGE_BYTES as u64).await.map_err(io_error)
        {
            Err(IoError::Medium) => Ok(Vec::new()),
            found => found,
        }
    }

    /// Writes pages of a region. One that the table does not cover keeps its checksums only in memory.
    async fn write_table(&self, region: u64, page: u64, bytes: &[u8], durably: bool) -> Result<(), IoError> {
        if !self.may_write_table() {
            return Err(IoError::ReadOnly);
        }
        let Some((disk, offset)) = self.locate_region(region) else { return Ok(()) };
        let (disk, offset) = (self.disk(disk).ok_or(IoError::Medium)?, offset + page * PAGE_BYTES as u64);
        let written =
            if durably { disk.write_durably(offset, bytes).await } else { disk.write(offset, bytes).await };
        written.map_err(io_error)
    }
}

/// Ends the trust in entries, and returns whether one has changed.
fn distrust(entries: &mut Entries) -> bool {
    let before = *entries;
    *entries = before.map(Entry::doubted);
    *entries != before
}

fn io_error(fault: DiskFault) -> IoError {
    match fault.source {
        FaultCause::Io(error) => error,
        FaultCause::Open(_) => IoError::DeviceGone,
    }
}
