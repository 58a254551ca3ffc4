//! Requests of clients to a member, and its replies.

use basalt_model::{
    ClusterId, Cordon, DataKey, FeatureLevel, Incarnation, KeyId, KeyView, MemberId, Mutation, Node,
    NodeName, Receipt, Refusal, RepairPolicy, RequestId, Revision, RunningTime, Snapshot, SnapshotName,
    TrashItem, Volume, VolumeId, VolumeName,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "requests are few and short-lived")]
pub enum ClientRequest {
    /// Mutation; only the leader accepts it.
    Mutate {
        /// Idempotency key: a request that is sent twice is executed once.
        id: RequestId,
        /// The change.
        mutation: Mutation,
    },
    /// Marks a snapshot as expendable; only the leader accepts it. [`Mutation`] is released, and so has no
    /// variant for it.
    MarkExpendable {
        /// Idempotency key.
        id: RequestId,
        /// The snapshot.
        snapshot: VolumeId,
    },
    /// Linearizable read; every member answers.
    Read(Read),
    /// Starts a watch. The reply has the events since `from`, and [`Outputs::events`](super::Outputs::events)
    /// has all later ones.
    Watch {
        /// Last revision that the watcher has seen; `None` starts at the current one.
        from: Option<Revision>,
    },
    /// Transfers leadership to another voter; only the leader accepts it.
    TransferLeader {
        /// The voter; `None` chooses the one with the most recent log.
        to: Option<MemberId>,
    },
    /// Request about the keys of encrypted volumes; only the leader accepts it. The reply has
    /// [`ReadResult::Keys`].
    Keys(KeysRequest),
}

/// Request about the keys of encrypted volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeysRequest {
    /// One page of keys.
    List {
        /// Last key of the page before.
        after: Option<KeyId>,
        /// True for only the keys for which the key service has something to do.
        with_work: bool,
    },
    /// Data keys for the nodes, or the reasons why the key service failed. Nothing enters the log.
    Supply(Vec<(KeyId, Result<DataKey, String>)>),
}

/// Query of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    /// One node.
    Node(NodeName),
    /// Nodes by name.
    Nodes(Page),
    /// One volume by name.
    Volume(VolumeName),
    /// One volume by id.
    VolumeById(VolumeId),
    /// Volumes by name, then id.
    Volumes(Page),
    /// One snapshot by name.
    Snapshot(SnapshotName),
    /// One snapshot by id.
    SnapshotById(VolumeId),
    /// Snapshots by name, then id.
    Snapshots(Page),
    /// Trash by id.
    Trash(Page),
    /// One volume or snapshot in the trash.
    TrashById(VolumeId),
    /// The quotas of namespaces.
    Quotas,
    /// Space of volumes and snapshots by id.
    Space(Page),
    /// Space of one volume or snapshot.
    SpaceById(VolumeId),
    /// The settings of the balance, and the last rebalance.
    Balance,
    /// A copy of the whole state, for work that would hold the member up.
    State,
    /// The cluster and its members.
    Cluster,
}

/// Page of a list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// Token from the previous page; `None` for the first page.
    pub after: Option<String>,
    /// Maximum number of entries; 0 for the default. Capped by [`Limits::page`](super::Limits::page).
    pub limit: usize,
}

/// Result of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadResult {
    /// One node, or that there is none.
    Node(Option<Arc<Node>>),
    /// Page of nodes.
    Nodes {
        /// The nodes.
        items: Vec<Arc<Node>>,
        /// Start of the next page; `None` at the end.
        next: Option<String>,
    },
    /// One volume, or that there is none.
    Volume(Option<Arc<Volume>>),
    /// Page of volumes.
    Volumes {
        /// The volumes.
        items: Vec<Arc<Volume>>,
        /// Start of the next page; `None` at the end.
        next: Option<String>,
    },
    /// One snapshot, or that there is none.
    Snapshot(Option<Arc<Snapshot>>),
    /// Page of snapshots.
    Snapshots {
        /// The snapshots.
        items: Vec<Arc<Snapshot>>,
        /// Start of the next page; `None` at the end.
        next: Option<String>,
    },
    /// Page of trash, or the one entry that was asked for.
    Trash {
        /// The entries.
        items: Vec<TrashItem>,
        /// Start of the next page; `None` at the end.
        next: Option<String>,
        /// The volume that was asked for, as it was.
        volume: Option<Arc<Volume>>,
        /// Retention of data that is deleted now.
        retention: RunningTime,
    },
    /// Page of the space of volumes and snapshots, or that of the one that was asked for.
    Space {
        /// An entry for each pool of each.
        items: Vec<basalt_model::SpaceUse>,
        /// Start of the next page; `None` at the end.
        next: Option<String>,
    },
    /// The settings of the balance, and the last rebalance.
    Balance(basalt_model::BalanceView),
    /// The quotas of namespaces.
    Quotas(basalt_model::Quotas),
    /// A page of keys.
    Keys {
        /// The keys.
        items: Vec<KeyView>,
        /// Last key, if more may follow.
        next: Option<KeyId>,
    },
    /// The whole state.
    State(Arc<basalt_model::State>),
    /// The cluster.
    Cluster(ClusterView),
}

/// The cluster and its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterView {
    /// Identity of the cluster; `None` before the bootstrap.
    pub cluster: Option<ClusterId>,
    /// Number of recoveries of the cluster, plus one.
    pub incarnation: Incarnation,
    /// The committed feature level.
    pub level: FeatureLevel,
    /// The raft term.
    pub term: u64,
    /// The leader, when this member knows one.
    pub leader: Option<MemberId>,
    /// The members.
    pub members: Vec<MemberView>,
    /// Nodes.
    pub nodes: usize,
    /// Cordons by node.
    pub cordons: BTreeMap<NodeName, Cordon>,
    /// Volumes.
    pub volumes: usize,
    /// Snapshots.
    pub snapshots: usize,
    /// Rules for replacements and rebuilds.
    pub repair: RepairPolicy,
}

/// Member as the answering member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberView {
    /// Identity and addresses of the member.
    pub member: basalt_model::Member,
    /// Role of the member in the group.
    pub role: MemberRole,
    /// The last log entry that it is known to hold; only the leader knows.
    pub matched: Option<u64>,
    /// Number of entries that the member is behind; only the leader knows.
    pub lag: Option<u64>,
    /// True if the leader has heard from the member recently; only the leader knows.
    pub active: Option<bool>,
}

/// Role of a member in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRole {
    /// Leader.
    Leader,
    /// Voter that follows.
    Voter,
    /// Member that receives the log and does not vote.
    Learner,
    /// Member that is listed but not in the raft group, because it has not announced itself yet.
    Waiting,
}

/// An answer to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Committed change.
    Done {
        /// Revision at which the command took effect.
        revision: Revision,
        /// Effect of the command.
        receipt: Receipt,
    },
    /// Result of a query, at this revision.
    Read {
        /// The revision of the state.
        revision: Revision,
        /// The result.
        result: ReadResult,
    },
    /// Beginning of a watch. Later events have revisions above `revision`.
    Watching {
        /// The last revision that `backlog` covers.
        revision: Revision,
        /// Events since the revision that was asked for.
        backlog: Vec<Event>,
    },
    /// Leadership is being transferred, or the requested member already leads.
    Transferring {
        /// To this member.
        to: MemberId,
    },
    /// The request failed.
    Failed(RequestError),
}

/// Reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Another member leads. Nothing was done; send it there.
    #[error("this member does not lead")]
    NotLeader {
        /// The leader, when one is known.
        leader: Option<MemberId>,
    },
    /// Too many requests are in progress. Nothing was done; try again later.
    #[error("the member has too many requests in progress")]
    Overloaded,
    /// Leadership changed during the request, so its outcome is unknown. Send it again with the same request
    /// id.
    #[error("the leadership changed; whether the request was done is not known")]
    Uncertain,
    /// No majority answered, so the outcome is unknown. Send the request again with the same request id.
    #[error("no majority answered in time")]
    TimedOut,
    /// The state does not allow it. Nothing was done.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The requested revision was compacted: list again, then watch from the list's revision.
    #[error("the history begins at revision {oldest}; list again")]
    TooOld {
        /// The first revision from which a watch can go on.
        oldest: Revision,
    },
    /// The watcher's revision is in the future, so it comes from another cluster or from before a restore:
    /// list again, then watch from the list's revision.
    #[error("the cluster is at revision {present} only; list again")]
    Ahead {
        /// The newest revision.
        present: Revision,
    },
    /// The group has no member of this id.
    #[error("there is no member {member}; `kubectl basalt members` lists them")]
    NoSuchMember {
        /// The member that was asked for.
        member: MemberId,
    },
    /// The member to transfer to does not vote (yet).
    #[error("member {member} does not vote, so it cannot lead; a new member votes once it has caught up")]
    NoVote {
        /// The member that was asked for.
        member: MemberId,
    },
    /// No member can take the leadership over.
    #[error("no other voting member is reachable")]
    NoSuccessor,
    /// The member has stopped.
    #[error("the member has stopped")]
    Stopped,
}

/// Event. Events come in the order of revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Revision of the change.
    pub revision: Revision,
    /// Change of the object.
    pub kind: EventKind,
}

/// Change of an object, with the object as it is after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventKind {
    /// Node that was created or changed.
    Node(Arc<Node>),
    /// Node that was removed.
    NodeRemoved(NodeName),
    /// Volume that was created or changed.
    Volume(Arc<Volume>),
    /// Volume that is gone.
    VolumeRemoved {
        /// Identity of the volume.
        id: VolumeId,
        /// Name of the volume.
        name: VolumeName,
    },
    /// Snapshot that was created or changed.
    Snapshot(Arc<Snapshot>),
    /// Snapshot that is gone.
    SnapshotRemoved {
        /// Identity of the snapshot.
        id: VolumeId,
        /// Name of the snapshot.
        name: SnapshotName,
    },
    /// The cluster's identity, feature level or members changed.
    Cluster,
    /// Events are missing (a snapshot was installed, or a long log caught up): every watcher must list again.
    Resync,
}
