//! Relay: the bounded channel that takes requests to the one reactor that serves a device, its owner.
//!
//! ```text
//!  any reactor                                     owner
//!  Inbox::admit -> Call -> Sender --- job ring --> Receiver -> Job
//!  Inbox::poll <--------- its task <- reply ring ------------- Job::complete, or its drop
//! ```
//!
//! **Bounds.** Each channel has an [`Inbox`], which rejects requests beyond the queue depth. The channels of
//! a reactor share a link: two rings and [`LINK_DEPTH`] slots. A request holds a slot until its reply is
//! taken, so neither ring can overflow, and the owner never waits for a sender. Calls without a slot wait on
//! their own reactor. An owner must therefore never make a job wait for a later one.
//!
//! **Order.** Each link is FIFO, and the owner takes from the links in turn. Nothing depends on addresses or
//! on time, so a simulation repeats.
//!
//! **Memory.** The owner uses the request's own buffer, as a [`basalt_dma::Loan`]. The slot holds that loan,
//! so a channel may be dropped at any time. Slots and workers are reused. The relay takes a lock only when a
//! link comes or goes, and wakes a task only once for all that arrives while it waits.
//!
//! **End.** A job that is dropped comes back *unserved*, and may have run in part. All calls that the owner
//! has not taken when the relay closes come back likewise. The provider fails them or sends them elsewhere.

mod inbox;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_dma::Loaned;
use crossbeam_queue::ArrayQueue;
use futures::task::AtomicWaker;

pub use self::inbox::{Call, Inbox};
pub use self::receiver::{Job, Receiver};
pub use self::sender::Sender;
use crate::{IoError, Operation};

/// Requests of one link that are at the owner or on their way. Further ones wait at the sender.
pub const LINK_DEPTH: usize = 1024;

/// Address of an owner, for any thread. `M` is the message that goes with each request. The relay closes
/// when it and all its senders are dropped, and their requests have ended.
pub struct Relay<M>(Arc<Shared<M>>);

struct Shared<M> {
    links: Mutex<Vec<Arc<Link<M>>>>,
    /// True if the receiver's copy of `links` is outdated.
    links_changed: AtomicBool,
    is_closed: AtomicBool,
    receiver: AtomicWaker,
}

/// Rings between one reactor and the owner.
struct Link<M> {
    jobs: ArrayQueue<Entry<M>>,
    /// Slots with their results; `None` for an unserved request.
    replies: ArrayQueue<(usize, Option<Result<(), IoError>>)>,
    sender: AtomicWaker,
}

struct Entry<M> {
    slot: usize,
    operation: Operation,
    message: M,
    data: Loaned,
}

impl<M> Relay<M> {
    /// Makes a relay and the owner's end of it.
    #[must_use]
    pub fn new() -> (Arc<Self>, Receiver<M>) {
        let shared = Arc::new(Shared {
            links: Mutex::default(),
            links_changed: false.into(),
            is_closed: false.into(),
            receiver: AtomicWaker::new(),
        });
        (Arc::new(Self(Arc::clone(&shared))), Receiver::new(shared))
    }

    /// Ends the stream of jobs. The owner can still complete those that it has taken.
    pub fn close(&self) {
        self.0.close();
    }

    /// True after [`Relay::close`] or the drop of the receiver.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(SeqCst)
    }
}

impl<M> Drop for Relay<M> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<M> fmt::Debug for Relay<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("is_closed", &self.is_closed()).finish_non_exhaustive()
    }
}

impl<M> Shared<M> {
    fn close(&self) {
        self.is_closed.store(true, SeqCst);
        self.links().iter().for_each(|link| link.sender.wake());
        self.receiver.wake();
    }

    fn change_links(&self, change: impl FnOnce(&mut Vec<Arc<Link<M>>>)) {
        change(&mut self.links());
        self.links_changed.store(true, SeqCst);
    }

    fn links(&self) -> MutexGuard<'_, Vec<Arc<Link<M>>>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
