//! Expendable snapshots: those that Basalt keeps for its own convenience, such as the base of the next
//! backup. The pool deletes one when nothing else gives a write or a new volume its space, and only
//! if that helps. Those that a backup still reads go last, and only for a write.

use std::rc::Rc;

use basalt_clock::mark;

use super::space_waiters::Shortage;
use super::state::EXTENT;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::VolumeError;
use crate::id::VolumeId;
use crate::layout::{Expendable, LEAF_EXTENTS, ones};
use crate::metadata_client::MetadataCall;

/// Lookups in maps after which a snapshot is taken to hold space. Bounds the pause of the reactor.
const LOOKUPS_MAX: usize = 8192;

impl Pool {
    /// Durably sets whether the pool may delete a snapshot when it lacks space.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`] if it has done so; [`VolumeError::WrongKind`] for a volume.
    pub async fn set_expendable(&self, id: VolumeId, mark: Option<Expendable>) -> Result<(), VolumeError> {
        match self.inner.state.borrow().volumes.get(&id) {
            Some(Volume::Deleting(_)) => return Err(VolumeError::NotFound(id)),
            Some(Volume::Ready(data)) if !data.record.flags.snapshot => {
                return Err(VolumeError::WrongKind(id, "not a snapshot"));
            }
            _ => {}
        }
        self.inner
            .change(id, |data| data.record.expendable = mark.filter(|_| data.record.flags.snapshot))
            .await
    }
}

impl VolumeData {
    /// Returns whether it is expendable, and of a kind up to `last`.
    fn gives_way(&self, last: Expendable) -> bool {
        self.record.expendable.is_some_and(|kind| kind <= last) && self.record.flags.snapshot
    }

    /// Returns whether it has space in some chunks of an extent that none of the `others` keeps. A source
    /// counts even if they inherit from it, as compaction then merges it.
    fn holds_alone(&self, extent: u64, chunks: u16, others: &[&Self]) -> bool {
        let (own, others) =
            (self.map.get(extent).0, Vec::from_iter(others.iter().map(|it| it.map.get(extent).0)));
        ones(chunks & own.mapped_mask()).any(|at| {
            let (source, base) = (own.0[at].source(), own.0[at].base());
            let theirs = || others.iter().map(|other| other.0[at]);
            theirs().all(|it| it.source() != source)
                || (base.is_some() && theirs().all(|it| it.source() != base && it.base() != base))
        })
    }

    /// Returns whether it may have space anywhere that none of the `others` keeps.
    fn may_hold_alone(&self, others: &[&Self]) -> bool {
        let (mut next, mut lookups) = (0, 0);
        while let Some((first, leaf)) = self.map.leaf_from(next) {
            next = first + LEAF_EXTENTS as u64;
            if others.iter().filter_map(|it| it.map.leaf_of(first)).any(|other| std::ptr::eq(other, leaf)) {
                continue;
            }
            for (index, _) in leaf.mapped() {
                lookups += others.len();
                if lookups > LOOKUPS_MAX || self.holds_alone(first + index as u64, u16::MAX, others) {
                    return true;
                }
            }
        }
        false
    }
}

impl State {
    fn expendables(&self, last: Expendable) -> impl Iterator<Item = &VolumeData> {
        self.volumes.values().filter_map(move |volume| match volume {
            Volume::Ready(data) if data.gives_way(last) && data.frozen == 0 => Some(&**data),
            _ => None,
        })
    }

    /// Upper bound of the chunks that idle expendable snapshots hold, or keep reserved.
    fn expendable_chunks_max(&self) -> u64 {
        let chunks = |data: &VolumeData| data.record.extents(self.chunk_bytes * EXTENT) * EXTENT;
        let held: u64 = self.expendables(Expendable::Idle).map(chunks).sum();
        if held == 0 { 0 } else { held + self.reserved() - self.reservations.total() }
    }

    /// Picks the snapshot to delete: idle ones first, then those of the writer's family, then the oldest.
    fn next_expendable(&self, shortage: Shortage, call: Option<&MetadataCall>) -> Option<&VolumeData> {
        let writer = call.and_then(|call| self.volumes.get(&call.volume)?.data());
        // No host writes to a hidden volume.
        let is_for_host = writer.is_some_and(|data| !data.record.flags.hidden);
        let last = if is_for_host { Expendable::InUse } else { Expendable::Idle };
        let (family, mut all) =
            (writer.map(|data| data.record.family), Vec::from_iter(self.expendables(last)));
        all.sort_by_key(|data| {
            (data.record.expendable, Some(data.record.family) != family, data.record.created)
        });
        all.into_iter()
            .find(|data| shortage == Shortage::MetadataPages || self.gains_chunks(data, last, call))
    }

    /// Returns whether the deletion of a snapshot frees space, ends a reservation, or lets a call write in
    /// place. Others of a kind up to `last` may have to follow it.
    fn gains_chunks(&self, snapshot: &VolumeData, last: Expendable, call: Option<&MetadataCall>) -> bool {
        let family = snapshot.record.family;
        let relatives =
            self.volumes.values().filter_map(Volume::data).filter(|it| it.record.family == family);
        // A chunk that only a thick volume keeps needs no reservation.
        let mut keepers = Vec::from_iter(
            relatives.filter(|it| it.map.is_active() && !it.gives_way(last) && !it.is_guaranteed()),
        );
        if snapshot.may_hold_alone(&keepers) {
            return true;
        }
        call.and_then(|call| self.write_of(call)).is_some_and(|(writer, extent, wanted)| {
            keepers.retain(|it| it.record.id != writer.record.id);
            snapshot.holds_alone(extent, wanted.chunks, &keepers)
        })
    }
}

impl Inner {
    /// Starts to delete a snapshot of a kind up to `last`, for a call that lacks space. False if none would
    /// help.
    pub(super) fn drop_expendable(
        self: &Rc<Self>,
        shortage: Shortage,
        call: &MetadataCall,
        last: Expendable,
    ) -> bool {
        let Some(id) = self.begin_dropping(shortage, Some(call), last) else { return false };
        let inner = Rc::clone(self);
        // A failure shows in the pool's health.
        drop(self.handle.spawn(async move { inner.finish_deletion(id).await }));
        true
    }

    /// Deletes an idle expendable snapshot, if all of them together may give the missing bytes. If none are
    /// missing, metadata pages are.
    pub(super) async fn free_expendable(self: &Rc<Self>, missing: u64) -> bool {
        if self.state.borrow().expendable_chunks_max() * self.shared.chunk_bytes() < missing {
            return false;
        }
        let shortage = if missing == 0 { Shortage::MetadataPages } else { Shortage::Chunks };
        let Some(id) = self.begin_dropping(shortage, None, Expendable::Idle) else { return false };
        self.finish_deletion(id).await.is_ok()
    }

    fn begin_dropping(
        &self,
        shortage: Shortage,
        call: Option<&MetadataCall>,
        last: Expendable,
    ) -> Option<VolumeId> {
        let (id, generation) = {
            let state = self.state.borrow();
            let next = state.next_expendable(shortage, call).filter(|data| data.gives_way(last))?;
            (next.record.id, next.record.generation)
        };
        self.begin_deletion(id, generation).ok()?;
        mark!("lvol-expendable-dropped");
        self.state.borrow_mut().expendable_dropped += 1;
        Some(id)
    }
}
