//! Number of a map's extents on each disk, which tells when the map has left a disk.

#[derive(Clone, Debug, Default)]
pub(super) struct DiskCounts {
    /// By index of the disk, up to the highest one that was used.
    extents: Vec<u64>,
    /// Bits of the disks whose count is not 0.
    mask: u64,
}

impl DiskCounts {
    pub(super) fn mask(&self) -> u64 {
        self.mask
    }

    /// Counts an extent on the disks with the bits `after`, and no longer on those with the bits `before`.
    pub(super) fn replace(&mut self, before: u64, after: u64) {
        let mut changed = before ^ after;
        while changed != 0 {
            let disk = changed.trailing_zeros() as usize;
            changed &= changed - 1;
            self.extents.resize(self.extents.len().max(disk + 1), 0);
            let count = &mut self.extents[disk];
            *count = if after & 1 << disk != 0 { *count + 1 } else { *count - 1 };
            self.mask = self.mask & !(1 << disk) | u64::from(*count > 0) << disk;
        }
    }
}
