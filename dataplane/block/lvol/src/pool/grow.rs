//! Growth of a pool: another disk, or more space on a disk.

use std::rc::Rc;
use std::sync::Arc;

use basalt_clock::mark;

use super::create::{NewPoolDisk, prepare_disk, same_blocks, superblock_of};
use super::state::Until;
use super::{Inner, Pool};
use crate::error::{DiskRefusal, GrowError};
use crate::layout::{DISKS_MAX, DiskRecord, Role, Superblock};
use crate::pool_shared::{MappedDisk, PoolShared, put};

impl Pool {
    /// Adds a disk. After a failure the pool is unchanged.
    ///
    /// # Errors
    /// The reason why not. After a disk has failed, the same disk can be added again.
    pub async fn add_disk(&self, new: NewPoolDisk) -> Result<(), GrowError> {
        let inner = &self.inner;
        let _lock = GrowthLock::begin(inner)?;
        let vacant = inner.state.borrow().members.reusable.trailing_zeros() as usize;
        let index = vacant.min(inner.records.borrow().len());
        if index >= DISKS_MAX {
            return Err(GrowError::TooManyDisks);
        }
        if let Some(reason) = inner.state.borrow().read_only.clone() {
            return Err(reason.into());
        }
        let twin = inner.present_disks().into_iter().find(|disk| Arc::ptr_eq(&disk.device, &new.disk.device));
        if let Some(twin) = twin {
            let (first, second) = (twin.name.clone(), new.disk.name.clone());
            return Err(DiskRefusal::Duplicate { first, second }.into());
        }
        let extent_bytes = inner.shared.extent_bytes;
        let disk = prepare_disk(&inner.handle, &new, inner.cluster, extent_bytes, false).await?;
        same_blocks(&disk.io, inner.block)?;
        if disk.io.device.info().volatile_write_cache() && !inner.shared.volatile {
            return Err(GrowError::VolatileCache);
        }
        if disk.wipe {
            disk.io.remove_labels().await?;
        }
        // Journal groups must stay valid with or without the new disk, so they must not depend on its cache.
        inner.shared.allow_unflushed_groups(false);
        let _allow = AllowUnflushedGroups(&inner.shared);
        inner.commit_map_changes(Until::Durable).await?;
        let number = u32::try_from(index).unwrap_or(u32::MAX);
        // A root without a count could not be outranked by a later lead.
        let last_import = inner.state.borrow().import_count.max(1);
        inner.state.borrow_mut().import_count = last_import;
        // A disk in creation can be added again if power fails before the root lists it.
        let superblock = superblock_of(inner.cluster, inner.id, &disk, number, Role::MemberInCreation);
        let superblock = Superblock { last_import, ..superblock };
        disk.io.write_superblock(&superblock).await?;
        let record = DiskRecord { last_import, ..disk.record() };
        let mapped = MappedDisk::of(&disk.io, record.data_offset);
        let io = Rc::new(disk.io);
        put(&mut inner.disks.borrow_mut(), index, Some(Rc::clone(&io)));
        put(&mut inner.records.borrow_mut(), index, record);
        inner.shared.set_disk(index, Some(mapped));
        inner.state.borrow_mut().members.reusable &= !(1 << index);
        // No extent is allocated there before the root lists the disk.
        inner.state.borrow_mut().space.add_disk(index);
        inner.pages.set_area(index, 0);
        inner.commit().await?;
        inner.pages.set_area(index, record.metadata_pages);
        inner.state.borrow_mut().space.grow_disk(index, record.extents);
        self.complete_table().await;
        io.write_superblock(&Superblock { role: Role::Member, sequence: 2, ..superblock }).await?;
        mark!("lvol-disk-added");
        Ok(())
    }

    /// Uses the space by which a disk has grown. Does nothing if it has not.
    ///
    /// # Errors
    /// The reason why not.
    pub async fn grow_disk(&self, index: u32) -> Result<(), GrowError> {
        let inner = &self.inner;
        let _lock = GrowthLock::begin(inner)?;
        let at = index as usize;
        let disk = inner.disk(at).ok_or(GrowError::NoSuchDisk(index))?;
        if let Some(reason) = inner.state.borrow().read_only.clone() {
            return Err(reason.into());
        }
        let found = match at {
            0 => inner.state.borrow().checkpoints.superblock().clone(),
            _ => disk.read_superblock().await?.map_err(|source| {
                let disk = disk.name.clone();
                GrowError::Disk(DiskRefusal::Unusable { disk, source })
            })?,
        };
        let Some(geometry) = found.geometry.grown(disk.bytes()) else { return Ok(()) };
        match at {
            // The next checkpoint writes the lead's superblock.
            0 => inner.state.borrow_mut().checkpoints.grow_lead(geometry),
            _ => {
                let sequence = found.sequence + 1;
                disk.write_superblock(&Superblock { geometry, sequence, ..found }).await?;
            }
        }
        {
            let mut records = inner.records.borrow_mut();
            records[at].device_bytes = geometry.device_bytes;
            records[at].extents = geometry.extents;
        }
        inner.commit().await?;
        inner.state.borrow_mut().space.grow_disk(at, geometry.extents);
        self.complete_table().await;
        mark!("lvol-disk-grown");
        Ok(())
    }
}

/// Guard that allows unflushed groups again when it is dropped.
pub(super) struct AllowUnflushedGroups<'a>(pub(super) &'a PoolShared);

impl Drop for AllowUnflushedGroups<'_> {
    fn drop(&mut self) {
        self.0.allow_unflushed_groups(true);
    }
}

/// Lock for one growth or removal at a time.
pub(super) struct GrowthLock<'a>(&'a Inner);

impl<'a> GrowthLock<'a> {
    pub(super) fn begin(inner: &'a Inner) -> Result<Self, GrowError> {
        match inner.growing.replace(true) {
            true => Err(GrowError::Busy),
            false => Ok(Self(inner)),
        }
    }
}

impl Drop for GrowthLock<'_> {
    fn drop(&mut self) {
        self.0.growing.set(false);
    }
}
