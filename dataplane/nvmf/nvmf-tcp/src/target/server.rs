//! Start of a target on a reactor, and its control from other threads.

use std::cell::RefCell;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::Wake;

use basalt_nvmf_target::{ListenerAddress, Target};
use basalt_reactor::{Handle, PollerId, PostError, Remote, SocketError};
use basalt_stream::{Mailbox, PeerCheck, SharedListener, wake};

use super::options::TcpTargetOptions;
use super::socket::UserListener;
use super::worker::Worker;

/// Reason why a listener was not opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ListenError {
    /// The address cannot be bound.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// Cause.
        source: SocketError,
    },
    /// The reactor did not take the message.
    #[error("the reactor that listens cannot be reached: {0}")]
    Reactor(#[from] PostError),
    /// The reactor ended before it answered.
    #[error("the reactor ended before it listened")]
    Ended,
}

/// Metrics of one reactor's target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TcpTargetStats {
    /// Connections now.
    pub connections: usize,
    /// Requests with devices now.
    pub running: usize,
    /// Connections closed because of a limit, since the start.
    pub refused: u64,
    /// Connect commands that were refused, since the start.
    pub hosts_refused: u64,
    /// Connections that ended because their hosts violated the protocol, since the start.
    pub violations: u64,
}

/// A target on one reactor. Connections that its listeners accept live on that reactor. Dropping it closes
/// everything.
pub struct TcpTarget {
    handle: Handle,
    worker: Rc<RefCell<Worker>>,
    /// `None` once the reactor owns it.
    poller: Option<PollerId>,
}

impl TcpTarget {
    /// Starts to serve `target` on the reactor of `handle`; nothing is listened on yet.
    #[must_use]
    pub fn start(handle: &Handle, target: Arc<Target>, options: TcpTargetOptions) -> Self {
        let remote = handle.remote();
        target.on_change(move || wake(&remote));
        let worker = Rc::new(RefCell::new(Worker::new(handle, target, options)));
        let polled = Rc::clone(&worker);
        let poller = handle.add_poller(move || polled.borrow_mut().poll());
        Self { handle: handle.clone(), worker, poller: Some(poller) }
    }

    /// Starts to serve `target` on another thread's reactor, which owns it from then on and closes everything
    /// when it ends.
    ///
    /// # Errors
    /// If the reactor does not take the message.
    pub fn start_on(
        remote: &Remote,
        target: Arc<Target>,
        options: TcpTargetOptions,
    ) -> Result<TcpTargetControl, PostError> {
        let messages = Arc::<WorkerMessages>::default();
        let control = TcpTargetControl { remote: remote.clone(), messages: Arc::clone(&messages) };
        remote.post(move |handle| {
            let mut served = Self::start(handle, target, options);
            served.worker.borrow_mut().messages = messages;
            served.poller = None;
        })?;
        Ok(control)
    }

    /// Listens on `address.bind()`, and adds the address to discovery. Returns it with the port that was
    /// bound.
    ///
    /// # Errors
    /// [`ListenError::Bind`].
    pub fn listen(&self, address: ListenerAddress) -> Result<SocketAddr, ListenError> {
        self.listen_checked(address, None)
    }

    /// Listens like [`TcpTarget::listen`], and closes the connections that `check` refuses.
    ///
    /// # Errors
    /// As [`TcpTarget::listen`].
    pub fn listen_checked(
        &self,
        address: ListenerAddress,
        check: Option<PeerCheck>,
    ) -> Result<SocketAddr, ListenError> {
        self.worker.borrow_mut().listen(address, check)
    }

    /// Handle of the listener that is bound to `bound`, for [`TcpTargetControl::accept_from`] of another
    /// reactor's target.
    ///
    /// # Errors
    /// [`SocketError::Closed`] if nothing listens there; otherwise the driver's cause.
    pub fn share(&self, bound: SocketAddr) -> Result<SharedListener, SocketError> {
        self.worker.borrow().share(bound)
    }

    /// Stops listening there; connections stay.
    pub fn stop_listening(&self, bind: SocketAddr) {
        self.worker.borrow_mut().stop_listening(bind);
    }

    /// Returns its metrics.
    #[must_use]
    pub fn stats(&self) -> TcpTargetStats {
        self.worker.borrow().stats()
    }

    /// Handle for other threads.
    #[must_use]
    pub fn control(&self) -> TcpTargetControl {
        let messages = Arc::clone(&self.worker.borrow().messages);
        TcpTargetControl { remote: self.handle.remote(), messages }
    }
}

impl Drop for TcpTarget {
    fn drop(&mut self) {
        if let Some(poller) = self.poller {
            self.handle.remove_poller(poller);
        }
    }
}

impl fmt::Debug for TcpTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTarget").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

type OpenUserListener = Box<dyn FnOnce(&Handle) -> Result<UserListener, SocketError> + Send>;

/// Message from another thread.
pub(super) enum WorkerMessage {
    Listen(ListenerAddress, mpsc::SyncSender<Result<SocketAddr, ListenError>>),
    StopListening(SocketAddr),
    AcceptFrom(SharedListener, ListenerAddress),
    AcceptUser(OpenUserListener, mpsc::SyncSender<Result<(), SocketError>>),
    Stats(mpsc::SyncSender<TcpTargetStats>),
    /// Refresh of the connection with this token.
    Refresh(usize),
}

/// Waker of one connection. Its token may be another's by then, which does no harm.
pub(super) struct ConnectionWaker {
    pub(super) token: usize,
    pub(super) messages: Arc<WorkerMessages>,
    pub(super) remote: Remote,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.messages.give(WorkerMessage::Refresh(self.token));
        wake(&self.remote);
    }
}

pub(super) type WorkerMessages = Mailbox<WorkerMessage>;

/// Reaches a [`TcpTarget`] from any thread but its reactor's, whose answers it waits for.
#[derive(Clone)]
pub struct TcpTargetControl {
    remote: Remote,
    messages: Arc<WorkerMessages>,
}

impl TcpTargetControl {
    /// Reactor of the target.
    #[must_use]
    pub fn remote(&self) -> &Remote {
        &self.remote
    }

    /// As [`TcpTarget::listen`]. Waits for the reactor: not to be called on it.
    ///
    /// # Errors
    /// [`ListenError`].
    pub fn listen(&self, address: ListenerAddress) -> Result<SocketAddr, ListenError> {
        let (report, answer) = mpsc::sync_channel(1);
        self.give(WorkerMessage::Listen(address, report))?;
        answer.recv().map_err(|_| ListenError::Ended)?
    }

    /// Accepts from a listener of another reactor's target too; connections that it accepts live on its
    /// reactor, and each goes to the one that has least. Discovery is told by the other one.
    ///
    /// # Errors
    /// If the reactor does not take the message.
    pub fn accept_from(&self, shared: SharedListener, address: ListenerAddress) -> Result<(), PostError> {
        self.give(WorkerMessage::AcceptFrom(shared, address))
    }

    /// Also accepts from a user-space stack, which `open` starts on the reactor. Discovery does not change.
    /// Waits for the reactor: not to be called on it.
    ///
    /// # Errors
    /// The error of `open`; [`SocketError::Closed`] if the reactor does not answer.
    pub fn accept_user(&self, open: OpenUserListener) -> Result<(), SocketError> {
        let (report, answer) = mpsc::sync_channel(1);
        self.give(WorkerMessage::AcceptUser(open, report)).map_err(|_| SocketError::Closed)?;
        answer.recv().map_err(|_| SocketError::Closed)?
    }

    /// As [`TcpTarget::stop_listening`].
    ///
    /// # Errors
    /// If the reactor does not take the message.
    pub fn stop_listening(&self, bind: SocketAddr) -> Result<(), PostError> {
        self.give(WorkerMessage::StopListening(bind))
    }

    /// As [`TcpTarget::stats`]. Waits for the reactor: not to be called on it.
    ///
    /// # Errors
    /// [`ListenError::Reactor`], [`ListenError::Ended`].
    pub fn stats(&self) -> Result<TcpTargetStats, ListenError> {
        let (report, answer) = mpsc::sync_channel(1);
        self.give(WorkerMessage::Stats(report))?;
        answer.recv().map_err(|_| ListenError::Ended)
    }

    fn give(&self, message: WorkerMessage) -> Result<(), PostError> {
        self.messages.give(message);
        self.remote.post(|_| {})
    }
}

impl fmt::Debug for TcpTargetControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTargetControl").finish_non_exhaustive()
    }
}
