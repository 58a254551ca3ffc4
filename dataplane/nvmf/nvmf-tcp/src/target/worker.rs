//! Poller that runs a target's connections on a reactor.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use basalt_bdev::Completion;
use basalt_clock::Instant;
use basalt_nvmf_auth::psk::identity_names;
use basalt_nvmf_engine::{HostEvent, HostLog, NamespaceChannels, QueuePair};
use basalt_nvmf_target::{ListenerAddress, Queue, Target};
use basalt_reactor::{Handle, Progress, ReadyList, SocketError};
use basalt_stream::{
    ACCEPTS_PER_TURN, Acceptor, Admission, AnySocket, Backlog, ConnectionLimits, PeerCheck, Permit,
    ReactorLoad, ReceiveMemory, SharedListener,
};
use basalt_tls::{Failure, TlsError, TlsWire};
use slab::Slab;

use super::connection::{Connection, Context, Phase};
use super::options::TcpTargetOptions;
use super::server::{ConnectionWaker, ListenError, TcpTargetStats, WorkerMessage, WorkerMessages};
use super::socket::{TargetSocket, UserListener};
use crate::sharing::GREETING;
use crate::tls;

/// Interval at which connections check their timeouts.
const TICK: Duration = Duration::from_millis(100);
/// Delay before a wrong TLS key is refused, which slows guessing.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// Turns in which an idle connection is still polled; after that its socket's readiness is awaited.
const IDLE_TURNS: u32 = 64;
/// Interval of the checks of a link's idle queues, which also find the growth of a replica. A node has
/// thousands of such queues.
const LINK_TICK: Duration = Duration::from_secs(1);

/// Listeners, connections and device channels of one reactor.
pub(super) struct Worker {
    handle: Handle,
    target: Arc<Target>,
    options: TcpTargetOptions,
    pub(super) messages: Arc<WorkerMessages>,
    listeners: Vec<OpenListener>,
    user_listeners: Vec<UserListener>,
    sessions: Slab<Session>,
    /// Sessions that are polled in every turn.
    active: Vec<usize>,
    /// Sessions that may be a host's. Each tick visits them, and drops those that are gone or are links.
    hosts: BTreeSet<usize>,
    /// Tokens of sessions whose sockets became ready.
    ready: ReadyList,
    tokens: Vec<u64>,
    /// Empty list, whose memory each refresh uses.
    visited: Vec<usize>,
    admission: Rc<Admission>,
    log: HostLog,
    io_queues: usize,
    load: ReactorLoad,
    channels: NamespaceChannels,
    received: ReceiveMemory,
    completions: Vec<Completion>,
    version: u64,
    next_tick: Instant,
    next_link_tick: Instant,
    refused: u64,
}

/// Listener of this reactor, shared with others or not.
struct OpenListener {
    acceptor: Acceptor,
    address: ListenerAddress,
    streams: Backlog,
}

impl OpenListener {
    fn new(acceptor: Acceptor, address: ListenerAddress) -> Self {
        Self { acceptor, address, streams: Backlog::default() }
    }

    fn accept(&mut self) -> Result<Option<AnySocket>, SocketError> {
        // Streams come first, because they need no file descriptor, of which there may be none left.
        match self.streams.accept() {
            None => Ok(self.acceptor.accept()?.map(AnySocket::Dedicated)),
            stream => Ok(stream),
        }
    }
}

/// Connection and where it comes from.
struct Session {
    connection: Connection<TlsWire<TargetSocket>>,
    /// Address that its listener is bound to.
    listener: SocketAddr,
    /// Time at which a failed handshake is answered.
    refuse_at: Option<Instant>,
    permit: Permit,
    /// Idle turns, while it is polled in every turn.
    active: Option<u32>,
    /// Set until its queue has connected, with its authentication if it needs one.
    awaits_login: bool,
    /// Set once it is counted as an I/O queue.
    is_io: bool,
    /// Set once its channels are released; only requests with devices keep it.
    closed: bool,
}

impl Worker {
    pub(super) fn new(handle: &Handle, target: Arc<Target>, options: TcpTargetOptions) -> Self {
        let transfer_bytes_max = options.limits.transfer_bytes_max as usize;
        Self {
            // Not the present one: earlier changes are taken over in the first turn.
            version: 0,
            next_tick: handle.now() + TICK,
            next_link_tick: handle.now() + LINK_TICK,
            channels: NamespaceChannels::new(handle.clone()),
            received: ReceiveMemory::new(handle.buffers().clone()),
            admission: Admission::of(handle, transfer_bytes_max),
            handle: handle.clone(),
            target,
            options,
            messages: Arc::default(),
            listeners: Vec::new(),
            user_listeners: Vec::new(),
            sessions: Slab::new(),
            active: Vec::new(),
            hosts: BTreeSet::new(),
            ready: ReadyList::new(),
            tokens: Vec::new(),
            visited: Vec::new(),
            log: HostLog::default(),
            io_queues: 0,
            load: ReactorLoad::default(),
            completions: Vec::new(),
            refused: 0,
        }
    }

    pub(super) fn listen(
        &mut self,
        address: ListenerAddress,
        check: Option<PeerCheck>,
    ) -> Result<SocketAddr, ListenError> {
        let bind = address.bind();
        let failed = |source| ListenError::Bind { address: bind, source };
        let acceptor = Acceptor::listen(&self.handle, bind, check, &self.load).map_err(failed)?;
        let bound = acceptor.local_address().map_err(failed)?;
        let address = address.with_bound(bound);
        self.target.add_listener(address.clone());
        tracing::info!(%address, "listening");
        self.listeners.push(OpenListener::new(acceptor, address));
        Ok(bound)
    }

    pub(super) fn share(&self, bound: SocketAddr) -> Result<SharedListener, SocketError> {
        let open = self.listeners.iter().find(|open| open.address.bind() == bound);
        open.ok_or(SocketError::Closed)?.acceptor.share()
    }

    fn accept_from(&mut self, shared: SharedListener, address: ListenerAddress) {
        match Acceptor::adopt(&self.handle, shared, &self.load) {
            Ok(acceptor) => self.listeners.push(OpenListener::new(acceptor, address)),
            // The other reactor accepts all connections then.
            Err(error) => tracing::warn!(%address, %error, "a reactor cannot share the listener"),
        }
    }

    pub(super) fn stop_listening(&mut self, bind: SocketAddr) {
        let target = &self.target;
        self.listeners.retain(|open| {
            let stays = open.address.bind() != bind;
            if !stays {
                target.remove_listener(&open.address);
            }
            stays
        });
    }

    pub(super) fn stats(&self) -> TcpTargetStats {
        TcpTargetStats {
            connections: self.sessions.len(),
            running: self.channels.running(),
            refused: self.refused + self.log.crowded_out(),
            hosts_refused: self.log.refusals(),
            violations: self.log.violations(),
        }
    }

    /// Runs one turn.
    pub(super) fn poll(&mut self) -> Progress {
        self.handle_orders();
        let mut progress = self.accept();
        self.refresh();
        self.wake_ready();
        let mut sessions = std::mem::take(&mut self.sessions);
        for at in 0..self.active.len() {
            if let Some(session) = sessions.get_mut(self.active[at]) {
                progress = progress.or(session.work(&mut self.context()));
                self.note_handshake(session);
            }
        }
        progress = progress.or(self.complete(&mut sessions));
        let mut active = std::mem::take(&mut self.active);
        active.retain(|token| self.finish_turn(&mut sessions, *token, &mut progress));
        self.active = active;
        self.sessions = sessions;
        progress
    }

    /// Sends the output of a session; false if it need not be polled in the next turn.
    fn finish_turn(&mut self, sessions: &mut Slab<Session>, token: usize, progress: &mut Progress) -> bool {
        let connections = sessions.len();
        let Some(session) = sessions.get_mut(token) else { return false };
        // Before the response leaves: the host may follow it with any amount of data.
        if session.awaits_login && session.connection.pair.queue().is_connected() {
            session.awaits_login = false;
            let is_link = session.connection.pair.queue().serves_member();
            match session.connection.sender.wire.inner() {
                TargetSocket::User(socket) => (socket.on_login)(),
                TargetSocket::Kernel(socket) if is_link => socket.note_known_peer(),
                TargetSocket::Kernel(_) => {}
            }
        }
        if session.connection.flush() == Progress::Busy {
            *progress = Progress::Busy;
            session.active = Some(0);
        }
        if !session.is_io && session.connection.pair.queue().is_io() {
            session.is_io = true;
            if session.connection.pair.queue().serves_member()
                && let TargetSocket::Kernel(socket) = session.connection.sender.wire.inner()
            {
                socket.widen_window();
            }
            self.io_queues += 1;
            self.load.set(connections, self.io_queues);
        }
        session.connection.pair.classify(&mut session.permit);
        if session.connection.phase != Phase::Over {
            return session.stays_active();
        }
        if !session.closed {
            // Memory that it held may be what others wait for.
            *progress = Progress::Busy;
        }
        let ended = session.end(&mut self.channels);
        if ended {
            self.forget(sessions.remove(token), connections - 1);
        }
        !ended
    }

    /// Applies the end of a TLS handshake, if there is one.
    #[inline]
    fn note_handshake(&mut self, session: &mut Session) {
        let connection = &mut session.connection;
        match connection.sender.wire.take_outcome() {
            None => {}
            Some(Ok(psk)) => connection.pair.queue_mut().secure_by(tls::for_queue(psk)),
            Some(Err(failure)) => self.fail_handshake(session, &failure),
        }
    }

    /// Logs a failed handshake, and refuses it now or later. A name without keys has nothing to guess, and is
    /// refused at once: a link that comes before its key must be able to try again soon.
    fn fail_handshake(&mut self, session: &mut Session, Failure { error, identity }: &Failure) {
        let peer = session.connection.sender.wire.inner().peer_address().map(|address| address.ip());
        let (now, names) = (self.handle.now(), identity_names(identity));
        let event = HostEvent::Handshake(peer, names.as_ref(), error);
        let is_first = self.target.note_failed_handshake(names.as_ref(), error.text());
        let usual = names
            .as_ref()
            .filter(|(host, _)| tls::is_usual_failure(host.as_str(), *error, is_first.is_some()));
        match (usual, is_first) {
            (Some((_, replica)), _) => self.log.note(now, &HostEvent::LinkNotSetUp(peer, replica)),
            (None, Some(true)) => self.log.note_once(&event),
            (None, Some(false)) => {}
            (None, None) => self.log.note(now, &event),
        }
        // An identity of version 1 has a digest of the key, so a wrong key makes it unknown.
        if is_first.is_some() && matches!(error, TlsError::WrongKey | TlsError::UnknownIdentity) {
            session.refuse_at = Some(now + FAILURE_DELAY);
        } else {
            session.refuse();
        }
    }

    fn handle_orders(&mut self) {
        for message in self.messages.take() {
            // The thread that asked may be gone; then no one wants the answer.
            let answered = match message {
                WorkerMessage::Listen(address, report) => report.send(self.listen(address, None)).is_ok(),
                WorkerMessage::Stats(report) => report.send(self.stats()).is_ok(),
                WorkerMessage::AcceptFrom(shared, address) => {
                    self.accept_from(shared, address);
                    true
                }
                WorkerMessage::AcceptUser(open, report) => {
                    let opened = open(&self.handle).map(|listener| self.user_listeners.push(listener));
                    report.send(opened).is_ok()
                }
                WorkerMessage::Refresh(token) => {
                    let mut sessions = std::mem::take(&mut self.sessions);
                    if let Some(session) = sessions.get_mut(token) {
                        session.connection.refresh(&mut self.context());
                        self.ready.push(token as u64);
                    }
                    self.sessions = sessions;
                    true
                }
                WorkerMessage::StopListening(bind) => {
                    self.stop_listening(bind);
                    true
                }
            };
            if !answered {
                tracing::debug!("nobody waited for an answer of the target");
            }
        }
    }

    fn wake_ready(&mut self) {
        if self.ready.is_empty() {
            return;
        }
        let mut tokens = std::mem::take(&mut self.tokens);
        self.ready.take(&mut tokens);
        for token in tokens.drain(..) {
            let token = usize::try_from(token).unwrap_or(usize::MAX);
            if let Some(session) = self.sessions.get_mut(token)
                && session.active.replace(0).is_none()
            {
                self.active.push(token);
            }
        }
        self.tokens = tokens;
    }

    fn context(&mut self) -> Context<'_> {
        Context {
            now: self.handle.now(),
            pool: self.handle.buffers(),
            channels: &mut self.channels,
            received: &mut self.received,
            options: &self.options,
            log: &mut self.log,
        }
    }

    fn complete(&mut self, sessions: &mut Slab<Session>) -> Progress {
        let mut completions = std::mem::take(&mut self.completions);
        self.channels.poll(&mut completions);
        let progress = Progress::busy_if(!completions.is_empty());
        for completion in completions.drain(..) {
            let Some(session) = sessions.get_mut(QueuePair::connection_of(completion.tag)) else {
                unreachable!("a connection stays until its requests are done")
            };
            session.connection.completed(completion, &mut self.context());
        }
        self.completions = completions;
        progress
    }

    /// Lets connections apply a changed configuration, and periodically check their timeouts.
    fn refresh(&mut self) {
        let version = self.target.version();
        let changed = version != self.version;
        let now = self.handle.now();
        let due = now >= self.next_tick;
        if !changed && !due {
            return;
        }
        self.version = version;
        let mut sessions = std::mem::take(&mut self.sessions);
        let links_due = due && now >= self.next_link_tick;
        if links_due {
            self.next_link_tick = now + LINK_TICK;
        }
        let mut tokens = std::mem::take(&mut self.visited);
        self.hosts.retain(|token| sessions.get(*token).is_some_and(|session| !session.permit.is_link()));
        if changed || links_due {
            tokens.extend(sessions.iter().map(|(token, _)| token));
        } else {
            tokens.extend(self.hosts.iter().chain(self.active.iter().filter(|it| !self.hosts.contains(it))));
        }
        for token in tokens.drain(..) {
            let Some(session) = sessions.get_mut(token) else { continue };
            if due {
                if now.since(session.connection.opened) >= self.options.connect_timeout {
                    session.connection.sender.wire.time_out();
                    self.note_handshake(session);
                }
                if session.refuse_at.take_if(|at| now >= *at).is_some() {
                    session.refuse();
                }
                session.connection.tick(&mut self.context());
            } else {
                session.connection.refresh(&mut self.context());
            }
            if session.has_work() && session.active.replace(0).is_none() {
                self.active.push(token);
            }
        }
        (self.sessions, self.visited) = (sessions, tokens);
        if due {
            self.next_tick = now + TICK;
            self.log.tick(now);
        }
        if !self.hosts.is_empty() || !self.active.is_empty() || self.log.is_pending() {
            self.handle.wake_at(self.next_tick);
        } else if !self.sessions.is_empty() {
            self.handle.wake_at(self.next_tick.max(self.next_link_tick));
        }
    }

    fn accept(&mut self) -> Progress {
        let mut progress = Progress::Idle;
        for at in 0..self.listeners.len() {
            for _ in 0..ACCEPTS_PER_TURN {
                let listener = &mut self.listeners[at];
                match listener.accept() {
                    Ok(Some(socket)) => {
                        progress = Progress::Busy;
                        let bind = listener.address.bind();
                        self.admit(TargetSocket::Kernel(socket), bind);
                    }
                    Ok(None) => break,
                    Err(error) => {
                        self.log.note(self.handle.now(), &HostEvent::NotAccepted(&listener.address, &error));
                        break;
                    }
                }
            }
        }
        for at in 0..self.user_listeners.len() {
            for _ in 0..ACCEPTS_PER_TURN {
                let token = self.sessions.vacant_key() as u64;
                let Some(socket) = self.user_listeners[at](&self.ready, token) else { break };
                progress = Progress::Busy;
                let bind = socket.local;
                self.admit(TargetSocket::User(Box::new(socket)), bind);
            }
        }
        progress
    }

    fn admit(&mut self, socket: TargetSocket, listener: SocketAddr) {
        let address = socket.peer_address().map(|address| address.ip());
        let limits = ConnectionLimits {
            all: self.options.connections_max,
            per_address: self.options.connections_per_address_max,
            links: self.options.links_max,
        };
        let Some((permit, quota)) = self.admission.admit_host_or_link(address, limits) else {
            self.refused += 1;
            self.log.note(self.handle.now(), &HostEvent::Refused(address));
            return;
        };
        let here = socket.local_address();
        let queue = Queue::new(Arc::clone(&self.target), self.options.limits).reached_at(here);
        let queue = queue.coming_from(address).authenticating_on(&self.handle);
        let index = self.sessions.vacant_entry();
        if let TargetSocket::Kernel(socket) = &socket {
            socket.watch(&self.ready, index.key() as u64);
        }
        let waker = ConnectionWaker {
            token: index.key(),
            messages: Arc::clone(&self.messages),
            remote: self.handle.remote(),
        };
        let waker = Waker::from(Arc::new(waker));
        let wire = tls::accept(socket, &self.handle, &self.target, &waker);
        if let TargetSocket::Kernel(socket) = wire.inner() {
            tls::share(&wire, socket);
            if socket.is_peer_known() {
                wire.note_known_peer();
            }
        }
        let queue = queue.woken_by(waker).only_for_links(permit.is_candidate());
        let connection = Connection::new(wire, index.key(), queue, quota, self.handle.now(), &self.options);
        self.hosts.insert(index.key());
        index.insert(Session {
            connection,
            listener,
            refuse_at: None,
            permit,
            active: None,
            awaits_login: true,
            is_io: false,
            closed: false,
        });
        self.load.set(self.sessions.len(), self.io_queues);
        self.handle.wake_at(self.next_tick);
    }

    /// Notes that a session was removed and `connections` are left. A connection that is to be shared goes
    /// back to its listener.
    fn forget(&mut self, session: Session, connections: usize) {
        if session.connection.is_to_be_shared
            && let Some(TargetSocket::Kernel(AnySocket::Dedicated(socket))) =
                session.connection.sender.wire.into_plain()
            && let Some(listener) = self.listeners.iter().find(|open| open.address.bind() == session.listener)
        {
            listener.streams.adopt(&self.handle, socket, session.permit, &GREETING);
        }
        self.io_queues -= usize::from(session.is_io);
        self.load.set(connections, self.io_queues);
    }
}

impl Session {
    fn work(&mut self, context: &mut Context<'_>) -> Progress {
        let mut progress = self.connection.retry(context);
        if self.connection.takes_input() {
            progress = progress.or(self.connection.receive(context));
        }
        if progress == Progress::Busy {
            self.active = Some(0);
        }
        progress
    }

    /// Ends a connection whose handshake has failed.
    fn refuse(&mut self) {
        self.connection.sender.wire.refuse();
        self.connection.phase = Phase::Over;
    }

    /// True while there is something to do although the peer says nothing.
    fn has_work(&self) -> bool {
        self.connection.has_work() || (self.connection.phase == Phase::Over && !self.closed)
    }

    /// Counts a turn; false once it is not to be polled until its socket is ready.
    fn stays_active(&mut self) -> bool {
        let turns = self.active.unwrap_or(0) + 1;
        // Other queues need only the turn in which their socket has nothing more.
        let limit = if self.is_io { IDLE_TURNS } else { 1 };
        if turns > limit && !self.connection.has_work() {
            self.active = None;
            return false;
        }
        self.active = Some(turns.min(IDLE_TURNS + 1));
        true
    }

    /// Releases what the connection holds; true once nothing is left.
    fn end(&mut self, channels: &mut NamespaceChannels) -> bool {
        if !self.closed {
            self.closed = true;
            self.connection.close(channels);
        }
        self.connection.is_done()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        for open in &self.listeners {
            self.target.remove_listener(&open.address);
        }
    }
}
