//! Expendable snapshots: those that Basalt keeps for its own convenience, such as the base of the next
//! backup. The pool deletes one when nothing else gives a write or a new volume its space.

use std::rc::Rc;

use basalt_clock::mark;

use super::state::EXTENT;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::VolumeError;
use crate::id::VolumeId;

impl Pool {
    /// Durably sets whether the pool may delete a snapshot when it lacks space.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`] if it has done so; [`VolumeError::WrongKind`] for a volume.
    pub async fn set_expendable(&self, id: VolumeId, expendable: bool) -> Result<(), VolumeError> {
        match self.inner.state.borrow().volumes.get(&id) {
            Some(Volume::Deleting(_)) => return Err(VolumeError::NotFound(id)),
            Some(Volume::Ready(data)) if !data.record.flags.snapshot => {
                return Err(VolumeError::WrongKind(id, "not a snapshot"));
            }
            _ => {}
        }
        self.inner.change(id, |data| data.record.expendable = expendable && data.record.flags.snapshot).await
    }
}

impl State {
    fn expendables(&self) -> impl Iterator<Item = &VolumeData> {
        self.volumes.values().filter_map(|volume| match volume {
            Volume::Ready(data)
                if data.record.expendable && data.record.flags.snapshot && data.frozen == 0 =>
            {
                Some(&**data)
            }
            _ => None,
        })
    }

    /// Upper bound of the chunks that expendable snapshots hold, or keep reserved.
    fn expendable_chunks_max(&self) -> u64 {
        let held: u64 =
            self.expendables().map(|data| data.record.extents(self.chunk_bytes * EXTENT) * EXTENT).sum();
        if held == 0 { 0 } else { held + self.reserved() - self.reservations.total() }
    }

    /// Picks the expendable snapshot to delete: one of the writer's family, whose chunks it may write in
    /// place then, else the oldest that holds space or a reservation.
    fn next_expendable(&self, writer: Option<VolumeId>) -> Option<&VolumeData> {
        let family = writer.and_then(|id| Some(self.volumes.get(&id)?.data()?.record.family));
        let is_worth = |data: &&VolumeData| {
            let relatives = self
                .volumes
                .values()
                .filter_map(Volume::data)
                .filter(|other| other.record.family == data.record.family);
            let mut differs_or_reserves =
                relatives.filter(|other| !other.record.expendable && other.map.is_active()).map(|other| {
                    self.reservations.of(other.record.id) > 0
                        || other.map.next_unshared_leaf(&data.map, 0).is_some()
                });
            Some(data.record.family) == family
                || differs_or_reserves.clone().next().is_none()
                || differs_or_reserves.any(|is| is)
        };
        self.expendables()
            .filter(is_worth)
            .min_by_key(|data| (Some(data.record.family) != family, data.record.created))
    }
}

impl Inner {
    /// Starts to delete an expendable snapshot for a volume that lacks space. False if none would help.
    pub(super) fn drop_expendable(self: &Rc<Self>, writer: Option<VolumeId>) -> bool {
        let (Some(id), inner) = (self.begin_dropping(writer), Rc::clone(self)) else { return false };
        // A failure shows in the pool's health.
        drop(self.handle.spawn(async move { inner.finish_deletion(id).await }));
        true
    }

    /// Deletes an expendable snapshot, if all of them together may give the missing bytes.
    pub(super) async fn free_expendable(self: &Rc<Self>, missing: u64) -> bool {
        let may_suffice = self.state.borrow().expendable_chunks_max() * self.shared.chunk_bytes() >= missing;
        let Some(id) = may_suffice.then(|| self.begin_dropping(None)).flatten() else { return false };
        self.finish_deletion(id).await.is_ok()
    }

    fn begin_dropping(&self, writer: Option<VolumeId>) -> Option<VolumeId> {
        let next =
            self.state.borrow().next_expendable(writer).map(|data| (data.record.id, data.record.generation));
        let (id, _) = next.filter(|(id, generation)| self.begin_deletion(*id, *generation).is_ok())?;
        mark!("lvol-expendable-dropped");
        self.state.borrow_mut().expendable_dropped += 1;
        Some(id)
    }
}
