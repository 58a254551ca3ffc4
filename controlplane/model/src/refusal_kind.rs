//! Classes of refusals, in which each room sorts its own.

/// Kind of a refusal, for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// Missing object.
    NotFound,
    /// Conflict with an existing object.
    Conflict,
    /// The request is wrong in itself.
    Invalid,
    /// Request that is not possible in the present state and may be later.
    Precondition,
    /// Lack of room.
    Exhausted,
    /// Quota of a namespace that does not allow it.
    Quota,
    /// Lack of a pool in service; there may be one later.
    NoPool,
    /// Topology that selects none of the pools.
    NoMatch,
    /// Pools that are all drained or on unschedulable nodes.
    Closed,
}
