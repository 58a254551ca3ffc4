//! Snapshots and clones: a second extent map that shares all nodes with the first.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_clock::{mark, planted};
use futures::channel::oneshot;
use serde::Serialize;

use super::state::EXTENT;
use super::volumes::NewVolume;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::VolumeError;
use crate::extent_map::ExtentMap;
use crate::id::{Epoch, Generation, VolumeId};
use crate::layout::{
    DamageReason, NAME_BYTES_MAX, NQN_BYTES_MAX, ReplicaRecord, VolumeFlags, VolumeIdentity, VolumeRecord,
};
use crate::volume::LogicalVolume;

/// Longest time for which a volume stays prepared for an announced snapshot.
const ANNOUNCEMENT: Duration = Duration::from_secs(10);

/// Description of a new snapshot.
#[derive(Clone, Debug)]
pub struct NewSnapshot {
    /// Id of the snapshot, among those of volumes.
    pub id: VolumeId,
    /// Generation of the desired state that asks for it.
    pub generation: Generation,
    /// Epoch of the desired state that asks for it.
    pub epoch: Epoch,
    /// Name for people, at most 253 bytes.
    pub name: String,
    /// Identity that hosts see, with an NQN of at most 223 bytes.
    pub identity: VolumeIdentity,
}

/// Difference between two volumes of one family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SnapshotDifference {
    /// Ranges of bytes in order. They are whole extents, joined with their neighbours, and cut at the end of
    /// the larger volume.
    pub ranges: Vec<Range<u64>>,
}

impl Pool {
    /// Takes a snapshot: a read-only volume with the present data of `origin`.
    ///
    /// The snapshot holds every write that had completed at the call. If it holds a later write, it also
    /// holds all that completed before that one began. Writes pause while running ones end. The snapshot is
    /// durable with all of its data when the future has ended.
    ///
    /// # Errors
    /// The reason why not, such as [`VolumeError::Full`] if a thick origin's size cannot be reserved.
    /// The pool is unchanged unless it became read-only.
    pub async fn snapshot(
        &self,
        origin: VolumeId,
        new: NewSnapshot,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let inner = Rc::clone(&self.inner);
        // Run as a task, so that a caller that is cancelled does not leave the volume frozen.
        self.inner.handle.spawn(async move { inner.take_snapshot(origin, new).await }).await
    }

    /// Prepares a snapshot that follows within seconds, while writes go on. The checksums of `origin` are
    /// stored now, so the time of the snapshot does not grow with the data that was written.
    ///
    /// # Errors
    /// The checksums cannot be stored.
    pub async fn announce_snapshot(&self, origin: VolumeId) -> Result<(), VolumeError> {
        let inner = Rc::clone(&self.inner);
        let covered = self.inner.handle.spawn(async move { inner.cover(origin).await }).await?;
        let (announced, taken) = oneshot::channel();
        let mut state = self.inner.state.borrow_mut();
        state.ready_mut(origin).ok_or(VolumeError::NotFound(origin))?.announced = Some(announced);
        let handle = self.inner.handle.clone();
        drop(self.inner.handle.spawn(async move {
            handle.timeout(ANNOUNCEMENT, taken).await;
            drop(covered);
        }));
        Ok(())
    }

    /// Clones a snapshot: creates a writable volume that begins with its data. `new.size` may be larger. A
    /// thin clone shares the snapshot's extents; a thick one is a full copy.
    ///
    /// # Errors
    /// [`VolumeError::WrongKind`] if `snapshot` is not a snapshot; otherwise as for a new volume.
    pub async fn clone_snapshot(
        &self,
        snapshot: VolumeId,
        new: NewVolume,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        if !new.thin {
            return self.copy_snapshot(snapshot, new).await;
        }
        let id = new.id;
        self.inner.with_room(|| self.inner.prepare_clone(snapshot, new.clone())).await?;
        self.inner.commit().await?;
        self.inner.activate(id)
    }

    /// Converts a snapshot into a thick volume, which takes over its data and reserves the rest of its size.
    /// One checkpoint creates the volume and deletes the snapshot, so a power failure leaves one of them.
    ///
    /// # Errors
    /// [`VolumeError::Busy`] while the snapshot has relatives; otherwise as [`Self::clone_snapshot`].
    pub async fn convert_snapshot(
        &self,
        snapshot: VolumeId,
        new: NewVolume,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let new = NewVolume { thin: false, ..new };
        self.inner.with_room(|| self.inner.prepare_conversion(snapshot, &new)).await?;
        self.inner.finish_deletion(snapshot).await?;
        self.inner.activate(new.id)
    }

    /// Difference between two volumes of one family, such as two snapshots of one volume. A range in it may
    /// hold equal bytes.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`]; [`VolumeError::WrongKind`] if the two are of different families.
    pub fn difference(&self, from: VolumeId, to: VolumeId) -> Result<SnapshotDifference, VolumeError> {
        let state = self.inner.state.borrow();
        let data = |id| state.volumes.get(&id).and_then(Volume::data).ok_or(VolumeError::NotFound(id));
        let (from, to) = (data(from)?, data(to)?);
        let unrelated = VolumeError::WrongKind(to.record.id, "of another family");
        SnapshotDifference::between(from, to, self.inner.shared.extent_bytes).ok_or(unrelated)
    }
}

impl SnapshotDifference {
    /// Compares two volumes. `None`: they are of different families.
    pub(super) fn between(from: &VolumeData, to: &VolumeData, extent_bytes: u64) -> Option<Self> {
        if from.record.family != to.record.family {
            return None;
        }
        let end = from.record.size.max(to.record.size);
        let mut ranges: Vec<Range<u64>> = Vec::new();
        from.map.each_difference(&to.map, |extent| {
            let range = extent * extent_bytes..((extent + 1) * extent_bytes).min(end);
            match ranges.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => ranges.push(range),
            }
        });
        Some(Self { ranges })
    }
}

impl Inner {
    async fn take_snapshot(
        self: Rc<Self>,
        origin: VolumeId,
        new: NewSnapshot,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let id = new.id;
        let covered = self.cover(origin).await?;
        self.with_room(|| self.freeze(origin, new.clone())).await?;
        if !planted!("lvol-snapshot-without-grace") {
            self.quiesce(origin).await;
        }
        let flushed = self.flush_members_of(origin).await;
        let shared = self.share_map(origin, id, flushed);
        drop(covered);
        self.retry_waiting(origin);
        shared?;
        if !planted!("lvol-snapshot-not-committed") {
            self.commit().await?;
        }
        mark!("lvol-snapshot-taken");
        self.activate(id)
    }

    /// Flushes the members with data of a frozen volume. A suspension could otherwise leave a snapshot
    /// without some of its data.
    async fn flush_members_of(&self, origin: VolumeId) -> Result<(), VolumeError> {
        let disks = self.state.borrow_mut().ready_mut(origin).map_or(0, |data| data.disks & !1);
        self.flush_chosen(disks).await.map_err(|failed| failed.fault)?;
        match disks & self.shared.suspended() {
            0 => Ok(()),
            suspended => Err(DamageReason::DiskMissing(suspended.trailing_zeros()).into()),
        }
    }

    /// Pauses writes to the origin, and registers the snapshot.
    fn freeze(&self, origin: VolumeId, new: NewSnapshot) -> Result<(), VolumeError> {
        let mut state = self.state.borrow_mut();
        state.check_new(self, new.id, &new.name, &new.identity)?;
        state.ready_mut(origin).ok_or(VolumeError::NotFound(origin))?;
        state.reserve_for_snapshot(origin)?;
        let data = state.ready_mut(origin).ok_or(VolumeError::NotFound(origin))?;
        let record = VolumeRecord {
            id: new.id,
            generation: new.generation,
            epoch: new.epoch,
            set_version: data.record.set_version,
            name: new.name,
            identity: new.identity,
            flags: VolumeFlags { snapshot: true, ..VolumeFlags::default() },
            origin: Some(origin),
            replica: ReplicaRecord::default(),
            created: 0,
            scrub: Default::default(),
            deleted: None,
            expendable: None,
            provenance: None,
            ..data.record.clone()
        };
        data.frozen += 1;
        data.announced = None;
        let checksums = Arc::clone(&data.checksums);
        if let Some(device) = &data.device {
            // All requests find their extents shared from now on, and ask for a grant.
            device.shared().snapshots.fetch_add(1, Ordering::AcqRel);
        }
        let placeholder =
            VolumeData { checksums, ..VolumeData::new(record, ExtentMap::new(&self.pages), None) };
        state.volumes.insert(new.id, Volume::Preparing(Box::new(placeholder)));
        Ok(())
    }

    /// Shares the map after all requests have ended, and lets writes go on.
    fn share_map(
        &self,
        origin: VolumeId,
        id: VolumeId,
        flushed: Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        let state = &mut *self.state.borrow_mut();
        let sequence = state.checkpoints.last() + 1;
        let Some(Volume::Preparing(mut snapshot)) = state.volumes.remove(&id) else {
            panic!("only its creation changes a volume that is being prepared")
        };
        let Some(data) = state.volumes.get_mut(&origin).and_then(Volume::data_mut) else {
            return Err(VolumeError::NotFound(origin));
        };
        data.frozen -= 1;
        if flushed.is_err() {
            state.count_reservations(snapshot.record.family);
            return flushed;
        }
        data.note_own_leaves(&mut state.compaction);
        snapshot.map = data.map.share();
        snapshot.disks = data.map.disks();
        snapshot.record.size = data.record.size;
        snapshot.record.created = sequence;
        if !matches!(state.volumes.get(&origin), Some(Volume::Ready(_))) {
            // The origin is being deleted.
            snapshot.map.release(&mut state.space);
            return Err(VolumeError::NotFound(origin));
        }
        let family = snapshot.record.family;
        state.volumes.insert(id, Volume::Committing(snapshot));
        state.count_reservations(family);
        Ok(())
    }

    /// Registers a thick clone with its reservation, and begins the deletion of its snapshot.
    fn prepare_conversion(&self, snapshot: VolumeId, new: &NewVolume) -> Result<(), VolumeError> {
        let (owed, generation) = {
            let mut state = self.state.borrow_mut();
            let data = state.snapshot_to_clone(snapshot, new)?;
            let owed = new.size.div_ceil(self.shared.extent_bytes) * EXTENT - data.map.mapped_chunks();
            let (family, generation, is_frozen) =
                (data.record.family, data.record.generation, data.frozen > 0);
            let all = state.volumes.values().filter_map(Volume::data);
            // A thick relative could return from the trash, and a family has only one thick volume.
            let members = all.filter(|it| it.record.family == family);
            if is_frozen || members.filter(|it| it.map.is_active() || it.record.flags.thick).count() > 1 {
                return Err(VolumeError::Busy(snapshot));
            }
            state.check_reservation(owed)?;
            (owed, generation)
        };
        self.prepare_clone(snapshot, new.clone())?;
        self.state.borrow_mut().reservations.set(new.id, owed);
        self.begin_deletion(snapshot, generation)
    }

    /// Registers a clone.
    fn prepare_clone(&self, snapshot: VolumeId, new: NewVolume) -> Result<(), VolumeError> {
        let mut state = self.state.borrow_mut();
        state.check_new(self, new.id, &new.name, &new.identity)?;
        let sequence = state.checkpoints.last() + 1;
        let data = state.snapshot_to_clone(snapshot, &new)?;
        let family = data.record.family;
        let new = NewVolume { checksums: data.record.checksums, ..new };
        let record = new.into_record(self, family, Some(snapshot), sequence)?;
        let (map, checksums) = (data.map.share(), Arc::clone(&data.checksums));
        let clone = VolumeData { checksums, ..VolumeData::new(record, map, None) };
        state.volumes.insert(clone.record.id, Volume::Committing(Box::new(clone)));
        Ok(())
    }
}

impl State {
    /// Returns a snapshot, after checking that it can be cloned to the new volume.
    pub(super) fn snapshot_to_clone(
        &mut self,
        snapshot: VolumeId,
        new: &NewVolume,
    ) -> Result<&VolumeData, VolumeError> {
        let data = self.ready_mut(snapshot).ok_or(VolumeError::NotFound(snapshot))?;
        if !data.record.flags.snapshot {
            return Err(VolumeError::WrongKind(snapshot, "not a snapshot"));
        }
        if new.size < data.record.size {
            return Err(VolumeError::Shrinks { is: data.record.size, wanted: new.size });
        }
        data.record.check_data_key(new.key.as_ref())?;
        Ok(data)
    }

    /// Checks a new volume, snapshot or clone against the pool.
    pub(super) fn check_new(
        &self,
        inner: &Inner,
        id: VolumeId,
        name: &str,
        identity: &VolumeIdentity,
    ) -> Result<(), VolumeError> {
        if let Some(reason) = &self.read_only {
            return Err(reason.clone().into());
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(VolumeError::OutOfBounds("name"));
        }
        if identity.nqn.len() > NQN_BYTES_MAX {
            return Err(VolumeError::OutOfBounds("NQN"));
        }
        if self.volumes.contains_key(&id) {
            return Err(VolumeError::Exists(id));
        }
        let taken = self
            .volumes
            .values()
            .filter(|volume| !matches!(volume, Volume::Deleting(_)))
            .filter_map(Volume::data)
            .any(|data| data.record.identity.nqn == identity.nqn);
        if taken {
            return Err(VolumeError::NqnTaken(identity.nqn.clone()));
        }
        if inner.has_room_for_page(self) { Ok(()) } else { Err(VolumeError::MetadataFull) }
    }
}
