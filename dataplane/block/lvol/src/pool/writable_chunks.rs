//! Chunks that are writable in place, and the updates of the extent cache that tell requests about them.
//!
//! A chunk is writable in place if no other volume shares it, now or after a power failure. Requests may
//! write it without asking the owner once a journal group with the extent's last change was written.

use std::sync::atomic::Ordering;

use basalt_clock::planted;

use super::{State, Volume, VolumeData};
use crate::id::VolumeId;
use crate::layout::{CHUNKS, Chunks};
use crate::refcounts::Refcounts;

const _: () = assert!(CHUNKS <= 16);

impl VolumeData {
    /// Returns the chunks of an extent, and bits of those that are writable in place.
    pub(super) fn writable_chunks(&self, extent: u64, refcounts: &Refcounts) -> (Chunks, u16) {
        let (chunks, sole_leaf) = self.map.get(extent);
        let writable = match sole_leaf && self.frozen == 0 {
            true => refcounts.sole(&chunks),
            false => 0,
        };
        (chunks, writable)
    }

    /// Same as [`Self::writable_chunks`], but as if the trash were empty.
    pub(super) fn writable_chunks_without_trash(&self, extent: u64, refcounts: &Refcounts) -> (Chunks, u16) {
        let (chunks, sole_leaf) = self.map.get_without_trash(extent);
        let writable = match sole_leaf {
            true => refcounts.sole_without_trash(&chunks),
            false => 0,
        };
        (chunks, writable)
    }
}

impl State {
    /// Returns the chunks of an extent, and bits of those that requests may overwrite without the owner. The
    /// holder of a lock may move the chunks, so a locked extent has none.
    pub(super) fn cached_chunks(&self, data: &VolumeData, extent: u64) -> (Chunks, u16) {
        let (chunks, writable) = data.writable_chunks(extent, self.space.refcounts());
        let is_held =
            self.journal.holds(data.record.id, extent) && !planted!("lvol-overwritten-before-journal");
        (
            chunks,
            if is_held || self.grants.is_locked(data.record.family, data.record.id, extent) {
                0
            } else {
                writable
            },
        )
    }

    /// Updates a volume's extent cache after a change of an extent, or of its lock.
    pub(super) fn update_cache(&self, volume: VolumeId, extent: u64) {
        let Some(data) = self.volumes.get(&volume).and_then(Volume::data) else { return };
        let Some(device) = &data.device else { return };
        let (shared, (chunks, writable)) = (device.shared(), self.cached_chunks(data, extent));
        shared.disks_used.fetch_or(chunks.disks(), Ordering::AcqRel);
        shared.extent_cache.update(extent, shared.snapshots.load(Ordering::Acquire), &chunks, writable);
    }

    /// Notes that all map changes up to `change` are in written groups or in a checkpoint. Their extents
    /// become writable in place.
    pub(super) fn note_written(&mut self, change: u64) {
        for (volume, extent) in self.journal.note_written(change) {
            self.update_cache(volume, extent);
        }
    }
}
