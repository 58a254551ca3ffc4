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
//! Begin with [`Mutation`], [`command`] and [`State::apply`]; `docs/internals/model.md` describes the
//! modules, and `docs/internals/control-plane-format.md` the encodings.

pub mod balance;
pub mod command;
pub mod encoding;
pub mod ids;
pub mod mutation;
pub mod recovery;
pub mod refusal;
pub mod report;
pub mod running_time;
pub mod scheduler;
pub mod state;
pub mod tables;
pub mod trash;

mod admission;
mod apply;
mod checks;
mod compose;
mod cordon_review;
mod data;
mod defaults;
mod desired;
mod key_users;
mod keys;
mod measurements;
mod news;
mod nodes;
mod old_levels;
mod placement;
mod quota;
mod refusal_kind;

pub use apply::RenameRefusal;
pub use balance::{NodeTargets, PlanOptions, PoolFill, RebalancePlan};
pub use basalt_desired::{CacheMode, CacheState, IntegrityReport, IoLimits, LimitsError, SocketProtocol};
pub use basalt_desired::{
    Cores, DiskDriver, DiskHealth, InvalidNvmeName, Listener, NvmeHealth, NvmeName, NvmeReport, PolicyPatch,
    PoolHealth, ReplicaRole, Reservation, Transport, VolumePolicy, attached_iqn, is_iscsi_name, target_iqn,
};
pub use basalt_desired::{DATA_PER_CHECKSUM_MEMORY, VacantDisk, claimed_pool_name, is_claimed_pool};
pub use basalt_desired::{HostSecret, Login, LoginKey, NewerCopy, Proof, Reason, SpaceReport};
pub use basalt_ids::{DataKey, KeyCheck, KeyId, PoolLayout, ReplicaId, SetVersion, WrappedKey};
pub use command::{
    Body, Command, CreateMirror, CreateSnapshot, CreateVolume, FeatureLevel, Receipt, ReportNode, RequestKey,
    RevertVolume,
};
pub use compose::{Composed, place};
pub use data::Account;
pub use data::{
    AllowedHosts, AnaState, Attachment, AttachmentChange, AttachmentRefusal, Attachments, Damage, Dataset,
    Import, ImportRefusal, ImportRequest, ImportSnapshot, Integrity, IntegrityState, KeepReservation,
    Lifecycle, LinkKey, Need, PathObserved, ReclaimPolicy, RecordedClaim, RepairPolicy, Replica,
    ReplicaInternal, ReplicaPolicy, ReplicaRefusal, ReplicaSet, ReplicaState, ReplicaView, Replication,
    ReplicationInternal, RevertAction, RevertRefusal, RevertRequest, Reverts, SharedReport, Snapshot,
    SpaceUse, Volume, VolumeChange, VolumeHealth, VolumeIdentity, VolumeObserved, VolumeSpec, VolumeState,
    former_name,
};
pub use desired::SentStates;
pub use ids::NamespaceName;
pub use ids::{
    BootId, Bytes, ClusterId, DiskId, DiskPath, Epoch, GroupName, HostId, HostNqn, Incarnation, InstanceId,
    InvalidName, MemberId, NodeName, ObjectUid, PoolId, PoolName, RequestId, Revision, RunningTime,
    SnapshotName, Timestamp, VolumeId, VolumeName,
};
pub use keys::{Key, KeyChange, KeyRefusal, KeyStage, KeyUser, KeyView};
pub use measurements::MeasurementPacer;
pub use mutation::Mutation;
pub use nodes::{
    AllocationUnit, CacheObserved, CacheRefusal, CacheSpec, CommittedSpace, Cordon, CordonPhase,
    CordonRequest, CordonReview, Demand, DiskObserved, DiskSign, Drain, DrainPolicy, Evacuation,
    EvacuationStage, Liveness, NoFit, Node, NodeObserved, NodeSpec, OverProvisioning, Placement,
    PoolObserved, PoolSpec, Presence, Problem, ProblemReason, Replacement, ReplacementStage, Room, Selector,
    SocketObserved, Tombstone, UnknownReason, space,
};
pub use placement::{
    BalanceRefusal, BalanceRequest, BalanceView, GroupPlan, Move, MoveKind, MoveStage, MoveView, PoolIndex,
    RebalanceView,
};
pub use quota::{NamespaceUse, QuotaRefusal, Quotas};
pub use refusal::Refusal;
pub use refusal_kind::RefusalKind;
pub use report::Report;
pub use running_time::InvalidTime;
pub use scheduler::Scheduler;
pub use state::{Change, Member, Outcome, State};
pub use trash::{FormerSpec, Retention, Trash, TrashItem, TrashObserved, TrashRefusal, Trashed};
