//! The poller of one socket: serves one front end after the other.

use std::cell::RefCell;
use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{Handle, PollerId, Progress};

use crate::socket_file::SocketFile;

/// Pause after an accept has failed, as at the limit of open files.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// State of a socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SocketStatus {
    /// True while a front end is connected.
    pub connected: bool,
    /// Queues that the guest has started.
    pub queues: usize,
    /// Reason why the device or its last connection ended, until a guest is served again.
    pub fault: Option<String>,
}

/// A protocol and its device. A session is one connection; dropping it hangs up.
pub trait Backend {
    /// Name for the log.
    const PROTOCOL: &str;
    /// State of a connection.
    type Session;

    /// Begins a session.
    ///
    /// # Errors
    /// The fault, in words for the status.
    fn begin(&mut self, handle: &Handle, socket: OwnedFd) -> Result<Self::Session, String>;

    /// Serves a session for one turn of the reactor.
    fn poll(&mut self, session: &mut Self::Session) -> Turn;

    /// Number of queues that the guest has started.
    fn queues(&self, session: &Self::Session) -> usize;

    /// True if the peer has sent a whole message, and has not closed its side.
    fn has_peer(session: &Self::Session) -> bool;

    /// Abandons the requests of the last session. True once none can take effect any more.
    fn drain(&mut self) -> bool;
}

/// Outcome of [`Backend::poll`]. Faults are in words for the status.
#[derive(Debug)]
pub enum Turn {
    /// The session goes on.
    Served(Progress),
    /// The guest has broken the device, or has reset it (`None`).
    Fault(Option<String>),
    /// The session is over: by a fault, or because the front end has left (`None`).
    Ended(Option<String>),
}

/// Owner of a server. Dropping it hangs up; the poller stays until the device has drained.
pub struct ServerHandle<D: Backend>(Rc<RefCell<Server<D>>>);

impl<D: Backend + 'static> ServerHandle<D> {
    /// Starts a server. Without a listener it gets connections by [`Self::adopt`].
    pub fn open(handle: &Handle, listener: Option<SocketFile>, device: D) -> Self {
        let server = Rc::new(RefCell::new(Server {
            handle: handle.clone(),
            name: listener.as_ref().map(|file| file.path.display().to_string()).unwrap_or_default(),
            listener,
            accept_from: Instant::ORIGIN,
            device,
            state: State::Vacant(None),
            poller: None,
            is_broken: false,
            fault: None,
            has_refused: false,
        }));
        let polled = Rc::clone(&server);
        server.borrow_mut().poller = Some(handle.add_poller(move || polled.borrow_mut().poll()));
        Self(server)
    }

    /// Takes a connection, as if the listener had accepted it.
    pub fn adopt(&self, socket: OwnedFd) {
        self.0.borrow_mut().adopt(socket);
    }

    /// State of the socket.
    #[must_use]
    pub fn status(&self) -> SocketStatus {
        let server = self.0.borrow();
        let (connected, queues) = match &server.state {
            State::Serving(session) => (true, server.device.queues(session)),
            State::Vacant(_) | State::Closing(_) => (false, 0),
        };
        let fault = server.fault.clone().filter(|_| queues == 0 || server.is_broken);
        SocketStatus { connected, queues, fault }
    }

    /// Hangs up now. The future ends when the device has drained.
    pub fn close(self) -> impl Future<Output = ()> {
        let server = Rc::clone(&self.0);
        poll_fn(move |context| {
            let mut server = server.borrow_mut();
            server.state = State::Closing(Some(context.waker().clone()));
            if server.poller.is_none() { Poll::Ready(()) } else { Poll::Pending }
        })
    }
}

impl<D: Backend> Drop for ServerHandle<D> {
    fn drop(&mut self) {
        let mut server = self.0.borrow_mut();
        server.listener = None;
        server.state = State::Closing(None);
        server.handle.wake_at(server.handle.now());
    }
}

enum State<S> {
    /// No front end is served. The next one waits until the device has drained: a late write of the last must
    /// not overtake its own.
    Vacant(Option<OwnedFd>),
    Serving(Box<S>),
    Closing(Option<Waker>),
}

struct Server<D: Backend> {
    handle: Handle,
    /// Path of the socket, for the log.
    name: String,
    listener: Option<SocketFile>,
    accept_from: Instant,
    device: D,
    state: State<D::Session>,
    /// `None` once the server has closed.
    poller: Option<PollerId>,
    /// True while the device waits for a reset.
    is_broken: bool,
    fault: Option<String>,
    /// True once a second front end was logged. One that reconnects would fill the log.
    has_refused: bool,
}

impl<D: Backend> Server<D> {
    fn poll(&mut self) -> Progress {
        let progress = match &mut self.state {
            State::Serving(session) => match self.device.poll(session) {
                Turn::Served(progress) => progress,
                Turn::Fault(fault) => {
                    self.is_broken = fault.is_some();
                    self.note(fault);
                    Progress::Busy
                }
                Turn::Ended(fault) => self.end(fault),
            },
            _ if !self.device.drain() => Progress::Idle,
            State::Vacant(next) => next.take().map_or(Progress::Idle, |socket| self.begin(socket)),
            State::Closing(waker) => {
                waker.take().into_iter().for_each(Waker::wake);
                self.poller.take().into_iter().for_each(|poller| self.handle.remove_poller(poller));
                Progress::Busy
            }
        };
        progress.or(self.accept())
    }

    fn accept(&mut self) -> Progress {
        let may_accept =
            self.handle.now() >= self.accept_from && !matches!(self.state, State::Vacant(Some(_)));
        match self.listener.as_ref().filter(|_| may_accept).map_or(Ok(None), SocketFile::accept) {
            Ok(None) => return Progress::Idle,
            Ok(Some(socket)) => self.adopt(socket),
            Err(error) => {
                self.note(Some(format!("a front end cannot be accepted: {error}")));
                self.accept_from = self.handle.now() + ACCEPT_PAUSE;
                self.handle.wake_at(self.accept_from);
            }
        }
        Progress::Busy
    }

    /// Takes a new connection, unless a front end is served. A peer that never sent a whole message is none.
    fn adopt(&mut self, socket: OwnedFd) {
        if let State::Serving(session) = &self.state {
            if D::has_peer(session) {
                if !std::mem::replace(&mut self.has_refused, true) {
                    tracing::warn!(
                        socket = self.name,
                        "refused a second front end: a socket serves one at a time"
                    );
                }
                return;
            }
            self.end(None);
        }
        self.state = State::Vacant(Some(socket));
    }

    fn begin(&mut self, socket: OwnedFd) -> Progress {
        match self.device.begin(&self.handle, socket) {
            Ok(session) => self.state = State::Serving(Box::new(session)),
            Err(fault) => return self.end(Some(fault)),
        }
        tracing::info!(socket = self.name, "a {} front end has connected", D::PROTOCOL);
        Progress::Busy
    }

    fn end(&mut self, fault: Option<String>) -> Progress {
        (self.state, self.is_broken, self.has_refused) = (State::Vacant(None), false, false);
        if fault.is_none() {
            tracing::info!(socket = self.name, "the front end has disconnected");
        }
        self.note(fault);
        Progress::Busy
    }

    fn note(&mut self, fault: Option<String>) {
        if let Some(words) = fault.as_ref().filter(|_| fault != self.fault) {
            tracing::warn!(socket = self.name, "{words}");
        }
        self.fault = fault;
    }
}
