//! Geometry of a disk: the places and sizes of its journals, its metadata area and its extents.

use super::{EXTENT_BYTES_MAX, EXTENT_BYTES_MIN, PAGE_BYTES, RESERVED_BYTES};

/// Bounds of the size of one journal in bytes.
const JOURNAL_BYTES_MIN: u64 = 512 << 10;
const JOURNAL_BYTES_MAX: u64 = 16 << 20;
/// Bounds of a lead's metadata area in bytes. A member may have none.
const METADATA_BYTES_MIN: u64 = 3 << 20;
const METADATA_BYTES_MAX: u64 = 64 << 30;
/// Ratio of a disk's size to that of its metadata area.
const METADATA_SHARE: u64 = 256;
/// Alignment of metadata areas in bytes.
const ALIGNMENT: u64 = 1 << 20;
/// Smallest disks of a pool in bytes.
const LEAD_BYTES_MIN: u64 = 8 << 20;
const MEMBER_BYTES_MIN: u64 = 4 << 20;

/// Role of a disk in its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Disk 0: holds the root of the pool's metadata and its journals.
    Lead,
    /// Other disk: holds extents, and metadata if it is large enough.
    Member,
    /// Member that the lead may not list yet, because the pool or the disk is just being added.
    MemberInCreation,
}

/// Layout of one disk. It follows from the role and from the size of the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskGeometry {
    /// Logical block of the device in bytes.
    pub block_bytes: u32,
    /// Size in bytes of the device that the pool uses.
    pub device_bytes: u64,
    /// Size of an extent in bytes.
    pub extent_bytes: u64,
    /// Byte offset of extent 0.
    pub data_offset: u64,
    /// Number of extents.
    pub extents: u64,
    /// Byte offset of journal 0. Journal 1 follows it. 0 on a member.
    pub journal_offset: u64,
    /// Size of one journal in bytes; 0 on a member.
    pub journal_bytes: u64,
    /// Byte offset of the metadata area.
    pub metadata_offset: u64,
    /// Size of the metadata area in bytes.
    pub metadata_bytes: u64,
}

impl DiskGeometry {
    /// Returns the geometry of a new pool's lead. `None`: the device has less than 8 MiB, its block is
    /// neither 512 nor 4096 bytes, or the extent is no power of two from 64 KiB to 1 MiB.
    pub fn lead(device_bytes: u64, block_bytes: u32, extent_bytes: u64) -> Option<Self> {
        let journal_bytes = (device_bytes / 4096)
            .next_multiple_of(JOURNAL_BYTES_MIN)
            .clamp(JOURNAL_BYTES_MIN, JOURNAL_BYTES_MAX);
        let metadata_bytes = (device_bytes / METADATA_SHARE)
            .next_multiple_of(ALIGNMENT)
            .clamp(METADATA_BYTES_MIN, METADATA_BYTES_MAX);
        Self::of(device_bytes, block_bytes, extent_bytes, [journal_bytes, metadata_bytes], LEAD_BYTES_MIN)
    }

    /// Returns the geometry of a member. `None`: the device has less than 4 MiB, or its block or extent is
    /// not supported.
    pub fn member(device_bytes: u64, block_bytes: u32, extent_bytes: u64) -> Option<Self> {
        let metadata_bytes = (device_bytes / METADATA_SHARE / ALIGNMENT * ALIGNMENT).min(METADATA_BYTES_MAX);
        Self::of(device_bytes, block_bytes, extent_bytes, [0, metadata_bytes], MEMBER_BYTES_MIN)
    }

    fn of(
        device_bytes: u64,
        block_bytes: u32,
        extent_bytes: u64,
        [journal_bytes, metadata_bytes]: [u64; 2],
        smallest: u64,
    ) -> Option<Self> {
        let extent_fits =
            extent_bytes.is_power_of_two() && (EXTENT_BYTES_MIN..=EXTENT_BYTES_MAX).contains(&extent_bytes);
        if device_bytes < smallest || !supported_block(block_bytes) || !extent_fits {
            return None;
        }
        let metadata_offset = RESERVED_BYTES + 2 * journal_bytes;
        let data_offset = metadata_offset + metadata_bytes;
        Some(Self {
            block_bytes,
            device_bytes,
            extent_bytes,
            data_offset,
            extents: device_bytes.checked_sub(data_offset)? / extent_bytes,
            journal_offset: if journal_bytes == 0 { 0 } else { RESERVED_BYTES },
            journal_bytes,
            metadata_offset,
            metadata_bytes,
        })
    }

    /// Returns the geometry after the device has grown: the areas stay, and there are more extents. `None`:
    /// the device has not grown by an extent.
    pub fn grown(&self, device_bytes: u64) -> Option<Self> {
        let extents = device_bytes.checked_sub(self.data_offset)? / self.extent_bytes;
        (extents > self.extents).then_some(Self { device_bytes, extents, ..*self })
    }

    /// Returns the geometry of a former lead: the extents stay, and the journals join the metadata area.
    #[must_use]
    pub fn as_member(&self) -> Self {
        let (metadata_offset, metadata_bytes) = (RESERVED_BYTES, self.data_offset - RESERVED_BYTES);
        Self { journal_offset: 0, journal_bytes: 0, metadata_offset, metadata_bytes, ..*self }
    }

    /// Pages of the metadata area.
    pub fn metadata_pages(&self) -> u32 {
        u32::try_from(self.metadata_bytes / PAGE_BYTES as u64).unwrap_or(u32::MAX)
    }

    /// Returns whether the areas follow one another and fit the device. They need not follow from its size,
    /// which may have grown.
    pub(super) fn is_sound(&self, role: Role) -> bool {
        let ends = |offset: u64, bytes: u64| offset.checked_add(bytes);
        let journals = match role {
            Role::Lead => self.journal_offset == RESERVED_BYTES && self.journal_bytes > 0,
            Role::Member | Role::MemberInCreation => self.journal_offset == 0 && self.journal_bytes == 0,
        };
        let former_journals = if role == Role::Lead { 0 } else { 2 * JOURNAL_BYTES_MAX };
        let aligned = [self.journal_bytes, self.metadata_bytes, self.data_offset, self.metadata_offset]
            .iter()
            .all(|bytes| bytes.is_multiple_of(PAGE_BYTES as u64));
        let data =
            self.extents.checked_mul(self.extent_bytes).and_then(|bytes| ends(self.data_offset, bytes));
        journals
            && aligned
            && supported_block(self.block_bytes)
            && self.extent_bytes.is_power_of_two()
            && (EXTENT_BYTES_MIN..=EXTENT_BYTES_MAX).contains(&self.extent_bytes)
            && self.journal_bytes <= JOURNAL_BYTES_MAX
            && self.metadata_bytes <= METADATA_BYTES_MAX + former_journals
            && (role != Role::Lead || self.metadata_bytes >= METADATA_BYTES_MIN)
            && self.metadata_offset == RESERVED_BYTES + 2 * self.journal_bytes
            && ends(self.metadata_offset, self.metadata_bytes) == Some(self.data_offset)
            && data.is_some_and(|end| end <= self.device_bytes)
            && self.extents < 1 << 34
    }
}

fn supported_block(block_bytes: u32) -> bool {
    block_bytes == 512 || block_bytes == 4096
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn areas_and_extents_never_overlap_nor_leave_the_device() {
        for shift in 23..50 {
            for extra in [0, 4096, (1 << 20) - 512] {
                let bytes = (1_u64 << shift) + extra;
                for g in [DiskGeometry::lead(bytes, 512, 1 << 20), DiskGeometry::member(bytes, 512, 1 << 16)]
                {
                    let g = g.unwrap();
                    let role = if g.journal_bytes > 0 { Role::Lead } else { Role::Member };
                    assert!(g.is_sound(role));
                    assert!(g.metadata_offset >= SLOT_END + 2 * g.journal_bytes);
                    assert!(g.data_offset >= g.metadata_offset + g.metadata_bytes);
                    assert!(g.data_offset + g.extents * g.extent_bytes <= bytes);
                    let grown = g.grown(2 * bytes).unwrap();
                    assert!(grown.is_sound(role) && grown.extents > g.extents);
                }
            }
        }
        assert_eq!(DiskGeometry::lead((8 << 20) - 1, 512, 1 << 20), None);
        assert_eq!(DiskGeometry::lead(1 << 30, 1024, 1 << 20), None);
        assert_eq!(DiskGeometry::lead(1 << 30, 512, 3 << 19), None);
        assert_eq!(DiskGeometry::lead(1 << 30, 512, 2 << 20), None);
    }

    const SLOT_END: u64 = super::super::SLOT_OFFSETS[1] + PAGE_BYTES as u64;
}
