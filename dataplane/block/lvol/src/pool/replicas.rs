//! Durable state of replicas: their id, the last session, the member record, the boot id
//! (docs/internals/replication-protocol.md).

use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use basalt_bdev::{BlockDevice, BlockSize, Condition};
use basalt_clock::planted;
use basalt_ids::ReplicaId;
use basalt_replica_wire::Session;

use super::state::Until;
use super::{Pool, Volume, VolumeData};
use crate::error::VolumeError;
use crate::id::{Epoch, VolumeId};
use crate::layout::{BootId, HISTORY_MAX, HistoryEntry, Membership, StoredRecord};
use crate::volume::{LogicalVolume, VolumeAtEpoch};

impl Pool {
    /// Durably marks a volume as a replica, and allocates its record pages. Does nothing if it already is a
    /// replica with this id and block size.
    ///
    /// # Errors
    /// [`VolumeError::WrongKind`] if it is another replica, or has served another block size: the desired
    /// state may be older than the record.
    pub async fn make_replica(
        &self,
        id: VolumeId,
        replica: ReplicaId,
        block: BlockSize,
    ) -> Result<Membership, VolumeError> {
        if block != BlockSize::B512 && block != BlockSize::B4096 {
            return Err(VolumeError::OutOfBounds("block size"));
        }
        let inner = Rc::clone(&self.inner);
        // Run as a task, so that a caller that is cancelled frees no page that is being written.
        let made = self.inner.handle.spawn(async move {
            let lock = inner.record_lock(id)?;
            let _held = lock.lock().await;
            let found = inner.state.borrow_mut().ready_mut(id).map(|data| data.record.replica.membership);
            let found = found.ok_or(VolumeError::NotFound(id))?;
            let session = found.and_then(|found| found.session);
            let wanted = Membership { replica, block_bytes: block.bytes(), session };
            let is_used = found.is_some_and(|found| found.replica != replica || found.session.is_some());
            if found != Some(wanted) {
                if is_used && !planted!("member-relabelled-by-old-order") {
                    return Err(VolumeError::WrongKind(
                        id,
                        "a different replica from the one in the desired state",
                    ));
                }
                let change = |data: &mut VolumeData| data.record.replica.membership = Some(wanted);
                inner.replace_record_pages(id, StoredRecord::default(), change).await?;
            }
            Ok(wanted)
        });
        made.await
    }

    /// Fences all channels of a volume at once, whatever their epoch. Requests in flight continue.
    pub fn cut_off(&self, id: VolumeId) {
        let device = self.inner.state.borrow_mut().ready_mut(id).and_then(|data| data.device.clone());
        if let Some(shared) = device.as_ref().map(|device| device.shared()) {
            shared.raised_epoch.revoke(&shared.fence_count);
        }
    }

    /// Starts a session on a replica: [`Pool::raise_epoch`], with the session stored in the same checkpoint.
    /// It waits for a store in flight. Earlier sessions of the same epoch must be fenced first with
    /// [`Pool::cut_off`].
    ///
    /// # Errors
    /// As for [`Pool::raise_epoch`]; [`VolumeError::WrongKind`] if the volume is not a replica.
    pub async fn begin_session(&self, id: VolumeId, session: Session) -> Result<VolumeAtEpoch, VolumeError> {
        let lock = self.inner.record_lock(id)?;
        let _held = lock.lock().await;
        self.inner.check_writable()?;
        self.inner
            .state
            .borrow_mut()
            .ready_mut(id)
            .ok_or(VolumeError::NotFound(id))?
            .note_session(session)?;
        let device = self.raise_epoch(id, session.epoch).await?;
        // The session can read the drained writes, so they must survive a crash of the process.
        self.inner.commit_map_changes(Until::Written).await?;
        Ok(device)
    }

    /// Fences like [`Pool::raise_epoch`], but only until the process exits. A read-only pool can do no more.
    ///
    /// # Errors
    /// The volume is not in service, or has seen a higher epoch.
    pub async fn fence_in_memory(&self, id: VolumeId, epoch: Epoch) -> Result<VolumeAtEpoch, VolumeError> {
        let device = self.inner.state.borrow_mut().ready_mut(id).and_then(|data| data.device.clone());
        let device = device.ok_or(VolumeError::NotFound(id))?;
        device.shared().raised_epoch.raise(epoch, &device.shared().fence_count);
        self.complete_fence(&device, epoch).await
    }

    /// Last stored member record of a replica. `None` if it is damaged, or the volume is not a replica.
    #[must_use]
    pub fn member_record(&self, id: VolumeId) -> Option<StoredRecord> {
        self.inner.record_pages(id).map(|pages| pages.stored.borrow().clone())
    }

    /// True if the record of a replica was stored before the import. Its boot id may then be wrongly
    /// unchanged, since a new process cannot learn of an earlier failed flush.
    #[must_use]
    pub fn is_record_imported(&self, id: VolumeId) -> bool {
        self.inner.record_pages(id).is_some_and(|pages| pages.is_imported.get())
    }

    /// Replicas that are in service or can return to it from the trash, each with its size in bytes.
    #[must_use]
    pub fn replicas(&self) -> Vec<(VolumeId, Membership, u64)> {
        let state = self.inner.state.borrow();
        state.volumes.values().filter_map(Volume::replica).collect()
    }

    /// One of [`Self::replicas`].
    #[must_use]
    pub fn replica(&self, id: VolumeId) -> Option<(VolumeId, Membership, u64)> {
        self.inner.state.borrow().volumes.get(&id)?.replica()
    }

    /// Stores the record of a replica durably, as a rule with one write. The future must run to its end.
    ///
    /// A replica is *lone* unless its record names another one as in sync. Before such a record is stored,
    /// the replica's checksums are made durable, and its writes are logged from then on.
    ///
    /// # Errors
    /// The reason why not. The disk may hold the old record or the new one.
    pub async fn store_member_record(&self, id: VolumeId, stored: StoredRecord) -> Result<(), VolumeError> {
        let inner = &self.inner;
        let lock = inner.record_lock(id)?;
        let _held = lock.lock().await;
        inner.check_writable()?;
        let (coverage, has_peers) = {
            let mut state = inner.state.borrow_mut();
            let data = state.ready_mut(id).ok_or(VolumeError::NotFound(id))?;
            data.membership_mut()?;
            (Rc::clone(&data.coverage), data.has_peers_in(&stored))
        };
        if !has_peers {
            inner.cover(id).await?.ok_or(VolumeError::NotFound(id))?.stay();
        }
        match inner.record_pages(id).filter(|pages| pages.sound.get()) {
            Some(pages) if planted!("member-record-not-persisted") => {
                pages.stored.replace(stored);
            }
            Some(pages) => inner.write_record(&pages, stored, true).await?,
            None => inner.replace_record_pages(id, stored, |_| ()).await?,
        }
        coverage.note_record(has_peers);
        Ok(())
    }

    /// True if completed writes may be lost before a flush.
    #[must_use]
    pub fn has_write_cache(&self) -> bool {
        self.inner.shared.volatile
    }

    /// Current boot id. It survives a restart of the process if the write caches are known to. `None` if a
    /// disk has lost writes.
    ///
    /// A failed write alone does not invalidate it: a driver reports each failure that may have emptied a
    /// cache as [`Condition::WritesLost`].
    #[must_use]
    pub fn boot_id(&self) -> Option<BootId> {
        let inner = &self.inner;
        if inner.disks.borrow().iter().flatten().any(|disk| has_lost_writes(&*disk.device)) {
            return None;
        }
        Some(self.first_boot_id())
    }

    /// Same as [`Self::boot_id`] for one volume, which a member without its data does not concern.
    #[must_use]
    pub fn boot_id_of(&self, volume: &LogicalVolume) -> Option<BootId> {
        keeps_writes(volume).then(|| self.first_boot_id())
    }

    /// Boot id that the pool has had since its import, whether it still holds or not.
    pub(super) fn first_boot_id(&self) -> BootId {
        let random = || BootId(NonZeroU64::MIN | self.inner.handle.random_u64());
        *self.inner.state.borrow_mut().boot.get_or_insert_with(random)
    }

    /// Erases an invalidated boot id from the record of a replica: the next process will not know of the
    /// failed flush, and may compute the same id again. The write is not flushed, as it matters only while
    /// the cache survives. The future must run to its end.
    ///
    /// # Errors
    /// The write failed.
    pub async fn erase_boot_id(&self, id: VolumeId) -> Result<(), VolumeError> {
        let lock = self.inner.record_lock(id)?;
        let _held = lock.lock().await;
        let Some(pages) = self.inner.record_pages(id) else { return Ok(()) };
        let stored = pages.stored.borrow().clone();
        let forbidden = self.inner.check_writable().is_err_and(|reason| !reason.is_resumable());
        let device = self.inner.state.borrow_mut().ready_mut(id).and_then(|data| data.device.clone());
        let current = device.map_or_else(|| self.boot_id(), |device| self.boot_id_of(&device));
        if forbidden || stored.boot.is_none() || stored.boot == current {
            return Ok(());
        }
        self.inner.write_record(&pages, StoredRecord { boot: None, ..stored }, false).await
    }
}

/// Returns whether neither the lead, nor a disk with data of a volume, nor a suspension has lost its writes.
pub(super) fn keeps_writes(volume: &LogicalVolume) -> bool {
    let shared = volume.shared();
    let mut disks = shared.disks().chain([0]).filter_map(|disk| shared.pool.device(disk));
    !shared.is_rolled_back.load(Ordering::Acquire) && !disks.any(|disk| has_lost_writes(&*disk))
}

pub(super) fn has_lost_writes(disk: &dyn BlockDevice) -> bool {
    matches!(disk.info().condition(), Condition::WritesLost(_) | Condition::Shortened(_))
}

impl Volume {
    pub(super) fn replica(&self) -> Option<(VolumeId, Membership, u64)> {
        let (Self::Ready(data) | Self::Trash(data, None)) = self else { return None };
        Some((data.record.id, data.record.replica.membership?, data.record.size))
    }
}

impl VolumeData {
    fn membership_mut(&mut self) -> Result<&mut Membership, VolumeError> {
        self.record.replica.membership.as_mut().ok_or(VolumeError::WrongKind(self.record.id, "not a replica"))
    }

    /// Notes a session for the next checkpoint, and a new epoch in the history.
    fn note_session(&mut self, session: Session) -> Result<(), VolumeError> {
        if session.epoch < self.record.epoch {
            return Err(VolumeError::StaleEpoch { ordered: session.epoch, seen: self.record.epoch });
        }
        let before = self.membership_mut()?.session.replace(session);
        if before.is_none_or(|before| before.epoch != session.epoch) {
            let pages = self.record_pages.as_ref();
            let version = pages.and_then(|pages| Some(pages.stored.borrow().record.as_ref()?.set_version.0));
            let history = &mut self.record.replica.history;
            history.push(HistoryEntry { epoch: session.epoch, set_version: version.unwrap_or(0) });
            history.drain(..history.len().saturating_sub(HISTORY_MAX));
        }
        self.touch();
        Ok(())
    }
}
