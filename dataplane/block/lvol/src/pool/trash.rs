//! Trash: deleted volumes whose data stays until the pool needs the space.
//!
//! A volume in the trash has no device. It can only be restored, or purged. Chunks that only trashed volumes
//! have are reclaimable, and count as free.

use std::sync::Arc;

use basalt_clock::{mark, planted};

use super::usage::chunk_limit;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::VolumeError;
use crate::id::{Epoch, Generation, PurgeOrder, VolumeId};
use crate::layout::DamageReason;
use crate::volume::LogicalVolume;

/// Deleted volume that can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrashedVolume {
    /// Id of the volume.
    pub id: VolumeId,
    /// Generation of its deletion.
    pub generation: Generation,
    /// Position in the purge order.
    pub order: PurgeOrder,
    /// Bytes that its purge frees, after the purges before it. An estimate from the time of its deletion or
    /// of the import.
    pub reclaimable: u64,
}

/// Result of the first step of a deletion.
enum Trashing {
    /// The volume was in the trash already, durably.
    Done,
    /// Requests must end, then a commit follows.
    Begun,
    /// The volume is damaged, so there is nothing to restore.
    Damaged,
}

impl Pool {
    /// Moves a volume to the trash. Running requests end; new ones are refused. All completed writes are
    /// durable together with the deletion. A volume is deleted permanently if it is damaged, or if the
    /// metadata areas have no page to record its deletion even after purges.
    ///
    /// # Errors
    /// As for [`Pool::delete_volume`].
    pub async fn trash_volume(
        &self,
        id: VolumeId,
        generation: Generation,
        order: PurgeOrder,
    ) -> Result<(), VolumeError> {
        let inner = &self.inner;
        let _covered = inner.cover(id).await?;
        match inner.with_room(|| inner.begin_trashing(id, generation, order)).await {
            Ok(Trashing::Done) => return Ok(()),
            Ok(Trashing::Damaged) | Err(VolumeError::MetadataFull) => {
                return self.delete_volume(id, generation).await;
            }
            Ok(Trashing::Begun) => {}
            Err(error) => return Err(error),
        }
        inner.retry_waiting(id);
        inner.quiesce(id).await;
        inner.mark_trashed(id);
        inner.count_reservations_of(id);
        inner.commit().await?;
        mark!("lvol-volume-trashed");
        Ok(())
    }

    /// Restores a volume from the trash with all of its data. That is durable before the volume is in
    /// service.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`] if it was purged; [`VolumeError::StaleRestore`] if `generation` is not
    /// higher than that of its deletion; [`VolumeError::Full`] if other volumes need its space;
    /// [`VolumeError::Isolated`] if it is restored and cannot be used.
    pub async fn restore_volume(
        &self,
        id: VolumeId,
        generation: Generation,
        epoch: Epoch,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let inner = &self.inner;
        let isolated = loop {
            match inner.begin_restore(id, generation, epoch) {
                Err(VolumeError::Full { needed, free }) if inner.free_expendable(needed - free).await => {}
                begun => break begun?,
            }
        };
        if !planted!("lvol-return-not-committed") {
            inner.commit().await?;
        }
        mark!("lvol-volume-brought-back");
        match isolated {
            Some(reason) => Err(reason.into()),
            None => inner.activate(id),
        }
    }

    /// Bytes that only trashed volumes hold. They count as free.
    #[must_use]
    pub fn reclaimable(&self) -> u64 {
        self.inner.state.borrow().space.reclaimable() * self.inner.shared.chunk_bytes()
    }

    /// Volumes in the trash, in the order of their purges.
    #[must_use]
    pub fn trash(&self) -> Vec<TrashedVolume> {
        let state = self.inner.state.borrow();
        let mut trash: Vec<TrashedVolume> = state
            .volumes
            .iter()
            .filter_map(|(id, volume)| match volume {
                Volume::Trash(data, _) => Some(TrashedVolume {
                    id: *id,
                    generation: data.record.generation,
                    order: data.record.deleted.unwrap_or_default(),
                    reclaimable: data.reclaimable * state.chunk_bytes,
                }),
                _ => None,
            })
            .collect();
        trash.sort_unstable_by_key(|volume| (volume.order, volume.id));
        trash
    }
}

impl Inner {
    /// Takes a volume out of service and notes its deletion.
    fn begin_trashing(
        &self,
        id: VolumeId,
        generation: Generation,
        order: PurgeOrder,
    ) -> Result<Trashing, VolumeError> {
        let mut state = self.state.borrow_mut();
        if let Some(reason) = &state.read_only {
            return Err(reason.clone().into());
        }
        let (durable, has_room) = (state.checkpoints.is_current(), self.has_room_for_page(&state));
        let volume = state.volumes.get_mut(&id).ok_or(VolumeError::NotFound(id))?;
        if let Some(seen) = volume.generation().filter(|seen| *seen > generation) {
            return Err(VolumeError::StaleGeneration { ordered: generation, seen });
        }
        let is_marked =
            |data: &VolumeData| data.record.deleted == Some(order) && data.record.generation == generation;
        if !has_room && !volume.data().is_some_and(is_marked) {
            return Err(VolumeError::MetadataFull);
        }
        let (mut data, isolated) = match std::mem::replace(volume, Volume::Deleting(None)) {
            Volume::Ready(data) if data.frozen == 0 => (data, None),
            Volume::Isolated(data, reason) if data.frozen == 0 => (data, Some(reason)),
            Volume::Trash(data, isolated) => (data, isolated),
            other => {
                *volume = other;
                let damaged = matches!(volume, Volume::Damaged { .. });
                return if damaged { Ok(Trashing::Damaged) } else { Err(VolumeError::Busy(id)) };
            }
        };
        let known = is_marked(&data);
        if let Some(device) = data.device.take() {
            device.remove();
        }
        let done = known && durable && !data.map.is_active();
        if !known {
            data.record.generation = generation;
            data.record.deleted = Some(order);
            data.is_waived = false;
            data.touch();
        }
        *volume = Volume::Trash(data, isolated);
        Ok(if done { Trashing::Done } else { Trashing::Begun })
    }

    /// Marks the map of a trashed volume, whose requests have ended. Its chunks become reclaimable.
    fn mark_trashed(&self, id: VolumeId) {
        let mut state = self.state.borrow_mut();
        let State { volumes, space, compaction, .. } = &mut *state;
        let Some(Volume::Trash(data, _)) = volumes.get_mut(&id) else { return };
        if data.map.is_active() {
            let before: u64 = space.refcounts().reclaimable().iter().sum();
            data.note_own_leaves(compaction);
            data.note_scattered_leaves(compaction);
            data.map.mark_trashed(space);
            data.reclaimable = space.refcounts().reclaimable().iter().sum::<u64>() - before;
        }
    }

    /// Marks the maps of all volumes that were in the trash at the import.
    pub(super) fn mark_all_trashed(&self) {
        let mut trash: Vec<(Option<PurgeOrder>, VolumeId)> = {
            let state = self.state.borrow();
            let trash = state.volumes.iter().filter_map(|(id, volume)| match volume {
                Volume::Trash(data, _) => Some((data.record.deleted, *id)),
                _ => None,
            });
            trash.collect()
        };
        // In the order of purges: an extent that several share counts for the last one, whose purge will free
        // it.
        trash.sort_unstable();
        trash.into_iter().for_each(|(_, id)| self.mark_trashed(id));
    }

    /// Takes a volume out of the trash. The next checkpoint makes that durable. Returns the reason if the
    /// volume is isolated.
    fn begin_restore(
        &self,
        id: VolumeId,
        generation: Generation,
        epoch: Epoch,
    ) -> Result<Option<DamageReason>, VolumeError> {
        let mut state = self.state.borrow_mut();
        if let Some(reason) = &state.read_only {
            return Err(reason.clone().into());
        }
        state.check_restore(id, generation)?;
        let State { volumes, space, compaction, .. } = &mut *state;
        let volume = volumes.get_mut(&id).ok_or(VolumeError::NotFound(id))?;
        let (mut data, isolated) = match std::mem::replace(volume, Volume::Deleting(None)) {
            Volume::Trash(data, isolated) if !data.map.is_active() && data.record.generation < generation => {
                (data, isolated)
            }
            other => {
                *volume = other;
                return Err(match volume {
                    Volume::Trash(data, _) if !data.map.is_active() => {
                        VolumeError::StaleRestore { ordered: generation, deleted: data.record.generation }
                    }
                    Volume::Ready(_) | Volume::Isolated(..) | Volume::Damaged { .. } => {
                        VolumeError::Exists(id)
                    }
                    _ => VolumeError::Busy(id),
                });
            }
        };
        data.record.deleted = None;
        data.record.generation = generation;
        data.record.epoch = data.record.epoch.max(epoch);
        data.touch();
        data.note_own_leaves(compaction);
        data.map.unmark_trashed(space);
        let family = data.record.family;
        *volume = match isolated {
            Some(reason) => Volume::Isolated(data, reason),
            None => Volume::Committing(data),
        };
        state.count_reservations(family);
        Ok(isolated)
    }
}

impl State {
    /// Checks that a volume can leave the trash without taking reserved space, by trying it in memory. A
    /// snapshot must not fill the pool of thin volumes either: the control plane goes by an older report.
    fn check_restore(&mut self, id: VolumeId, generation: Generation) -> Result<(), VolumeError> {
        let Some(Volume::Trash(data, _)) = self.volumes.get(&id) else { return Ok(()) };
        let all = || self.listed().filter_map(|(_, volume)| volume.data());
        let is_thin =
            |it: &VolumeData| it.map.is_active() && !it.record.flags.thick && !it.record.flags.snapshot;
        let is_limited = data.record.flags.snapshot && all().any(is_thin);
        let is_restorable = !data.map.is_active() && data.record.generation < generation;
        if !is_restorable || !(is_limited || all().any(|it| it.record.flags.thick)) {
            return Ok(());
        }
        let limit = if is_limited { chunk_limit(self.space.total()) } else { u64::MAX };
        let [with, without] = [true, false].map(|is_active| {
            if let Some(data) = self.volumes.get_mut(&id).and_then(Volume::data_mut) {
                let family = data.record.family;
                if is_active {
                    data.map.unmark_trashed(&mut self.space)
                } else {
                    data.map.mark_trashed(&mut self.space)
                }
                self.count_reservations(family);
            }
            (self.reserve_missing(), self.used().saturating_sub(self.space.deferred()).saturating_sub(limit))
        });
        let free = self.unreserved().min(limit.saturating_sub(self.used()));
        match with.0.saturating_sub(without.0).max(with.1.saturating_sub(without.1)) {
            0 => Ok(()),
            missing => Err(self.full(free + missing, free)),
        }
    }
}
