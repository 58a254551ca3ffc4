//! Report of a node: pools, volumes and deletions as its agent observes them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use basalt_ids::{Epoch, Generation, PoolId, Provenance, Revision, VolumeId};
use serde::{Deserialize, Serialize};

use crate::cache::CacheReport;
use crate::claim::VacantDisk;
use crate::integrity::IntegrityReport;
use crate::nvme::NvmeReport;
use crate::replication::{ReplicaReport, UnlistedReplica};
use crate::vhost::SocketReport;
use crate::volume::Reservation;

/// Maximum number of blank disks that are listed for a node; further ones are left out.
pub const BLANK_DISKS_MAX: usize = 128;

/// Observed state of one node. Nothing in it is copied from the desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// Revision of the desired state that this report is about: the highest that was accepted.
    pub revision: Revision,
    /// True once everything of that revision was tried, whether it worked or not.
    pub settled: bool,
    /// Pools of the desired state, in the same sequence.
    pub pools: Vec<PoolReport>,
    /// Volumes and snapshots of the desired state.
    pub volumes: Vec<VolumeReport>,
    /// Space of those volumes and snapshots that have been measured. May lag by a few seconds.
    pub space: BTreeMap<VolumeId, SpaceReport>,
    /// Tombstones of the desired state whose volume is not on its pool (any more).
    pub deleted: Vec<DeletedVolume>,
    /// Volumes in the trash of the desired state whose data is still there, or is gone. One that is not
    /// listed is unknown.
    pub trash: Vec<TrashReport>,
    /// Reservations that the control plane is to keep and does not keep yet, with the epoch at which the
    /// volume is served.
    pub reservations: BTreeMap<VolumeId, (Epoch, Reservation)>,
    /// Addresses at which hosts reach the node by NVMe/TCP.
    pub endpoints: Vec<SocketAddr>,
    /// Addresses at which hosts reach the node by NVMe/RDMA. Each volume with a path is served at all of
    /// them.
    pub rdma_endpoints: Vec<SocketAddr>,
    /// Addresses at which hosts reach the node by iSCSI.
    pub portals: Vec<SocketAddr>,
    /// Sockets of the desired state.
    pub sockets: Vec<SocketReport>,
    /// Problems of the node itself: a desired state that could not be persisted, listeners, refused
    /// tombstones.
    pub problems: Vec<Problem>,
    /// Sizes in bytes of the disks that hold no data, by persistent path. Added by the daemon: the agent
    /// knows only disks that are named.
    pub blank_disks: BTreeMap<String, u64>,
    /// Blank disks that a rule may claim.
    pub vacant_disks: BTreeMap<String, VacantDisk>,
    /// Replicas that the desired state does not name, by volume.
    pub unlisted: BTreeMap<VolumeId, UnlistedReplica>,
    /// Stored keys of which the desired state knows less, as after the control plane was restored: those of
    /// data in service that it does not list, and newer wraps. One for each id, ascending.
    pub unlisted_keys: Vec<basalt_ids::WrappedKey>,
    /// Copies that are newer than what the desired state says about them, by volume.
    pub newer: BTreeMap<VolumeId, NewerCopy>,
}

/// Copy of a volume or snapshot that is in use, and has changed since the state that a restored control
/// plane knows (docs/internals/newer-disks.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewerCopy {
    /// Highest generation that it has seen.
    pub generation: Generation,
    /// Size in bytes.
    pub size: u64,
    /// Last name.
    pub name: String,
    /// Facts that the control plane has stored with it.
    pub provenance: Option<Provenance>,
}

/// Observed state of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolReport {
    /// Name on the node.
    pub name: String,
    /// UUID in the superblock, once the pool exists.
    pub id: Option<PoolId>,
    /// Health of the whole pool.
    pub health: PoolHealth,
    /// Bytes for data, used or free.
    pub capacity: u64,
    /// Bytes that hold data, without those that only deleted volumes hold. May lag by a few seconds.
    pub used: u64,
    /// Bytes that only deleted volumes hold: they count as free. May lag by a few seconds.
    pub reclaimable: u64,
    /// Extent size in bytes: volumes take a multiple of it.
    pub allocation_unit: u64,
    /// Disks as the desired state lists them, then those that the pool runs on and that are not named any
    /// more.
    pub disks: Vec<DiskReport>,
    /// Reason why the pool is not online, or a problem that it has while it is online.
    pub problem: Option<Problem>,
    /// Block size in bytes of its volumes; `None` while the pool is not open.
    pub block_size: Option<u32>,
    /// Cache that the pool has or should have, including one that is still being removed.
    pub cache: Option<CacheReport>,
    /// UUID of the entry of `foreign_pools` that is on its disks, while that keeps it closed.
    pub foreign_id: Option<PoolId>,
}

/// Health of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PoolHealth {
    /// Being created or imported.
    Pending,
    /// In service.
    Online,
    /// In service without changes: volumes are served as far as the disks allow, and nothing can be created
    /// or deleted.
    ReadOnly,
    /// Out of service.
    Faulted,
}

/// Observed state of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskReport {
    /// Path in the desired state.
    pub path: String,
    /// Health of the disk.
    pub health: DiskHealth,
    /// Size in bytes; 0 while unknown.
    pub capacity: u64,
    /// Reason why the disk is not online.
    pub problem: Option<Problem>,
    /// Identity and health of an NVMe disk.
    pub nvme: Option<NvmeReport>,
}

/// Health of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskHealth {
    /// In service.
    Online,
    /// In service, and requests have failed on it.
    Suspected,
    /// Present, and refused or failed; or in service, and its requests fail.
    Faulted,
    /// Absent.
    Offline,
}

/// Observed state of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeReport {
    /// Volume or snapshot.
    pub id: VolumeId,
    /// Generation that was put into effect; 0 if none was yet.
    pub generation: Generation,
    /// Health of the volume.
    pub health: VolumeHealth,
    /// Size in bytes; 0 while the volume does not exist.
    pub size: u64,
    /// Bytes that lie on disks, shared with snapshots or not. May lag by a few seconds.
    pub allocated: u64,
    /// Unapplied change: the volume is served, but its desired state could not be applied, or hosts share an
    /// identifier.
    pub shortfall: Option<Problem>,
    /// NQN of the host that was refused last because it is not among the allowed ones. May lag by a few
    /// seconds.
    pub refused_host: Option<String>,
    /// Revision of the attached hosts that is in effect: it is durable, all other hosts are cut off, and
    /// their I/O has drained.
    pub attached_revision: Option<u64>,
    /// TCP addresses at which hosts reach the volume through this node. Those of a replica are optimized only
    /// while its mirror serves.
    pub paths: Vec<SocketAddr>,
    /// Addresses at which iSCSI hosts reach the volume through this node.
    pub portals: Vec<SocketAddr>,
    /// State of the replica, if the desired state names one.
    pub replica: Option<ReplicaReport>,
    /// Integrity of the data, if this copy has checksums.
    pub integrity: Option<IntegrityReport>,
}

/// Space of one volume or snapshot in its pool, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    /// Share of the pool's used space. Shared data is charged once, to its oldest holder.
    pub charged: u64,
    /// Data that nothing else holds, so that a deletion would free it.
    pub exclusive: u64,
    /// Free space that the pool holds for the overwrites of a thick volume.
    pub reserved: u64,
}

/// Health of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeHealth {
    /// Being created; the data is not complete.
    Creating,
    /// Served.
    Online,
    /// Out of service, or served only in parts. The data is there, or may be.
    Unavailable(Problem),
    /// Lost data.
    Faulted(Problem),
}

/// Tombstone that was carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeletedVolume {
    /// Volume or snapshot.
    pub id: VolumeId,
    /// Generation of the tombstone.
    pub generation: Generation,
}

/// Observed state of a volume in the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrashReport {
    /// Volume or snapshot.
    pub id: VolumeId,
    /// Generation of the deletion.
    pub generation: Generation,
    /// True if the data is gone: the pool needed the space, or never held the volume.
    pub purged: bool,
    /// Bytes that a purge would free, as nothing but deleted volumes refers to them. An estimate that may lag
    /// by a few seconds.
    pub reclaimable: u64,
}

/// Failure with its reason, for people and programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Kind of problem, for programs.
    pub reason: Reason,
    /// Sentence for a person, with the remedy where there is one.
    pub message: String,
}

impl Problem {
    /// A problem with its sentence.
    pub fn new(reason: Reason, message: impl fmt::Display) -> Self {
        Self { reason, message: message.to_string() }
    }
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Kinds of problems, each shown as one CamelCase word.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The word for it.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

reasons! {
    /// Disk that is not at its path, or not any more.
    DiskMissing,
    /// Disk that could not be opened or read.
    DiskFailed,
    /// Disk in service whose reads or writes fail.
    DiskErrors,
    /// Disk in service whose writes fail for lack of space below it, as in a full file system.
    DiskFull,
    /// Disk in service that keeps returning data that fails its checksums.
    DiskCorrupts,
    /// Disk that is not part of the pool that runs: it was named later.
    DiskNotInUse,
    /// Disk that was named later and cannot join the pool that runs, or must wait because one of the pool's
    /// own is missing.
    DiskNotAdded,
    /// Blank disk that is listed in place of one of the pool's.
    DiskBlank,
    /// Pool that is not created anew, because it holds volumes that the control plane does not know.
    UnknownVolumes,
    /// Disk of the pool that came after the pool was opened without it.
    DiskAwaitsRestart,
    /// Disk that a pool runs on and that is not named any more.
    DiskNotNamed,
    /// Member that is not named any more, and leaves its pool once it holds no data.
    DiskLeaving,
    /// Disk that is open in another process.
    DiskInUse,
    /// Disk that is named twice, or a copy of another one that is named.
    DiskTwice,
    /// Old copy of one of the pool's disks.
    DiskOutdated,
    /// Disk with data that is not Basalt's.
    DiskHoldsForeignData,
    /// Disk of another cluster.
    DiskOfAnotherCluster,
    /// Disk of a pool that belongs to another node.
    DiskOfAnotherNode,
    /// Disk of another pool of this cluster.
    DiskOfAnotherPool,
    /// Disk that is smaller than a pool needs, or smaller than it was.
    DiskTooSmall,
    /// Disks that do not hold the pool that was there once.
    PoolMissing,
    /// Pool with another layout than is requested.
    PoolLayoutDiffers,
    /// Pool with another unit of allocation than is requested.
    PoolUnitDiffers,
    /// Pool with damaged metadata.
    PoolDamaged,
    /// Pool that takes no change.
    PoolReadOnly,
    /// Pool of a volume that is not in the desired state.
    PoolUnknown,
    /// Pool that is not in service.
    PoolNotReady,
    /// File system without room for what the pool keeps for itself on a disk there.
    FileSystemFull,
    /// Pool with too little free space.
    PoolFull,
    /// Pool whose free space does not cover the overwrites of its thick volumes.
    ReserveMissing,
    /// Expendable snapshot that its pool has deleted. The control plane then forgets it.
    Expended,
    /// Volume whose first writes its full pool refuses.
    OutOfSpace,
    /// Volume that is not on its pool although it was there once.
    VolumeMissing,
    /// Volume with damaged metadata.
    VolumeDamaged,
    /// Desired state that contradicts the existing volume.
    VolumeConflict,
    /// Volume whose disks know of a revert that the control plane does not.
    RevertUnknown,
    /// Volume that has seen a higher epoch: another node is its target.
    Fenced,
    /// Hosts of different names that are connected to the volume under one host identifier.
    HostsShareIdentifier,
    /// Volume that is not served because its desired state says so.
    NotServed,
    /// Replica whose daemon is shutting down.
    DaemonStops,
    /// Snapshot that could not be copied from another node.
    CopyFailed,
    /// Export that failed.
    ExportFailed,
    /// Layer of a volume that waits for something.
    LayerWaiting,
    /// Layer of a volume that could not be built.
    LayerFailed,
    /// Encrypted volume whose data key this node does not have.
    Locked,
    /// Node that listens nowhere: the volume cannot be reached.
    NoListener,
    /// Address that could not be listened on.
    ListenFailed,
    /// Tombstone that was refused.
    TombstoneRefused,
    /// Write or read of metadata that failed.
    IoError,
    /// Desired state that could not be made durable, so it is not acted upon.
    StateNotKept,
    /// Cores that the machine does not have, or does not give to the daemon.
    CoresNotPossible,
    /// Machine without an IOMMU in service.
    IommuMissing,
    /// Disk whose IOMMU group has other devices that the kernel drives.
    IommuGroupShared,
    /// Kernel without the module vfio-pci, or a daemon without `/dev/vfio`.
    VfioMissing,
    /// Limit of locked memory that is too low for VFIO.
    VfioMemoryLimit,
    /// Disk that could not be bound to the driver that is requested.
    DiskNotBound,
    /// Disk whose health log has a critical warning.
    DiskWarning,
    /// Machine without libibverbs or librdmacm.
    RdmaLibraryMissing,
    /// Machine without an RDMA device, or without the kernel's modules for it.
    RdmaDeviceMissing,
    /// Address of a listener for which no RDMA port has a GID.
    RdmaGidMissing,
    /// Limit of locked memory that is too low for RDMA.
    RdmaMemoryLimit,
    /// RDMA listener that failed for another cause.
    RdmaListenFailed,
    /// Socket that could not be made, or whose device has ended.
    SocketFailed,
    /// Volume of a socket to which no path is usable.
    VolumeUnreachable,
    /// Cache with dirty data that has failed or is missing. Its pool is faulted until the cache disks return.
    CacheLost,
    /// Cache that cannot be attached, or was dropped without dirty data. Its pool serves on, so only
    /// [`CacheReport::problem`] has this reason.
    CacheOffline,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
