//! Calls from a mirror to a replica, and their replies.

use std::ops::Range;
use std::time::Duration;

use basalt_ids::{Epoch, VolumeId};

use crate::check::{PageCheck, Suspects};
use crate::handover::HandoverPart;
use crate::hash::{Digest, PageHash};
use crate::pair::{PairCall, PairGrant};
use crate::record::MemberRecord;
use crate::scrub::ScrubCall;

/// Identifier of a session: one mirror's use of one replica. Every call carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// Epoch of the mirror.
    pub epoch: Epoch,
    /// Random identifier of this start of the mirror.
    pub mirror: u64,
    /// Sequence number among the mirror's sessions.
    pub number: u64,
}

/// Call to a replica. A slow one never delays [`Call::Lease`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Fence and start of the session; answered by [`Reply::Raised`].
    RaiseEpoch,
    /// Request for a lease of [`Call::LEASE`].
    Lease,
    /// Release of the mirror's lease. Accepted from a fenced session too.
    Release,
    /// Record to store durably, with the replica's current boot id. A session has at most one in flight.
    Store(MemberRecord),
    /// Query for the bytes that may differ from a snapshot, or from zeroes without one; answered by
    /// [`Reply::Changes`].
    Changes {
        /// Snapshot to compare with.
        since: Option<VolumeId>,
        /// Bytes of the volume to compare.
        range: Range<u64>,
    },
    /// Hint that [`Call::Snapshot`] follows. The answer comes after the work that needs no pause of writes.
    AnnounceSnapshot,
    /// Snapshot to take now, in place of an uncommitted one of this id. A session has one in flight at most.
    Snapshot(VolumeId),
    /// Bytes to read from the disk, at most [`PageHash::PER_CALL_MAX`] pages; answered by [`Reply::Hashes`].
    Hashes(Range<u64>),
    /// Part to keep in memory until the next [`Call::Store`]. Accepted only from the session that sent the
    /// last one, also after its fence.
    HandOver(HandoverPart),
    /// Query for the kept part with this index; answered by [`Reply::Inherited`], or by [`Reply::Done`] if
    /// there is none.
    Inherit(u16),
    /// Call about checksums. A copy that has none answers [`CallError::NotReady`].
    Scrub(ScrubCall),
    /// Call about the lease of a pair; answered by [`Reply::Pair`].
    Pair(PairCall),
}

impl Call {
    /// Length of a lease.
    pub const LEASE: Duration = Duration::from_millis(1500);
}

/// Reply of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Success without a value.
    Done,
    /// State of the replica after the fence.
    Raised(Raised),
    /// Changed bytes, ascending. Ranges are merged until they are at most [`Reply::RANGES_MAX`].
    Changes(Vec<Range<u64>>),
    /// Hash of each page of the range.
    Hashes(Vec<PageHash>),
    /// Part that an earlier mirror has handed over.
    Inherited(HandoverPart),
    /// Pages that are unverified or bad.
    Suspects(Suspects),
    /// State of each page of the range.
    Checks(Vec<PageCheck>),
    /// States and hashes of the pages of the range.
    Digest(Digest),
    /// Lease of a pair.
    Pair(PairGrant),
}

impl Reply {
    /// Most ranges in an answer.
    pub const RANGES_MAX: usize = 240;
}

/// State of a replica at the start of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Raised {
    /// Record that was stored last; `None` if there was none, or if it is damaged.
    pub record: Option<MemberRecord>,
    /// True if a record was stored and cannot be read: any region may be dirty.
    pub damaged: bool,
    /// True if the boot id matches the record's: no completed write is known to have been lost since.
    pub intact: bool,
    /// True if the pool has a write cache and was imported again since the record was stored. The replica
    /// would then not know of a flush that failed earlier.
    pub restarted: bool,
    /// Size of the replica in bytes.
    pub size: u64,
}

/// Reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Higher epoch, or the same one from another start of a mirror.
    #[error("the replica belongs to another mirror, at epoch {0}")]
    Superseded(Epoch),
    /// Session that is not the replica's current one.
    #[error("the session with the replica has ended")]
    NoSession,
    /// Call that the replica cannot serve yet, as when its desired state has not arrived. It changed nothing.
    #[error("the replica is not ready")]
    NotReady,
    /// Failure of the replica's pool.
    #[error("the replica failed: {0}")]
    Failed(String),
    /// Failure of the link. The call may still take effect.
    #[error("the replica cannot be reached: {0}")]
    Unreachable(String),
}
