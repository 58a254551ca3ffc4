//! Succession: a blank disk becomes the lead of a pool that is open (docs/internals/disk-format.md, "The lead
//! is replaced").
//!
//! All metadata of an open pool is in memory. The pool is exported, and that metadata is written to the new
//! disk as one checkpoint. The next import then finds an ordinary pool. A lead that works is emptied before.
//! Data that is left on the old lead moves to a member's index in the maps, and that member is missing.
//!
//! # Why it is safe
//!
//! Only the new disk is written, and its superblock comes last. So the old lead and the members stay a whole
//! pool until an import with the new lead has outranked it ([`super::import_count`]).

use std::rc::Rc;

use futures::{StreamExt, stream};

use super::checkpoint::{Checkpoint, FrozenPage, FrozenVolume, page_offset};
use super::create::{NewPoolDisk, PreparedDisk, prepare_disk, same_blocks};
use super::grow::GrowthLock;
use super::import_count::next_generation;
use super::page_encoder::{PageBytes, PageEncoder};
use super::replicas::has_lost_writes;
use super::state::Until;
use super::{Inner, Pool, Volume};
use crate::disk::{DiskContent, examine, remove_labels};
use crate::error::{DiskRefusal, GrowError, ReadOnlyReason};
use crate::extent_map::Transfer;
use crate::layout::{DISKS_MAX, DiskRecord, RecordPointer, StoredRecord, Superblock};
use crate::page_allocator::{PageAllocator, PageGuard};

/// Page writes in flight.
const WRITE_DEPTH: usize = 16;
/// One in this many pages of the new lead must stay free for the next checkpoints.
const SPARE_SHARE: usize = 8;

impl Pool {
    /// Checks that a disk can become the lead and takes writes. The pool stays in service.
    ///
    /// # Errors
    /// The reason why [`Self::hand_over`] would fail.
    pub async fn check_successor(&self, new: NewPoolDisk) -> Result<(), GrowError> {
        self.inner.prepare_successor(&new).await.map(drop)
    }

    /// Exports the pool, and makes a blank disk its lead. Import the pool from that disk and the members
    /// then. The volumes with data on the old lead are isolated while that disk is not given too. An old lead
    /// without data loses its labels if it works.
    ///
    /// # Errors
    /// The reason why not. The pool is out of service, and the call can be repeated with this disk or
    /// another.
    pub async fn hand_over(&self, new: NewPoolDisk) -> Result<(), GrowError> {
        let inner = &self.inner;
        // A failure is expected with a dead lead, and shows in the pool's health.
        drop(self.export().await);
        let _lock = GrowthLock::begin(inner)?;
        let earlier = inner.state.borrow().members.successors.clone();
        let content = examine(&inner.handle, &new.disk).await?;
        if matches!(content, DiskContent::Pool(found) if earlier.contains(&found.disk)) {
            remove_labels(&inner.handle, &new.disk).await?;
        }
        let (disk, records) = inner.prepare_successor(&new).await?;
        let is_clean = matches!(inner.check_writable(), Err(ReadOnlyReason::Exported));
        let has_data = inner.write_successor(&disk, records, is_clean).await?;
        inner.state.borrow_mut().read_only = Some(ReadOnlyReason::Exported);
        let old = inner.lead();
        // After a failure the disk keeps its labels, and is refused as a former lead.
        if is_clean && !has_data && old.leave_pool().await.is_ok() {
            drop(old.remove_labels().await);
        }
        Ok(())
    }
}

impl Inner {
    /// Checks the pool and the new disk, zeroes its journals, and flushes the members. Returns the disk, and
    /// the records of the present disks with the import counts that these have.
    async fn prepare_successor(
        &self,
        new: &NewPoolDisk,
    ) -> Result<(PreparedDisk, Vec<DiskRecord>), GrowError> {
        match self.check_writable() {
            Ok(()) | Err(ReadOnlyReason::Exported | ReadOnlyReason::MetadataWriteFailed(_)) => {}
            Err(reason) => return Err(reason.into()),
        }
        if let Some(id) = self.state.borrow().damaged() {
            return Err(GrowError::Damaged(id));
        }
        let disk = prepare_disk(&self.handle, new, self.cluster, self.shared.extent_bytes, true).await?;
        same_blocks(&disk.io, self.block)?;
        if disk.io.device.info().volatile_write_cache() && !self.shared.volatile {
            return Err(GrowError::VolatileCache);
        }
        let area = disk.geometry.metadata_pages() as usize;
        if self.pages.total() - self.pages.free().1 + self.pages.dirty_count() > area - area / SPARE_SHARE {
            return Err(GrowError::MetadataTooLarge);
        }
        let records = self.check_members().await?;
        disk.io.remove_labels().await?;
        Ok((disk, records))
    }

    /// Flushes all members, and reads their import counts. Each must work, because each must outrank the old
    /// lead.
    async fn check_members(&self) -> Result<Vec<DiskRecord>, GrowError> {
        let mut records = self.records.borrow().clone();
        if records.iter().skip(1).all(|record| record.last_import == 0) {
            return Err(GrowError::NeedsMembers);
        }
        if records.len() == DISKS_MAX && !records.iter().any(DiskRecord::is_vacant) && self.has_data_on_lead()
        {
            return Err(GrowError::TooManyDisks);
        }
        for (index, record) in records.iter_mut().enumerate().skip(1).filter(|(_, it)| !it.is_vacant()) {
            let works = self.dead_disks(&self.state.borrow()) & 1 << index == 0;
            let disk = self.disk(index).filter(|_| works).ok_or(GrowError::NeedsMembers)?;
            disk.flush().await?;
            let unusable = |source| DiskRefusal::Unusable { disk: disk.name.clone(), source };
            record.last_import = disk.read_superblock().await?.map_err(unusable)?.last_import;
        }
        Ok(records)
    }

    fn has_data_on_lead(&self) -> bool {
        let state = self.state.borrow();
        state.listed().filter_map(|(_, volume)| volume.data()).any(|data| data.map.disks() & 1 != 0)
    }

    /// Writes the state in memory to the new lead. True if the old one has data, and so stays as a member.
    async fn write_successor(
        &self,
        disk: &PreparedDisk,
        mut records: Vec<DiskRecord>,
        is_clean: bool,
    ) -> Result<bool, GrowError> {
        let _locks = (self.checkpoint_lock.lock().await, self.journal_lock.lock().await);
        if has_lost_writes(&*self.lead().device) || self.flush_chosen(1).await.is_err() {
            let written = self.state.borrow().journal.reached(Until::Written);
            self.undo_unflushed(1, written);
        }
        let (last, import_count) = {
            let mut state = self.state.borrow_mut();
            state.drop_table_of_lead();
            state.volumes.values_mut().filter_map(Volume::data_mut).for_each(|data| data.touch());
            state.members.successors.push(disk.id);
            (state.checkpoints.superblock().clone(), state.import_count)
        };
        let index = records.iter().position(DiskRecord::is_vacant).unwrap_or(records.len());
        let (old, has_data) = (std::mem::replace(&mut records[0], disk.record()), self.has_data_on_lead());
        if has_data {
            let metadata_pages = last.geometry.as_member().metadata_pages();
            let member = DiskRecord { metadata_pages, last_import: import_count, ..old };
            crate::pool_shared::put(&mut records, index, member);
        }
        let mut checkpoint = self.capture_locked(false);
        checkpoint.root.disks = records;
        checkpoint.root.allocation_bitmap = None;
        checkpoint.root.import_count =
            next_generation(import_count, self.state.borrow().members.successors.len());
        // The old lead may have the checkpoint after its last durable one.
        let (sequence, pages) = (last.sequence + 2, Rc::new(PageAllocator::default()));
        pages.add_area(disk.geometry.metadata_pages());
        let mut encoder = PageEncoder { pages: &pages, pool: self.id, sequence, encoded: PageBytes::new() };
        let full = || GrowError::MetadataTooLarge;
        let _guards = self.transfer(&mut checkpoint, &mut encoder, index, is_clean).ok_or_else(full)?;
        let encoded = self.encode_pages(&mut checkpoint, &mut encoder).await.ok_or_else(full)?;
        let record = disk.record();
        let writes = encoded.pages.iter().map(|(at, bytes)| disk.io.write(page_offset(&record, *at), bytes));
        let written: Vec<_> = stream::iter(writes).buffer_unordered(WRITE_DEPTH).collect().await;
        written.into_iter().collect::<Result<(), _>>()?;
        disk.io.flush().await?;
        let (geometry, root) = (disk.geometry, Some(encoded.root));
        let superblock = Superblock { disk: disk.id, sequence, geometry, root, ..checkpoint.superblock };
        disk.io.write_superblock(&superblock).await?;
        Ok(has_data)
    }

    /// Gives the volumes of a checkpoint maps and record pages of the encoder's disk, in which the old lead
    /// has this index. Returns the guards of the record pages. `None`: the disk has too few pages.
    fn transfer(
        &self,
        checkpoint: &mut Checkpoint,
        encoder: &mut PageEncoder<'_>,
        index: usize,
        is_clean: bool,
    ) -> Option<Vec<PageGuard>> {
        let (mut transfer, mut guards) = (Transfer::new(encoder.pages, index), Vec::new());
        for volume in &mut checkpoint.volumes {
            let FrozenVolume::Intact { page: FrozenPage::Changed(record), map, record_pages, .. } = volume
            else {
                panic!("no volume is damaged, and each was touched")
            };
            *map = transfer.map(map);
            let Some(pointer) = &mut record.replica.pages else { continue };
            let pair = [encoder.pages.allocate(true)?, encoder.pages.allocate(true)?];
            let numbers = pair.each_ref().map(PageGuard::number);
            *pointer = RecordPointer { numbers, salt: self.handle.random_u64() };
            guards.extend(pair);
            // A damaged record stays so, because its new pages are not written.
            let Some(stored) = record_pages.as_ref().map(|pages| pages.stored.borrow().clone()) else {
                continue;
            };
            let stored = StoredRecord { boot: stored.boot.filter(|_| is_clean), ..stored };
            encoder.encoded.extend((0..2).filter_map(|sequence| pointer.encode(sequence, &stored)));
        }
        Some(guards)
    }
}
