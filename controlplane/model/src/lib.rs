//! The cluster's state and everything that may happen to it.
//!
//! Owner of the domain types ([`Node`], [`Volume`], [`Snapshot`], [`Member`]), the [`Command`]s that change
//! them, and [`State::apply`], which is the only way to change a [`State`]. The crate is pure: no clock, no
//! source of randomness, no I/O. Ids, times and placements are inside the command: the leader decides them
//! before it proposes ([`State::compose`]), so that every member that applies the same commands holds the
//! same state.
//!
//! Nothing is deleted because it is missing: a volume goes away by [`Body::DeleteVolume`] (a snapshot by
//! [`Body::DeleteSnapshot`]), which puts it into the [`Trash`]; its data goes by a [`Tombstone`] that the
//! node confirms.
//!
//! Begin with [`Mutation`], [`command`] and [`State::apply`]; `docs/internals/control-plane-format.md`
//! describes the encodings.

pub mod attachment;
pub mod balance;
pub mod command;
pub mod cordon;
pub mod disks;
pub mod encoding;
pub mod ids;
pub mod key;
pub mod mutation;
pub mod node;
pub mod placement;
pub mod recovery;
pub mod refusal;
pub mod replication;
pub mod report;
pub mod reservation;
pub mod running_time;
pub mod scheduler;
pub mod snapshot;
pub mod socket;
pub mod space;
pub mod state;
pub mod trash;
pub mod volume;

mod apply;
mod cache;
mod compose;
mod copy_size;
mod cordon_review;
mod dataset;
mod defaults;
mod desired;
mod health;
mod import;
mod index;
mod integrity;
mod merge;
mod old_levels;
mod origin;
mod recorded_claim;
mod release_0_3;
mod replica_count;
mod replica_set;
mod replica_view;
mod revert;
mod space_use;
mod spec;
mod sufficiency;

pub use apply::RenameRefusal;
pub use attachment::{Attachment, AttachmentChange, AttachmentRefusal, Attachments};
pub use balance::{
    BalanceRefusal, BalanceRequest, BalanceView, Move, MoveKind, MoveStage, MoveView, NodeTargets,
    PlanOptions, PoolFill, RebalancePlan, RebalanceView,
};
pub use basalt_desired::{CacheMode, CacheState, IntegrityReport, IoLimits, LimitsError, SocketProtocol};
pub use basalt_desired::{
    Cores, DiskDriver, DiskHealth, InvalidNvmeName, Listener, NvmeHealth, NvmeName, NvmeReport, PolicyPatch,
    PoolHealth, ReplicaRole, Reservation, Transport, VolumePolicy, attached_iqn, is_iscsi_name, target_iqn,
};
pub use basalt_desired::{HostSecret, Login, LoginKey, NewerCopy, Proof, SpaceReport};
pub use basalt_desired::{VacantDisk, claimed_pool_name, is_claimed_pool};
pub use basalt_ids::{DataKey, KeyCheck, KeyId, PoolLayout, ReplicaId, SetVersion, WrappedKey};
pub use cache::{CacheObserved, CacheRefusal, CacheSpec};
pub use command::{
    Body, Command, CreateMirror, CreateSnapshot, CreateVolume, FeatureLevel, Receipt, ReportNode, RequestKey,
    VolumeChange,
};
pub use compose::Composed;
pub use cordon::{Cordon, CordonPhase, CordonRequest, CordonReview, DrainPolicy, Presence};
pub use dataset::Dataset;
pub use disks::{DiskSign, Evacuation, EvacuationStage, Replacement, ReplacementStage};
pub use ids::{
    BootId, Bytes, ClusterId, DiskId, DiskPath, Epoch, HostId, HostNqn, Incarnation, InstanceId, InvalidName,
    MemberId, NodeName, ObjectUid, PoolId, PoolName, RequestId, Revision, RunningTime, SnapshotName,
    Timestamp, VolumeId, VolumeName,
};
pub use import::{Import, ImportRefusal, ImportRequest, ImportSnapshot};
pub use integrity::{Damage, Integrity, IntegrityState};
pub use key::{Key, KeyChange, KeyRefusal, KeyStage, KeyUser, KeyView};
pub use mutation::Mutation;
pub use node::{
    AllocationUnit, DiskObserved, Liveness, Node, NodeObserved, NodeSpec, PoolObserved, PoolSpec, Problem,
};
pub use placement::{Demand, NoFit, Placement, Selector};
pub use recorded_claim::RecordedClaim;
pub use refusal::{Refusal, RefusalKind};
pub use replica_set::ReplicaSet;
pub use replica_view::{ReplicaState, ReplicaView};
pub use replication::{
    Drain, LinkKey, RepairPolicy, Replica, ReplicaInternal, ReplicaPolicy, ReplicaRefusal, Replication,
    ReplicationInternal,
};
pub use report::Report;
pub use reservation::KeepReservation;
pub use revert::{RevertAction, RevertRefusal, RevertRequest, RevertVolume, Reverts, former_name};
pub use running_time::InvalidTime;
pub use scheduler::Scheduler;
pub use snapshot::Snapshot;
pub use socket::SocketObserved;
pub use space::{CommittedSpace, OverProvisioning, Room};
pub use space_use::SpaceUse;
pub use state::{Change, Member, Outcome, State};
pub use sufficiency::Need;
pub use trash::{FormerSpec, Retention, Trash, TrashItem, TrashObserved, TrashRefusal, Trashed};
pub use volume::{
    AllowedHosts, AnaState, Lifecycle, PathObserved, ReclaimPolicy, Tombstone, Volume, VolumeHealth,
    VolumeIdentity, VolumeObserved, VolumeSpec, VolumeState,
};
