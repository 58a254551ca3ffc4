//! Choice of the disk for a volume's new space (docs/internals/disk-format.md).
//!
//! In a concatenated pool each volume has a home disk, so that volumes spread over the disks and each one
//! depends on few. The home is not stored: after an import it is one of the disks that the volume lies on.

use super::Volume;
use super::state::State;
use crate::id::VolumeId;
use crate::layout::{DISKS_MAX, DiskLayout};

impl State {
    /// Number that picks the disk for an extent of a volume, which need not exist yet.
    pub(super) fn stripe_for(&self, volume: VolumeId, extent: u64) -> u64 {
        self.stripe_or(volume, extent, || self.home_disk(volume))
    }

    /// The same with `disk` as the choice of a concatenated pool. With stripes, neighbouring extents get
    /// different disks, in whatever order they are written, and volumes begin on different ones.
    pub(super) fn stripe_or(&self, volume: VolumeId, extent: u64, disk: impl FnOnce() -> usize) -> u64 {
        let [.., last] = volume.to_bytes();
        match self.space.allocator().layout() {
            DiskLayout::Striped => extent.wrapping_add(u64::from(last)),
            DiskLayout::Concatenated => disk() as u64,
        }
    }

    /// Keeps the home until it is full. The next is a disk that the volume uses already, if one has room,
    /// and has the fewest volumes for its free space.
    fn home_disk(&self, volume: VolumeId) -> usize {
        let (allocator, data) = (self.space.allocator(), self.volumes.get(&volume).and_then(Volume::data));
        let home = data.and_then(|data| data.home_disk.get());
        if let Some(home) = home.filter(|home| allocator.free_on(*home) > 0 || allocator.free() == 0) {
            return home;
        }
        let mut volumes = [0_u128; DISKS_MAX];
        for other in self.listed().filter_map(|(_, volume)| volume.data()) {
            let first = (other.disks | other.former_disks).trailing_zeros();
            let disk = other.home_disk.get().unwrap_or(first as usize);
            if let Some(count) = volumes.get_mut(disk) {
                *count += u128::from(!other.record.flags.snapshot && other.record.deleted.is_none());
            }
        }
        let is_new = |disk: usize| data.is_none_or(|data| data.disks >> disk & 1 == 0);
        let load = |disk: usize| (volumes[disk] << u64::BITS) / u128::from(allocator.free_on(disk));
        let with_room = (0..DISKS_MAX).filter(|disk| allocator.free_on(*disk) > 0);
        let home = with_room.min_by_key(|disk| (is_new(*disk), load(*disk))).unwrap_or(0);
        data.inspect(|data| data.home_disk.set(Some(home)));
        home
    }
}
