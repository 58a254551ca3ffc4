//! Poller that runs the iSCSI connections of one reactor.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_dma::BufferPool;
use basalt_reactor::{Handle, Progress, ReadyList, Socket, SocketError};
use basalt_scsi::Engine;
use basalt_stream::{
    ACCEPTS_PER_TURN, Acceptor, Admission, PeerCheck, Permit, ReactorLoad, ReceiveMemory, SharedListener,
};
use slab::Slab;

use crate::connection::Connection;
use crate::log::{Event, Log};
use crate::parameters::SEGMENT_BYTES_MAX;
use crate::portals::Options;
use crate::stats::Gauge;
use crate::targets::Targets;

/// Interval at which connections check their deadlines.
const TICK: Duration = Duration::from_millis(100);
/// Turns in which an idle connection is still polled; after that its socket's readiness is awaited.
const IDLE_TURNS: u32 = 64;

/// Parts of its reactor that a connection uses.
pub(crate) struct Context {
    /// Time of the reactor's turn.
    pub(crate) now: Instant,
    pub(crate) handle: Handle,
    pub(crate) pool: BufferPool,
    pub(crate) engine: Engine,
    pub(crate) targets: Arc<Targets>,
    pub(crate) options: Options,
    pub(crate) log: Log,
}

/// Listeners and connections of one reactor.
pub(crate) struct Worker {
    handle: Handle,
    context: Context,
    /// Listeners by the addresses that are bound.
    listeners: BTreeMap<SocketAddr, Acceptor>,
    connections: Slab<Entry>,
    /// Connections that are polled in every turn.
    active: Vec<usize>,
    /// Tokens of connections whose sockets became ready.
    ready: ReadyList,
    tokens: Vec<u64>,
    admission: Rc<Admission>,
    load: ReactorLoad,
    received: ReceiveMemory,
    events: Vec<basalt_scsi::Event>,
    next_tick: Instant,
    is_stopped: bool,
}

struct Entry {
    connection: Connection,
    /// Idle turns, while it is polled in every turn.
    idle_turns: Option<u32>,
    _counted: (Permit, Gauge),
}

impl Entry {
    fn activate(&mut self, token: usize, active: &mut Vec<usize>) {
        if self.idle_turns.replace(0).is_none() {
            active.push(token);
        }
    }
}

impl Worker {
    pub(crate) fn new(handle: &Handle, targets: Arc<Targets>, options: Options) -> Self {
        let (now, pool, log) = (handle.now(), handle.buffers().clone(), Log::new(Arc::clone(&targets)));
        Self {
            handle: handle.clone(),
            received: ReceiveMemory::new(pool.clone()),
            context: Context {
                now,
                handle: handle.clone(),
                pool,
                engine: Engine::new(handle),
                targets,
                options,
                log,
            },
            listeners: BTreeMap::new(),
            connections: Slab::new(),
            active: Vec::new(),
            ready: ReadyList::new(),
            tokens: Vec::new(),
            admission: Admission::of(handle, SEGMENT_BYTES_MAX as usize),
            load: ReactorLoad::default(),
            events: Vec::new(),
            next_tick: now + TICK,
            is_stopped: false,
        }
    }

    pub(crate) fn listen(
        &mut self,
        bind: SocketAddr,
        check: Option<PeerCheck>,
    ) -> Result<SocketAddr, SocketError> {
        let acceptor = Acceptor::listen(&self.handle, bind, check, &self.load)?;
        let bound = acceptor.local_address()?;
        self.listeners.insert(bound, acceptor);
        Ok(bound)
    }

    pub(crate) fn share(&self, bound: SocketAddr) -> Result<SharedListener, SocketError> {
        self.listeners.get(&bound).ok_or(SocketError::Closed)?.share()
    }

    pub(crate) fn adopt(&mut self, bound: SocketAddr, shared: SharedListener) {
        match Acceptor::adopt(&self.handle, shared, &self.load) {
            Ok(acceptor) => drop(self.listeners.insert(bound, acceptor)),
            // The other reactor accepts all connections then.
            Err(error) => tracing::warn!(%bound, %error, "a reactor cannot share the portal"),
        }
    }

    pub(crate) fn unlisten(&mut self, bound: SocketAddr) {
        self.listeners.remove(&bound);
    }

    /// Closes all listeners and connections.
    pub(crate) fn stop(&mut self) {
        self.listeners.clear();
        self.active.clear();
        self.connections.drain().for_each(|mut entry| entry.connection.abandon(&mut self.context));
        self.is_stopped = true;
    }

    /// True once it is stopped, and devices have ended its last commands.
    pub(crate) fn is_done(&self) -> bool {
        self.is_stopped && self.context.engine.is_idle()
    }

    /// Runs one turn: all receives, then all completions, then one send for each connection.
    pub(crate) fn poll(&mut self) -> Progress {
        self.context.now = self.handle.now();
        let mut progress = self.accept();
        self.wake_ready();
        for token in &self.active {
            let entry = &mut self.connections[*token];
            if entry.connection.work(&mut self.received, &mut self.context) == Progress::Busy {
                (entry.idle_turns, progress) = (Some(0), Progress::Busy);
            }
        }
        self.tick();
        progress = progress.or(self.complete());
        let mut active = std::mem::take(&mut self.active);
        active.retain(|token| self.finish_turn(*token, &mut progress));
        self.active = active;
        progress
    }

    fn wake_ready(&mut self) {
        if self.ready.is_empty() {
            return;
        }
        self.ready.take(&mut self.tokens);
        for token in self.tokens.drain(..).filter_map(|token| usize::try_from(token).ok()) {
            if let Some(entry) = self.connections.get_mut(token) {
                entry.activate(token, &mut self.active);
            }
        }
    }

    fn tick(&mut self) {
        let now = self.context.now;
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + TICK;
        for (token, entry) in &mut self.connections {
            entry.connection.tick(&mut self.context);
            if entry.connection.has_work() {
                entry.activate(token, &mut self.active);
            }
        }
        self.context.log.tick(now);
        if !self.connections.is_empty() || self.context.log.is_pending() {
            self.handle.wake_at(self.next_tick);
        }
    }

    /// Hands the engine's events to their connections.
    fn complete(&mut self) -> Progress {
        let progress = self.context.engine.poll(&mut self.events);
        for event in self.events.drain(..) {
            let token = usize::try_from(event.token).unwrap_or(usize::MAX);
            if let Some(entry) = self.connections.get_mut(token) {
                entry.connection.take_event(event, &mut self.context);
                entry.activate(token, &mut self.active);
            }
        }
        progress
    }

    /// Sends the output of a connection; false if it need not be polled in the next turn.
    fn finish_turn(&mut self, token: usize, progress: &mut Progress) -> bool {
        let entry = &mut self.connections[token];
        let mut turns = entry.idle_turns.unwrap_or(0).saturating_add(1);
        if entry.connection.flush(&mut self.context) == Progress::Busy {
            (turns, *progress) = (0, Progress::Busy);
        }
        if entry.connection.is_over() {
            self.connections.remove(token);
            self.load.set(self.connections.len(), 0);
            // Memory that it held may be what others wait for.
            *progress = Progress::Busy;
            return false;
        }
        entry.idle_turns = (turns <= IDLE_TURNS || entry.connection.has_work()).then_some(turns);
        entry.idle_turns.is_some()
    }

    fn accept(&mut self) -> Progress {
        let mut accepted = Vec::new();
        for acceptor in self.listeners.values_mut() {
            for _ in 0..ACCEPTS_PER_TURN {
                match acceptor.accept() {
                    Ok(Some(socket)) => accepted.push(socket),
                    Ok(None) => break,
                    Err(error) => {
                        self.context.log.note(self.context.now, None, Event::NotAccepted(error));
                        break;
                    }
                }
                self.load.set(self.connections.len() + accepted.len(), 0);
            }
        }
        let progress = Progress::busy_if(!accepted.is_empty());
        accepted.into_iter().for_each(|socket| self.admit(socket));
        progress
    }

    fn admit(&mut self, socket: Socket) {
        let peer = socket.peer_address().ok().map(|address| address.ip());
        if let Some((permit, quota)) = self.admission.admit(peer, self.context.options.connections) {
            let index = self.connections.vacant_entry();
            let token = index.key() as u64;
            socket.watch(&self.ready, token);
            let connection = Connection::new(socket, token, peer, quota, self.context.now);
            let counted = (permit, self.context.targets.counters.connections.clone());
            index.insert(Entry { connection, idle_turns: None, _counted: counted });
        } else {
            self.context.log.note(self.context.now, peer, Event::Refused);
        }
        self.load.set(self.connections.len(), 0);
        self.handle.wake_at(self.next_tick);
    }
}
