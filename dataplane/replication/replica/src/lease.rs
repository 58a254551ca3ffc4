//! Lease that a replica has granted to a mirror. This module reads no clock: times are passed in.

use basalt_clock::Instant;
use basalt_replica_wire::{Call, Session};

/// Latest lease that a replica has granted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    /// Session that holds the lease; `None` after a restart. The stored session need not be the holder: it
    /// may have been waiting for another mirror's lease.
    holder: Option<Session>,
    end: Instant,
}

impl Lease {
    /// Lease that begins `now`.
    pub(crate) fn new(holder: Option<Session>, now: Instant) -> Self {
        Self { holder, end: now + Call::LEASE }
    }

    /// Returns this lease with a renewal that was granted at `granted`.
    pub(crate) fn renewed(self, granted: Instant) -> Self {
        Self { end: self.end.max(granted + Call::LEASE), ..self }
    }

    /// True if `session` belongs to the holder's mirror, and is not earlier: a late release must not end a
    /// newer lease.
    pub(crate) fn is_held_by(&self, session: Session) -> bool {
        self.holder.is_some_and(|holder| {
            (holder.epoch, holder.mirror) == (session.epoch, session.mirror)
                && holder.number <= session.number
        })
    }

    /// Returns the time until which this lease blocks `session`. `None` if it is the session's own, or has
    /// expired.
    pub(crate) fn blocks_until(&self, session: Session, now: Instant) -> Option<Instant> {
        (now < self.end && !self.is_held_by(session)).then_some(self.end)
    }
}
