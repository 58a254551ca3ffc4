//! Load balancing: each connection of a shared listener goes to the reactor with the least load.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{Handle, Listener, Remote, SharedListener as ReactorListener, Socket, SocketError};

use crate::mailbox::wake;

/// Connections that one turn accepts of one listener, so that a flood does not hold the reactor.
pub const ACCEPTS_PER_TURN: usize = 16;
/// Time that a reactor with less to do has to take a connection that is left to it.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(5);
/// Weight of an I/O queue. A connection that is none, or not yet, counts one.
const IO_QUEUE_WEIGHT: usize = 16;

/// Decides whether a new connection is kept, from its local and its peer's address. It must not block.
pub type PeerCheck = fn(local: SocketAddr, peer: SocketAddr) -> bool;

/// One reactor's handle of a listener, which other reactors may share.
#[derive(Debug)]
pub struct Acceptor {
    handle: Handle,
    listener: Listener,
    group: Arc<ListenerGroup>,
    load: ReactorLoad,
    /// Time until which a connection is left to another reactor.
    left_until: Option<Instant>,
}

/// Handle of a listener for one more reactor, which shares its connections.
#[derive(Debug)]
pub struct SharedListener {
    listener: ReactorListener,
    group: Arc<ListenerGroup>,
}

impl Acceptor {
    /// Listens on `bind`, for a reactor that publishes its load in `load`. Every reactor closes the
    /// connections that `check` refuses.
    ///
    /// # Errors
    /// The cause.
    pub fn listen(
        handle: &Handle,
        bind: SocketAddr,
        check: Option<PeerCheck>,
        load: &ReactorLoad,
    ) -> Result<Self, SocketError> {
        let group = Arc::new(ListenerGroup { reactors: Mutex::default(), check });
        Ok(Self::new(handle, handle.listen(bind)?, group, load))
    }

    /// Accepts from the listener of another reactor too.
    ///
    /// # Errors
    /// The cause.
    pub fn adopt(handle: &Handle, shared: SharedListener, load: &ReactorLoad) -> Result<Self, SocketError> {
        Ok(Self::new(handle, handle.adopt_listener(shared.listener)?, shared.group, load))
    }

    fn new(handle: &Handle, listener: Listener, group: Arc<ListenerGroup>, load: &ReactorLoad) -> Self {
        group.join(load, handle.remote());
        Self { handle: handle.clone(), listener, group, load: load.clone(), left_until: None }
    }

    /// Handle for [`Acceptor::adopt`] on another reactor.
    ///
    /// # Errors
    /// The cause; [`SocketError::Unsupported`] in a simulation.
    pub fn share(&self) -> Result<SharedListener, SocketError> {
        Ok(SharedListener { listener: self.listener.share()?, group: Arc::clone(&self.group) })
    }

    /// Address with the port that was bound.
    ///
    /// # Errors
    /// The cause.
    pub fn local_address(&self) -> Result<SocketAddr, SocketError> {
        self.listener.local_address()
    }

    /// Takes one connection, unless none waits or it is left to a reactor with less load.
    ///
    /// # Errors
    /// The cause; the listener stays usable.
    #[inline]
    pub fn accept(&mut self) -> Result<Option<Socket>, SocketError> {
        if !self.listener.may_accept() {
            return Ok(None);
        }
        let now = self.handle.now();
        match self.left_until {
            Some(until) if now < until => return Ok(None),
            None if self.group.leave_to_least(&self.load) => {
                self.left_until = Some(now + HANDOVER_TIMEOUT);
                self.handle.wake_at(now + HANDOVER_TIMEOUT);
                return Ok(None);
            }
            // Taken by the other reactor, or left too long.
            Some(_) | None => self.left_until = None,
        }
        let (accepted, check) = (self.listener.accept()?, self.group.check);
        if let Some((socket, check)) = accepted.as_ref().zip(check)
            && !check(socket.local_address()?, socket.peer_address()?)
        {
            // Further connections may be waiting.
            self.handle.wake_at(now);
            return Ok(None);
        }
        Ok(accepted)
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.group.leave(&self.load);
    }
}

/// Load of a reactor, read by those that share listeners with it.
#[derive(Debug, Clone, Default)]
pub struct ReactorLoad(Arc<AtomicUsize>);

impl ReactorLoad {
    /// Publishes the load.
    pub fn set(&self, connections: usize, io_queues: usize) {
        self.0.store(connections + IO_QUEUE_WEIGHT * io_queues, Ordering::Relaxed);
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Reactors that accept from one listener.
#[derive(Debug, Default)]
struct ListenerGroup {
    reactors: Mutex<Vec<(ReactorLoad, Remote)>>,
    check: Option<PeerCheck>,
}

impl ListenerGroup {
    fn reactors(&self) -> MutexGuard<'_, Vec<(ReactorLoad, Remote)>> {
        self.reactors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a reactor.
    fn join(&self, load: &ReactorLoad, remote: Remote) {
        self.reactors().push((load.clone(), remote));
    }

    /// Removes a reactor. Connections that were left to it go to the others.
    fn leave(&self, load: &ReactorLoad) {
        let mut reactors = self.reactors();
        reactors.retain(|(other, _)| !other.is(load));
        reactors.iter().for_each(|(_, remote)| wake(remote));
    }

    /// Wakes the reactor with the least load to take a connection that waits; false if that is this one.
    /// Asleep, the other would always be late.
    fn leave_to_least(&self, load: &ReactorLoad) -> bool {
        let reactors = self.reactors();
        let least = reactors.iter().min_by_key(|(other, _)| other.get());
        let other = least.filter(|(least, _)| least.get() < load.get());
        if let Some((_, remote)) = other {
            wake(remote);
        }
        other.is_some()
    }
}
