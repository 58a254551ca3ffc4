//! Messages of a pair: one lease for all sessions between two processes
//! (docs/internals/replication-protocol.md, "Pairs").

use std::net::SocketAddr;

/// Way to the process of a replica. Links with the same route share a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PairRoute {
    /// Process of the mirror itself.
    Local,
    /// Another node.
    Remote {
        /// Address of its listener.
        address: SocketAddr,
        /// True with TLS. The id of such a pair never travels unencrypted.
        is_encrypted: bool,
    },
}

/// Call about a pair; answered by a [`PairGrant`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PairCall {
    /// Request for the session's lease, which the pair's renewals then prolong.
    Join {
        /// Random identifier of the pair.
        pair: u64,
        /// Number of this membership. It is never used again within the pair.
        ticket: u64,
    },
    /// Renewal for all sessions of the pair. It does not depend on the session that carries it.
    Renew {
        /// Random identifier of the pair.
        pair: u64,
        /// Tickets whose sessions no longer use the pair.
        left: Vec<u64>,
    },
}

impl PairCall {
    /// Most tickets in a message. A pair ends if more are waiting.
    pub const TICKETS_MAX: usize = 256;
}

/// Grant of a [`PairCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairGrant {
    /// Random identifier of the granting side's record of the pair.
    pub run: u64,
    /// Tickets that a renewal does not cover.
    pub ended: Vec<u64>,
}
