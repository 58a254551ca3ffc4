//! The log: appends records to the head zone, and opens, closes and resets zones.
//!
//! Only the head is ever active. Flushes separate a zone's records, its summary and the next label, so only
//! the end of the log can be torn. Every error that leaves this module stops the writer.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use basalt_bdev::{IoError, Operation};

use crate::disk::{Zone, ZoneState, ZonedDisk};
use crate::format::{BLOCK_BYTES, NO_KEY, RECORD_BLOCKS_MAX, Trailer, VERSION_WITH_LOSSES, checksum};
use crate::medium::{ATTEMPTS, count_offline, retry};
use crate::recovery::Repairs;
use crate::scan::Records;
use crate::store::Store;

/// Use of a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Free,
    /// Zone that recovery left out. It is reset before anything is written.
    Abandoned,
    /// The head, or a zone that ended early.
    Unsummarised,
    Summarised,
    /// Zone that the collector could not read. It is passed over while other zones give space.
    Unreadable,
    /// Unreadable zone whose space is needed. Its next collection gives up the blocks that fail again.
    Needed,
    /// Zone that takes no writes. It may still hold live blocks.
    Retired,
}

/// Purpose of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Change by a host. It must leave a free zone to the collector.
    Host,
    /// Blocks that the collector moves. Recovery may roll them back.
    Move,
    /// End of a collection: the moved blocks are required from now on.
    Release,
}

pub(crate) struct Record {
    pub(crate) purpose: Purpose,
    /// Distinct keys of the data blocks.
    pub(crate) keys: Vec<usize>,
    /// Data blocks, and room for the commit block.
    pub(crate) bytes: Vec<u8>,
    /// Logical blocks that the record's bitmap unmaps.
    pub(crate) discarded: Range<usize>,
    /// Logical blocks that the record's loss bitmaps give up.
    pub(crate) lost: Vec<usize>,
}

impl Record {
    pub(crate) fn new(purpose: Purpose, keys: Vec<usize>) -> Self {
        Self {
            purpose,
            bytes: vec![0; (keys.len() + 1) * BLOCK_BYTES],
            keys,
            discarded: 0..0,
            lost: Vec::new(),
        }
    }

    /// Begins another record in the same memory. The caller overwrites all its data blocks.
    pub(crate) fn reuse(&mut self, keys: impl IntoIterator<Item = usize>, discarded: Range<usize>) {
        self.keys.clear();
        self.keys.extend(keys);
        self.bytes.resize((self.keys.len() + 1) * BLOCK_BYTES, 0);
        self.discarded = discarded;
    }
}

/// Newest zone of the log.
struct Head {
    zone: usize,
    /// Trailer of the last commit block, or of the label.
    last: Trailer,
    /// Key of each slot, up to and including the last commit block.
    keys: Vec<usize>,
    /// Write pointer in bytes, while the zone is active.
    pointer: Option<usize>,
    /// Slot of the last commit block that was flushed.
    flushed: usize,
    is_required: bool,
}

pub(crate) struct Log {
    pub(crate) store: Rc<Store>,
    pub(crate) roles: Vec<Role>,
    disk: Rc<dyn ZonedDisk>,
    /// Free list. First in, first out spreads the wear.
    free: VecDeque<usize>,
    template: Trailer,
    head: Option<Head>,
    repairs: Repairs,
    needs_flush: bool,
}

impl Log {
    pub(crate) fn new(
        store: Rc<Store>,
        disk: Rc<dyn ZonedDisk>,
        roles: Vec<Role>,
        template: Trailer,
        head: Option<Records>,
        repairs: Repairs,
    ) -> Self {
        let head = head.map(|Records { zone, last, keys, .. }| Head {
            zone,
            last,
            pointer: pointer_of(&store, &store.medium.zones[zone]),
            flushed: keys.len() - 1,
            keys,
            is_required: true,
        });
        let free: VecDeque<_> = (0..roles.len()).filter(|&zone| roles[zone] == Role::Free).collect();
        store.shared.free_zones.store(free.len() as u64, Relaxed);
        Self { store, roles, disk, free, template, head, repairs, needs_flush: false }
    }

    /// Cleans up after a crash. It must precede the first record.
    pub(crate) async fn prepare(&mut self) -> Result<(), IoError> {
        for zone in 0..self.roles.len() {
            let is_active = matches!(self.store.medium.zones[zone].state, ZoneState::Active { .. });
            if self.roles[zone] == Role::Abandoned {
                self.reset(zone).await?;
            } else if is_active && !self.is_head(zone) {
                self.finish(zone).await?;
            }
        }
        self.repair().await?;
        self.flush().await
    }

    /// Records the losses that recovery has found, and replaces the bitmaps that it could not read.
    ///
    /// Losses go to a new zone, and the head gets no summary. So they count all at once, when that zone
    /// becomes required. Until then, each recovery judges the head afresh.
    async fn repair(&mut self) -> Result<(), IoError> {
        let Repairs { bitmaps, has_new_losses } = std::mem::take(&mut self.repairs);
        if has_new_losses {
            let zone = self.head().zone;
            if self.head().pointer.take().is_some() {
                self.finish(zone).await?;
            }
            let is_dead = |&zone: &usize| {
                let is_written = matches!(self.roles[zone], Role::Summarised | Role::Unsummarised);
                is_written && !self.is_head(zone) && self.store.map.borrow().live(zone) == 0
            };
            if let Some(zone) = (0..self.roles.len()).find(is_dead).filter(|_| self.free.is_empty()) {
                self.reset_or_retire(zone).await?;
            }
            self.open_head(0).await?;
        }
        let mut keys = bitmaps.into_iter().peekable();
        while keys.peek().is_some() {
            let mut record =
                Record::new(Purpose::Move, keys.by_ref().take(self.record_blocks_max()).collect());
            for (&key, target) in record.keys.iter().zip(record.bytes.chunks_mut(BLOCK_BYTES)) {
                self.store.map.borrow().emit_bitmap(key, |_| false, target);
            }
            self.append(&mut record).await?;
        }
        Ok(())
    }

    /// Random id of the log.
    pub(crate) fn id(&self) -> [u8; 16] {
        self.template.id
    }

    pub(crate) fn free_zones(&self) -> usize {
        self.free.len()
    }

    pub(crate) fn is_head(&self, zone: usize) -> bool {
        self.head.as_ref().is_some_and(|head| head.zone == zone)
    }

    /// Most data blocks of the next record. At least 1.
    pub(crate) fn record_blocks_max(&self) -> usize {
        let slots = if self.room() > 1 { self.room() } else { self.store.medium.layout.summary() - 1 };
        RECORD_BLOCKS_MAX.min(slots - 1)
    }

    /// Writes a record and enters it in the map.
    ///
    /// A failed write may have reached the disk whole. So the next record is always the same one again, which
    /// replaces all its keys.
    pub(crate) async fn append(&mut self, record: &mut Record) -> Result<(), IoError> {
        let reserved = usize::from(record.purpose == Purpose::Host);
        let mut result = Ok(());
        for _ in 0..ATTEMPTS {
            if self.room() <= record.keys.len() {
                self.close_head().await?;
                self.open_head(reserved).await?;
            }
            if self.free.len() < reserved {
                return Err(IoError::CapacityExceeded);
            }
            result = self.write_record(record).await;
            if result.is_ok() {
                break;
            }
            self.find_pointer().await?;
        }
        result
    }

    pub(crate) async fn flush(&mut self) -> Result<(), IoError> {
        if std::mem::take(&mut self.needs_flush)
            && let Err(error) = self.store.medium.flush().await
        {
            self.note_lost(self.head.as_ref().map_or(0, |head| head.flushed));
            return Err(error);
        }
        if let Some(head) = &mut self.head {
            head.flushed = head.keys.len() - 1;
        }
        Ok(())
    }

    /// Frees a zone without live blocks, once the records that replace them are durable and required.
    pub(crate) async fn release(&mut self, zone: usize) -> Result<(), IoError> {
        assert!(self.store.map.borrow().live(zone) == 0 && !self.is_head(zone), "zone {zone} is in use");
        if !self.head().is_required {
            self.append(&mut Record::new(Purpose::Release, Vec::new())).await?;
        }
        self.flush().await?;
        if let Err(error) = self.verify_head().await {
            if !self.store.lost.borrow().is_empty() {
                return Err(error);
            }
            // The commit block is unreadable. The next one has a copy of it, and is proof as well.
            self.append(&mut Record::new(Purpose::Release, Vec::new())).await?;
            self.flush().await?;
            self.verify_head().await?;
        }
        self.store.wait_for_readers(zone).await;
        self.reset_or_retire(zone).await
    }

    fn head(&mut self) -> &mut Head {
        self.head.as_mut().expect("a zone was opened")
    }

    /// Slots that the head has left for records.
    pub(crate) fn room(&self) -> usize {
        let pointer = self.head.as_ref().and_then(|head| head.pointer);
        pointer
            .map_or(0, |bytes| self.store.medium.layout.summary().saturating_sub(bytes.div_ceil(BLOCK_BYTES)))
    }

    fn trailer(&mut self) -> Trailer {
        let (template, digest) = (self.template, self.store.map.borrow().digest());
        let head = self.head();
        Trailer {
            sequence: head.last.sequence,
            version: head.last.version,
            previous: (head.keys.len() as u64 - 1).into(),
            flushed: (head.flushed as u64).into(),
            required: u32::from(head.is_required).into(),
            digest: digest.into(),
            ..template
        }
    }

    async fn write_record(&mut self, record: &mut Record) -> Result<(), IoError> {
        let Record { purpose, keys, bytes, discarded, lost } = record;
        let layout = self.store.medium.layout;
        let slot = layout.summary() - self.room();
        let first = layout.address(self.head().zone, slot);
        let written = keys.iter().copied().zip((first..).map(Some));
        let mark = Some(self.store.map.borrow().lost());
        let changes = (written.chain(discarded.clone().map(|block| (block, None))))
            .chain(lost.iter().map(|&block| (block, mark)));
        let is_required = self.head().is_required || *purpose != Purpose::Move;

        let (data, commit) = bytes.split_at_mut(keys.len() * BLOCK_BYTES);
        let mut trailer = self.trailer();
        for (key, address) in changes.clone() {
            trailer.digest ^= self.store.map.borrow().digest_change(key, address);
        }
        trailer.required.set(is_required.into());
        trailer.data_checksum.set(checksum(data));
        let Head { last, keys: earlier, .. } = self.head();
        let end = earlier.len() - 1;
        let previous = (&*last, &earlier[end - last.key_count.get() as usize..end]);
        trailer.emit(first + keys.len(), keys, Some(previous), commit);
        self.write_head(slot, bytes).await?;

        changes.for_each(|(key, address)| self.store.map.borrow_mut().set(key, address));
        self.store.shared.lost_blocks.store(self.store.map.borrow().lost_blocks(), Relaxed);
        if !lost.is_empty() {
            self.template.version.set(VERSION_WITH_LOSSES);
        }
        let head = self.head();
        (head.last, head.is_required) = (trailer, is_required);
        head.keys.resize(slot, NO_KEY);
        head.keys.extend(keys.iter().chain([&NO_KEY]));
        Ok(())
    }

    /// Pads the head up to a slot, and writes there.
    async fn write_head(&mut self, slot: usize, bytes: &[u8]) -> Result<(), IoError> {
        let (zone, offset) = (self.head().zone, slot * BLOCK_BYTES);
        let pointer = self.head().pointer.expect("the head is active");
        self.write(zone, pointer, &vec![0; offset - pointer]).await?;
        self.write(zone, offset, bytes).await?;
        self.head().pointer = Some(offset + bytes.len());
        Ok(())
    }

    async fn write(&mut self, zone: usize, offset: usize, bytes: &[u8]) -> Result<(), IoError> {
        let shared = &self.store.shared;
        self.needs_flush = true;
        shared.disk_bytes.fetch_add(bytes.len() as u64, Relaxed);
        self.store.medium.write(zone, offset, bytes).await.inspect_err(|error| {
            tracing::warn!(disk = shared.info.name(), zone, %error, "a write to a zone failed");
        })
    }

    /// Asks the disk for the head's write pointer, which is unknown after a failed write.
    async fn find_pointer(&mut self) -> Result<(), IoError> {
        let index = self.head().zone;
        let zone = self.report(index).await?;
        let slots = self.store.medium.readable_bytes(&zone) / BLOCK_BYTES;
        if slots < self.head().keys.len() {
            self.note_lost(slots);
            return Err(IoError::Medium);
        }
        if pointer_of(&self.store, &zone).is_none() {
            self.verify_head().await?;
        }
        // A disk may finish a zone by itself, which is no fault.
        if zone.state != ZoneState::Full {
            self.store.shared.info.note(Operation::Write { fua: false }, Err(IoError::Medium));
        }
        self.head().pointer = pointer_of(&self.store, &zone);
        Ok(())
    }

    /// Reads the last commit block back. A disk that was reset may have dropped its cache, and still flush
    /// without an error.
    async fn verify_head(&mut self) -> Result<(), IoError> {
        let (zone, sequence, slot) =
            (self.head().zone, self.head().last.sequence, self.head().keys.len() - 1);
        // The disk took the summary at the expected pointer, after a flush.
        if self.roles[zone] == Role::Summarised {
            return Ok(());
        }
        let bytes = self.store.medium.read(zone, slot..slot + 1).await?;
        if Trailer::parse(&bytes).is_none_or(|commit| commit.sequence != sequence) {
            self.note_lost(0);
            return Err(IoError::Medium);
        }
        Ok(())
    }

    /// Makes reads of the head fail from this slot on.
    fn note_lost(&self, slot: usize) {
        let layout = self.store.medium.layout;
        if let Some(Head { zone, .. }) = self.head {
            self.store.lost.replace(layout.address(zone, slot)..layout.address(zone + 1, 0));
        }
    }

    async fn close_head(&mut self) -> Result<(), IoError> {
        let Some(Head { zone, pointer: Some(pointer), .. }) = self.head else { return Ok(()) };
        let layout = self.store.medium.layout;
        // Recovery trusts a summary without reading the data.
        self.flush().await?;
        if pointer <= layout.summary() * BLOCK_BYTES {
            let mut summary = vec![0; (layout.slots - layout.summary()) * BLOCK_BYTES];
            let address = layout.address(zone, layout.summary());
            self.trailer().emit(address, &self.head().keys, None, &mut summary);
            match self.write_head(layout.summary(), &summary).await {
                Ok(()) => self.roles[zone] = Role::Summarised,
                Err(_) => self.find_pointer().await?,
            }
        }
        let capacity = self.store.medium.bytes_of(self.store.medium.zones[zone].capacity);
        if self.head().pointer.take().is_some_and(|pointer| pointer < capacity) {
            self.finish(zone).await?;
        }
        Ok(())
    }

    /// Labels a free zone, if more than `reserved` are left.
    async fn open_head(&mut self, reserved: usize) -> Result<(), IoError> {
        let mut result = Ok(());
        for _ in 0..ATTEMPTS {
            // The end of the old head and the reset of the new one must be durable before the label.
            self.flush().await?;
            let zone = if self.free.len() > reserved { self.free.pop_front() } else { None };
            let zone = zone.ok_or(IoError::CapacityExceeded)?;
            self.store.shared.free_zones.store(self.free.len() as u64, Relaxed);
            self.template.sequence += 1;
            let mut last = Trailer { digest: self.store.map.borrow().digest().into(), ..self.template };
            let mut label = vec![0; BLOCK_BYTES];
            last.emit(self.store.medium.layout.address(zone, 0), &[], None, &mut label);
            result = self.write(zone, 0, &label).await;
            if result.is_ok() {
                let (keys, pointer) = (vec![NO_KEY], Some(BLOCK_BYTES));
                self.head = Some(Head { zone, last, keys, pointer, flushed: 0, is_required: false });
                self.roles[zone] = Role::Unsummarised;
                return self.flush().await;
            }
            self.reset_or_retire(zone).await?;
        }
        result
    }

    async fn reset_or_retire(&mut self, zone: usize) -> Result<(), IoError> {
        let Err(error) = self.reset(zone).await else { return Ok(()) };
        let reported = self.report(zone).await?;
        if self.store.medium.is_usable(&reported) {
            return Err(error);
        }
        tracing::warn!(
            disk = self.store.shared.info.name(),
            zone,
            "a zone is worn out; the spare space shrinks"
        );
        self.roles[zone] = Role::Retired;
        Ok(())
    }

    async fn reset(&mut self, zone: usize) -> Result<(), IoError> {
        self.needs_flush = true;
        self.store.medium.forget(zone);
        retry(|| self.disk.reset(self.store.medium.zones[zone].start)).await?;
        self.roles[zone] = Role::Free;
        self.free.push_back(zone);
        self.store.shared.zone_resets.fetch_add(1, Relaxed);
        self.store.shared.free_zones.store(self.free.len() as u64, Relaxed);
        Ok(())
    }

    async fn finish(&mut self, zone: usize) -> Result<(), IoError> {
        self.needs_flush = true;
        retry(|| self.disk.finish(self.store.medium.zones[zone].start)).await
    }

    async fn report(&mut self, zone: usize) -> Result<Zone, IoError> {
        let zones = retry(|| self.disk.report()).await?;
        self.template.offline_zones.set(count_offline(&zones));
        zones.get(zone).copied().ok_or(IoError::Shortened)
    }
}

fn pointer_of(store: &Store, zone: &Zone) -> Option<usize> {
    matches!(zone.state, ZoneState::Active { .. }).then(|| store.medium.readable_bytes(zone))
}
