//! Disk format, version 1, as pure code: bytes in, structures out. docs/internals/disk-format.md describes
//! it.
//!
//! A [`Superblock`] identifies a disk and points to the current [`Root`]. The root points to the directory,
//! the directory to the page of each volume ([`VolumeRecord`]), and that to the volume's extent map
//! ([`Leaf`]). Later changes are in the journal ([`JournalRecord`]).
//!
//! Nothing here panics on foreign bytes. A function that takes a pointer checks the checksum that the parent
//! holds.

mod address;
mod allocation_bitmap;
pub(crate) mod checksum_log;
pub(crate) mod checksums;
mod chunks;
mod geometry;
mod journal;
mod leaf_lists;
mod lists;
mod map;
mod page;
mod record_pages;
mod replica;
mod root;
mod superblock;
mod volume;

pub use address::{ChunkAddress, ExtentAddress};
pub(crate) use address::{ChunkSet, mask_of, ones, runs_of_ones};
pub use allocation_bitmap::{AllocationBitmap, BitmapSpans};
pub use basalt_ids::PoolLayout as DiskLayout;
pub use chunks::{CHUNKS, Chunk, Chunks};
pub use geometry::{DiskGeometry, Role};
pub use journal::{
    GROUP_BYTES_MAX, Group, GroupId, GroupValidity, HashedData, JournalRecord, copies_of_group, decode_group,
    encode_group, group_bytes_max, intact_copies, later_groups,
};
pub(crate) use lists::LIST_BYTES_MAX;
pub use map::{
    Children, LEAF_EXTENTS, LEVELS_MAX, Leaf, LeafReader, NODE_CHILDREN, decode_node, encode_node,
};
pub use page::{PAGE_HEADER_BYTES, PageHeader, PageKind, PageNumber, PagePointer};
pub use record_pages::{BootId, NewestRecord, RecordPointer, SparePage, StoredRecord};
pub use replica::{HISTORY_MAX, HistoryEntry, Membership, ReplicaRecord};
pub use root::{
    DIRECTORY_RECORDS, DirectoryRecord, DiskRecord, Root, RootError, TwinPointer, decode_directory,
    encode_directory,
};
pub use superblock::{CacheLabel, SUPERBLOCK_BYTES, Superblock, SuperblockError};
pub use volume::{
    DamageReason, Expendable, MapRoot, NAME_BYTES_MAX, NQN_BYTES_MAX, SERIAL_BYTES, VolumeFlags,
    VolumeIdentity, VolumeRecord,
};

/// Size of a metadata page in bytes.
pub const PAGE_BYTES: usize = 4096;
/// Unit of a first write in bytes: a chunk notes which of its units were written. A smaller write is filled
/// up with zeroes.
pub const UNIT_BYTES: u64 = 4096;
/// Default size of an extent in bytes.
pub const EXTENT_BYTES: u64 = 1 << 20;
/// Smallest size of an extent in bytes.
pub const EXTENT_BYTES_MIN: u64 = 64 << 10;
/// Largest size of an extent in bytes. A chunk is a sixteenth of it, so copy-on-write copies 64 KiB at most.
pub const EXTENT_BYTES_MAX: u64 = 1 << 20;
/// Most disks of a pool.
pub const DISKS_MAX: usize = 64;
/// Byte offsets of the two superblock slots.
pub const SLOT_OFFSETS: [u64; 2] = [0, 512 << 10];
/// End of the area for superblocks and the checksum log: journals begin there on a lead, metadata or extents
/// on a member.
pub const RESERVED_BYTES: u64 = 1 << 20;
/// Version of the format that this code writes.
pub const VERSION: u32 = 1;
/// Longest name of a pool in bytes.
pub const POOL_NAME_BYTES_MAX: usize = 64;
/// Most extents of a volume.
pub const VOLUME_EXTENTS_MAX: u64 = 1 << 28;

/// Checksum of the format: CRC-64/NVME.
pub fn checksum(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)
}

/// Rounds `bytes` up to a multiple of `unit`.
fn round_up(bytes: usize, unit: usize) -> usize {
    bytes.div_ceil(unit) * unit
}
