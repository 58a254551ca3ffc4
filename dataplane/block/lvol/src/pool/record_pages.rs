//! Record pages of replicas in service: how they are read, overwritten and replaced.
//!
//! A store overwrites the older page with one FUA write. After any failure or damage it takes a new pair
//! instead, which needs a checkpoint.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::load::{Loader, read_page};
use super::{Inner, Volume, VolumeData};
use crate::disk::DiskIo;
use crate::error::{DiskFault, VolumeError};
use crate::group_commit::GroupCommitLock;
use crate::id::VolumeId;
use crate::layout::{NewestRecord, PageNumber, RecordPointer, SparePage, StoredRecord};
use crate::page_allocator::PageGuard;

/// Pair of record pages with its content. The volume and the state on disk keep it allocated.
pub(super) struct RecordPages {
    pub(super) pointer: RecordPointer,
    pub(super) stored: RefCell<StoredRecord>,
    /// Sequence number of the next write.
    next: Cell<u64>,
    /// True if both pages are intact and durable, and the last checkpoint points to them. Only then may a
    /// store overwrite one.
    pub(super) sound: Cell<bool>,
    /// True until the first store since the import.
    pub(super) is_imported: Cell<bool>,
    #[allow(dead_code, reason = "held for its drop")]
    guards: [PageGuard; 2],
}

/// Reads a pair. `None`: it is damaged.
///
/// A read error never brings an older record back, even if it is transient. A page counts only if an intact
/// sector of the other page proves that no later store was completed there. An unreadable page has no such
/// sector, so the whole pair counts as damaged, and the replica says that any region may differ. The next
/// store commits a new pair. Until then, an import that can read both pages finds the last store in them.
pub(super) async fn read_pair(
    pointer: &RecordPointer,
    locate: impl Fn(PageNumber) -> Option<(Rc<DiskIo>, u64)>,
) -> Result<Option<NewestRecord>, DiskFault> {
    let mut pages = [Vec::new(), Vec::new()];
    for (page, number) in pages.iter_mut().zip(pointer.numbers) {
        if let Some((disk, offset)) = locate(number) {
            *page = read_page(&disk, offset).await?.unwrap_or_default();
        }
    }
    Ok(pointer.decode(&pages))
}

impl Loader {
    /// Reads the record pages of a replica. `None`: they are damaged, and stay free. Call it after all other
    /// pages were claimed.
    pub(super) async fn record_pages(
        &self,
        pointer: RecordPointer,
    ) -> Result<Option<Rc<RecordPages>>, DiskFault> {
        let [Ok(even), Ok(odd)] = pointer.numbers.map(|number| self.pages.claim(number)) else {
            return Ok(None);
        };
        let locate = |number: PageNumber| {
            let offset = super::checkpoint::page_offset(&self.records[number.disk()], number);
            Some((self.disks[number.disk()].clone()?, offset))
        };
        Ok(read_pair(&pointer, locate).await?.map(|NewestRecord { stored, sequence, spare }| {
            // A torn write has used the next sequence number.
            let sound = spare == SparePage::Whole;
            let next = Cell::new(sequence.wrapping_add(if sound { 1 } else { 3 }));
            Rc::new(RecordPages {
                pointer,
                stored: stored.into(),
                next,
                sound: sound.into(),
                is_imported: true.into(),
                guards: [even, odd],
            })
        }))
    }
}

impl Inner {
    /// Returns the lock that users of a volume's record pages hold.
    pub(super) fn record_lock(&self, id: VolumeId) -> Result<Rc<GroupCommitLock>, VolumeError> {
        let state = self.state.borrow();
        let data = state.volumes.get(&id).and_then(Volume::data).ok_or(VolumeError::NotFound(id))?;
        Ok(Rc::clone(&data.record_lock))
    }

    /// Returns the record pages of a volume. `None`: it has none, or they are damaged.
    pub(super) fn record_pages(&self, id: VolumeId) -> Option<Rc<RecordPages>> {
        self.state.borrow().volumes.get(&id)?.data()?.record_pages.clone()
    }

    /// Overwrites the older page of a pair.
    pub(super) async fn write_record(
        &self,
        pages: &RecordPages,
        stored: StoredRecord,
        durably: bool,
    ) -> Result<(), VolumeError> {
        let sequence = pages.next.get();
        let (number, page) =
            pages.pointer.encode(sequence, &stored).ok_or(VolumeError::OutOfBounds("member record"))?;
        let (disk, offset) = self.locate_page(number).expect("pages are allocated on present disks");
        // Until this write is durable, the other page holds the last store, so the next write must go to this
        // page again.
        let sound = pages.sound.replace(false);
        pages.next.set(sequence.wrapping_add(2));
        if durably {
            disk.write_durably(offset, &page).await?;
            pages.sound.set(sound);
            pages.next.set(sequence.wrapping_add(1));
        } else {
            disk.write(offset, &page).await?;
        }
        pages.stored.replace(stored);
        pages.is_imported.set(false);
        Ok(())
    }

    /// Writes a new pair for a volume, and commits it together with a `change` of the volume.
    pub(super) async fn replace_record_pages(
        self: &Rc<Self>,
        id: VolumeId,
        stored: StoredRecord,
        change: impl FnOnce(&mut VolumeData),
    ) -> Result<(), VolumeError> {
        let lock = self.record_lock(id)?;
        let guards = self.with_room(|| self.allocate_pair()).await?;
        let numbers = guards.each_ref().map(PageGuard::number);
        let pointer = RecordPointer { numbers, salt: self.handle.random_u64() };
        let pages = RecordPages {
            pointer,
            stored: RefCell::default(),
            next: 0.into(),
            sound: false.into(),
            is_imported: false.into(),
            guards,
        };
        self.write_record(&pages, stored.clone(), true).await?;
        self.write_record(&pages, stored, true).await?;
        let pages = Rc::new(pages);
        {
            let mut state = self.state.borrow_mut();
            let data = state.volumes.get_mut(&id).and_then(Volume::data_mut);
            // The volume may have been deleted and created again meanwhile.
            let data =
                data.filter(|data| Rc::ptr_eq(&data.record_lock, &lock)).ok_or(VolumeError::NotFound(id))?;
            change(data);
            data.record.replica.pages = Some(pointer);
            data.record_pages = Some(Rc::clone(&pages));
            data.touch();
        }
        self.commit().await?;
        pages.sound.set(true);
        Ok(())
    }

    fn allocate_pair(&self) -> Result<[PageGuard; 2], VolumeError> {
        self.check_writable()?;
        match [self.pages.allocate(true), self.pages.allocate(true)] {
            [Some(even), Some(odd)] if self.has_room_for_page(&self.state.borrow()) => Ok([even, odd]),
            _ => Err(VolumeError::MetadataFull),
        }
    }
}
