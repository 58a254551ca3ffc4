//! Checksum log: makes the checksums of a lone volume's writes survive a crash (docs/internals/checksums.md,
//! "The log").
//!
//! A write in place appends the old and the new checksum of each unit, and waits until they are durable. This
//! is a group commit: records that arrive during one write of the log share the next.
//!
//! A *trim* makes room. It waits for the writes of all records so far, stores their entries in the table,
//! flushes, and moves the log's start behind them. A trim also voids records: one precedes each change that
//! would let a crash apply them to entries that were set without the log.
//!
//! The mark of an open region names the log by its id. If records may be lost, the log takes a new id. A
//! crash then leaves all data of the regions with the former id unverified, so nothing sound is taken for
//! rot.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use futures::future::join_all;

use super::quiesce::{POLL_MAX, POLL_MIN};
use super::regions::io_error;
use super::{Inner, Pool};
use crate::error::VolumeError;
use crate::group_commit::GroupCommitLock;
use crate::layout::checksum_log::{
    LOG_AREAS, LOG_PAGES, LogHeader, LogPage, LoggedWrite, PAGE_RECORDS_MIN, StoredLog, decode_log,
};
use crate::layout::checksums::REGION_UNITS;
use crate::layout::{UNIT_BYTES, checksum};

#[derive(Default)]
pub(super) struct ChecksumLog {
    ring: RefCell<Ring>,
    /// True once no write of a lone volume is without a record.
    is_complete: Cell<bool>,
    /// Records that the import has found, by unit and in order.
    pub(super) found: RefCell<BTreeMap<u64, Vec<LoggedWrite>>>,
    write_lock: GroupCommitLock,
    trim_lock: GroupCommitLock,
    is_trim_started: Cell<bool>,
}

#[derive(Default)]
struct Ring {
    header: LogHeader,
    /// Page that takes the next record.
    tail: LogPage,
    is_tail_dirty: bool,
    /// Earlier pages that the next group writes.
    dirty: Vec<LogPage>,
    next_group: Rc<Group>,
    /// Regions with records, each with the number of the last such page.
    regions: BTreeMap<u64, u64>,
    /// Number of the page before which the last trim has voided all records.
    trimmed: u64,
    /// Token of the writes that were logged since the last trim began. Each holds it until its entries are
    /// set.
    writes: Arc<()>,
}

#[derive(Default)]
struct Group {
    is_durable: Cell<bool>,
    result: Cell<Option<Result<(), IoError>>>,
}

impl ChecksumLog {
    /// Id for the marks of open regions. `None` while the pool has no log.
    pub(super) fn id(&self) -> Option<u64> {
        self.is_complete.get().then(|| self.ring.borrow().header.id)
    }
}

impl Ring {
    fn turn_page(&mut self) {
        let next = LogPage::empty(self.tail.number + 1);
        let page = mem::replace(&mut self.tail, next);
        self.dirty.extend(mem::take(&mut self.is_tail_dirty).then_some(page));
    }

    fn push(&mut self, record: &LoggedWrite) {
        while !self.tail.push(record) {
            self.turn_page();
        }
        self.is_tail_dirty = true;
        self.regions.insert(record.unit / REGION_UNITS, self.tail.number);
    }

    /// Pages that count, without the tail.
    fn used(&self) -> u64 {
        self.tail.number - self.header.start
    }
}

impl Pool {
    /// Returns whether the pool logs the checksums of lone volumes.
    #[must_use]
    pub fn logs_checksums(&self) -> bool {
        self.inner.state.borrow().checkpoints.superblock().logs_checksums
    }

    /// Gives a pool of an earlier release the checksum log, permanently. Releases before 0.4.0 can only read
    /// the pool afterwards.
    ///
    /// # Errors
    /// The pool is read-only. The call can be repeated.
    pub async fn log_checksums(&self) -> Result<(), VolumeError> {
        if self.logs_checksums() {
            return Ok(());
        }
        let inner = Rc::clone(&self.inner);
        // Run as a task, so that a caller that is cancelled does not leave the log half started.
        let switch = async move {
            let _lock = inner.table_lock.lock().await;
            inner.check_writable()?;
            inner.state.borrow_mut().checkpoints.log_checksums();
            inner.commit().await?;
            inner.start_log().await;
            Ok(())
        };
        self.inner.handle.spawn(switch).await
    }
}

impl Inner {
    /// Takes the log into service, once the pool has the feature and a table.
    pub(super) async fn start_log(self: &Rc<Self>) {
        let superblock = self.state.borrow().checkpoints.superblock().clone();
        if !superblock.logs_checksums || !superblock.has_checksums || self.log.is_complete.get() {
            return;
        }
        match self.read_log().await {
            Some(StoredLog { header, last, records }) => {
                let (mut ring, mut found) = (self.log.ring.borrow_mut(), self.log.found.borrow_mut());
                (ring.header, ring.tail) = (header, LogPage::empty(last + 1));
                for record in records {
                    ring.regions.insert(record.unit / REGION_UNITS, last);
                    found.entry(record.unit).or_default().push(record);
                }
            }
            // After a failure the first group stores the new id.
            None => drop(self.renew_log().await),
        }
        self.shared.checksums.is_logging.store(true, SeqCst);
        if self.state.borrow().needs_table() {
            self.drain_writes().await;
        }
        self.log.is_complete.set(true);
        self.renew_marks().await;
    }

    /// Appends records, and returns the token of their write.
    pub(super) async fn append_to_log(
        self: &Rc<Self>,
        records: &[LoggedWrite],
        durably: bool,
    ) -> Result<Arc<()>, IoError> {
        let pages = records.len().div_ceil(PAGE_RECORDS_MIN) as u64;
        let is_full = |ring: &Ring| ring.used() + pages >= LOG_PAGES;
        if pages >= LOG_PAGES {
            return Err(IoError::TooLarge);
        }
        while is_full(&self.log.ring.borrow()) {
            self.trim_log_if(is_full).await?;
        }
        let (token, used) = {
            let mut ring = self.log.ring.borrow_mut();
            records.iter().for_each(|record| ring.push(record));
            (Arc::clone(&ring.writes), ring.used())
        };
        if used >= LOG_PAGES / 2 {
            self.start_trim();
        }
        self.commit_log(durably && !planted!("lvol-checksum-log-not-durable")).await.map(|()| token)
    }

    /// Voids the records that these regions have so far, durably. Concurrent calls share a trim.
    pub(super) async fn void_records(self: &Rc<Self>, regions: &BTreeSet<u64>) -> Result<(), IoError> {
        if planted!("lvol-checksum-records-not-voided") {
            return Ok(());
        }
        let end = {
            let tail = &self.log.ring.borrow().tail;
            tail.number + u64::from(!tail.is_empty())
        };
        let has_records = |ring: &Ring| ring.regions.keys().any(|region| regions.contains(region));
        self.trim_log_if(|ring| ring.trimmed < end && has_records(ring)).await
    }

    /// Starts a trim in the background, if the log has records.
    pub(super) fn start_trim(self: &Rc<Self>) {
        if self.log.ring.borrow().regions.is_empty() || self.log.is_trim_started.replace(true) {
            return;
        }
        let inner = Rc::clone(self);
        drop(self.handle.spawn(async move {
            // The next write of the log meets the failure again.
            inner.trim_log_if(|ring| !ring.regions.is_empty()).await.ok();
            inner.log.is_trim_started.set(false);
        }));
    }

    /// Gives the log a new id, durably. The regions that are open lose its protection until they close.
    pub(super) async fn renew_log(&self) -> Result<(), IoError> {
        let _lock = self.log.write_lock.lock().await;
        let page = {
            let mut ring = self.log.ring.borrow_mut();
            ring.header.id = self.handle.random_u64();
            ring.tail.clone()
        };
        let kept = page.offset()..page.offset() + UNIT_BYTES;
        self.write_log(&[page], true).await?;
        // A sector that stays as it is makes the next import renew the log again.
        let lead = self.lead();
        for area in LOG_AREAS {
            for part in [area.start..area.end.min(kept.start), area.start.max(kept.end)..area.end] {
                lead.write_zeroes(part.start, part.end.saturating_sub(part.start)).await.ok();
            }
        }
        lead.flush().await.ok();
        Ok(())
    }

    async fn trim_log_if(self: &Rc<Self>, is_due: impl Fn(&Ring) -> bool) -> Result<(), IoError> {
        if !is_due(&self.log.ring.borrow()) {
            return Ok(());
        }
        let _lock = self.log.trim_lock.lock().await;
        let (end, writes, regions) = {
            let mut ring = self.log.ring.borrow_mut();
            if !is_due(&ring) {
                return Ok(());
            }
            if !self.may_write_table() {
                return Err(IoError::ReadOnly);
            }
            if !ring.tail.is_empty() {
                ring.turn_page();
            }
            (ring.tail.number, mem::take(&mut ring.writes), ring.regions.keys().copied().collect())
        };
        let mut interval = POLL_MIN;
        while Arc::strong_count(&writes) > 1 {
            self.handle.sleep(interval).await;
            interval = (2 * interval).min(POLL_MAX);
        }
        // One failed disk must not stop the writes to the others.
        if self.persist_regions(&regions, |_| true).await.is_err() {
            self.renew_log().await?;
        }
        self.log.found.take();
        {
            let mut ring = self.log.ring.borrow_mut();
            (ring.header.start, ring.is_tail_dirty) = (end, true);
        }
        self.commit_log(true).await?;
        mark!("rot-checksum-log-trimmed");
        let mut ring = self.log.ring.borrow_mut();
        ring.regions.retain(|_, last| *last >= end);
        ring.trimmed = end;
        Ok(())
    }

    /// Waits for the group with all changes of the ring so far.
    async fn commit_log(&self, durably: bool) -> Result<(), IoError> {
        let group = Rc::clone(&self.log.ring.borrow().next_group);
        group.is_durable.update(|is_durable| is_durable || durably);
        loop {
            if let Some(result) = group.result.get() {
                return result;
            }
            let Some(_lock) = self.log.write_lock.try_lock() else {
                self.log.write_lock.released().await;
                continue;
            };
            // Calls that have arrived together join the group.
            self.handle.yield_now().await;
            let pages = {
                let ring = &mut *self.log.ring.borrow_mut();
                ring.next_group = Rc::default();
                ring.dirty.extend(mem::take(&mut ring.is_tail_dirty).then(|| ring.tail.clone()));
                mem::take(&mut ring.dirty)
            };
            let result = self.write_log(&pages, group.is_durable.get()).await;
            if result.is_err() {
                // A bad block must not fail all later groups.
                self.log.ring.borrow_mut().turn_page();
            }
            group.result.set(Some(result));
        }
    }

    async fn write_log(&self, pages: &[LogPage], durably: bool) -> Result<(), IoError> {
        if !self.may_write_table() {
            return Err(IoError::ReadOnly);
        }
        let (lead, salt, header) = (self.lead(), self.log_salt(), self.log.ring.borrow().header);
        let write = async |run: &[LogPage]| {
            let bytes = run.iter().map(|page| page.encode(salt, header)).collect::<Vec<_>>().concat();
            match durably {
                true => lead.write_durably(run[0].offset(), &bytes).await,
                false => lead.write(run[0].offset(), &bytes).await,
            }
        };
        let runs = pages.chunk_by(|one, next| one.offset() + UNIT_BYTES == next.offset());
        join_all(runs.map(&write)).await.into_iter().collect::<Result<(), _>>().map_err(io_error)
    }

    async fn read_log(&self) -> Option<StoredLog> {
        let (lead, mut bytes) = (self.lead(), Vec::new());
        for area in LOG_AREAS {
            bytes.extend(lead.read(area.start, area.end - area.start).await.ok()?);
        }
        decode_log(self.log_salt(), &bytes)
    }

    fn log_salt(&self) -> u64 {
        checksum(&self.id.to_bytes())
    }
}
