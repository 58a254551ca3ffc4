//! Desired state of one storage node, and the node's report of its actual state.
//!
//! The control plane makes a [`DesiredNode`], `basalt-wire` carries it to the daemon, and the agent there
//! compares it with its pools and volumes. The agent's [`NodeReport`] travels back the same way. Plain
//! values: no I/O, no decisions.
//!
//! Daemons keep the newest [`DesiredNode`] as JSON in their data directory. A field therefore keeps its
//! stored name, and a new one has a default. [`Reservation`], [`Listener`], [`Cores`], [`NvmeReport`],
//! [`CacheMode`], [`CacheState`], [`IoLimits`], [`PolicyPatch`], [`PoolHealth`], [`DiskHealth`] and
//! [`SpaceReport`] are also stored in the raft log.

mod cache;
mod claim;
mod delta;
mod entries;
mod integrity;
mod inventory;
mod iscsi;
mod keyed_report;
mod limits;
mod node;
mod nvme;
mod policy;
mod replication;
mod report;
mod secrets;
mod vhost;
mod volume;

pub use basalt_ids::DataKey;
pub use cache::{CacheMode, CacheReport, CacheState, DesiredCache};
pub use claim::{VacantDisk, claimed_pool_name, is_claimed_pool};
pub use delta::{Delta, Run};
pub use entries::{Entries, EntryChange};
pub use integrity::{DATA_PER_CHECKSUM_MEMORY, IntegrityReport, checksum_table_bytes};
pub use inventory::{FoundCopy, FoundKind, FoundPool, FoundReplica, Inventory, NamedDisks, PoolDisks};
pub use iscsi::{IQN_PREFIX, attached_iqn, is_iscsi_name, target_iqn};
pub use keyed_report::{KeyedReport, PartialReport};
pub use limits::{IoLimits, LimitsError};
pub use node::{
    Cores, DesiredDisk, DesiredNode, DesiredPool, EXTENT_BYTES_DEFAULT, Listener, Renewal, Tombstone,
    Transport, TrashedVolume,
};
pub use nvme::{DiskDriver, InvalidNvmeName, NvmeController, NvmeHealth, NvmeName, NvmeReport};
pub use policy::{PolicyPatch, VolumePolicy};
pub use replication::{
    DesiredReplica, DesiredReplication, LinkKey, MirrorPhase, MirrorReport, ReplicaReport, ReplicaRole,
    SetRequest, StoredSet, UnlistedReplica,
};
pub use report::{
    BLANK_DISKS_MAX, DeletedVolume, DiskHealth, DiskReport, NewerCopy, NodeReport, PoolHealth, PoolReport,
    Problem, Reason, SpaceReport, TrashReport, VolumeHealth, VolumeReport,
};
pub use secrets::{HostSecret, Login, LoginKey, Proof};
pub use vhost::{DesiredSocket, SOCKET_NQN_PREFIX, SocketProtocol, SocketReport, SocketTarget};
pub use volume::{
    AllowedHosts, AttachedHost, AttachedHosts, Content, DesiredVolume, HostAccess, Provision, Reservation,
};
