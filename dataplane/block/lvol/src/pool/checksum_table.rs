//! Space of the checksum table. It is a hidden volume, which no list of volumes shows.
//!
//! The table covers all disks from the first volume with checksums on, so no write ever needs space for its
//! checksum. It is not zeroed: its random salt makes old content read as unknown entries.

use super::space_waiters::InProgress;
use super::state::EXTENT;
use super::{Inner, NewVolume, Pool, State, Volume, VolumeData};
use crate::checksums::length;
use crate::error::VolumeError;
use crate::extent_map::ExtentMap;
use crate::id::{Epoch, Generation, VolumeId};
use crate::layout::checksums::{DISK_REGIONS, REGION_TABLE_BYTES, REGION_UNITS};
use crate::layout::{
    CHUNKS, Chunks, DISKS_MAX, SERIAL_BYTES, UNIT_BYTES, VOLUME_EXTENTS_MAX, VolumeIdentity,
};

/// Extents of the table's volume that belong to each disk.
const DISK_EXTENTS: u64 = VOLUME_EXTENTS_MAX / DISKS_MAX as u64;

/// Id of the table's volume.
pub(super) fn table_id() -> VolumeId {
    VolumeId::from_bytes(*b"BASALT-CHECKSUMS")
}

impl State {
    /// Volumes without the table.
    pub(super) fn listed(&self) -> impl Iterator<Item = (&VolumeId, &Volume)> {
        self.volumes.iter().filter(|(id, _)| **id != table_id())
    }

    /// Number of chunks that volumes in service have.
    pub(super) fn used(&self) -> u64 {
        (self.space.total() - self.space.available()).saturating_sub(self.table_extents() * EXTENT)
    }

    pub(super) fn table_extents(&self) -> u64 {
        self.table().map_or(0, |table| table.map.mapped_chunks() / CHUNKS as u64)
    }

    fn table(&self) -> Option<&VolumeData> {
        match self.volumes.get(&table_id())? {
            Volume::Ready(data) | Volume::Isolated(data, _) => Some(data),
            _ => None,
        }
    }

    /// Unmaps the extents of the table that describe the lead or lie on it.
    pub(super) fn drop_table_of_lead(&mut self) {
        let mut extents = Vec::new();
        if let Some(table) = self.table() {
            let is_of_lead = |extent: u64, chunks: &Chunks| extent < DISK_EXTENTS || chunks.disks() & 1 != 0;
            table.map.each(|extent, chunks| extents.extend(is_of_lead(extent, chunks).then_some(extent)));
        }
        extents.into_iter().for_each(|extent| self.change_map(table_id(), extent, Chunks::UNMAPPED));
    }

    pub(super) fn needs_table(&self) -> bool {
        self.volumes.values().filter_map(Volume::data).any(|data| data.checksums.records())
    }
}

impl Pool {
    /// Makes sure that the table covers all disks. It is not deleted while the guard lives.
    pub(super) async fn reserve_table(&self) -> Result<InProgress<'_>, VolumeError> {
        let inner = &self.inner;
        let guard = InProgress::begin(&inner.table_users);
        let _lock = inner.table_lock.lock().await;
        if inner.with_room(|| inner.extend_table()).await? {
            inner.commit().await?;
        }
        inner.start_log().await;
        Ok(guard)
    }

    /// Replaces a damaged table, and completes one whose growth was interrupted. Data that it did not cover
    /// is unverified. A failure leaves the pool read-only, or such checksums only in memory.
    pub(super) async fn complete_table(&self) {
        if matches!(self.inner.state.borrow().volumes.get(&table_id()), Some(Volume::Damaged { .. })) {
            drop(self.delete_volume(table_id(), Generation(0)).await);
        }
        if self.inner.state.borrow().needs_table() {
            drop(self.reserve_table().await);
        }
    }

    /// Deletes the table in the background if no volume needs it. A damaged one may.
    pub(super) fn release_unused_table(&self) {
        let is_unused = |inner: &Inner| {
            let state = inner.state.borrow();
            state.table().is_some()
                && inner.table_users.get() == 0
                && !state.needs_table()
                && state.damaged().is_none()
        };
        if !is_unused(&self.inner) {
            return;
        }
        let pool = self.clone();
        drop(self.inner.handle.spawn(async move {
            let Some(_lock) = pool.inner.table_lock.try_lock() else { return };
            pool.inner.close_regions().await;
            if is_unused(&pool.inner) && pool.inner.forget_regions() {
                // A failure shows in the pool's health.
                drop(pool.delete_volume(table_id(), Generation(0)).await);
            }
        }));
    }
}

impl Inner {
    /// Disk and byte offset of a region's part of the table.
    pub(super) fn locate_region(&self, region: u64) -> Option<(usize, u64)> {
        let (extent_bytes, offset) = (self.shared.extent_bytes, region % DISK_REGIONS * REGION_TABLE_BYTES);
        let extent = Some(offset / extent_bytes).filter(|extent| *extent < DISK_EXTENTS)?;
        let address = self
            .state
            .borrow()
            .table()?
            .map
            .get(region / DISK_REGIONS * DISK_EXTENTS + extent)
            .0
            .extent_of(0)?;
        let start = self.records.borrow()[address.disk()].data_offset + address.extent() * extent_bytes;
        Some((address.disk(), start + offset % extent_bytes))
    }

    pub(super) fn table_salt(&self) -> u64 {
        let state = self.state.borrow();
        state
            .table()
            .and_then(|table| table.record.identity.uuid.first_chunk())
            .map_or(0, |salt| u64::from_le_bytes(*salt))
    }

    /// Allocates what the table lacks, on the disk that it covers unless that is full. True if it has
    /// changed.
    fn extend_table(&self) -> Result<bool, VolumeError> {
        self.check_writable()?;
        let (mut state, extent_bytes) = (self.state.borrow_mut(), self.shared.extent_bytes);
        let mut missing = Vec::new();
        for (disk, extents) in (0..).zip(state.space.allocator().extents()).filter(|(disk, _)| {
            self.disk(length(*disk)).is_some() && self.shared.suspended() & 1 << *disk == 0
        }) {
            let bytes = (extents * extent_bytes).div_ceil(REGION_UNITS * UNIT_BYTES) * REGION_TABLE_BYTES;
            let needed = (0..bytes.div_ceil(extent_bytes).min(DISK_EXTENTS))
                .map(|extent| disk * DISK_EXTENTS + extent);
            missing.extend(
                needed.filter(|extent| {
                    state.table().is_none_or(|table| table.map.get(*extent).0.is_unmapped())
                }),
            );
        }
        if missing.is_empty() {
            return Ok(false);
        }
        state.check_extents(missing.len() as u64)?;
        if !self.has_metadata_room(&state) {
            return Err(VolumeError::MetadataFull);
        }
        if !state.volumes.contains_key(&table_id()) {
            let record =
                self.new_table().into_record(self, table_id(), None, state.checkpoints.last() + 1)?;
            let data = VolumeData::new(record, ExtentMap::new(&self.pages), None);
            state.volumes.insert(table_id(), Volume::Ready(Box::new(data)));
        }
        let State { volumes, space, .. } = &mut *state;
        let Some(Volume::Ready(table) | Volume::Isolated(table, _)) = volumes.get_mut(&table_id()) else {
            return Err(VolumeError::Busy(table_id()));
        };
        for extent in missing {
            let address =
                space.allocate_last_of(length(extent / DISK_EXTENTS)).or_else(|| space.allocate_one(extent));
            table.set(extent, &Chunks::whole(address.expect("the free extents were counted")), space);
        }
        table.touch();
        Ok(true)
    }

    fn new_table(&self) -> NewVolume {
        let (name, uuid) = ("checksum table".to_owned(), u128::from(self.handle.random_u64()).to_le_bytes());
        NewVolume {
            id: table_id(),
            generation: Generation(0),
            epoch: Epoch::default(),
            identity: VolumeIdentity {
                nqn: name.clone(),
                nsid: 0,
                uuid,
                nguid: [0; 16],
                serial: [b' '; SERIAL_BYTES],
            },
            name,
            size: VOLUME_EXTENTS_MAX * self.shared.extent_bytes,
            thin: true,
            hidden: true,
            checksums: false,
            key: None,
        }
    }
}
