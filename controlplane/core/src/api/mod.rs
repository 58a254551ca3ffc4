//! Inputs and outputs of a [`Member`](crate::Member).

mod client;
mod node;

pub use client::{
    ClientRequest, ClusterView, Event, EventKind, KeysRequest, MemberRole, MemberView, Page, Read,
    ReadResult, Reply, RequestError,
};
pub use node::{Hello, NODE_PROTOCOL, NodeMessage, SessionRefusal, ToNode, Welcome};

use basalt_clock::Instant;
use basalt_model::{ClusterId, DiskId, MemberId, Timestamp};
use basalt_raft::{DiskError, PeerMessage, PeerRefusal};
use std::{collections::BTreeSet, time::Duration};

/// Configuration of a member.
#[derive(Debug, Clone)]
pub struct Config {
    /// The member as others see it. Its `disk` is filled in by [`Member::open`](crate::Member::open).
    pub member: basalt_model::Member,
    /// Way in which an empty disk joins or creates a cluster.
    pub start: Start,
    /// Feature level of the cluster, if this member creates it.
    pub initial_level: basalt_model::FeatureLevel,
    /// Other members that are known at start; this member announces itself to them.
    pub peers: Vec<MemberId>,
    /// Periods and deadlines.
    pub timing: Timing,
    /// Bounds.
    pub limits: Limits,
}

/// Way in which an empty disk joins or creates a cluster. Ignored once the disk belongs to one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// The disk must be part of a cluster already, or the member announces itself to its peers and waits to
    /// be added.
    Join {
        /// The only cluster to join; `None` joins the first that has this member in its list.
        cluster: Option<ClusterId>,
    },
    /// Creates the cluster, once, as soon as every peer has confirmed that its disk is empty too
    /// ([`Founding`]). This member is the first voter; the others are added when they announce themselves. If
    /// several members are told to bootstrap, the one with the lowest id does it.
    Bootstrap {
        /// The new cluster's identity.
        cluster: ClusterId,
        /// The other members that may take part from the start.
        others: Vec<basalt_model::Member>,
    },
}

/// Periods and deadlines.
#[derive(Debug, Clone)]
pub struct Timing {
    /// The length of a raft tick.
    pub tick: Duration,
    /// Ticks between the leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Minimum election timeout, in ticks.
    pub election_ticks: u32,
    /// Maximum random addition to the election timeout, drawn from the seed.
    pub election_spread_ticks: u32,
    /// Interval between a daemon's heartbeats.
    pub node_heartbeat: Duration,
    /// Silence after which a daemon counts as gone.
    pub node_timeout: Duration,
    /// Interval at which the leader commits elapsed running time while the trash is not empty.
    pub running_time: Duration,
    /// Time after which a request is answered with [`RequestError::TimedOut`].
    pub request_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(50),
            heartbeat_ticks: 2,
            election_ticks: 10,
            election_spread_ticks: 10,
            node_heartbeat: Duration::from_secs(1),
            node_timeout: Duration::from_secs(5),
            running_time: Duration::from_secs(60),
            request_timeout: Duration::from_secs(10),
        }
    }
}

/// Bounds of a member's memory and disk.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Requests in progress; more are answered with [`RequestError::Overloaded`].
    pub requests: usize,
    /// Most events retained for watchers that reconnect; a watcher that needs older ones must list again.
    pub history: usize,
    /// Sessions with daemons.
    pub sessions: usize,
    /// Entries of first desired states after which further sessions wait for the next tick.
    pub first_entries: usize,
    /// Log entries after which a snapshot is taken, unless the last one is larger than `snapshot_bytes`.
    pub snapshot_entries: u64,
    /// Log bytes after which a snapshot is taken; the size of the last one, if that is larger.
    pub snapshot_bytes: u64,
    /// The size at which a new log file is begun.
    pub segment_bytes: u64,
    /// Size of one chunk of a snapshot transfer.
    pub chunk_bytes: usize,
    /// Maximum number of entries in one page of a list.
    pub page: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            requests: 4_096,
            history: 8_192,
            sessions: 2_048,
            first_entries: 16_384,
            snapshot_entries: 8_192,
            snapshot_bytes: 32 << 20,
            segment_bytes: 16 << 20,
            chunk_bytes: 256 << 10,
            page: 500,
        }
    }
}

/// Present time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, for deadlines.
    pub monotonic: Instant,
    /// Wall clock, for display and for the age of keys.
    pub wall: Timestamp,
}

/// Caller's tag for a request, returned with the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo(pub u64);

/// One connection of a daemon, numbered by the caller and never reused while this member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Outputs of a member, to be delivered in the order of the fields.
#[derive(Debug, Default)]
pub struct Outputs {
    /// Messages to other members.
    pub peers: Vec<PeerMessage>,
    /// Answers to clients.
    pub replies: Vec<(ReplyTo, Reply)>,
    /// Messages to daemons.
    pub nodes: Vec<(SessionId, ToNode)>,
    /// Events for watchers.
    pub events: Vec<Event>,
    /// Set when role, term or leader changed.
    pub status: Option<Status>,
    /// True if peers have sent new member addresses: see [`Member::introduced`](crate::Member::introduced).
    pub introduced: bool,
    /// Number of missed changes that the leader's sweep has found and repaired.
    pub missed_changes: u64,
    /// States that are no longer needed. Freeing a large one takes long, so the caller may do it on another
    /// thread.
    pub unused_states: Vec<basalt_model::State>,
}

/// Present status of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Id.
    pub id: MemberId,
    /// Disk.
    pub disk: DiskId,
    /// Cluster, once it has joined one.
    pub cluster: Option<ClusterId>,
    /// Role.
    pub role: Role,
    /// The raft term.
    pub term: u64,
    /// The leader, when one is known.
    pub leader: Option<MemberId>,
    /// The last entry that is known to be committed.
    pub committed: u64,
    /// The last entry that was applied.
    pub applied: u64,
    /// The last entry in the log.
    pub last: u64,
    /// The index of the newest snapshot; 0 without one.
    pub snapshot: u64,
    /// Sessions with daemons.
    pub sessions: usize,
    /// Refusal by peers. After a final one the member stops serving, and its process should exit.
    pub refused: Option<PeerRefusal>,
    /// Progress of the bootstrap, while this member has an empty disk and is told to bootstrap.
    pub founding: Option<Founding>,
    /// Voters of the group as this member knows it, while it knows no leader; else empty.
    pub voters: Vec<MemberId>,
    /// Voters that have been silent for two election timeouts.
    pub silent: Vec<MemberId>,
}

/// Progress of a bootstrap. A member with an empty disk cannot tell a new cluster from the loss of its own
/// disk, so it asks its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Founding {
    /// Waits until these peers have answered.
    Asking {
        /// The peers that are silent.
        silent: BTreeSet<MemberId>,
    },
    /// A peer with a lower id is told to bootstrap too. That peer creates the cluster and adds this member.
    Yielding {
        /// The peer.
        to: MemberId,
    },
    /// The cluster exists already. This member creates none, and waits to be added.
    Exists {
        /// The peer that said so.
        by: MemberId,
        /// Cluster of that peer.
        cluster: ClusterId,
    },
}

/// Role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Member that is not part of a cluster yet.
    Waiting,
    /// Member that receives the log and does not vote.
    Learner,
    /// Voter that follows.
    Follower,
    /// Voter that asks for votes.
    Candidate,
    /// Leader.
    Leader,
}

/// Reason why a member cannot start or continue. The process should exit; nothing that was acknowledged is
/// lost.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The disk's content cannot be used.
    #[error(transparent)]
    Log(#[from] basalt_raft::LogError),
    /// The log holds something that this program cannot read.
    #[error("log entry {index} cannot be applied")]
    Decode {
        /// The entry.
        index: u64,
        /// The cause.
        #[source]
        source: basalt_model::encoding::DecodeError,
    },
    /// The snapshot cannot be read.
    #[error("the snapshot at {index} cannot be read")]
    Snapshot {
        /// Index.
        index: u64,
        /// The cause.
        #[source]
        source: basalt_model::encoding::DecodeError,
    },
    /// The state does not allow the recovery.
    #[error("the recovery was refused; nothing was changed")]
    Recovery(#[source] basalt_model::Refusal),
    /// Command or state that cannot be encoded.
    #[error(transparent)]
    Encode(#[from] basalt_model::encoding::EncodeError),
}
