//! Deletion of volumes, and completion of changes that a failed write has interrupted.

use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{mark, planted};
use futures::future::{join_all, select};

use super::state::Until;
use super::{Inner, Pool, Volume};
use crate::error::VolumeError;
use crate::id::{Generation, VolumeId};

/// Longest time that a resume waits for requests to deleted volumes.
const QUIESCE_MAX: Duration = Duration::from_millis(500);

impl Pool {
    /// Deletes a volume, and all of its data that no snapshot or clone shares. Running requests end; new ones
    /// are refused. The space is reused once the deletion is durable and all requests have ended.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`]; [`VolumeError::StaleGeneration`] if the volume has seen a higher
    /// generation.
    pub async fn delete_volume(&self, id: VolumeId, generation: Generation) -> Result<(), VolumeError> {
        self.inner.begin_deletion(id, generation)?;
        self.inner.finish_deletion(id).await
    }
}

impl Inner {
    /// Commits a deletion that has begun, and frees its space.
    pub(super) async fn finish_deletion(self: &Rc<Self>, id: VolumeId) -> Result<(), VolumeError> {
        self.retry_waiting(id);
        if !planted!("lvol-deletion-not-committed") {
            self.commit().await?;
        }
        self.quiesce(id).await;
        self.remove_deleted(id);
        // Other volumes may have dropped their references by changes that are not durable. After a failure
        // the space comes back later.
        if self.commit_map_changes(Until::Durable).await.is_ok() {
            self.reclaim().await;
        }
        Ok(())
    }

    /// Refuses all further requests to a volume, and leaves it out of the next checkpoint.
    pub(super) fn begin_deletion(&self, id: VolumeId, generation: Generation) -> Result<(), VolumeError> {
        let mut state = self.state.borrow_mut();
        if let Some(reason) = &state.read_only {
            return Err(reason.clone().into());
        }
        let volume = state.volumes.get_mut(&id).ok_or(VolumeError::NotFound(id))?;
        match volume.generation() {
            Some(seen) if seen > generation => {
                return Err(VolumeError::StaleGeneration { ordered: generation, seen });
            }
            _ => {}
        }
        let frozen = volume.data().is_some_and(|data| data.frozen > 0);
        if frozen || matches!(volume, Volume::Preparing(_) | Volume::Committing(_) | Volume::Deleting(_)) {
            return Err(VolumeError::Busy(id));
        }
        let data = match std::mem::replace(volume, Volume::Deleting(None)) {
            Volume::Ready(data) | Volume::Isolated(data, _) | Volume::Trash(data, _) => Some(data),
            _ => None,
        };
        if let Some(device) = data.as_ref().and_then(|data| data.device.as_ref()) {
            device.remove();
        }
        *volume = Volume::Deleting(data);
        Ok(())
    }

    /// Removes a volume from memory after its deletion is durable, and drops its references. Does nothing if
    /// that was done.
    pub(super) fn remove_deleted(&self, id: VolumeId) {
        {
            let mut state = self.state.borrow_mut();
            let state = &mut *state;
            if !matches!(state.volumes.get(&id), Some(Volume::Deleting(_))) {
                return;
            }
            if let Some(Volume::Deleting(Some(data))) = state.volumes.remove(&id) {
                mark!("lvol-space-released");
                data.note_own_leaves(&mut state.compaction);
                data.note_scattered_leaves(&mut state.compaction);
                let was_active = data.map.is_active();
                data.map.release(&mut state.space);
                state.journal.forget(id);
                state.reservations.set(id, 0);
                if was_active {
                    state.count_reservations(data.record.family);
                }
            }
            if state.damaged().is_none() {
                // All extents in use are known again.
                state.space.release_withheld();
            }
        }
        self.defer_frees();
    }

    /// Completes creations and deletions whose commit failed, once the state in memory is durable.
    ///
    /// A request to a deleted volume may hang on its disk. So this waits for a limited time, and the rest
    /// goes on in the background.
    pub(super) async fn finish_interrupted_changes(self: &Rc<Self>) {
        let (mut created, mut deleted) = (Vec::new(), Vec::new());
        for (id, volume) in &self.state.borrow().volumes {
            match volume {
                Volume::Committing(_) => created.push(*id),
                Volume::Deleting(_) => deleted.push(*id),
                _ => {}
            }
        }
        for id in created {
            // A durable volume always comes into service.
            drop(self.activate(id));
        }
        let removed = deleted.into_iter().map(|id| {
            let inner = Rc::clone(self);
            self.handle.spawn(async move {
                inner.quiesce(id).await;
                inner.remove_deleted(id);
                inner.reclaim().await;
            })
        });
        select(join_all(removed), self.handle.sleep(QUIESCE_MAX)).await;
        self.reclaim().await;
    }
}
