//! Desired state of a node, its listeners and its pools.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use basalt_ids::{ClusterId, Generation, PoolId, PoolLayout, PurgeOrder, ReplicaId, Revision, VolumeId};
use serde::{Deserialize, Serialize};

use crate::cache::DesiredCache;
use crate::entries::Entries;
use crate::nvme::DiskDriver;
use crate::vhost::DesiredSocket;
use crate::volume::{HostAccess, Reservation};

/// Extent size in bytes of a pool that specifies none.
pub const EXTENT_BYTES_DEFAULT: u64 = 1 << 20;

/// Desired state of one node. Only tombstones and trash entries delete data: anything that is not listed is
/// left alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredNode {
    /// Cluster that issued it. Disks of another one are never touched.
    pub cluster: ClusterId,
    /// Name of the node; empty in a state that an earlier release persisted.
    #[serde(default)]
    pub node: String,
    /// Revision of this state. A daemon refuses one that is lower than the highest it has seen.
    pub revision: Revision,
    /// Cores for reactors, used from the daemon's next start on; `None` if unspecified.
    #[serde(default)]
    pub cores: Option<Cores>,
    /// Addresses at which volumes are served.
    pub listeners: Vec<Listener>,
    /// Pools; names are unique.
    pub pools: Vec<DesiredPool>,
    /// Volumes and snapshots; ids are unique.
    pub volumes: Entries,
    /// Volumes and snapshots to delete.
    pub tombstones: Vec<Tombstone>,
    /// Deleted volumes and snapshots whose data stays until its space is needed.
    #[serde(default)]
    pub trash: Vec<TrashedVolume>,
    /// Persistent reservations, by volume; `None` while the control plane keeps none.
    #[serde(default)]
    pub reservations: Option<BTreeMap<VolumeId, Reservation>>,
    /// Permission to use VFIO on a machine without an IOMMU, where a disk can write any memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsafe_no_iommu: bool,
    /// Field for release 0.3.0, which the control plane always sets. This program only stores it: after a
    /// rollback, a daemon of 0.3.0 that read false would make new pools that allocate whole extents.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allocate_by_chunk: bool,
    /// True once pools are to log the checksums of lone replicas. Release 0.3.0 cannot write such a pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub log_checksums: bool,
    /// Pools of other nodes, each with the name of its node. They are never opened here. Empty unless one of
    /// this node's pools has refused another pool, or has no id and so takes whatever its disks hold.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub foreign_pools: BTreeMap<PoolId, String>,
    /// Sockets for virtual machines, one per volume at most. A socket that is not listed is closed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sockets: Vec<DesiredSocket>,
    /// Access of hosts from before a recovery of the control plane, until that has learnt it. The node's own
    /// note: no control plane sends it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub former_access: BTreeMap<VolumeId, HostAccess>,
}

/// Address at which a node serves volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Listener {
    /// Transport; NVMe/TCP in a state that an earlier release persisted.
    #[serde(default)]
    pub transport: Transport,
    /// Address to listen on.
    pub bind: SocketAddr,
    /// Address that hosts are told. Port 0 stands for the port that `bind` got.
    pub advertise: SocketAddr,
}

/// Protocol of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// NVMe/TCP.
    #[default]
    Tcp,
    /// NVMe/RDMA.
    Rdma,
    /// iSCSI: the listener is a portal.
    Iscsi,
}

/// Cores that run reactors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cores {
    /// Number of cores; the daemon chooses them.
    Count(u32),
    /// Exactly these cores.
    List(Vec<u32>),
}

/// Pool that a node should hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredPool {
    /// Name on this node; at most 64 bytes.
    pub name: String,
    /// UUID in the superblock, once it was reported: this very pool is imported, and no new one is created in
    /// its place. `None`: a pool may be created.
    pub id: Option<PoolId>,
    /// Order in which a new pool takes extents from its disks. An existing pool keeps its layout.
    #[serde(default)]
    pub layout: PoolLayout,
    /// Extent size in bytes of a new pool. An existing pool keeps its size.
    #[serde(default = "extent_bytes_default")]
    pub extent_bytes: u64,
    /// Disks, the lead first.
    pub disks: Vec<DesiredDisk>,
    /// Driver of the disks. May change while the pool holds data.
    #[serde(default, skip_serializing_if = "DiskDriver::is_default")]
    pub driver: DiskDriver,
    /// Part of the node in the replacement of a disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
    /// Permission to remove the members that are no longer listed, and to add a blank disk in place of one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_shrink: bool,
    /// Added by the agent: paths of disks that were named before, and under which the pool may still be.
    /// Empty as sent by the control plane.
    #[serde(default)]
    pub former: Vec<String>,
    /// Added by the agent: last checkpoint that was seen on the disks; tells an old copy of them. 0 as sent
    /// by the control plane.
    #[serde(default)]
    pub checkpoint: u64,
    /// Cache in front of the disks. May be added, changed and removed while the pool holds data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<DesiredCache>,
    /// Added by the agent: paths of cache disks that were named before, and may still hold dirty data. Empty
    /// as sent by the control plane.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cache: Vec<String>,
    /// Added by the agent: the pool that has replaced the one of `id`, which a restored control plane has
    /// forgotten. It is opened in that one's place. `None` as sent by the control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer: Option<PoolId>,
    /// Added by the agent: true if it has refused [`Renewal::Replaces`]. No disk is wiped then until the lead
    /// shows that the pool is empty. False as sent by the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_renewal: bool,
}

/// Step of the replacement of a pool's disk, which creates the pool anew (docs/internals/balance.md). A
/// daemon that ignores it reports no blank disk, so the replacement never begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewal {
    /// A listed disk may replace one of the pool's. If it is blank, the node adds it to a pool that may
    /// shrink and keeps its lead. Otherwise the node reports it, and changes nothing.
    Proposed,
    /// The pool of this UUID holds nothing that is needed. The node closes it, and wipes those of its disks
    /// that are listed. It refuses while the pool holds a volume without a tombstone or trash entry.
    Replaces(PoolId),
}

const fn extent_bytes_default() -> u64 {
    EXTENT_BYTES_DEFAULT
}

/// Disk of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredDisk {
    /// Path of the device or file, or an [`NvmeName`](crate::NvmeName).
    pub path: String,
    /// Permission to overwrite foreign data when the pool is created. The control plane never gives it.
    pub overwrite_foreign_data: bool,
}

/// Instruction to delete one volume with its data. A node deletes nothing without one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tombstone {
    /// Cluster that issued it; must be the pool's.
    pub cluster: ClusterId,
    /// Volume or snapshot.
    pub volume: VolumeId,
    /// Generation of the deletion. A volume that has seen a higher one refuses.
    pub generation: Generation,
    /// Name of the pool that holds the data.
    pub pool: String,
    /// Replica that goes while the volume lives on: hosts are not told of a deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
}

/// Deleted volume: served to no host, with its data kept until the pool needs the space.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TrashedVolume {
    /// Cluster that issued it; must be the pool's.
    pub cluster: ClusterId,
    /// Volume or snapshot.
    pub volume: VolumeId,
    /// Generation of the deletion. A volume that has seen a higher one refuses; a desired volume with a
    /// higher one brings it back.
    pub generation: Generation,
    /// Name of the pool that holds the data.
    pub pool: String,
    /// Position in the purge queue.
    pub order: PurgeOrder,
}
