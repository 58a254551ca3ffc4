//! Thick volumes never lack space (docs/internals/space.md, "Reservations").
//!
//! The pool owes a thick volume one chunk for each that it cannot write in place, and keeps that much free
//! space from all other users. Sharing with the trash does not count, as a purge ends it. A snapshot raises
//! the debt to the volume's size, each change of the map adjusts it, and a deletion has it counted again.

use basalt_clock::planted;

use super::state::EXTENT;
use super::usage::chunk_limit;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::VolumeError;
use crate::id::{Generation, VolumeId};
use crate::layout::{LEAF_EXTENTS, PAGE_BYTES};

/// Bytes of metadata that are reserved with each chunk: its fields in a leaf, on disk and in the next
/// checkpoint.
const METADATA_PER_CHUNK: u64 = 40;
/// Bytes of metadata that are reserved once, for the copy of a leaf and its path.
const METADATA_ONCE: u64 = 128 << 10;

impl Pool {
    /// Ends the reservation of a volume that is about to be deleted at this generation, so that a last
    /// snapshot of it needs no space. A volume that would refuse the deletion keeps it. This is not stored.
    pub fn waive_reservation(&self, id: VolumeId, generation: Generation) {
        let mut state = self.inner.state.borrow_mut();
        if let Some(data) = state.ready_mut(id).filter(|data| data.record.generation <= generation) {
            data.is_waived = true;
            state.reservations.set(id, 0);
        }
    }
}

impl VolumeData {
    pub(super) fn is_guaranteed(&self) -> bool {
        self.record.flags.thick && !self.record.flags.snapshot && self.map.is_active() && !self.is_waived
    }
}

impl State {
    /// Bits of the chunks of an extent for whose overwrite space is reserved.
    pub(super) fn owed_chunks(&self, data: &VolumeData, extent: u64) -> u16 {
        if !data.is_guaranteed() {
            return 0;
        }
        !data.writable_chunks_without_trash(extent, self.space.refcounts()).1
    }

    /// Number of the chunks of some extents that a volume's count has to follow. It stands at the volume's
    /// size while a snapshot is being taken.
    pub(super) fn owed_in(&self, id: VolumeId, extents: impl IntoIterator<Item = u64>) -> u64 {
        let data = self.volumes.get(&id).and_then(Volume::data);
        let Some(data) = data.filter(|data| data.is_guaranteed() && data.frozen == 0) else { return 0 };
        extents.into_iter().map(|extent| u64::from(self.owed_chunks(data, extent).count_ones())).sum()
    }

    /// Counts the reservations of a family's volumes again.
    pub(super) fn count_reservations(&mut self, family: VolumeId) {
        let all = self.volumes.values().filter(|volume| !matches!(volume, Volume::Preparing(_)));
        let members: Vec<_> =
            all.filter_map(Volume::data).filter(|data| data.record.family == family).collect();
        let is_alone = members.iter().filter(|data| data.map.is_active()).count() == 1;
        let counts: Vec<_> =
            members.iter().map(|data| (data.record.id, self.count_owed(data, is_alone))).collect();
        let thick = members.iter().find(|data| data.is_guaranteed()).map(|data| data.record.id);
        self.reservations.set_thick(family, thick);
        counts.into_iter().for_each(|(id, chunks)| self.reservations.set(id, chunks));
    }

    fn count_owed(&self, data: &VolumeData, is_alone: bool) -> u64 {
        let extents = data.record.extents(self.chunk_bytes * EXTENT);
        match () {
            () if !data.is_guaranteed() => 0,
            () if data.frozen > 0 => extents * EXTENT,
            () if is_alone && data.map.mapped_chunks() == extents * EXTENT => 0,
            () => (0..extents)
                .step_by(LEAF_EXTENTS)
                .map(|first| first..extents.min(first + LEAF_EXTENTS as u64))
                .map(|leaf| match data.map.get_without_trash(leaf.start) {
                    (_, true) => self.owed_in(data.record.id, leaf),
                    (_, false) => (leaf.end - leaf.start) * EXTENT,
                })
                .sum(),
        }
    }

    /// Number of free chunks that are held for thick volumes.
    pub(super) fn reserved(&self) -> u64 {
        self.with_metadata(self.reservations.total())
    }

    /// Adds the chunks that the metadata of these overwrites may borrow.
    fn with_metadata(&self, owed: u64) -> u64 {
        if owed == 0 {
            return 0;
        }
        let room = (self.pages.free().0.saturating_sub(self.pages.dirty_count()) * PAGE_BYTES) as u64;
        owed + (METADATA_ONCE + owed * METADATA_PER_CHUNK).saturating_sub(room).div_ceil(self.chunk_bytes)
    }

    /// Number of reserved chunks that the pool does not have. A write in flight has taken its chunks, and
    /// they are owed until it ends.
    pub(super) fn reserve_missing(&self) -> u64 {
        let taken = self.grants.allocated(|volume| self.reservations.of(volume) > 0);
        self.reserved().saturating_sub(self.space.available() + self.space.deferred() + taken)
    }

    /// Number of available chunks that are not reserved.
    pub(super) fn unreserved(&self) -> u64 {
        let reserved = if planted!("lvol-reservation-ignored") { 0 } else { self.reserved() };
        self.space.available().saturating_sub(reserved)
    }

    /// Returns whether writes without a reservation may take so many more chunks.
    pub(super) fn admits_thin(&self, chunks: u64) -> bool {
        chunks == 0
            || (chunks <= self.unreserved() && self.used() + chunks <= chunk_limit(self.space.total()))
    }

    /// The same for a write of a volume. A thick one may go past the limit of the others: its old chunks stay
    /// only for the trash.
    pub(super) fn admits(&self, data: &VolumeData, chunks: u64) -> bool {
        if data.record.flags.thick { chunks <= self.unreserved() } else { self.admits_thin(chunks) }
    }

    /// Checks that so many chunks can be taken without breaking a reservation, or the hold of another
    /// operation.
    fn check_room(&self, chunks: u64) -> Result<(), VolumeError> {
        let free = self.unreserved().saturating_sub(self.held);
        if chunks <= free { Ok(()) } else { Err(self.full(chunks, free)) }
    }

    /// Checks the same for whole extents, and that they can be allocated now.
    pub(super) fn check_extents(&self, extents: u64) -> Result<(), VolumeError> {
        self.check_room(extents * EXTENT)?;
        let free = self.space.allocator().free();
        if extents <= free { Ok(()) } else { Err(self.full(extents * EXTENT, free * EXTENT)) }
    }

    /// Returns the error for a change that needs more chunks than it can get.
    pub(super) fn full(&self, needed: u64, free: u64) -> VolumeError {
        let (needed, free) = (needed * self.chunk_bytes, free * self.chunk_bytes);
        match self.damaged().filter(|_| self.space.withheld() > 0) {
            Some(id) => VolumeError::DamagedNeighbour { id, needed, free },
            None => VolumeError::Full { needed, free },
        }
    }

    /// Checks that so many more chunks can be reserved.
    pub(super) fn check_reservation(&self, chunks: u64) -> Result<(), VolumeError> {
        self.check_room(
            self.with_metadata(self.reservations.total() + chunks).saturating_sub(self.reserved()),
        )
    }

    /// Reserves a thick volume's whole size, for a snapshot of it.
    pub(super) fn reserve_for_snapshot(&mut self, id: VolumeId) -> Result<(), VolumeError> {
        let Some(data) = self.volumes.get(&id).and_then(Volume::data).filter(|data| data.is_guaranteed())
        else {
            return Ok(());
        };
        let all = data.record.extents(self.chunk_bytes * EXTENT) * EXTENT;
        self.check_reservation(all.saturating_sub(self.reservations.of(id)))?;
        self.reservations.set(id, all);
        Ok(())
    }
}

impl Inner {
    /// Counts the reservations of a volume's family again.
    pub(super) fn count_reservations_of(&self, id: VolumeId) {
        let mut state = self.state.borrow_mut();
        if let Some(family) = state.volumes.get(&id).and_then(Volume::data).map(|data| data.record.family) {
            state.count_reservations(family);
        }
    }

    /// Counts all reservations again.
    pub(super) fn count_all_reservations(&self) {
        let mut state = self.state.borrow_mut();
        let thick = state.volumes.values().filter_map(Volume::data).filter(|data| data.is_guaranteed());
        let families: std::collections::BTreeSet<_> = thick.map(|data| data.record.family).collect();
        families.into_iter().for_each(|family| state.count_reservations(family));
    }
}
