//! Storage nodes: specification and last report.

use super::{CacheObserved, CacheSpec, Evacuation, OverProvisioning, ProblemReason, Replacement};
use crate::ids::{
    BootId, Bytes, ClusterId, DiskPath, Incarnation, InstanceId, NodeName, ObjectUid, PoolId, PoolName,
    Revision, Timestamp, VolumeId,
};
use basalt_desired::{
    Cores, DiskDriver, DiskHealth, Listener, NvmeReport, PoolHealth, Reason, SocketProtocol, Transport,
    UnlistedReplica, VacantDisk,
};
use basalt_ids::PoolLayout;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// A machine that runs one daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Name.
    pub name: NodeName,
    /// UID of the owning Kubernetes object, if there is one.
    pub uid: Option<ObjectUid>,
    /// Specification.
    pub spec: NodeSpec,
    /// The daemon that registered first under this name; no other one is let in.
    pub binding: Option<InstanceId>,
    /// True after a person declared its disks lost. Ends when a daemon is let in again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abandoned: bool,
    /// Pools whose disks a person declared lost. Ends for a pool that is reported to be online again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub abandoned_pools: BTreeSet<PoolName>,
    /// Tombstones of data that was forgotten with an abandoned pool. They are carried out should its disks
    /// come back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forgotten: Vec<Tombstone>,
    /// Work that is to move to other nodes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub drains: BTreeSet<Drain>,
    /// The UUIDs that its pools had when they were first reported; a pool with another one is not used.
    pub pool_ids: BTreeMap<PoolName, PoolId>,
    /// Pools with a failing disk.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub evacuations: BTreeMap<PoolName, Evacuation>,
    /// Pools of which a disk is being replaced.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replacements: BTreeMap<PoolName, Replacement>,
    /// Last report of the daemon.
    pub observed: NodeObserved,
    /// Liveness of the daemon.
    pub liveness: Liveness,
    /// Revision at which the node's desired state changed last.
    pub desired: Revision,
    /// The revision that created it.
    pub created: Revision,
    /// The revision that changed it last.
    pub modified: Revision,
}

impl Node {
    /// Returns true if iSCSI hosts reach the node, or will once its daemon has applied its desired state.
    pub(crate) fn has_portal(&self) -> bool {
        let failed = |problem: &Problem| problem.reason == Reason::ListenFailed;
        self.spec.listens_by(Transport::Iscsi)
            && !(self.observed.portals.is_empty() && self.observed.problems.iter().any(failed))
    }

    /// Creates a node whose daemon has not connected yet.
    pub(crate) fn new(name: NodeName, uid: Option<ObjectUid>, spec: NodeSpec, revision: Revision) -> Self {
        Self {
            name,
            uid,
            spec,
            binding: None,
            abandoned: false,
            abandoned_pools: BTreeSet::new(),
            forgotten: Vec::new(),
            drains: BTreeSet::new(),
            pool_ids: BTreeMap::new(),
            evacuations: BTreeMap::new(),
            replacements: BTreeMap::new(),
            observed: NodeObserved::default(),
            liveness: Liveness::Never,
            desired: revision,
            created: revision,
            modified: revision,
        }
    }

    /// Returns true if deletions do not wait for this pool, as its disks were declared lost.
    pub fn is_lost(&self, pool: &PoolName) -> bool {
        self.abandoned || self.abandoned_pools.contains(pool)
    }

    /// Returns true if replicas are to leave this pool.
    pub fn is_drained(&self, pool: &PoolName) -> bool {
        self.is_emptied_on_request(pool) || self.is_evacuated(pool)
    }

    /// Returns true if a person has drained this pool, or is replacing its disk.
    pub(crate) fn is_emptied_on_request(&self, pool: &PoolName) -> bool {
        self.drains.iter().any(|drain| match drain {
            Drain::Targets => false,
            Drain::Node => true,
            Drain::Pool(drained) => drained == pool,
        }) || self.is_cleared(pool)
    }

    /// Returns the known reason why a pool cannot apply its desired state.
    pub fn hindrance(&self, pool: &PoolName) -> Option<String> {
        if !self.liveness.is_live() {
            return Some("its daemon is not connected".to_owned());
        }
        let observed = self.observed.pools.get(pool).filter(|pool| pool.health != PoolHealth::Online)?;
        let problem = observed.problem.as_ref();
        let why = problem.map_or_else(|| "not in service".to_owned(), |problem| problem.message.clone());
        Some(format!("pool {pool}: {why}"))
    }

    /// Returns true if the last report says that the pool is in service.
    pub(crate) fn has_online(&self, pool: &PoolName) -> bool {
        self.pool(pool).is_some_and(|pool| pool.health == PoolHealth::Online)
    }

    /// Returns the last report about a pool, if it is the pool that belongs here.
    pub fn pool(&self, name: &PoolName) -> Option<&PoolObserved> {
        let observed = self.observed.pools.get(name)?;
        match (self.pool_ids.get(name), observed.id) {
            (Some(expected), Some(found)) if *expected == found => Some(observed),
            _ => None,
        }
    }

    /// Returns the pools that make this a storage node: those that exist and are meant to take replicas. An
    /// outage or a cordon passes, so it changes nothing here.
    pub(crate) fn lasting_pools(&self) -> impl Iterator<Item = (&PoolName, &PoolSpec)> {
        self.spec.pools.iter().filter(|(pool, _)| {
            self.pool_ids.contains_key(*pool)
                && !self.spec.unschedulable
                && !self.is_lost(pool)
                && !self.is_drained(pool)
        })
    }
}

/// Specification of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The address at which hosts reach the node by default.
    pub address: IpAddr,
    /// Addresses at which volumes are served.
    pub listeners: Vec<Listener>,
    /// The pools by name.
    pub pools: BTreeMap<PoolName, PoolSpec>,
    /// The cores that run reactors.
    pub cores: Cores,
    /// True if no new volumes are placed on the node.
    pub unschedulable: bool,
    /// Permission to use VFIO on a machine without an IOMMU.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsafe_no_iommu: bool,
}

impl NodeSpec {
    /// Maximum number of pools of a node.
    pub const POOLS_MAX: usize = 64;

    /// Returns true if a listener has this transport.
    pub fn listens_by(&self, transport: Transport) -> bool {
        self.listeners.iter().any(|listener| listener.transport == transport)
    }

    /// Returns true if the disks of a pool are to be driven from user space.
    pub fn uses_vfio(&self) -> bool {
        self.pools.values().any(|pool| pool.driver == DiskDriver::Vfio)
    }
}

/// Specification of a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpec {
    /// The disks, in order.
    pub disks: Vec<DiskPath>,
    /// Labels by which volumes select pools.
    pub labels: BTreeMap<String, String>,
    /// Limit of the space that is promised to its thin volumes together.
    #[serde(default, skip_serializing_if = "OverProvisioning::is_default")]
    pub over_provisioning: OverProvisioning,
    /// Order in which space is taken from its disks.
    #[serde(default, skip_serializing_if = "stored_layout::is_default", with = "stored_layout")]
    pub layout: PoolLayout,
    /// Extent size.
    #[serde(default, skip_serializing_if = "AllocationUnit::is_default")]
    pub allocation_unit: AllocationUnit,
    /// Driver of its disks. May change while the pool holds data.
    #[serde(default, skip_serializing_if = "DiskDriver::is_default")]
    pub driver: DiskDriver,
    /// Cache in front of its disks. May change while the pool holds data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheSpec>,
}

/// Layout of a pool in the replicated log: a lower-case word, left out where it is the default.
mod stored_layout {
    use basalt_ids::PoolLayout;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn is_default(layout: &PoolLayout) -> bool {
        *layout == PoolLayout::default()
    }

    pub(super) fn serialize<S: Serializer>(layout: &PoolLayout, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(layout)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PoolLayout, D::Error> {
        let word = String::deserialize(deserializer)?;
        let all = [PoolLayout::Concatenated, PoolLayout::Striped];
        let found = all.into_iter().find(|layout| layout.to_string() == word);
        found.ok_or_else(|| D::Error::unknown_variant(&word, &["concatenated", "striped"]))
    }
}

/// Extent size of a pool in bytes. A pool keeps the size that it was made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AllocationUnit(pub u64);

impl AllocationUnit {
    /// The smallest.
    pub const MIN: Self = Self(64 << 10);
    /// The largest.
    pub const MAX: Self = Self(1 << 20);

    /// Returns true for the value of a pool that names none.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if pools can have this extent size.
    pub fn is_possible(self) -> bool {
        self.0.is_power_of_two() && (Self::MIN.0..=Self::MAX.0).contains(&self.0)
    }
}

impl Default for AllocationUnit {
    fn default() -> Self {
        Self(1 << 20)
    }
}

/// Liveness of a node's daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// Daemon that never connected.
    Never,
    /// Daemon with a session at the leader.
    Live {
        /// Beginning of the session.
        since: Timestamp,
    },
    /// Daemon whose session ended or timed out.
    Lost {
        /// Time at which that was noticed.
        since: Timestamp,
    },
}

impl Liveness {
    /// Returns true while the daemon is connected.
    pub fn is_live(self) -> bool {
        matches!(self, Liveness::Live { .. })
    }
}

/// Last report of a daemon about its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeObserved {
    /// The daemon's version; empty until it first reported.
    pub version: String,
    /// Boot id of the machine.
    pub boot: Option<BootId>,
    /// The pools by name.
    pub pools: BTreeMap<PoolName, PoolObserved>,
    /// Addresses at which hosts reach the node now by NVMe/TCP.
    pub endpoints: Vec<SocketAddr>,
    /// Problems of the node itself.
    pub problems: Vec<Problem>,
    /// Sizes of the disks that hold no data, by persistent path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub blank_disks: BTreeMap<DiskPath, Bytes>,
    /// Blank disks that a rule may claim.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vacant_disks: BTreeMap<DiskPath, VacantDisk>,
    /// Addresses at which hosts reach the node now by NVMe/RDMA.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rdma_endpoints: Vec<SocketAddr>,
    /// Addresses at which hosts reach the node now by iSCSI.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portals: Vec<SocketAddr>,
    /// Sockets for virtual machines.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sockets: BTreeMap<VolumeId, SocketObserved>,
    /// Replicas that the node holds without a desired state, by volume. No API shows them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unlisted: BTreeMap<VolumeId, UnlistedReplica>,
    /// Keys of data that the node holds without a desired state, and wraps that are newer than the desired
    /// ones: the oldest and the newest of each key. No API shows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted_keys: Vec<basalt_ids::WrappedKey>,
    /// Incarnation of the desired state that the report is about, unless it is the first. No API shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
}

impl NodeObserved {
    /// Returns the first problem that degrades the node. One of RDMA does not, as hosts and replicas fall
    /// back to TCP.
    pub fn fault(&self) -> Option<&Problem> {
        self.problems.iter().find(|problem| !problem.is_about_rdma())
    }
}

/// Failure with its reason, for people and programs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// Kind of problem, for programs.
    pub reason: ProblemReason,
    /// Human-readable message.
    pub message: String,
}

impl Problem {
    pub(crate) fn new(reason: ProblemReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    /// Returns true if it keeps an RDMA listener out of service.
    pub fn is_about_rdma(&self) -> bool {
        self.reason.is_among(&[
            Reason::RdmaLibraryMissing,
            Reason::RdmaDeviceMissing,
            Reason::RdmaGidMissing,
            Reason::RdmaMemoryLimit,
            Reason::RdmaListenFailed,
        ])
    }

    /// Returns true if it keeps a disk from the driver that is requested.
    pub fn is_about_drivers(&self) -> bool {
        self.reason.is_among(&[
            Reason::IommuMissing,
            Reason::IommuGroupShared,
            Reason::VfioMissing,
            Reason::VfioMemoryLimit,
            Reason::DiskNotBound,
        ])
    }
}

/// Last report about a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolObserved {
    /// The UUID in its superblock, once it exists.
    pub id: Option<PoolId>,
    /// Health.
    pub health: PoolHealth,
    /// Space for data, whether used or free.
    pub capacity: Bytes,
    /// Space that holds data.
    pub used: Bytes,
    /// Space that only trash holds. It counts as free and is not part of `used`.
    #[serde(default, skip_serializing_if = "Bytes::is_zero")]
    pub reclaimable: Bytes,
    /// Extent size: volumes take a multiple of it.
    pub allocation_unit: Bytes,
    /// The disks by the path of their configuration.
    pub disks: BTreeMap<DiskPath, DiskObserved>,
    /// Reason why it is not online.
    pub problem: Option<Problem>,
    /// Block size in bytes of its volumes; `None` while the pool is not open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_size: Option<u32>,
    /// Cache, including one that is still being removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheObserved>,
    /// UUID of another node's pool that the daemon has found on the disks, and has left alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign_id: Option<PoolId>,
}

impl PoolObserved {
    /// Returns the size of the largest volume: an extent map has 2^28 entries
    /// (docs/internals/disk-format.md).
    pub fn volume_size_max(&self) -> Bytes {
        Bytes(self.allocation_unit.0.saturating_mul(1 << 28))
    }

    /// Returns the problem of a pool that runs without one of its disks, or differs from its specification.
    /// Such a pool takes no new volumes, but its volumes can still be snapshotted.
    pub fn unfit(&self) -> Option<&Problem> {
        let reasons = [Reason::DiskMissing, Reason::PoolLayoutDiffers, Reason::PoolUnitDiffers];
        self.problem.as_ref().filter(|problem| problem.reason.is_among(&reasons))
    }

    /// Returns the problem of a pool whose disks differ from its specification. Such a pool accepts no new
    /// data, because it may not be found again.
    pub fn other_disks(&self) -> Option<&Problem> {
        let reasons = [Reason::DiskNotNamed, Reason::DiskNotInUse, Reason::PoolMissing];
        self.problem.as_ref().filter(|problem| problem.reason.is_among(&reasons))
    }
}

/// Last report about a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskObserved {
    /// Health.
    pub health: DiskHealth,
    /// Size.
    pub capacity: Bytes,
    /// Reason why it is not online.
    pub problem: Option<Problem>,
    /// Identity and health of an NVMe disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme: Option<NvmeReport>,
}

impl DiskObserved {
    /// Returns true if the node found that the disk is not one of the pool's.
    pub fn is_not_the_pools(&self) -> bool {
        self.has(&[
            Reason::DiskNotInUse,
            Reason::DiskHoldsForeignData,
            Reason::DiskOfAnotherCluster,
            Reason::DiskOfAnotherNode,
            Reason::DiskOfAnotherPool,
        ])
    }

    /// Returns true if the node found that the disk may be a copy of one of the pool's disks.
    pub fn may_be_a_copy(&self) -> bool {
        self.has(&[Reason::DiskTwice, Reason::DiskOutdated])
    }

    fn has(&self, reasons: &[Reason]) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.reason.is_among(reasons))
    }
}

/// Part of a node's work that is to move to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Drain {
    /// Targets alone, as before a restart.
    Targets,
    /// Targets and replicas of the whole node.
    Node,
    /// Targets and replicas of one pool.
    Pool(PoolName),
}

/// Instruction to delete one volume. A node deletes nothing without one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The cluster that issued it; a node of another cluster refuses.
    pub cluster: ClusterId,
    /// The volume.
    pub volume: VolumeId,
    /// The volume's generation; a node that has seen a higher one refuses.
    pub generation: u64,
    /// The node that holds the data.
    pub node: NodeName,
    /// The pool that holds the data.
    pub pool: PoolName,
}

/// State of a virtual machine's socket. The default is that of one which was not reported yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketObserved {
    /// Path at which the daemon listens; `None` while it does not.
    pub path: Option<String>,
    /// True while a virtual machine is connected.
    pub connected: bool,
    /// Reason why there is no socket, or why its I/O waits or has ended.
    pub problem: Option<Problem>,
}

impl SocketObserved {
    /// Returns true if the daemon listens, and speaks `protocol`.
    pub fn listens_by(&self, protocol: SocketProtocol) -> bool {
        self.path.as_deref().map(SocketProtocol::of_path) == Some(protocol)
    }
}
