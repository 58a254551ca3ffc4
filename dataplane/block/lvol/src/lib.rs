//! Pools and logical volumes.
//!
//! A pool turns the disks of one node into volumes: thick and thin ones, snapshots, clones. This crate owns
//! the format of these disks (docs/internals/disk-format.md, in code [`layout`]), allocates their space, and
//! maps the blocks of volumes to them. It uses block devices only: it never calls the operating system, and
//! does not know who uses a volume.
//!
//! A pool lives on one reactor, its *owner*, which alone changes metadata. Requests run on any reactor:
//!
//! 1. `channel` checks a request and looks its blocks up in the `extent_cache`. If they are contiguous on one
//!    disk, and writable in place for a write, the request goes there as it is: the fast path.
//! 2. `slow_path` does the rest. For a first write or copy-on-write it asks the owner for a grant, through
//!    the `metadata_client`.
//! 3. The owner (`pool`) picks the location, and commits the change of the `extent_map` with the journal or a
//!    checkpoint.
//! 4. Freed chunks are `deferred_frees` until a `grace_period` is over and the change is durable.
//! 5. Both paths reach the disks through `checksums`, which records and checks those of the data.
//!
//! Begin reading with [`Pool`] for the owner, or with `channel` for the path of a request.

mod cache_label;
mod call_queue;
mod channel;
mod checksums;
mod chunk_counters;
mod deferred_frees;
mod disk;
mod error;
mod extent_allocator;
mod extent_cache;
mod extent_changes;
mod extent_map;
#[cfg(test)]
mod footprint;
mod foreign_content;
mod grace_period;
mod group_commit;
pub mod id;
mod larger_blocks;
pub mod layout;
mod lazy_channels;
mod loose_chunks;
mod metadata_client;
#[cfg(all(test, loom))]
mod models;
mod page_allocator;
mod pool;
mod pool_shared;
mod raised_epoch;
mod ranges;
mod refcounts;
mod slow_path;
mod split_payload;
mod tracked_disk;
mod volume;
mod volume_shared;

pub use cache_label::{patch_cache_label, store_cache_label};
pub use checksums::{CHECKSUM_MEMORY_DEFAULT, Findings};
pub use disk::{DiskContent, PoolDisk, examine, remove_labels, wipe};
pub use error::{
    CreateError, DifferenceError, DiskFault, DiskRefusal, FaultCause, GrowError, ImportError, MixedBlocks,
    ReadOnlyReason, RemoveError, VolumeError,
};
pub use foreign_content::{ForeignContent, PROBE_BYTES};
pub use pool::{
    Change, ChecksumStats, CompactionStats, DiskStatus, Finding, InspectedDisk, InspectedVolume, Inspection,
    NewPool, NewPoolDisk, NewSnapshot, NewVolume, Owner, Pool, PoolClient, PoolHealth, PoolUsage,
    RESERVE_LIMIT, Remedy, Removal, ReplicaDetail, ScrubError, ScrubSettings, ScrubStatus,
    SnapshotDifference, TrashedVolume, VolumeDetail, VolumeSpace, VolumeStatus, VolumeUsage, difference,
    inspect, repair,
};
pub use ranges::aligned_parts;
pub use slow_path::{Census, Verifier};
pub use volume::{LogicalVolume, VolumeAtEpoch};
