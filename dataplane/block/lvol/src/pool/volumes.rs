//! Volumes of a pool: creation, growth, changes of their records.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_clock::{mark, planted};
use basalt_ids::WrappedKey;

use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::{DiskFault, VolumeError};
use crate::extent_allocator::{ExtentRun, in_order};
use crate::extent_map::ExtentMap;
use crate::id::{Epoch, Generation, VolumeId};
use crate::layout::{
    Chunks, DamageReason, HISTORY_MAX, LEAF_EXTENTS, NAME_BYTES_MAX, PAGE_BYTES, ReplicaRecord,
    VOLUME_EXTENTS_MAX, VolumeFlags, VolumeIdentity, VolumeRecord,
};
use crate::volume::{LogicalVolume, VolumeAtEpoch};

/// Description of a new volume.
#[derive(Clone, Debug)]
pub struct NewVolume {
    /// Id of the volume.
    pub id: VolumeId,
    /// Generation of the desired state that asks for it.
    pub generation: Generation,
    /// Epoch of the desired state that asks for it.
    pub epoch: Epoch,
    /// Name for people, at most 253 bytes.
    pub name: String,
    /// Identity that hosts see, with an NQN of at most 223 bytes.
    pub identity: VolumeIdentity,
    /// Size in bytes: a multiple of 4096, more than 0.
    pub size: u64,
    /// Thin: space is allocated with the first write, and freed by an unmap.
    pub thin: bool,
    /// Hidden: incomplete, and not to be served before [`Pool::reveal`].
    pub hidden: bool,
    /// True for checksums of the data. A thin clone has them if its snapshot does, whatever this says.
    pub checksums: bool,
    /// Key of encrypted data. Snapshots inherit it, and a clone must have the key of its snapshot.
    pub key: Option<WrappedKey>,
}

/// Status of a volume in its pool.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "short-lived, and seldom many at a time")]
pub enum VolumeStatus {
    /// Being created or deleted.
    Changing,
    /// In service.
    Ready(VolumeRecord, Arc<LogicalVolume>),
    /// Out of service, for this reason.
    Isolated(Generation, DamageReason),
    /// Deleted at this generation, and restorable.
    Trash(Generation),
}

impl NewVolume {
    /// Checks the size and returns the record.
    pub(super) fn into_record(
        self,
        inner: &Inner,
        family: VolumeId,
        origin: Option<VolumeId>,
        created: u64,
    ) -> Result<VolumeRecord, VolumeError> {
        check_size(self.size, inner.shared.extent_bytes)?;
        self.key.iter().try_for_each(check_key)?;
        Ok(VolumeRecord {
            id: self.id,
            generation: self.generation,
            epoch: self.epoch,
            set_version: 0,
            name: self.name,
            identity: self.identity,
            size: self.size,
            block_bytes: inner.block.bytes(),
            flags: VolumeFlags { thick: !self.thin, hidden: self.hidden, ..VolumeFlags::default() },
            origin,
            family,
            created,
            deleted: None,
            key: self.key,
            checksums: self.checksums,
            expendable: None,
            provenance: None,
            scrub: Default::default(),
            replica: ReplicaRecord::default(),
        })
    }
}

impl VolumeRecord {
    /// Checks that the data is encrypted with this data key, in whatever wrap, or that neither is there.
    ///
    /// # Errors
    /// [`VolumeError::WrongKind`] names the difference.
    pub fn check_data_key(&self, key: Option<&WrappedKey>) -> Result<(), VolumeError> {
        match (&self.key, key) {
            (None, Some(_)) => Err(VolumeError::WrongKind(self.id, "not encrypted")),
            (Some(_), None) => Err(VolumeError::WrongKind(self.id, "encrypted")),
            (Some(own), Some(key)) if (own.id, own.check) != (key.id, key.check) => {
                Err(VolumeError::WrongKind(self.id, "encrypted with another key"))
            }
            _ => Ok(()),
        }
    }
}

fn check_size(size: u64, extent_bytes: u64) -> Result<(), VolumeError> {
    let too_large = size.div_ceil(extent_bytes) > VOLUME_EXTENTS_MAX;
    match size == 0 || !size.is_multiple_of(PAGE_BYTES as u64) || too_large {
        true => Err(VolumeError::OutOfBounds("size")),
        false => Ok(()),
    }
}

fn check_key(key: &WrappedKey) -> Result<(), VolumeError> {
    if key.is_valid() { Ok(()) } else { Err(VolumeError::OutOfBounds("key")) }
}

impl Pool {
    /// Creates a volume of zeroes. It is durable and in service when the future has ended.
    ///
    /// # Errors
    /// The reason why not. The pool is unchanged unless it became read-only.
    pub async fn create_volume(&self, new: NewVolume) -> Result<Arc<LogicalVolume>, VolumeError> {
        self.create_filled(new, async |_| Ok(())).await
    }

    /// Creates a volume. `fill` writes its first content into the zeroed extents of a thick one, durably.
    pub(super) async fn create_filled(
        &self,
        new: NewVolume,
        fill: impl AsyncFnOnce(&[ExtentRun]) -> Result<(), VolumeError>,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let inner = &self.inner;
        let id = new.id;
        let _table = if new.checksums { Some(self.reserve_table().await?) } else { None };
        let runs = inner.with_room(|| inner.prepare_volume(new.clone())).await?;
        let zeroed = match planted!("lvol-space-not-zeroed") {
            true => Ok(()),
            false => inner.zero(id, &runs).await,
        };
        let filled = match zeroed {
            Ok(()) => fill(&runs).await,
            Err(fault) => Err(fault.into()),
        };
        inner.finish_preparation(id, &runs, filled)?;
        // After a failure the disk may have the volume or not. It stays as it is until a resume.
        inner.commit().await?;
        inner.activate(id)
    }

    /// Raises the generation and epoch that a volume has seen. Lower values change nothing. Associations of
    /// lower epochs cannot connect any more; only [`Pool::raise_epoch`] fences those that are connected.
    ///
    /// # Errors
    /// The reason why not.
    pub async fn raise(&self, id: VolumeId, generation: Generation, epoch: Epoch) -> Result<(), VolumeError> {
        {
            let mut state = self.inner.state.borrow_mut();
            let read_only = state.read_only.clone();
            let durable = state.checkpoints.is_current();
            let volume = state.volumes.get_mut(&id).ok_or(VolumeError::NotFound(id))?;
            if durable && volume.generation() >= Some(generation) && volume.epoch() >= epoch {
                return Ok(());
            }
            if let Some(reason) = read_only {
                return Err(reason.into());
            }
            let data = volume.stable_mut(id)?;
            data.record.generation = data.record.generation.max(generation);
            data.record.epoch = data.record.epoch.max(epoch);
            if let Some(device) = &data.device {
                device.shared().raised_epoch.see(epoch);
            }
            data.touch();
        }
        if planted!("lvol-raise-not-committed") {
            return Ok(());
        }
        Ok(self.inner.commit().await?)
    }

    /// Raises a volume to a higher epoch, or to the same one again. This is the fence of a replica: it
    /// refuses all channels of lower epochs and of hosts without one, makes the epoch durable, and waits for
    /// their requests. Serve the volume through the returned device.
    ///
    /// # Errors
    /// [`VolumeError::StaleEpoch`] if the volume has seen a higher epoch, before or during this call, or the
    /// reason why the epoch is not durable.
    pub async fn raise_epoch(&self, id: VolumeId, epoch: Epoch) -> Result<VolumeAtEpoch, VolumeError> {
        let device = {
            let mut state = self.inner.state.borrow_mut();
            let read_only = state.read_only.clone();
            let data = state.ready_mut(id).ok_or(VolumeError::NotFound(id))?;
            let (seen, ordered) = (data.record.epoch, epoch);
            let device = data.device.clone().ok_or(VolumeError::NotFound(id))?;
            if ordered < seen {
                return Err(VolumeError::StaleEpoch { ordered, seen });
            }
            if ordered > seen {
                if let Some(reason) = read_only {
                    return Err(reason.into());
                }
                data.record.epoch = epoch;
                data.touch();
            }
            device
        };
        let shared = device.shared();
        if shared.raised_epoch.raise(epoch, &shared.fence_count) {
            mark!("lvol-epoch-raised");
        }
        // Commit even if the epoch is the same: an earlier call may have failed before the epoch was durable
        // and the old requests had ended.
        if !planted!("lvol-epoch-not-committed") {
            self.inner.commit().await?;
        }
        self.complete_fence(&device, epoch).await
    }

    /// Waits for the requests of the fenced epochs, and admits the raised one.
    pub(super) async fn complete_fence(
        &self,
        device: &LogicalVolume,
        epoch: Epoch,
    ) -> Result<VolumeAtEpoch, VolumeError> {
        let (id, shared) = (device.id(), device.shared());
        self.inner.retry_waiting(id);
        if !planted!("member-fence-without-drain") {
            self.inner.quiesce(id).await;
        }
        let raised = shared.raised_epoch.complete(epoch);
        let changes = raised.map_err(|seen| VolumeError::StaleEpoch { ordered: epoch, seen })?;
        Ok(VolumeAtEpoch::new(device, epoch, changes))
    }

    /// Grows a volume. The new part reads as zeroes. Open channels see the new size when the future has
    /// ended.
    ///
    /// # Errors
    /// [`VolumeError::Shrinks`] for a smaller size; otherwise as for a new volume.
    pub async fn resize(&self, id: VolumeId, size: u64) -> Result<(), VolumeError> {
        let inner = &self.inner;
        let (runs, first, device) = inner.with_room(|| inner.prepare_growth(id, size)).await?;
        let zeroed = match planted!("lvol-growth-not-zeroed") {
            true => Ok(()),
            false => inner.zero(id, &runs).await,
        };
        if let Err(fault) = zeroed {
            inner.state.borrow_mut().space.release(&runs);
            return Err(fault.into());
        }
        {
            let mut state = inner.state.borrow_mut();
            let state = &mut *state;
            let Some(Volume::Ready(data)) = state.volumes.get_mut(&id) else {
                state.space.release(&runs);
                return Err(VolumeError::NotFound(id));
            };
            for (extent, address) in (first..).zip(runs.iter().copied().flat_map(ExtentRun::addresses)) {
                data.set(extent, &Chunks::whole(address), &mut state.space);
            }
            data.record.size = data.record.size.max(size);
            data.touch();
            let family = data.record.family;
            let added: u64 = runs.iter().map(|run| u64::from(run.extents)).sum();
            (first..first + added).for_each(|extent| state.update_cache(id, extent));
            if added > 0 {
                state.count_reservations(family);
            }
        }
        if !planted!("lvol-growth-not-committed") {
            inner.commit().await?;
        }
        device.info().set_blocks(inner.block.blocks_in(size));
        mark!("lvol-volume-grown");
        Ok(())
    }

    /// Renames a volume.
    ///
    /// # Errors
    /// The reason why not.
    pub async fn rename(&self, id: VolumeId, name: &str) -> Result<(), VolumeError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(VolumeError::OutOfBounds("name"));
        }
        self.inner.change(id, |data| data.record.name = name.to_owned()).await
    }

    /// Replaces the wrap of a volume's key. It is durable when the future has ended.
    ///
    /// # Errors
    /// [`VolumeError::WrongKind`] unless the volume has this data key.
    pub async fn rewrap(&self, id: VolumeId, key: &WrappedKey) -> Result<(), VolumeError> {
        check_key(key)?;
        let Some(VolumeStatus::Ready(record, _)) = self.volume(id) else {
            return Err(VolumeError::NotFound(id));
        };
        record.check_data_key(Some(key))?;
        self.inner.change(id, |data| data.record.key = Some(key.clone())).await
    }

    /// Makes a volume read-only, or writable again. Open channels obey at once.
    ///
    /// # Errors
    /// [`VolumeError::WrongKind`] for a snapshot, which is always read-only.
    pub async fn set_read_only(&self, id: VolumeId, read_only: bool) -> Result<(), VolumeError> {
        {
            let mut state = self.inner.state.borrow_mut();
            let stays_protected = self.inner.shared.disks_are_read_only()
                || state.read_only.as_ref().is_some_and(|reason| !reason.is_resumable());
            let data = state.ready_mut(id).ok_or(VolumeError::NotFound(id))?;
            if data.record.flags.snapshot {
                return Err(VolumeError::WrongKind(id, "a snapshot"));
            }
            if let Some(device) = &data.device {
                device.info().set_read_only(read_only || stays_protected);
            }
        }
        self.inner.change(id, |data| data.record.flags.read_only = read_only).await
    }

    /// Allows a hidden volume to be served.
    ///
    /// # Errors
    /// The reason why not.
    pub async fn reveal(&self, id: VolumeId) -> Result<(), VolumeError> {
        self.inner.change(id, |data| data.record.flags.hidden = false).await
    }

    /// Stores the replication state of a volume. Membership and record pages stay as they are.
    ///
    /// # Errors
    /// The reason why not.
    pub async fn note_replica(&self, id: VolumeId, replica: ReplicaRecord) -> Result<(), VolumeError> {
        if replica.history.len() > HISTORY_MAX {
            return Err(VolumeError::OutOfBounds("history"));
        }
        let note = |data: &mut VolumeData| {
            let ReplicaRecord { membership, pages, .. } = data.record.replica;
            data.record.replica = ReplicaRecord { membership, pages, ..replica };
        };
        self.inner.change(id, note).await
    }

    /// Status of a volume.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<VolumeStatus> {
        self.inner.state.borrow().volumes.get(&id).map(Volume::status)
    }

    /// Returns whether a volume needs a disk of the pool: for its data, or for map changes that a failed
    /// write keeps from being durable, as these need all disks. Always true for a damaged volume.
    #[must_use]
    pub fn needs_disk(&self, id: VolumeId, disk: usize) -> bool {
        let state = self.inner.state.borrow();
        let needed = state.volumes.get(&id).map_or(u64::MAX, |volume| state.needed_disks(volume));
        needed & 1_u64.checked_shl(u32::try_from(disk).unwrap_or(u32::MAX)).unwrap_or(0) != 0
    }

    /// Ids of the hidden volumes.
    #[must_use]
    pub fn hidden_volumes(&self) -> Vec<VolumeId> {
        let state = self.inner.state.borrow();
        let records = state.listed().filter_map(|(_, volume)| volume.data()).map(|data| &data.record);
        records.filter(|record| record.flags.hidden).map(|record| record.id).collect()
    }

    /// Record and data of a hidden volume that is intact.
    #[must_use]
    pub fn hidden_volume(&self, id: VolumeId) -> Option<(VolumeRecord, Arc<LogicalVolume>)> {
        let mut state = self.inner.state.borrow_mut();
        let data = state.ready_mut(id).filter(|data| data.record.flags.hidden)?;
        Some((data.record.clone(), data.device.clone()?))
    }

    /// All volumes by id, snapshots included.
    #[must_use]
    pub fn volumes(&self) -> Vec<(VolumeId, VolumeStatus)> {
        self.inner.state.borrow().listed().map(|(id, volume)| (*id, volume.status())).collect()
    }
}

impl Volume {
    pub(super) fn status(&self) -> VolumeStatus {
        match self {
            Self::Preparing(_) | Self::Committing(_) | Self::Deleting(_) => VolumeStatus::Changing,
            Self::Ready(data) => match &data.device {
                Some(device) if !data.record.flags.hidden => {
                    VolumeStatus::Ready(data.record.clone(), Arc::clone(device))
                }
                _ => VolumeStatus::Changing,
            },
            Self::Isolated(data, reason) => VolumeStatus::Isolated(data.record.generation, *reason),
            Self::Trash(data, _) => VolumeStatus::Trash(data.record.generation),
            Self::Damaged { directory, reason, .. } => VolumeStatus::Isolated(directory.generation, *reason),
        }
    }

    /// Returns the volume, unless it is damaged, in the trash, being created or being deleted.
    fn stable_mut(&mut self, id: VolumeId) -> Result<&mut VolumeData, VolumeError> {
        match self {
            Self::Ready(data) | Self::Isolated(data, _) => Ok(data),
            Self::Damaged { reason, .. } => Err((*reason).into()),
            Self::Trash(..) => Err(VolumeError::Deleted(id)),
            Self::Preparing(_) | Self::Committing(_) | Self::Deleting(_) => Err(VolumeError::Busy(id)),
        }
    }
}

impl Inner {
    /// Changes a volume's record and commits it.
    pub(super) async fn change(
        &self,
        id: VolumeId,
        change: impl FnOnce(&mut VolumeData),
    ) -> Result<(), VolumeError> {
        {
            let mut state = self.state.borrow_mut();
            if let Some(reason) = &state.read_only {
                return Err(reason.clone().into());
            }
            let data = state.volumes.get_mut(&id).ok_or(VolumeError::NotFound(id))?.stable_mut(id)?;
            change(data);
            data.touch();
        }
        Ok(self.commit().await?)
    }

    /// Checks a new volume, allocates the space of a thick one, and registers it as [`Volume::Preparing`].
    fn prepare_volume(&self, new: NewVolume) -> Result<Vec<ExtentRun>, VolumeError> {
        let mut state = self.state.borrow_mut();
        check_size(new.size, self.shared.extent_bytes)?;
        state.check_new(self, new.id, &new.name, &new.identity)?;
        let (id, thin, size) = (new.id, new.thin, new.size);
        let sequence = state.checkpoints.last() + 1;
        let record = new.into_record(self, id, None, sequence)?;
        let runs = match thin {
            true => Vec::new(),
            false => self.allocate_thick(&mut state, id, 0..size.div_ceil(self.shared.extent_bytes))?,
        };
        let data = VolumeData::new(record, ExtentMap::new(&self.pages), None);
        data.home_disk.set(runs.last().map(|run| run.disk as usize));
        state.volumes.insert(id, Volume::Preparing(Box::new(data)));
        Ok(runs)
    }

    fn allocate_thick(
        &self,
        state: &mut State,
        volume: VolumeId,
        extents: Range<u64>,
    ) -> Result<Vec<ExtentRun>, VolumeError> {
        let (stripe, extents) = (state.stripe_for(volume, extents.start), extents.end - extents.start);
        // Pages for the extent map.
        let pages = extents / LEAF_EXTENTS as u64 + 2;
        if self.pages.free().0 as u64 <= 2 * self.pages.dirty_count() as u64 + pages {
            return Err(VolumeError::MetadataFull);
        }
        state.check_extents(extents)?;
        Ok(state.space.allocate(extents, stripe).expect("the free extents were counted"))
    }

    /// Maps the filled space of a new volume, or frees it after a failure.
    fn finish_preparation(
        &self,
        id: VolumeId,
        runs: &[ExtentRun],
        filled: Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let Some(Volume::Preparing(mut data)) = state.volumes.remove(&id) else {
            panic!("only its creation changes a volume that is being prepared")
        };
        if let Err(error) = filled {
            state.space.release(runs);
            return Err(error);
        }
        for (extent, address) in (0..).zip(runs.iter().copied().flat_map(ExtentRun::addresses)) {
            data.set(extent, &Chunks::whole(address), &mut state.space);
        }
        state.volumes.insert(id, Volume::Committing(data));
        Ok(())
    }

    /// Checks a growth and allocates the space of a thick volume. Returns the runs, the first extent that
    /// they are for, and the device.
    fn prepare_growth(
        &self,
        id: VolumeId,
        size: u64,
    ) -> Result<(Vec<ExtentRun>, u64, Arc<LogicalVolume>), VolumeError> {
        let mut state = self.state.borrow_mut();
        if let Some(reason) = &state.read_only {
            return Err(reason.clone().into());
        }
        let extent_bytes = self.shared.extent_bytes;
        check_size(size, extent_bytes)?;
        let data = state.ready_mut(id).ok_or(VolumeError::NotFound(id))?;
        if data.record.flags.snapshot {
            return Err(VolumeError::WrongKind(id, "a snapshot"));
        }
        let is = data.record.size;
        if size < is {
            return Err(VolumeError::Shrinks { is, wanted: size });
        }
        let device = data.device.clone().ok_or(VolumeError::NotFound(id))?;
        let first = data.record.extents(extent_bytes);
        let more = size.div_ceil(extent_bytes) - first;
        if !data.record.flags.thick || more == 0 {
            return Ok((Vec::new(), first, device));
        }
        let runs = self.allocate_thick(&mut state, id, first..first + more)?;
        Ok((runs, first, device))
    }

    /// Takes a volume into service whose creation is durable. Returns its device, also if it was in service
    /// before.
    pub(super) fn activate(&self, id: VolumeId) -> Result<Arc<LogicalVolume>, VolumeError> {
        let mut state = self.state.borrow_mut();
        let Some(volume) = state.volumes.get_mut(&id) else { return Err(VolumeError::NotFound(id)) };
        if let Volume::Committing(data) = volume {
            data.device = Some(self.device_of(data));
            if let Volume::Committing(data) = std::mem::replace(volume, Volume::Deleting(None)) {
                *volume = Volume::Ready(data);
            }
        }
        match volume {
            Volume::Ready(data) => data.device.clone().ok_or(VolumeError::NotFound(id)),
            _ => Err(VolumeError::NotFound(id)),
        }
    }

    /// Makes the device of a volume.
    pub(super) fn device_of(&self, data: &VolumeData) -> Arc<LogicalVolume> {
        Arc::new(LogicalVolume::new(
            &data.record,
            &self.shared,
            &self.metadata,
            data.disks,
            &data.checksums,
            &data.coverage.is_logged,
        ))
    }

    /// Zeroes new extents of a volume durably.
    async fn zero(self: &Rc<Self>, id: VolumeId, runs: &[ExtentRun]) -> Result<(), DiskFault> {
        for run in in_order(runs) {
            if let Some((disk, offset, bytes)) = self.locate(&run) {
                disk.write_zeroes(offset, bytes).await?;
            }
        }
        self.flush_disks_of(runs).await?;
        self.record_zeroes(id, runs).await
    }

    /// Flushes the disks that hold new extents. The checkpoint flushes too, but a flush that fails here
    /// leaves the pool unchanged, and writable.
    pub(super) async fn flush_disks_of(&self, runs: &[ExtentRun]) -> Result<(), DiskFault> {
        let disks = self.disks.borrow().clone();
        let used = (0_u32..).zip(&disks).filter(|(index, _)| runs.iter().any(|run| run.disk == *index));
        let flushes = used.filter_map(|(_, disk)| Some(disk.as_ref()?.flush()));
        futures::future::join_all(flushes).await.into_iter().collect()
    }
}
