//! Removal of a member disk (docs/internals/disk-format.md, "A member leaves").
//!
//! A member leaves only once nothing is allocated on it, so a removal never loses data. A disk that works is
//! closed to new data and emptied by batches of compaction. A dead or missing one waits until the volumes
//! with data on it are deleted, and may come back until then. One checkpoint makes its index vacant.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_clock::mark;

use super::checksum_table::table_id;
use super::grow::{AllowUnflushedGroups, GrowthLock};
use super::state::{EXTENT, Leaving, Until};
use super::usage::chunk_limit;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::RemoveError;
use crate::id::VolumeId;
use crate::layout::{ChunkSet, Chunks, DamageReason, DiskRecord, LEAF_EXTENTS};

/// Time after which a step begins no further batch.
const STEP_TIME: Duration = Duration::from_secs(1);
/// Pause after a step that has left data. A write in flight or a scrub may hold it, and the caller repeats
/// the step at once.
const STEP_PAUSE: Duration = Duration::from_millis(10);

/// Result of a step of a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Another step is needed.
    Emptying {
        /// Bytes of data that are still on the disk.
        bytes: u64,
    },
    /// The disk has left the pool. One that works has no labels any more.
    Done {
        /// True if open channels of volumes may keep the device open.
        is_held: bool,
    },
}

impl Pool {
    /// Takes the removal of a member one step further, for about a second. Between the steps the disk takes
    /// no new data, until an error or [`Self::stop_removal`]. Hosts go on meanwhile.
    ///
    /// # Errors
    /// The reason why the disk stays. No data is lost, and the call can be repeated.
    pub async fn remove_disk(&self, index: usize) -> Result<Removal, RemoveError> {
        let _lock = GrowthLock::begin(&self.inner).map_err(|_| RemoveError::Busy)?;
        let step = self.inner.removal_step(index).await;
        if !matches!(step, Ok(Removal::Emptying { .. })) {
            self.stop_removal().await;
        }
        step
    }

    /// Moves data off the lead for about a second, before [`Self::hand_over`]. Returns the bytes that are
    /// left. The lead takes no new data from then on, until an error or [`Self::stop_removal`].
    ///
    /// # Errors
    /// The reason why its data stays. The call can be repeated.
    pub async fn empty_lead(&self) -> Result<u64, RemoveError> {
        let _lock = GrowthLock::begin(&self.inner).map_err(|_| RemoveError::Busy)?;
        let step = self.inner.emptying_step(0).await;
        match step {
            Ok((0, _)) => {}
            Ok(_) => self.inner.handle.sleep(STEP_PAUSE).await,
            Err(_) => self.stop_removal().await,
        }
        step.map(|(bytes, _)| bytes)
    }

    /// Lets a disk that was being emptied take new data again.
    pub async fn stop_removal(&self) {
        let leaving = self.inner.state.borrow_mut().members.leaving.take();
        if leaving.is_some() {
            self.inner.update_closed_disks();
            self.complete_table().await;
        }
    }
}

impl Inner {
    async fn removal_step(self: &Rc<Self>, disk: usize) -> Result<Removal, RemoveError> {
        if disk == 0 || self.records.borrow().get(disk).is_none_or(DiskRecord::is_vacant) {
            return Err(RemoveError::NoMember);
        }
        let (bytes, works) = self.emptying_step(disk).await?;
        let is_rolled_back = |data: &VolumeData| data.is_rolled_back() && data.disks & 1 << disk != 0;
        let is_needed = self.state.borrow().volumes.values().filter_map(Volume::data).any(is_rolled_back);
        match () {
            () if is_needed || (bytes > 0 && !works) => Err(RemoveError::Needed { bytes }),
            () if bytes == 0 && self.release_metadata(disk).await? => self.vacate_index(disk, works).await,
            () => {
                self.handle.sleep(STEP_PAUSE).await;
                Ok(Removal::Emptying { bytes })
            }
        }
    }

    /// Moves data off a disk if that works. Returns the bytes that are left on it, and whether it works.
    async fn emptying_step(self: &Rc<Self>, disk: usize) -> Result<(u64, bool), RemoveError> {
        self.commit_map_changes(Until::Durable).await?;
        self.reclaim().await;
        self.check_writable()?;
        if let Some(id) = self.state.borrow().damaged() {
            return Err(RemoveError::Damaged(id));
        }
        let works = self.disk(disk).is_some() && self.dead_disks(&self.state.borrow()) & 1 << disk == 0;
        if works {
            self.close_for_removal(disk)?;
            self.empty_for_a_while(disk).await?;
        }
        Ok((self.data_on(disk) * self.shared.chunk_bytes(), works))
    }

    /// Closes a disk, and checks that the others have room for its data.
    fn close_for_removal(&self, disk: usize) -> Result<(), RemoveError> {
        let leaving = self.state.borrow().members.leaving.filter(|leaving| leaving.disk == disk);
        self.state.borrow_mut().members.leaving = Some(leaving.unwrap_or(Leaving::new(disk)));
        self.update_closed_disks();
        let state = self.state.borrow();
        let trash = state.space.refcounts().reclaimable().get(disk).copied().unwrap_or(0);
        let (data, reserved) = (self.data_on(disk).saturating_sub(trash), state.reserved());
        let below_limit = chunk_limit(state.space.total()).saturating_sub(state.used());
        let free = state.space.available().min(below_limit + reserved);
        if data + reserved <= free {
            return Ok(());
        }
        Err(RemoveError::NoRoom {
            needed: (data + reserved) * state.chunk_bytes,
            free: free * state.chunk_bytes,
        })
    }

    /// Number of the allocated chunks of a closed disk, without those of metadata.
    fn data_on(&self, disk: usize) -> u64 {
        let state = self.state.borrow();
        let borrowed = self.pages.borrowed_chunks().iter().filter(|chunk| chunk.disk() == disk).count();
        let metadata = state.table_extents_on(disk).len() as u64 * EXTENT + borrowed as u64;
        state.space.allocated_on(disk) - metadata
    }

    /// Goes on with the pass over all maps, until it ends or the time of a step is over.
    async fn empty_for_a_while(self: &Rc<Self>, disk: usize) -> Result<(), RemoveError> {
        let deadline = self.handle.now() + STEP_TIME;
        let mut leaving = self.state.borrow().members.leaving.unwrap_or(Leaving::new(disk));
        while self.handle.now() < deadline {
            self.handle.yield_now().await;
            let next = self.state.borrow().next_extent_on(disk, leaving.next);
            let Some((id, extent, family)) = next else {
                if let Some(id) = leaving.stuck.filter(|_| !leaving.has_moved) {
                    return Err(RemoveError::Stuck(id));
                }
                leaving = Leaving::new(disk);
                break;
            };
            leaving.next = (id, extent + 1);
            if let Some(family) = family {
                let has_moved = self.move_off(family, extent).await;
                self.check_writable()?;
                leaving.has_moved |= has_moved;
                leaving.stuck = leaving.stuck.or((!has_moved).then_some(id));
            }
        }
        self.state.borrow_mut().members.leaving.iter_mut().for_each(|known| *known = leaving);
        Ok(())
    }

    /// Frees the extents of the checksum table and the pages on a closed disk. True if it is empty then.
    async fn release_metadata(self: &Rc<Self>, disk: usize) -> Result<bool, RemoveError> {
        self.close_regions().await;
        self.check_writable()?;
        let extents = self.state.borrow().table_extents_on(disk);
        for extent in extents {
            self.state.borrow_mut().change_map(table_id(), extent, Chunks::UNMAPPED);
        }
        self.defer_frees();
        self.rewrite_pages(1 << disk);
        self.commit().await?;
        for chunk in self.pages.take_unused_on(disk) {
            self.state.borrow_mut().space.release_chunks(&[ChunkSet::from(chunk)]);
        }
        self.reclaim().await;
        Ok(self.is_empty(disk))
    }

    fn is_empty(&self, disk: usize) -> bool {
        self.state.borrow().space.allocated_on(disk) == 0 && !self.pages.is_used(disk)
    }

    /// Commits a root without an empty disk, and then removes the labels of one that `works`.
    async fn vacate_index(self: &Rc<Self>, disk: usize, works: bool) -> Result<Removal, RemoveError> {
        // Journal groups must stay valid with or without the disk, so they must not depend on its cache.
        self.shared.allow_unflushed_groups(false);
        let _allow = AllowUnflushedGroups(&self.shared);
        self.commit_map_changes(Until::Durable).await?;
        if !self.is_empty(disk) {
            return Ok(Removal::Emptying { bytes: 0 });
        }
        let is_held = self.state.borrow_mut().forget_disk(disk);
        // A disk that the root does not list is a former member if its import count is lower.
        self.raise_import_count();
        self.records.borrow_mut()[disk] = DiskRecord::VACANT;
        let io = self.disks.borrow_mut()[disk].take();
        self.shared.vacate(disk);
        self.pages.set_area(disk, 0);
        self.commit().await?;
        mark!("lvol-disk-removed");
        if let Some(io) = io.filter(|_| works) {
            // After a failure the disk keeps its labels, and is refused as a former member.
            if io.leave_pool().await.is_ok() {
                drop(io.remove_labels().await);
            }
        }
        Ok(Removal::Done { is_held })
    }
}

impl State {
    /// Searches one leaf from a volume and extent on. Returns the first extent with data on a disk together
    /// with its family, or else the leaf's last extent. `None`: no leaf is left.
    fn next_extent_on(
        &self,
        disk: usize,
        from: (VolumeId, u64),
    ) -> Option<(VolumeId, u64, Option<VolumeId>)> {
        self.volumes.range(from.0..).filter(|(id, _)| **id != table_id()).find_map(|(&id, volume)| {
            let data = volume.data().filter(|data| data.disks & 1 << disk != 0)?;
            let start = if id == from.0 { from.1 } else { 0 };
            let (first, leaf) = data.map.leaf_from(start)?;
            let on_disk = leaf.mapped().filter(|(_, chunks)| chunks.disks() & 1 << disk != 0);
            Some(match on_disk.map(|(index, _)| first + index as u64).find(|extent| *extent >= start) {
                Some(extent) => (id, extent, Some(data.record.family)),
                None => (id, first + LEAF_EXTENTS as u64 - 1, None),
            })
        })
    }

    /// Extents of the checksum table that lie on a disk.
    fn table_extents_on(&self, disk: usize) -> Vec<u64> {
        let mut extents = Vec::new();
        if let Some(table) = self.volumes.get(&table_id()).and_then(Volume::data) {
            table
                .map
                .each(|extent, chunks| extents.extend((chunks.disks() & 1 << disk != 0).then_some(extent)));
        }
        extents
    }

    /// Forgets an empty disk. True if a volume in service has had data on it.
    fn forget_disk(&mut self, disk: usize) -> bool {
        let mut was_used = false;
        for data in self.volumes.values_mut().filter_map(Volume::data_mut) {
            if let Some(device) = &data.device {
                was_used |= (data.disks | data.former_disks) & 1 << disk != 0;
                device.shared().disks_used.fetch_and(!(1 << disk), Ordering::AcqRel);
            }
            data.disks &= !(1 << disk);
        }
        self.space.remove_disk(disk);
        // An isolated table would pause compaction until the next import.
        let table = self.volumes.remove(&table_id()).map(|table| match table {
            Volume::Isolated(data, DamageReason::DiskMissing(_)) => Volume::Ready(data),
            other => other,
        });
        self.volumes.extend(table.map(|table| (table_id(), table)));
        was_used
    }
}
