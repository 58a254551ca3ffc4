//! Start of the target on a node's reactors, and its listeners.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use basalt_reactor::{Handle, Remote, SocketError};
use basalt_stream::{ConnectionLimits, Mailbox, PeerCheck, SharedListener, wake};

use crate::targets::Targets;
use crate::worker::Worker;

/// Settings of a node's iSCSI target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Limits of each reactor's connections. Those of other protocols count too.
    pub connections: ConnectionLimits,
    /// A login to an unknown target is told to try again, instead of "not found": for a node whose targets
    /// come after its portals.
    pub awaits_targets: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { connections: ConnectionLimits::DEFAULT, awaits_targets: false }
    }
}

/// Listeners of a node, and the pollers that serve their connections. Each connection goes to the reactor
/// that has least. Dropping it closes everything.
pub struct Portals {
    targets: Arc<Targets>,
    worker: Rc<RefCell<Worker>>,
    siblings: Vec<(Remote, Arc<Mailbox<WorkerMessage>>)>,
    /// Addresses that were bound, by those that were asked for.
    bound: RefCell<BTreeMap<SocketAddr, SocketAddr>>,
}

/// Message to the worker of another reactor.
enum WorkerMessage {
    Adopt(SocketAddr, SharedListener),
    Unlisten(SocketAddr),
    Stop,
}

impl Portals {
    /// Starts to serve `targets` on the reactor of `handle` and on `siblings`; nothing is listened on yet.
    #[must_use]
    pub fn start(handle: &Handle, siblings: &[Remote], targets: Arc<Targets>, options: Options) -> Self {
        let worker = Rc::new(RefCell::new(Worker::new(handle, Arc::clone(&targets), options)));
        run(handle, Rc::clone(&worker), Arc::default());
        let start = |remote: &Remote| {
            let messages = Arc::<Mailbox<WorkerMessage>>::default();
            let (targets, taken) = (Arc::clone(&targets), Arc::clone(&messages));
            let posted = remote.post(move |handle| {
                run(handle, Rc::new(RefCell::new(Worker::new(handle, targets, options))), taken)
            });
            posted.inspect_err(|error| tracing::warn!(%error, "a reactor does not serve iSCSI")).ok()?;
            Some((remote.clone(), messages))
        };
        let siblings = siblings.iter().filter_map(start).collect();
        Self { targets, worker, siblings, bound: RefCell::default() }
    }

    /// Listens on `bind`, unless it does already, and answers the address with the port that was bound.
    ///
    /// Discovery tells `advertise`, where port 0 stands for the bound one. Without it, a wildcard is told as
    /// the address that the initiator has reached.
    ///
    /// # Errors
    /// The reason why the address cannot be bound.
    pub fn listen(&self, bind: SocketAddr, advertise: Option<SocketAddr>) -> Result<SocketAddr, SocketError> {
        self.listen_checked(bind, advertise, None)
    }

    /// Listens like [`Portals::listen`]. A new listener closes the connections that `check` refuses.
    ///
    /// # Errors
    /// As [`Portals::listen`].
    pub fn listen_checked(
        &self,
        bind: SocketAddr,
        advertise: Option<SocketAddr>,
        check: Option<PeerCheck>,
    ) -> Result<SocketAddr, SocketError> {
        let known = self.bound.borrow().get(&bind).copied();
        let bound = known.map_or_else(|| self.open(bind, check), Ok)?;
        let mut told = advertise.unwrap_or(bound);
        if told.port() == 0 {
            told.set_port(bound.port());
        }
        self.targets.advertise(bound, Some(told));
        Ok(bound)
    }

    /// Stops listening on `bind`; connections stay.
    pub fn unlisten(&self, bind: SocketAddr) {
        let Some(bound) = self.bound.borrow_mut().remove(&bind) else { return };
        self.targets.advertise(bound, None);
        self.worker.borrow_mut().unlisten(bound);
        self.tell_siblings(|| Some(WorkerMessage::Unlisten(bound)));
    }

    fn open(&self, bind: SocketAddr, check: Option<PeerCheck>) -> Result<SocketAddr, SocketError> {
        let bound = self.worker.borrow_mut().listen(bind, check)?;
        self.bound.borrow_mut().insert(bind, bound);
        self.tell_siblings(|| {
            let shared = self.worker.borrow().share(bound);
            // This reactor accepts all connections then.
            let shared = shared.inspect_err(
                |error| tracing::warn!(%bound, %error, "a portal is not shared between reactors"),
            );
            Some(WorkerMessage::Adopt(bound, shared.ok()?))
        });
        tracing::info!(address = %bound, "listening for iSCSI");
        Ok(bound)
    }

    fn tell_siblings(&self, message: impl Fn() -> Option<WorkerMessage>) {
        for (remote, messages) in &self.siblings {
            if let Some(message) = message() {
                messages.give(message);
                wake(remote);
            }
        }
    }
}

/// Polls a worker until it has stopped and drained.
fn run(handle: &Handle, worker: Rc<RefCell<Worker>>, messages: Arc<Mailbox<WorkerMessage>>) {
    let id = Rc::new(Cell::new(None));
    let (own, reactor) = (Rc::clone(&id), handle.clone());
    id.set(Some(handle.add_poller(move || {
        let worker = &mut *worker.borrow_mut();
        for message in messages.take() {
            match message {
                WorkerMessage::Adopt(bound, shared) => worker.adopt(bound, shared),
                WorkerMessage::Unlisten(bound) => worker.unlisten(bound),
                WorkerMessage::Stop => worker.stop(),
            }
        }
        let progress = worker.poll();
        if worker.is_done()
            && let Some(id) = own.take()
        {
            reactor.remove_poller(id);
        }
        progress
    })));
}

impl Drop for Portals {
    fn drop(&mut self) {
        self.bound.take().into_values().for_each(|bound| self.targets.advertise(bound, None));
        self.tell_siblings(|| Some(WorkerMessage::Stop));
        self.worker.borrow_mut().stop();
    }
}

impl fmt::Debug for Portals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Portals").field("bound", &self.bound).finish_non_exhaustive()
    }
}
