//! Errors of pools, disks and volumes.

use std::sync::Arc;

use basalt_bdev::{IoError, OpenError};
use thiserror::Error;

use crate::foreign_content::ForeignContent;
use crate::id::{ClusterId, Epoch, Generation, PoolId, VolumeId};
use crate::layout::{DamageReason, RootError, SuperblockError};

/// Failed operation of a disk.
#[derive(Clone, Debug, Error)]
#[error("disk {disk}: {operation} failed: {source}")]
pub struct DiskFault {
    /// Name of the disk as the caller gave it.
    pub disk: String,
    /// Operation that failed.
    pub operation: &'static str,
    /// Cause of the failure.
    pub source: FaultCause,
}

/// Cause of a disk's failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FaultCause {
    /// No channel could be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A request failed.
    #[error(transparent)]
    Io(#[from] IoError),
}

/// Reason why a disk cannot be part of a pool.
#[derive(Clone, Debug, Error)]
pub enum DiskRefusal {
    /// An operation failed.
    #[error(transparent)]
    Fault(#[from] DiskFault),
    /// The disk holds foreign data.
    #[error("disk {disk} holds {content}{}", .content.remedy(.disk))]
    Foreign {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Content of the disk.
        content: ForeignContent,
    },
    /// The disk holds a pool that this program cannot read.
    #[error("disk {disk}: {source}")]
    Unusable {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Reason why the superblock cannot be used.
        source: SuperblockError,
    },
    /// The disk belongs to another cluster.
    #[error(
        "disk {disk} belongs to another cluster ({cluster}); it was not changed: specify another disk, or wipe it if nothing on it is needed \
         (basaltd pool inspect {disk} shows its pool, basaltd pool wipe {disk} --destroy-pool UUID destroys that)"
    )]
    OtherCluster {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Cluster that it belongs to.
        cluster: ClusterId,
    },
    /// The disk belongs to another pool.
    #[error("disk {disk} already belongs to the pool {pool}")]
    OtherPool {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Pool that it belongs to.
        pool: PoolId,
    },
    /// Two devices have the superblock of the same disk of this pool.
    #[error(
        "{first} and {second} are the same disk, or one is a copy of the other: remove the one that the pool does not use"
    )]
    Duplicate {
        /// Name of one of them.
        first: String,
        /// Name of the other.
        second: String,
    },
    /// Stale disk: a copy from before a later import, which the pool ran without.
    #[error(
        "disk {disk} is an old copy: it was last in use at import {last_import} of its pool, but the pool used the original disk at import \
         {expected}. Put the original disk back, or specify its current path"
    )]
    Outdated {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Import count that the copy holds.
        last_import: u32,
        /// Import count that another disk holds for it.
        expected: u32,
    },
    /// The disk is too small, or its block size is not supported.
    #[error(
        "disk {disk} has {bytes} bytes in blocks of {block_bytes}; a pool needs at least 8 MiB in blocks of 512 or 4096"
    )]
    Unsuitable {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Size in bytes.
        bytes: u64,
        /// Logical block in bytes.
        block_bytes: u32,
    },
    /// The device has larger blocks than the pool, whose metadata could not be written.
    #[error(
        "disk {disk} has blocks of {block_bytes} bytes, but its pool was created with blocks of {pool_block_bytes}: attach it as a device with \
         blocks of {pool_block_bytes}"
    )]
    BlocksTooLarge {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Logical block of the device in bytes.
        block_bytes: u32,
        /// Logical block of the pool in bytes.
        pool_block_bytes: u32,
    },
    /// The device is smaller than when the disk joined the pool.
    #[error(
        "disk {disk} has {bytes} bytes, less than the {expected} that its pool was created with: specify the whole disk, or a copy that is not truncated"
    )]
    Shrunk {
        /// Name of the disk as the caller gave it.
        disk: String,
        /// Size in bytes.
        bytes: u64,
        /// Size in bytes when it joined.
        expected: u64,
    },
    /// The disk is blank.
    #[error("disk {disk} is blank; the pool is not on it")]
    Blank {
        /// Name of the disk as the caller gave it.
        disk: String,
    },
}

/// Disk whose logical block differs from that of its pool.
#[derive(Clone, Debug, Error)]
#[error(
    "disk {disk} has blocks of {block_bytes} bytes, but the other disks of the pool have blocks of {pool_block_bytes}: use disks of one \
     block size, or put this one in a separate pool"
)]
pub struct MixedBlocks {
    /// Name of the disk as the caller gave it.
    pub disk: String,
    /// Logical block of the disk in bytes.
    pub block_bytes: u32,
    /// Logical block of the other disks in bytes.
    pub pool_block_bytes: u32,
}

/// Reason why a pool could not be created.
#[derive(Clone, Debug, Error)]
pub enum CreateError {
    /// A disk cannot be part of it.
    #[error(transparent)]
    Disk(#[from] DiskRefusal),
    /// No disk was named, or too many.
    #[error("a pool has 1 to 64 disks, not {0}")]
    DiskCount(usize),
    /// The name is too long.
    #[error("the name of a pool has at most 64 bytes, not {0}")]
    NameTooLong(usize),
    /// The extent size is not supported.
    #[error("the unit of allocation is a power of two from 64 KiB to 1 MiB, not {0} bytes")]
    ExtentBytes(u64),
    /// The disks have different block sizes.
    #[error(transparent)]
    MixedBlocks(#[from] MixedBlocks),
    /// The new pool could not be imported.
    #[error("the new pool could not be read back: {0}")]
    NotReadBack(#[source] Box<ImportError>),
}

impl From<DiskFault> for CreateError {
    fn from(fault: DiskFault) -> Self {
        Self::Disk(fault.into())
    }
}

/// Reason why a pool could not grow, or take a new lead.
#[derive(Clone, Debug, Error)]
pub enum GrowError {
    /// The disk cannot be part of it.
    #[error(transparent)]
    Disk(#[from] DiskRefusal),
    /// The pool is read-only.
    #[error(transparent)]
    ReadOnly(#[from] ReadOnlyReason),
    /// The pool has the most disks that it may have.
    #[error("a pool has at most 64 disks")]
    TooManyDisks,
    /// The pool has no such disk, or it is missing.
    #[error("disk {0} of the pool does not exist or is missing")]
    NoSuchDisk(u32),
    /// The disk's logical block differs from the pool's.
    #[error(transparent)]
    MixedBlocks(#[from] MixedBlocks),
    /// The disk has a volatile write cache, but the pool's volumes have told hosts that no flush is needed.
    #[error(
        "it has a volatile write cache and the other disks of the pool have none, so hosts would not flush it: turn its write cache off, or \
         put it in a separate pool"
    )]
    VolatileCache,
    /// The lead is not replaced, because the pool has no member, or one that is missing or dead.
    #[error("the first disk is replaced alone only if the pool has other disks, and all of them work")]
    NeedsMembers,
    /// The lead is not replaced, because the metadata of this volume is not in memory.
    #[error("the volume {0} is damaged, so its metadata cannot be written to another disk")]
    Damaged(VolumeId),
    /// The metadata area of a new lead would be too small.
    #[error("it is too small for the pool's metadata: name a larger disk")]
    MetadataTooLarge,
    /// Another disk is being added or grown.
    #[error("the pool is already being expanded")]
    Busy,
}

impl From<DiskFault> for GrowError {
    fn from(fault: DiskFault) -> Self {
        Self::Disk(fault.into())
    }
}

/// Reason why a member disk stays in its pool.
#[derive(Clone, Debug, Error)]
pub enum RemoveError {
    /// The pool is read-only.
    #[error(transparent)]
    ReadOnly(#[from] ReadOnlyReason),
    /// The index is that of the lead, or of no disk.
    #[error("only a disk other than the first can leave a pool")]
    NoMember,
    /// The other disks are too full.
    #[error(
        "the pool's other disks have room for {} MiB, and {} MiB are needed",
        .free >> 20, .needed.div_ceil(1 << 20)
    )]
    NoRoom {
        /// Bytes of the disk's data and of the pool's reservations.
        needed: u64,
        /// Bytes that the other disks can take.
        free: u64,
    },
    /// The disk is dead or missing, and holds data.
    #[error("volumes, snapshots or the trash still have {} MiB on it", .bytes.div_ceil(1 << 20))]
    Needed {
        /// Bytes of that data.
        bytes: u64,
    },
    /// A pass over all volumes has moved nothing.
    #[error("data of the volume {0} could not be moved: it is busy, unreadable, or fails its checksums")]
    Stuck(VolumeId),
    /// The extents of a damaged volume are unknown.
    #[error("the volume {0} is damaged, and may have data on it")]
    Damaged(VolumeId),
    /// Another disk is being added, grown or checked.
    #[error("the pool is changing or checking its disks")]
    Busy,
}

/// Reason why a pool could not be imported.
#[derive(Clone, Debug, Error)]
pub enum ImportError {
    /// A disk is refused.
    #[error(transparent)]
    Disk(#[from] DiskRefusal),
    /// The lead is not among the disks.
    #[error("the lead disk of the pool is missing; specify all disks of the pool")]
    LeadMissing,
    /// A disk's superblock names this pool, but the lead does not list the disk.
    #[error("disk {0} has a superblock of this pool, but the pool does not list it")]
    UnlistedDisk(String),
    /// The root or directory is damaged in both copies.
    #[error("the metadata of the pool is damaged: {0}")]
    Damaged(#[source] RootError),
}

impl From<DiskFault> for ImportError {
    fn from(fault: DiskFault) -> Self {
        Self::Disk(fault.into())
    }
}

/// Reason why a pool is read-only.
#[derive(Clone, Debug, Error)]
pub enum ReadOnlyReason {
    /// A disk has ro-compat features that this program does not know, or the pool was opened without its
    /// cache.
    #[error(
        "the pool has a cache, or uses features that this program does not know; name each disk of the cache with --cache, or use a newer version"
    )]
    UnknownFeature,
    /// Metadata could not be read. The next checkpoint would record the affected volumes as damaged, although
    /// a later read may succeed.
    #[error(
        "a part of the metadata cannot be read; the pool is read-only until it is imported without a read error"
    )]
    Unreadable,
    /// A group of the journal is damaged, and later ones are intact: changes are lost.
    #[error(
        "the journal is damaged: changes that were flushed are missing; the pool was imported as it was before them"
    )]
    JournalDamaged,
    /// The metadata areas have no room for the next checkpoint.
    #[error("the metadata areas are full; delete snapshots or volumes, or add a disk")]
    MetadataFull,
    /// The pool was exported.
    #[error("the pool was exported")]
    Exported,
    /// A write of metadata failed, so the state on disk is unknown.
    #[error("a write of metadata failed ({0}); the pool is read-only until one succeeds")]
    MetadataWriteFailed(Arc<DiskFault>),
}

impl ReadOnlyReason {
    /// True if a resume may clear this reason. Any other reason forbids all writes of metadata.
    pub(crate) fn is_resumable(&self) -> bool {
        matches!(self, Self::MetadataWriteFailed(_) | Self::MetadataFull)
    }
}

/// Reason why a volume could not be created, changed or deleted.
#[derive(Clone, Debug, Error)]
pub enum VolumeError {
    /// The pool is read-only.
    #[error(transparent)]
    ReadOnly(#[from] ReadOnlyReason),
    /// A disk failed during the preparation. The pool is unchanged.
    #[error(transparent)]
    Disk(#[from] DiskFault),
    /// The named snapshot has bad blocks, which a full copy without checksums could not mark as lost.
    #[error(
        "the snapshot {0} has bad blocks, and a thick volume without checksums cannot mark them as lost; \
         unless a scrub repairs them, delete this volume, and restore with checksums or as a thin volume"
    )]
    SnapshotDamaged(String),
    /// The id is in use.
    #[error("the volume {0} already exists")]
    Exists(VolumeId),
    /// Another volume has the NQN.
    #[error("another volume of the pool has the NQN {0}")]
    NqnTaken(String),
    /// The volume does not exist.
    #[error("there is no volume {0} in the pool")]
    NotFound(VolumeId),
    /// The volume is in the trash.
    #[error("the volume {0} was deleted; its data is still there, and it can be restored")]
    Deleted(VolumeId),
    /// The request to restore a volume is not newer than its deletion.
    #[error(
        "the volume was deleted at generation {deleted}, so generation {ordered} is too old to restore it"
    )]
    StaleRestore {
        /// Generation of the request.
        ordered: Generation,
        /// Generation of the deletion.
        deleted: Generation,
    },
    /// Another change of the volume is in progress.
    #[error("the volume {0} is being created or deleted")]
    Busy(VolumeId),
    /// Too little space is free.
    #[error("the pool has {} MiB free, and the volume needs {} MiB", .free >> 20, .needed.div_ceil(1 << 20))]
    Full {
        /// Bytes that the volume needs.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The metadata areas are full.
    #[error("the pool has no room for the metadata of another volume")]
    MetadataFull,
    /// Too little space is free, and some is withheld because a damaged volume may use it.
    #[error(
        "the pool has {} MiB free, and the volume needs {} MiB; the volume {id} is damaged, and space that it may use is withheld \
         until it is deleted",
        .free >> 20, .needed.div_ceil(1 << 20)
    )]
    DamagedNeighbour {
        /// Id of the damaged volume.
        id: VolumeId,
        /// Bytes that the volume needs.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The operation does not fit the kind of the volume.
    #[error("the volume {0} is {1}")]
    WrongKind(VolumeId, &'static str),
    /// The request has a lower epoch than the volume has seen.
    #[error("the request has epoch {ordered}, but the volume has already seen {seen}")]
    StaleEpoch {
        /// Epoch of the request.
        ordered: Epoch,
        /// Epoch of the volume.
        seen: Epoch,
    },
    /// The new size is smaller.
    #[error("the volume has {is} bytes and cannot shrink to {wanted}")]
    Shrinks {
        /// Present size in bytes.
        is: u64,
        /// New size in bytes.
        wanted: u64,
    },
    /// Size, name, NQN or history is out of bounds.
    #[error("the volume's {0} is out of bounds")]
    OutOfBounds(&'static str),
    /// The deletion has a lower generation than the volume has seen.
    #[error("the deletion has generation {ordered}, but the volume has already seen {seen}")]
    StaleGeneration {
        /// Generation of the request.
        ordered: Generation,
        /// Generation of the volume.
        seen: Generation,
    },
    /// The volume is isolated.
    #[error("the volume cannot be used: {0}")]
    Isolated(#[from] DamageReason),
}

/// Reason why two volumes of a pool that is not in service cannot be compared.
#[derive(Debug, Error)]
pub enum DifferenceError {
    /// The pool cannot be read.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// A volume does not exist.
    #[error("there is no volume {0}")]
    NotFound(VolumeId),
    /// A volume is isolated.
    #[error("the volume {0} cannot be used: {1}")]
    Isolated(VolumeId, DamageReason),
    /// The two volumes are of different families.
    #[error(
        "the volumes {0} and {1} never shared data: specify two snapshots of one volume, or a volume and a snapshot of it"
    )]
    Unrelated(VolumeId, VolumeId),
}
