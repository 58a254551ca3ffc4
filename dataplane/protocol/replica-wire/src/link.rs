//! Links from a mirror to a replica, local or remote.

use std::future::{Future, pending};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_ids::ReplicaId;

use crate::call::{Call, CallError, Reply, Session};
use crate::pair::PairRoute;

/// Future that stays on its reactor.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Source of links to the replicas of one volume.
pub trait Dialer {
    /// Connects to a replica for one session.
    fn dial(&self, replica: ReplicaId, session: Session) -> LocalFuture<Result<Rc<dyn Link>, CallError>>;

    /// True while a dial waits on this node behind others that succeed. That time is not the replica's fault.
    fn is_queued(&self) -> bool {
        false
    }

    /// True while the node of a replica still grants leases, of any volume, but late.
    fn is_slow(&self, replica: ReplicaId) -> bool;

    /// True while the node of a replica is judged to be down. The verdict may be wrong, and fences nobody.
    fn is_down(&self, replica: ReplicaId) -> bool;
}

/// Connection for one session. The caller enforces deadlines: it may drop any future, and the call may still
/// take effect.
pub trait Link {
    /// Makes a call. Several may be in flight.
    fn call(&self, call: Call) -> LocalFuture<Result<Reply, CallError>>;

    /// Returns the replica's data in the volume's block size, after [`Call::RaiseEpoch`]. Any reactor may
    /// open it. It grows with the replica.
    ///
    /// Writes in flight must not share an aligned 4 KiB: a replica with larger blocks uses read-modify-write.
    fn device(&self) -> LocalFuture<Result<Arc<dyn BlockDevice>, CallError>>;

    /// Returns the route by which this link shares a lease with others; `None` if it cannot.
    fn pair_route(&self) -> Option<PairRoute> {
        None
    }

    /// Waits until the connection is lost, after which every call fails.
    fn lost(&self) -> LocalFuture<()> {
        Box::pin(pending())
    }

    /// Closes the link on all reactors. Nothing more is sent, and requests to a remote replica fail at once.
    fn close(&self);
}

/// Server end of links: a replica, or the holder of a snapshot. It lives on the reactor of its pool.
pub trait Responder {
    /// Answers a call. The call runs to its end even if the future is dropped.
    fn call(&self, session: Session, call: Call) -> LocalFuture<Result<Reply, CallError>>;

    /// Returns the device of one session, whose [`Call::RaiseEpoch`] was answered. Any reactor may open it. A
    /// later session fences it permanently.
    ///
    /// # Errors
    /// The session is not the current one.
    fn device(&self, session: Session) -> Result<Arc<dyn BlockDevice>, CallError>;
}
