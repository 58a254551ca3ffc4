//! Slow path of checksums: requests that wait for a page or a lock, cover parts of units, or meet damage.
//!
//! Only this code declares a unit bad, after a read under its lock. The entry of a bad unit survives a
//! crash. So each change of it is stored before the lock is released, and after the data is durable.

mod logged;

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use basalt_bdev::provider::{Channel, OpenError};
use basalt_bdev::{AsyncChannel, IoError, Lba, Operation, Request};
use basalt_clock::planted;
use basalt_dma::{Buffer, Payload, crc32c};
use basalt_reactor::Handle;
use basalt_replica_wire::PageCheck;
use futures::future::join;

pub(crate) use self::logged::Logging;
use super::cache::{Pinned, UnitLock};
use super::{ChecksumResult, Checksums, disk_of, length, zeroes_crc};
use crate::layout::checksum_log::LoggedWrite;
use crate::layout::checksums::{DISK_UNITS, Entry, PAGE_UNITS};
use crate::layout::{PAGE_BYTES, UNIT_BYTES};
use crate::lazy_channels::LazyChannels;
use crate::metadata_client::{MetadataRequest, MetadataResponse, TableRequest};
use crate::ranges::aligned_parts;
use crate::volume_shared::VolumeShared;

/// First and longest interval at which a taken lock is tried. Its holder may be on another reactor.
const LOCK_POLL: (Duration, Duration) = (Duration::from_micros(10), Duration::from_micros(500));

/// Checker of one volume's channel. Its callers are in a grace period or hold a grant, and never drop its
/// futures.
pub(crate) struct Checker {
    pub(crate) volume: Arc<VolumeShared>,
    pub(crate) handle: Handle,
    disks: LazyChannels,
    counts_reads: bool,
}

/// Locked units of one disk.
struct LockedUnits {
    locks: Vec<UnitLock>,
    /// Changed units that are or were bad.
    to_store: Vec<u64>,
    has_new_suspects: bool,
    /// Keeps the records of the write in the log until its entries are final.
    logged: Option<MetadataResponse>,
}

impl LockedUnits {
    fn lock_of(&self, unit: u64) -> &UnitLock {
        &self.locks[length(unit / PAGE_UNITS - self.locks[0].units.start / PAGE_UNITS)]
    }

    fn get(&self, unit: u64) -> Entry {
        self.lock_of(unit).page.entry(unit)
    }

    fn set(&mut self, unit: u64, entry: Entry) {
        let before = self.get(unit);
        if before != entry && (before.is_bad() || entry.is_bad()) {
            self.to_store.push(unit);
        }
        self.has_new_suspects |= before != entry && entry.is_suspect();
        self.lock_of(unit).set(unit, entry);
    }

    fn set_writing(&mut self, is_writing: bool) {
        self.locks.iter_mut().for_each(|lock| lock.is_writing = is_writing);
    }
}

/// Locks units of a page.
pub(crate) async fn lock_units(handle: &Handle, page: Pinned, units: Range<u64>) -> UnitLock {
    let (mut lock, mut interval) = (UnitLock::new(page, units.start), LOCK_POLL.0);
    while !lock.extend(units.end, interval > LOCK_POLL.0) {
        lock.want_next();
        handle.sleep(interval).await;
        interval = (2 * interval).min(LOCK_POLL.1);
    }
    lock
}

impl Checker {
    pub(crate) fn new(volume: &Arc<VolumeShared>, handle: &Handle) -> Self {
        Self {
            volume: Arc::clone(volume),
            handle: handle.clone(),
            disks: LazyChannels::default(),
            counts_reads: false,
        }
    }

    /// Checker of a verifier. Its reads are counted, so that a scrub can tell them from load.
    pub(crate) fn of_verifier(volume: &Arc<VolumeShared>, handle: &Handle) -> Self {
        Self { counts_reads: true, ..Self::new(volume, handle) }
    }

    pub(crate) fn checksums(&self) -> &Checksums {
        &self.volume.pool.checksums
    }

    pub(super) fn open_disk(&self, disk: usize) -> Result<Box<dyn Channel>, OpenError> {
        let device = self.volume.pool.device(disk).ok_or(OpenError::DeviceGone)?;
        device.open_with_hint(&self.handle, &self.volume.uncached)
    }

    /// Bytes of a request to a disk, in the numbering of all units.
    pub(super) fn bytes_of(&self, disk: usize, request: &Request) -> Range<u64> {
        let start = self.volume.pool.position(disk, request.lba);
        start..start + self.volume.pool.block.bytes_of(request.blocks)
    }

    /// Runs a request to a disk.
    pub(super) async fn run(
        &self,
        disk: usize,
        request: &mut Request,
        logging: Logging<'_>,
    ) -> Result<(), IoError> {
        let bytes = self.bytes_of(disk, request);
        if request.operation == Operation::Read {
            return self.read(bytes, &mut request.payload).await;
        }
        let mut pinned = None;
        if matches!(logging, Logging::Off) && self.may_defer(&bytes, request) {
            let units = units_of(&bytes);
            match self.call(TableRequest::BeginDeferred { units: units.clone() }).await? {
                MetadataResponse::Pinned(page) => pinned = Some(page),
                _ => return self.write_deferred(units, request).await,
            }
        }
        let mut claim = self.claim(units_of(&bytes), true).await?;
        drop(pinned);
        for unit in units_of(&bytes) {
            if claim.get(unit).is_bad() {
                // An unreadable unit keeps its flag, and the write may still repair it.
                self.examine(&mut claim, unit..unit + 1, 0).await.ok();
            }
        }
        // A unit that reads well again loses its flag first, or a crash during the write would condemn it.
        self.store_changes(&mut claim).await?;
        let result = self.modify(&mut claim, bytes, request, logging).await;
        result.and(self.release(claim).await)
    }

    /// Reads and checks units, and puts poison in place of corrupt ones. Those in the bits of `holes` are
    /// left unchecked.
    pub(crate) async fn salvage(
        &self,
        units: Range<u64>,
        holes: u16,
    ) -> Result<(Buffer, Vec<PageCheck>), IoError> {
        let mut claim = self.claim(units.clone(), false).await?;
        let found = self.examine(&mut claim, units, holes).await;
        // The data is right even if the table cannot be written.
        self.release(claim).await.ok();
        found
    }

    /// Salvages the units of a chunk in the bits of `needed` one by one. The others are zeroes.
    pub(crate) async fn salvage_each(
        &self,
        units: Range<u64>,
        needed: u16,
    ) -> Result<(Buffer, Vec<PageCheck>), IoError> {
        let count = length(units.end - units.start);
        let mut data = self.handle.buffers().take_or_allocate(count * PAGE_BYTES);
        let mut checks = vec![PageCheck::Verified(zeroes_crc()); count];
        data.fill(0);
        for (nth, unit) in units.enumerate().filter(|(nth, _)| needed & 1 << *nth != 0) {
            let (content, found) = self.salvage(unit..unit + 1, 0).await?;
            data[nth * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(&content);
            checks[nth] = found[0];
        }
        Ok((data, checks))
    }

    /// Checks units. One that the disk cannot read is bad.
    pub(crate) async fn verify(&self, units: Range<u64>) -> Result<Vec<PageCheck>, IoError> {
        match self.salvage(units.clone(), 0).await {
            Err(IoError::Medium) => {}
            found => return found.map(|(_, checks)| checks),
        }
        let mut checks = Vec::new();
        for unit in units {
            let mut claim = self.claim(unit..unit + 1, false).await?;
            checks.push(match self.examine(&mut claim, unit..unit + 1, 0).await {
                Err(IoError::Medium) => {
                    let entry = claim.get(unit);
                    claim.set(unit, entry.with_bad(true));
                    PageCheck::Bad(entry.crc().filter(|_| entry.is_trusted()))
                }
                found => found?.1[0],
            });
            // The result is right even if the table cannot be written.
            self.release(claim).await.ok();
        }
        Ok(checks)
    }

    /// Trusts the unverified units whose content has the given CRC, and returns their number.
    pub(crate) async fn adopt(&self, first: u64, crcs: &[Option<u32>]) -> Result<u64, IoError> {
        let units = first..first + crcs.len() as u64;
        let (mut claim, mut adopted) = (self.claim(units.clone(), false).await?, 0);
        let (_, checks) = self.examine(&mut claim, units.clone(), 0).await?;
        for ((unit, check), crc) in units.zip(checks).zip(crcs) {
            if let Some(crc) = crc.filter(|crc| check == PageCheck::Unverified(*crc)) {
                claim.set(unit, Entry::trusted(crc));
                adopted += 1;
            }
        }
        self.volume.adopted.fetch_add(adopted, Relaxed);
        self.checksums().changes.fetch_add(adopted, SeqCst);
        self.release(claim).await.map(|()| adopted)
    }

    /// Sets the entries of copied units, which are given by ascending index from `first`.
    pub(crate) async fn set_entries(&self, first: u64, entries: &[(u64, Entry)]) -> Result<(), IoError> {
        let Some((last, _)) = entries.last() else { return Ok(()) };
        let mut claim = self.claim(first..first + last + 1, true).await?;
        if self.volume.logs_writes() {
            // The records of the copy would bless it.
            let record = |(nth, new): &(u64, Entry)| LoggedWrite {
                unit: first + nth,
                old: None,
                new: *new,
                sectors: None,
            };
            claim.logged = self.log(entries.iter().map(record).collect(), true).await?;
        }
        for (nth, entry) in entries {
            claim.set(first + nth, *entry);
        }
        self.release(claim).await
    }

    /// Overwrites a bad unit if `content` gives what its checksum says, and returns whether it did.
    pub(crate) async fn restore(&self, unit: u64, content: impl FnOnce(&mut [u8])) -> Result<bool, IoError> {
        let entry = self.pin(unit / PAGE_UNITS, false).await?.entry(unit);
        if !entry.is_bad() {
            return Ok(false);
        }
        let mut data = self.handle.buffers().take_or_allocate(PAGE_BYTES);
        content(&mut data);
        if entry != Entry::trusted(crc32c(&data)).with_bad(true) {
            return Ok(false);
        }
        self.overwrite(unit, data).await.map(|()| true)
    }

    /// Writes a unit in place and durably, whoever shares it.
    pub(crate) async fn overwrite(&self, unit: u64, data: Buffer) -> Result<(), IoError> {
        let blocks = self.volume.pool.block.blocks_in(UNIT_BYTES);
        let logging = Logging::in_place(self.checksums().is_logging.load(SeqCst));
        self.run(disk_of(unit), &mut Request::write_durably(0, self.lba_of(unit), blocks, data), logging)
            .await
    }

    /// True for a write of whole units, without poison, whose one page is not in memory.
    fn may_defer(&self, bytes: &Range<u64>, request: &Request) -> bool {
        let page = bytes.start / UNIT_BYTES / PAGE_UNITS;
        matches!(request.operation, Operation::Write { .. })
            && (bytes.start | bytes.end).is_multiple_of(UNIT_BYTES)
            && bytes.end / UNIT_BYTES <= (page + 1) * PAGE_UNITS
            && self.checksums().cache.find(page).is_none()
            && !self.checksums().has_poison(&request.payload)
    }

    /// Runs a write that the owner has registered, and gives it the new entries.
    async fn write_deferred(&self, units: Range<u64>, request: &mut Request) -> Result<(), IoError> {
        let (first, count) = (units.start, length(units.end - units.start));
        let mut entries: Vec<_> =
            (0..count).map(|nth| Entry::trusted(request.payload.page_checksum(nth))).collect();
        let result = self.pass_on(first, request).await;
        if result.is_err() {
            entries.iter_mut().for_each(|entry| *entry = entry.doubted());
        }
        let ended = self.call(TableRequest::EndDeferred { first, entries }).await;
        if result.is_err() {
            self.checksums().note_suspects(first / PAGE_UNITS);
        }
        result.and(ended.map(drop))
    }

    /// Runs a request as it is on the disk of a unit.
    async fn pass_on(&self, unit: u64, request: &mut Request) -> Result<(), IoError> {
        let disk = self.disk(unit)?;
        let completion = disk.run(Request { payload: mem::take(&mut request.payload), ..*request }).await;
        request.payload = completion.payload;
        completion.result
    }

    /// Copies the entries of units, without their locks.
    pub(crate) async fn entries(&self, units: Range<u64>) -> Result<Vec<Entry>, IoError> {
        let mut entries = Vec::new();
        for part in aligned_parts(units, PAGE_UNITS) {
            let page = self.pin(part.start / PAGE_UNITS, false).await?;
            entries.extend(part.map(|unit| page.entry(unit)));
        }
        Ok(entries)
    }

    async fn read(&self, bytes: Range<u64>, payload: &mut Payload) -> Result<(), IoError> {
        let units = units_of(&bytes);
        let (data, entries) = join(self.read_units(units.clone()), self.entries(units.clone())).await;
        let (mut data, entries) = (data?, entries?);
        let fits = |(entry, content): (Entry, &[u8])| {
            ChecksumResult::of(entry, crc32c(content)) != ChecksumResult::Corrupt
        };
        let is_sound = self.checksums().poisoned(&data) == 0
            && entries.into_iter().zip(data.chunks(PAGE_BYTES)).all(fits);
        if !is_sound {
            data = self.salvage(units, 0).await?.0;
        }
        let mut wanted = &data[length(bytes.start % UNIT_BYTES)..][..payload.len()];
        if self.checksums().poisoned(wanted) > 0 {
            return Err(IoError::Medium);
        }
        for buffer in payload.buffers_mut() {
            let (part, rest) = wanted.split_at(buffer.len());
            buffer.copy_from_slice(part);
            wanted = rest;
        }
        Ok(())
    }

    /// Runs a request that changes locked units, and sets their entries.
    async fn modify(
        &self,
        claim: &mut LockedUnits,
        bytes: Range<u64>,
        request: &mut Request,
        logging: Logging<'_>,
    ) -> Result<(), IoError> {
        let units = units_of(&bytes);
        let (disk, zeroes) = (self.disk(units.start)?, Entry::trusted(zeroes_crc()));
        let compares = matches!(request.operation, Operation::CompareAndWrite { .. });
        let (mut entries, mut examined) = (Vec::new(), Vec::new());
        let logs_sectors =
            matches!(logging, Logging::On(_)) && self.volume.pool.tears_units(disk_of(units.start));
        for (unit, part) in units.clone().zip(aligned_parts(bytes.clone(), UNIT_BYTES)) {
            let within = length(part.start % UNIT_BYTES)..length(part.end - unit * UNIT_BYTES);
            let is_whole = within.len() == PAGE_BYTES;
            let (mut content, check) = match is_whole && !compares {
                true if request.payload.is_empty() => {
                    entries.push(zeroes);
                    continue;
                }
                true => (self.handle.buffers().take_or_allocate(PAGE_BYTES), None),
                false => self
                    .examine(claim, unit..unit + 1, 0)
                    .await
                    .map(|(data, checks)| (data, Some(checks[0])))?,
            };
            if compares && self.checksums().poisoned(&content[within.clone()]) > 0 {
                return Err(IoError::Medium);
            }
            if let Some(PageCheck::Bad(Some(_))) = check {
                // The rest of the unit is corrupt, and must not get a valid checksum as it is.
                let blocks = self.volume.pool.block.blocks_in(UNIT_BYTES);
                disk.write(self.lba_of(unit), blocks, Buffer::copy_of(&content), false).await?;
            }
            if logs_sectors && check.is_some() {
                examined.push((unit, Buffer::copy_of(&content)));
            }
            match request.payload.len() {
                0 => content[within].fill(0),
                // The new data of a compare-and-write is the second half.
                all => request.payload.copy_to(all - length(bytes.end - part.start), &mut content[within]),
            }
            let stays_unverified = !is_whole && matches!(check, Some(PageCheck::Unverified(_)));
            entries.push(if stays_unverified { Entry::UNKNOWN } else { self.checksums().entry_of(&content) });
        }
        let mut records = match logging {
            Logging::On(granted) => self.records_of(claim, (&bytes, &request.payload), &entries, granted),
            Logging::Off => Vec::new(),
        };
        if logs_sectors {
            self.add_sectors(&mut records, (&bytes, &request.payload), &examined).await;
        }
        if records.iter().any(|record| record.old.is_some()) && !planted!("lvol-overwritten-before-log") {
            claim.logged = self.log(mem::take(&mut records), true).await?;
        }
        claim.set_writing(true);
        // The records of a first write need only be as durable as its data, before the map names it.
        let logged = self.log(records, request.operation.forces());
        let (logged, result) = join(logged, self.pass_on(units.start, request)).await;
        let result = result.and(logged.map(|token| claim.logged = claim.logged.take().or(token)));
        claim.set_writing(result != Err(IoError::Miscompare));
        result?;
        if units.clone().zip(&entries).any(|(unit, entry)| entry.is_bad() || claim.get(unit).is_bad()) {
            disk.flush().await?;
        }
        units.zip(entries).for_each(|(unit, entry)| claim.set(unit, entry));
        claim.set_writing(false);
        Ok(())
    }

    /// Same as [`Self::salvage`], for locked units.
    async fn examine(
        &self,
        claim: &mut LockedUnits,
        units: Range<u64>,
        holes: u16,
    ) -> Result<(Buffer, Vec<PageCheck>), IoError> {
        let (mut data, mut checks) = (self.read_units(units.clone()).await?, Vec::new());
        for ((nth, unit), content) in (0..).zip(units).zip(data.chunks_mut(PAGE_BYTES)) {
            let is_hole = holes.checked_shr(nth).is_some_and(|bits| bits & 1 != 0);
            let was_bad = claim.get(unit).is_bad();
            let check = match self.volume.checksums.checks() && !is_hole {
                true => self.judge(claim, unit, content),
                false => PageCheck::Unverified(crc32c(content)),
            };
            if was_bad
                && matches!(check, PageCheck::Verified(_))
                && self.refresh(unit, content).await.is_err()
            {
                // The data is right, but the disk may still lack it.
                claim.set(unit, claim.get(unit).with_bad(true));
            }
            checks.push(check);
        }
        Ok((data, checks))
    }

    /// Writes a locked unit again that was bad and has read well. The good copy may have come from a cache.
    async fn refresh(&self, unit: u64, content: &[u8]) -> Result<(), IoError> {
        let (disk, blocks) = (self.disk(unit)?, self.volume.pool.block.blocks_in(UNIT_BYTES));
        disk.write(self.lba_of(unit), blocks, Buffer::copy_of(content), true).await.map(drop)
    }

    fn judge(&self, claim: &mut LockedUnits, unit: u64, content: &mut [u8]) -> PageCheck {
        let (checksums, entry, crc) = (self.checksums(), claim.get(unit), crc32c(content));
        let (entry, check) = match ChecksumResult::of(entry, crc) {
            ChecksumResult::Corrupt => {
                if !entry.is_bad() {
                    // Poison is no fault of this disk: a cache writes it for a line that it has lost.
                    let is_rot = checksums.poisoned(content) == 0;
                    checksums.mismatches[disk_of(unit)].fetch_add(is_rot.into(), Relaxed);
                    self.volume.found.fetch_add(1, Relaxed);
                }
                checksums.poison(content);
                (entry.with_bad(true), PageCheck::Bad(entry.crc()))
            }
            _ if checksums.poisoned(content) > 0 => (entry.with_bad(true), PageCheck::Bad(None)),
            ChecksumResult::Verified => {
                if entry.is_suspect() {
                    checksums.changes.fetch_add(1, SeqCst);
                }
                (Entry::trusted(crc), PageCheck::Verified(crc))
            }
            ChecksumResult::Unverified => (entry.with_bad(false), PageCheck::Unverified(crc)),
        };
        claim.set(unit, entry);
        check
    }

    /// Locks units. Without `write` the owner is always asked, because it must know which pages may change.
    async fn claim(&self, units: Range<u64>, write: bool) -> Result<LockedUnits, IoError> {
        let mut locks = Vec::new();
        for part in aligned_parts(units, PAGE_UNITS) {
            let page = part.start / PAGE_UNITS;
            let page = if write { self.pin(page, true).await? } else { self.load(page, false).await? };
            locks.push(lock_units(&self.handle, page, part).await);
        }
        Ok(LockedUnits { locks, to_store: Vec::new(), has_new_suspects: false, logged: None })
    }

    /// Stores the changes of bad units. After a failure they stay flagged, so that the next write tries
    /// again.
    async fn store_changes(&self, claim: &mut LockedUnits) -> Result<(), IoError> {
        let mut result = Ok(());
        for units in
            mem::take(&mut claim.to_store).chunk_by(|one, next| one / PAGE_UNITS == next / PAGE_UNITS)
        {
            let page = units[0] / PAGE_UNITS;
            if let Err(error) = self.call(TableRequest::Store { page }).await {
                units
                    .iter()
                    .for_each(|unit| claim.lock_of(*unit).set(*unit, claim.get(*unit).with_bad(true)));
                result = Err(error);
            }
            self.checksums().note_suspects(page);
        }
        result
    }

    async fn release(&self, mut claim: LockedUnits) -> Result<(), IoError> {
        let stored = self.store_changes(&mut claim).await;
        for lock in claim.locks.into_iter().filter(|lock| claim.has_new_suspects || lock.is_writing) {
            let page = lock.units.start / PAGE_UNITS;
            drop(lock);
            self.checksums().note_suspects(page);
        }
        stored
    }

    async fn pin(&self, page: u64, write: bool) -> Result<Pinned, IoError> {
        match self.checksums().cache.pin(page, write) {
            Some(pinned) => Ok(pinned),
            None => self.load(page, write).await,
        }
    }

    async fn load(&self, page: u64, write: bool) -> Result<Pinned, IoError> {
        match self.call(TableRequest::Pin { page, write }).await? {
            MetadataResponse::Pinned(pinned) => Ok(pinned),
            _ => Err(IoError::Aborted),
        }
    }

    pub(crate) async fn call(&self, request: TableRequest) -> Result<MetadataResponse, IoError> {
        self.volume.metadata.call(self.volume.id, 0, MetadataRequest::Table(request)).await
    }

    async fn read_units(&self, units: Range<u64>) -> Result<Buffer, IoError> {
        let (disk, block) = (self.disk(units.start)?, self.volume.pool.block);
        let buffer = |units: u64| self.handle.buffers().take_or_allocate(length(units) * PAGE_BYTES);
        let note = |reads: &AtomicU64| {
            if self.counts_reads {
                reads.fetch_add(1, SeqCst);
            }
        };
        let read = async |first: u64, count: u64| {
            note(&self.checksums().verifier_reads_begun);
            let data =
                disk.read(self.lba_of(first), block.blocks_in(count * UNIT_BYTES), buffer(count)).await;
            note(&self.checksums().verifier_reads_ended);
            data
        };
        let (count, most) =
            (units.end - units.start, block.bytes_of(self.volume.info.max_transfer()) / UNIT_BYTES);
        if count <= most {
            return read(units.start, count).await;
        }
        let mut all = buffer(count);
        for (part, target) in aligned_parts(0..count, most).zip(all.chunks_mut(length(most) * PAGE_BYTES)) {
            target.copy_from_slice(&read(units.start + part.start, part.end - part.start).await?);
        }
        Ok(all)
    }

    fn lba_of(&self, unit: u64) -> Lba {
        Lba(self.volume.pool.data_start(disk_of(unit)) + unit % DISK_UNITS * self.volume.unit_blocks())
    }

    fn disk(&self, unit: u64) -> Result<AsyncChannel, IoError> {
        self.disks.get(&self.handle, disk_of(unit), || self.open_disk(disk_of(unit)))
    }
}

fn units_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / UNIT_BYTES..bytes.end.div_ceil(UNIT_BYTES)
}
