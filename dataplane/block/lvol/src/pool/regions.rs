//! Regions of the checksum table: the owner loads and stores their pages, and opens and closes them.
//!
//! Data and checksum cannot be written atomically. So a region is durably marked open before its first
//! write. When it has been idle for a while, its pages are stored, the disks are flushed, and only then it is
//! marked closed. The stored checksums of a closed region therefore fit its data. A region that is found
//! open has its entries [recovered](recovery) before anything else changes in it.
//!
//! A region's part of the table is written only under its lock. A page may be read without the lock, and is
//! read again if a write came between.

mod deferred;
mod hot;
mod recovery;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_clock::{Instant, planted};
use futures::future::{join, join_all, join3};
use futures::lock::{Mutex, MutexGuard};
use futures::{StreamExt, stream};

use self::deferred::Deferred;
use self::hot::Heat;
use super::Inner;
use super::quiesce::POLL_MAX;
use super::space_waiters::WAIT_MAX;
use super::suspension::indexes;
use crate::checksums::cache::{Page, Pinned, WAYS};
use crate::checksums::{disk_of, length};
use crate::error::{DiskFault, FaultCause};
use crate::layout::checksums::{
    Entries, Entry, PAGE_ENTRIES, PAGE_UNITS, REGION_PAGES, REGION_UNITS, closed_mark, decode_entries,
    encode_entries, log_of_mark, open_mark,
};
use crate::layout::{DiskRecord, PAGE_BYTES};
use crate::ranges::aligned_parts;

/// Interval of the polls for idle regions. A region closes after one to two of them without a write.
const IDLE_POLL: Duration = Duration::from_secs(10);
/// Regions that are stored or closed at a time.
pub(super) const REGION_DEPTH: usize = 16;
/// Regions that a poll looks at before it lets other tasks run.
const POLL_BATCH: usize = 128;

/// Entries of neighbouring pages.
type Pages = Vec<Box<Entries>>;

/// Regions that were used since the import.
#[derive(Default)]
pub(super) struct Regions {
    all: RefCell<BTreeMap<u64, Rc<Region>>>,
    /// Regions that are not closed, or whose pages may be dirty.
    watched: RefCell<BTreeSet<u64>>,
    /// Locks of the pages that are being pinned, so that many requests for one page read it once.
    pinning: RefCell<BTreeMap<u64, Rc<Mutex<()>>>>,
    deferred: Deferred,
    is_polling: Cell<bool>,
    pub(super) hot_bytes_max: Cell<u64>,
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
    /// Id of the checksum log that its mark on disk is known to name.
    log: Cell<Option<u64>>,
    /// Counter of the writes that the owner has admitted.
    writes: Cell<u64>,
    /// Its value at the last poll.
    polled_writes: Cell<u64>,
    heat: Cell<Heat>,
    /// Counter of the writes of its pages that have ended.
    stores: Cell<u64>,
    /// Bits of the pages that had no bad entry when they were last read or written.
    sound: Cell<u16>,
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
        self.watched.borrow().iter().filter(|number| self.is_open(**number)).count() as u64
    }

    pub(super) fn is_open(&self, number: u64) -> bool {
        let mark = self.all.borrow().get(&number).map(|region| region.mark.get());
        matches!(mark, Some(Mark::Open | Mark::Uncertain))
    }

    fn get(&self, number: u64) -> Rc<Region> {
        let mut all = self.all.borrow_mut();
        Rc::clone(all.entry(number).or_insert_with(|| Rc::new(Region { number, ..Region::default() })))
    }

    fn watched(&self) -> Vec<Rc<Region>> {
        self.watched.borrow().iter().map(|number| self.get(*number)).collect()
    }
}

impl Region {
    fn pages(&self) -> Range<u64> {
        self.number * REGION_PAGES..(self.number + 1) * REGION_PAGES
    }

    fn units(&self) -> Range<u64> {
        self.number * REGION_UNITS..(self.number + 1) * REGION_UNITS
    }

    fn is_sound(&self, page: u64) -> bool {
        self.sound.get() & 1 << (page % REGION_PAGES) != 0
    }

    /// Notes the entries that a page has on disk.
    fn note_stored(&self, page: u64, entries: &Entries) {
        let (bit, has_bad) = (1 << (page % REGION_PAGES), entries.iter().any(|entry| entry.is_bad()));
        self.sound.update(|sound| if has_bad { sound & !bit } else { sound | bit });
    }
}

impl Inner {
    /// Loads and pins a page. For a write, its region is opened too.
    pub(super) async fn pin_page(self: &Rc<Self>, number: u64, write: bool) -> Result<Pinned, IoError> {
        let deadline = self.handle.now() + WAIT_MAX;
        let turn = Rc::clone(self.regions.pinning.borrow_mut().entry(number).or_default());
        let _turn = turn.lock().await;
        let pinned = self.pin_in_turn(number, write, deadline).await;
        if Rc::strong_count(&turn) == 2 {
            self.regions.pinning.borrow_mut().remove(&number);
        }
        pinned
    }

    async fn pin_in_turn(
        self: &Rc<Self>,
        number: u64,
        write: bool,
        deadline: Instant,
    ) -> Result<Pinned, IoError> {
        let (region, cache) = (self.regions.get(number / REGION_PAGES), &self.shared.checksums.cache);
        loop {
            let (stores, mut found) = (region.stores.get(), None);
            if cache.find(number).is_none() {
                found = Some(self.read_ahead(&region, number, write).await?);
            }
            let lock = self.lock_prepared(&region, write).await?;
            if cache.find(number).is_none() {
                let is_current = region.stores.get() == stores || planted!("lvol-stale-page-loaded");
                self.load_page(&region, number, found.filter(|_| is_current)).await?;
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

    /// Admits a write whose units a crash would leave untrusted, whatever their stored entries say: their
    /// regions are open, and none is bad. False if that is not known without a disk.
    pub(super) fn admit_write(&self, units: Range<u64>) -> bool {
        aligned_parts(units, PAGE_UNITS).all(|mut part| {
            let number = part.start / PAGE_UNITS;
            let region = self.regions.get(number / REGION_PAGES);
            region.writes.update(|writes| writes + 1);
            region.mark.get() == Mark::Open
                && match self.shared.checksums.cache.find(number) {
                    Some(page) => part.all(|unit| !page.entry(unit).is_bad()),
                    None => region.is_sound(number),
                }
        })
    }

    /// Stores a pinned page durably.
    pub(super) async fn store_pinned(&self, number: u64) -> Result<(), IoError> {
        let region = self.regions.get(number / REGION_PAGES);
        let _lock = region.lock.lock().await;
        let page = self.shared.checksums.cache.find(number).ok_or(IoError::Aborted)?;
        page.set_dirty();
        self.store_dirty([page], true).await
    }

    /// Stores the dirty pages of a region. They are durable after the next flush.
    pub(super) async fn store_region(&self, number: u64) -> Result<(), IoError> {
        let region = self.regions.get(number);
        let _lock = region.lock.lock().await;
        self.store_dirty(self.pages_of(&region), false).await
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

    /// Reads a page, prepares its region and frees a slot, side by side.
    async fn read_ahead(
        self: &Rc<Self>,
        region: &Region,
        number: u64,
        write: bool,
    ) -> Result<Vec<u8>, IoError> {
        let prepare = async { self.lock_prepared(region, write).await.map(drop) };
        let make_room = async {
            // A clean page is evicted without a wait, so it may stay until then.
            if self.shared.checksums.cache.has_dirty_rival(number) {
                // The load tries again, and reports a failure.
                self.vacate(None, number).await.ok();
            }
        };
        let (found, prepared, ()) =
            join3(self.read_table(region.number, number % REGION_PAGES, 1), prepare, make_room).await;
        prepared.and(found)
    }

    /// Locks a region whose entries may be used, and which is open for a `write`.
    async fn lock_prepared<'a>(
        self: &Rc<Self>,
        region: &'a Region,
        write: bool,
    ) -> Result<MutexGuard<'a, ()>, IoError> {
        let lock = region.lock.lock().await;
        self.watch(region);
        self.prepare_region(region, write).await.map(|()| lock)
    }

    async fn prepare_region(&self, region: &Region, write: bool) -> Result<(), IoError> {
        let mut found = None;
        if region.mark.get() == Mark::Unread {
            // The pages tell which of them later writes can do without.
            let pages = async { if write { self.read_region(region).await.map(Some) } else { Ok(None) } };
            let (mark, pages) = join(self.read_table(region.number, REGION_PAGES, 1), pages).await;
            let (mark, salt) = (mark?, self.table_salt());
            let is_closed = mark == closed_mark(salt, region.number);
            region.log.set(log_of_mark(salt, region.number, &mark));
            region.mark.set(if is_closed { Mark::Closed } else { Mark::Unclean });
            found = pages?;
        }
        if region.mark.get() == Mark::Unclean && (write || self.may_write_table()) {
            match self.recover_stored(region, found).await {
                Ok(()) => region.mark.set(Mark::Uncertain),
                Err(error) if write => return Err(error),
                Err(_) => {}
            }
        }
        if write && region.mark.get() != Mark::Open {
            region.mark.set(Mark::Uncertain);
            if !planted!("lvol-region-not-marked") {
                self.write_open_mark(region).await?;
            }
            region.mark.set(Mark::Open);
        }
        if region.mark.get() == Mark::Uncertain
            && self.log.id().is_some_and(|id| region.log.get() != Some(id))
        {
            // The owner may store entries here next. After a failure a crash costs them their trust.
            self.write_open_mark(region).await.ok();
        }
        Ok(())
    }

    async fn write_open_mark(&self, region: &Region) -> Result<(), IoError> {
        let log = self.log.id();
        region.log.set(None);
        let mark = open_mark(self.table_salt(), region.number, log);
        self.write_table(region.number, REGION_PAGES, &mark, true).await.map(|()| region.log.set(log))
    }

    /// Recovers the stored entries of a region, durably. They are read unless they were `found` already.
    async fn recover_stored(&self, region: &Region, found: Option<Pages>) -> Result<(), IoError> {
        let mut pages = match found {
            Some(pages) => pages,
            None => self.read_region(region).await?,
        };
        let mut has_changed = pages.is_empty();
        pages.resize_with(length(REGION_PAGES), || Box::new([Entry::UNKNOWN; PAGE_ENTRIES]));
        for (number, entries) in region.pages().zip(&mut pages) {
            let before = entries.clone();
            self.recover_page(region, number, entries).await;
            has_changed |= *entries != before;
        }
        if has_changed { self.store_pages(region.pages().start, &pages, true).await } else { Ok(()) }
    }

    /// Reads all pages of a locked region. The result is empty if they are missing or unreadable.
    async fn read_region(&self, region: &Region) -> Result<Pages, IoError> {
        let found = self.read_table(region.number, 0, REGION_PAGES).await?;
        let pages = region.pages().zip(found.chunks(PAGE_BYTES));
        Ok(pages.map(|(number, bytes)| self.decode_page(region, number, bytes)).collect())
    }

    /// Decodes the current content of a page of a locked region.
    fn decode_page(&self, region: &Region, number: u64, bytes: &[u8]) -> Box<Entries> {
        let entries = decode_entries(self.table_salt(), number, bytes);
        if !bytes.is_empty() {
            region.note_stored(number, &entries);
        }
        entries
    }

    /// Writes neighbouring pages of a locked region.
    async fn store_pages(&self, first: u64, pages: &[Box<Entries>], durably: bool) -> Result<(), IoError> {
        let (region, salt) = (self.regions.get(first / REGION_PAGES), self.table_salt());
        let bytes: Vec<_> =
            (first..).zip(pages).map(|(number, entries)| encode_entries(salt, number, entries)).collect();
        let written = self.write_table(region.number, first % REGION_PAGES, &bytes.concat(), durably).await;
        region.stores.update(|stores| stores + 1);
        written
            .map(|()| (first..).zip(pages).for_each(|(number, entries)| region.note_stored(number, entries)))
    }

    /// Loads a page, unless all of its slots are busy. It is read unless it was `found` already.
    async fn load_page(&self, region: &Region, number: u64, found: Option<Vec<u8>>) -> Result<(), IoError> {
        let bytes = match found {
            Some(bytes) => bytes,
            None => self.read_table(region.number, number % REGION_PAGES, 1).await?,
        };
        let mut entries = self.decode_page(region, number, &bytes);
        if region.mark.get() == Mark::Unclean {
            self.recover_page(region, number, &mut entries).await;
        }
        if let Some(slot) = self.vacate(Some(region.number), number).await? {
            self.regions.loads.update(|loads| loads + 1);
            self.regions.slots.update(|slots| slots + u64::from(!slot.is_allocated()));
            self.fill_slot(slot, number, &mut entries);
        }
        Ok(())
    }

    /// Returns a vacant slot for a page. The caller may have `locked` a region. It waits for no other
    /// region's lock, which could deadlock.
    async fn vacate(&self, locked: Option<u64>, number: u64) -> Result<Option<&Page>, IoError> {
        let slot = |way| self.shared.checksums.cache.slot(number, way % WAYS);
        if let Some(slot) = (0..WAYS).map(slot).find(|slot| slot.number().is_none()) {
            return Ok(Some(slot));
        }
        let (mut result, hand) = (Ok(None), self.regions.hand.replace((self.regions.hand.get() + 1) % WAYS));
        for slot in (hand..hand + 2 * WAYS).map(slot).filter(|slot| slot.is_cold()) {
            let Some(victim) = slot.number() else { return Ok(Some(slot)) };
            let region = self.regions.get(victim / REGION_PAGES);
            let lock = region.lock.try_lock();
            if lock.is_none() && Some(region.number) != locked {
                continue;
            }
            match self.store_dirty([slot], false).await {
                Ok(()) if slot.evict() => return Ok(Some(slot)),
                Ok(()) => {}
                // The pages of a suspended disk must not keep the slots from other disks.
                Err(_) if self.is_suspended(region.number) && (slot.take_dirty(), slot.evict()).1 => {
                    return Ok(Some(slot));
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Stores those of a locked region's pages that are dirty, and neighbours with one write. A pool that
    /// may not be written drops the changes.
    async fn store_dirty(
        &self,
        pages: impl IntoIterator<Item = &Page>,
        durably: bool,
    ) -> Result<(), IoError> {
        let mut runs: Vec<(u64, Vec<&Page>, Pages)> = Vec::new();
        for page in pages {
            let dirty = page.number().zip(page.take_dirty()).filter(|_| self.may_write_table());
            let Some((number, entries)) = dirty else { continue };
            match runs.last_mut() {
                Some((first, slots, all)) if *first + all.len() as u64 == number => {
                    slots.push(page);
                    all.push(entries);
                }
                _ => runs.push((number, vec![page], vec![entries])),
            }
        }
        let stores = runs.iter().map(async |(first, slots, all)| {
            let stored = self.store_pages(*first, all, durably).await;
            stored.inspect_err(|_| slots.iter().for_each(|page| page.set_dirty()))
        });
        join_all(stores).await.into_iter().collect()
    }

    fn pages_of(&self, region: &Region) -> impl Iterator<Item = &Page> {
        region.pages().filter_map(|number| self.shared.checksums.cache.find(number))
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
                pool.close_idle().await;
                pool.start_trim();
                if pool.regions.watched.borrow().is_empty() {
                    return pool.regions.is_polling.set(false);
                }
            }
        }));
    }

    /// Closes the regions that were not written since the last poll, except for hot ones.
    async fn close_idle(&self) {
        let mut idle = Vec::new();
        for (count, region) in (1_usize..).zip(self.regions.watched()) {
            match self.is_idle(&region) {
                true => idle.push(region),
                false => region.heat.update(|heat| heat.written(self.handle.now())),
            }
            if count.is_multiple_of(POLL_BATCH) {
                self.handle.yield_now().await;
            }
        }
        let held = self.held_open(&idle).await;
        idle.retain(|region| !held.contains(&region.number));
        self.close(idle).await;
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
            let is_quiet = self.pages_of(&region).filter(|page| !page.forbid_writes()).count() == 0
                && !self.regions.deferred.is_writing(region.units());
            let has_changes = matches!(region.mark.get(), Mark::Open | Mark::Uncertain)
                || self.pages_of(&region).any(|page| page.may_change());
            let disks = if has_changes { self.disks_of_region(region.number) } else { 0 };
            // The merge comes first: until then, a load may move deferred entries into a page.
            let is_merged =
                planted!("lvol-closed-before-merge") || self.merge_region(region.number).await.is_ok();
            let is_stored = self.store_region(region.number).await.is_ok();
            (is_merged && is_stored && is_quiet).then_some((region, writes, disks))
        });
        let stored: Vec<_> =
            stored.buffer_unordered(REGION_DEPTH).filter_map(std::future::ready).collect().await;
        let needed = stored.iter().fold(0, |all, (.., disks)| all | disks);
        let durable =
            if planted!("lvol-region-closed-before-flush") { needed } else { self.flush_some(needed).await };
        let flushed = stored.iter().filter(|(.., disks)| disks & !durable == 0);
        stream::iter(flushed)
            .for_each_concurrent(REGION_DEPTH, |(region, writes, disks)| {
                self.mark_closed(region, *writes, *disks != 0)
            })
            .await;
    }

    /// Flushes the disks with these bits, and returns the bits of those that have succeeded.
    async fn flush_some(&self, disks: u64) -> u64 {
        let is_missing = |index: &usize| {
            self.disk(*index).is_none()
                && !self.records.borrow().get(*index).is_some_and(DiskRecord::is_vacant)
        };
        let missing: u64 = indexes(disks).filter(is_missing).map(|index| 1 << index).sum();
        let failed = self.flush_chosen(disks & !self.shared.suspended()).await.err();
        disks & !(missing | self.shared.suspended() | failed.map_or(0, |failed| failed.disks))
    }

    /// True if a region's data lies on a suspended disk. Its part of the table is neither read nor written
    /// then, because changed pages may have been dropped.
    fn is_suspended(&self, region: u64) -> bool {
        self.shared.suspended() & 1 << disk_of(region * REGION_UNITS) != 0
    }

    async fn mark_closed(&self, region: &Region, writes: u64, is_flushed: bool) {
        let _lock = region.lock.lock().await;
        if matches!(region.mark.get(), Mark::Open | Mark::Uncertain) {
            if region.writes.get() != writes || !is_flushed {
                return;
            }
            region.mark.set(Mark::Uncertain);
            region.log.set(None);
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

    pub(super) fn may_write_table(&self) -> bool {
        self.state.borrow().read_only.as_ref().is_none_or(|reason| reason.is_resumable())
    }

    /// Reads pages of a region. The result is empty if they are missing or unreadable.
    async fn read_table(&self, region: u64, page: u64, pages: u64) -> Result<Vec<u8>, IoError> {
        if self.is_suspended(region) && self.locate_region(region).is_some() {
            return Err(IoError::Medium);
        }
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
        if self.is_suspended(region) {
            return Err(IoError::Medium);
        }
        let (disk, offset) = (self.disk(disk).ok_or(IoError::Medium)?, offset + page * PAGE_BYTES as u64);
        let written =
            if durably { disk.write_durably(offset, bytes).await } else { disk.write(offset, bytes).await };
        written.map_err(io_error)
    }
}

pub(super) fn io_error(fault: DiskFault) -> IoError {
    match fault.source {
        FaultCause::Io(error) => error,
        FaultCause::Open(_) => IoError::DeviceGone,
    }
}
