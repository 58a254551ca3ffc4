//! Stream multiplexer: many byte streams share one TCP connection (docs/internals/shared-connections.md).
//!
//! Clients call [`connect_shared`], and servers take streams from a [`Backlog`]. One poller per reactor
//! drives all connections, so that the data of one turn leaves in one system call.

mod connection;
mod frame;
mod output;
mod stream;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{Handle, PollerId, Progress, ReadyList, Socket, SocketError};
use slab::Slab;

use self::connection::{Connection, FIRST_WINDOW_BYTES, Role};
pub use self::stream::{AnySocket, Stream};
use crate::admission::Permit;

/// Silence after which a stream that is being opened tries a new connection.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval at which unused connections are closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Turns in which an idle connection is still polled; after that its socket's readiness is awaited.
const IDLE_TURNS: u32 = 64;
/// Most streams that wait to be accepted. Further ones are closed.
const BACKLOG_MAX: usize = 16_384;

/// Class of streams. Each has its own connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Short messages that must not wait behind data.
    Control,
    /// Reads and writes.
    Data,
}

/// First bytes of a shared connection, in the protocol of its listener.
#[derive(Debug)]
pub struct Greeting {
    /// Bytes that the client sends.
    pub request: Vec<u8>,
    /// Answer of a server that shares connections. Any other server must send as many bytes, or close.
    pub answer: Vec<u8>,
}

/// Opens a stream to `address`. The deadline is the caller's.
///
/// # Errors
/// The reason why the server cannot be reached; [`SocketError::Unsupported`] if it shares no connections.
pub async fn connect_shared(
    handle: &Handle,
    address: SocketAddr,
    traffic: Traffic,
    greeting: &Greeting,
) -> Result<AnySocket, SocketError> {
    let (hub, route) = (Hub::of(handle), (address, traffic));
    let joined = hub.borrow().join(route);
    if let Some(stream) = joined {
        if is_accepted_soon(handle, &stream).await {
            return Ok(AnySocket::Shared(stream));
        }
        hub.borrow_mut().routes.retain(|_, other| !Rc::ptr_eq(other, &stream.connection));
    }
    let stream = hub.borrow_mut().join_or_connect(route, greeting)?;
    stream.accepted().await?;
    Ok(AnySocket::Shared(stream))
}

async fn is_accepted_soon(handle: &Handle, stream: &Stream) -> bool {
    loop {
        let receives = stream.connection.borrow().receives;
        match handle.timeout(SILENCE_TIMEOUT, stream.accepted()).await {
            None if stream.connection.borrow().receives > receives => {}
            outcome => return outcome == Some(Ok(())),
        }
    }
}

/// Streams that clients have opened on the shared connections of one listener. Once it is dropped, new
/// streams are refused.
#[derive(Debug, Default)]
pub struct Backlog(Rc<RefCell<VecDeque<Stream>>>);

impl Backlog {
    /// Takes over a connection on which the request of `greeting` has come.
    pub fn adopt(&self, handle: &Handle, socket: Socket, permit: Permit, greeting: &Greeting) {
        let served = Served { backlog: Rc::downgrade(&self.0), was_used: true, _permit: permit };
        Hub::of(handle).borrow_mut().add(socket, Role::Server, &greeting.answer, Some(served));
    }

    /// Takes one stream, if one waits.
    #[inline]
    #[must_use]
    pub fn accept(&self) -> Option<AnySocket> {
        let stream = self.0.borrow_mut().pop_front()?;
        stream.connection.borrow_mut().set_window(stream.key, FIRST_WINDOW_BYTES);
        Some(AnySocket::Shared(stream))
    }
}

type Route = (SocketAddr, Traffic);
type Shared = Rc<RefCell<Connection>>;

/// Shared connections of one reactor. Its poller keeps it alive.
struct Hub {
    handle: Handle,
    this: Weak<RefCell<Self>>,
    poller: Option<PollerId>,
    entries: Slab<Entry>,
    /// Connections that new streams use.
    routes: BTreeMap<Route, Shared>,
    ready: ReadyList,
    tokens: Vec<u64>,
    /// Entries that are polled in every turn.
    active: Vec<usize>,
    next_sweep: Instant,
}

struct Entry {
    connection: Shared,
    /// Turns for which it stays active.
    turns_left: u32,
    served: Option<Served>,
}

/// State of a server's connection.
struct Served {
    backlog: Weak<RefCell<VecDeque<Stream>>>,
    /// False if the last sweep found no stream, and none has come since.
    was_used: bool,
    _permit: Permit,
}

impl Hub {
    fn of(handle: &Handle) -> Rc<RefCell<Self>> {
        let new = |this: &Weak<RefCell<Self>>| Self {
            handle: handle.clone(),
            this: this.clone(),
            poller: None,
            entries: Slab::new(),
            routes: BTreeMap::new(),
            ready: ReadyList::new(),
            tokens: Vec::new(),
            active: Vec::new(),
            next_sweep: Instant::ORIGIN,
        };
        handle.singleton(|| Rc::new_cyclic(|this| RefCell::new(new(this))))
    }

    fn join(&self, route: Route) -> Option<Stream> {
        let connection = self.routes.get(&route)?;
        Some(Stream { key: connection.borrow_mut().open()?, connection: Rc::clone(connection) })
    }

    fn join_or_connect(&mut self, route: Route, greeting: &Greeting) -> Result<Stream, SocketError> {
        if let Some(stream) = self.join(route) {
            return Ok(stream);
        }
        let role = Role::Greeting { answer: greeting.answer.clone() };
        let connection = self.add(self.handle.connect(route.0)?, role, &greeting.request, None);
        self.routes.insert(route, connection);
        self.join(route).ok_or(SocketError::Closed)
    }

    fn add(&mut self, socket: Socket, role: Role, greeting: &[u8], served: Option<Served>) -> Shared {
        if let (None, Some(this)) = (self.poller, self.this.upgrade()) {
            self.poller = Some(self.handle.add_poller(move || this.borrow_mut().poll()));
            self.plan_sweep();
        }
        let ready = (self.ready.clone(), self.entries.vacant_key() as u64);
        let connection = Rc::new(RefCell::new(Connection::new(&self.handle, socket, role, greeting, ready)));
        self.entries.insert(Entry { connection: Rc::clone(&connection), turns_left: 0, served });
        connection
    }

    fn poll(&mut self) -> Progress {
        if self.handle.now() >= self.next_sweep {
            self.sweep();
        }
        self.ready.take(&mut self.tokens);
        for index in self.tokens.drain(..).filter_map(|token| usize::try_from(token).ok()) {
            if let Some(entry) = self.entries.get_mut(index)
                && std::mem::replace(&mut entry.turns_left, IDLE_TURNS) == 0
            {
                self.active.push(index);
            }
        }
        let mut progress = Progress::Idle;
        self.active.retain(|index| {
            let entry = &mut self.entries[*index];
            progress = progress.or(entry.poll());
            if entry.connection.borrow().socket().is_ok() {
                return entry.turns_left > 0;
            }
            let closed = self.entries.remove(*index).connection;
            self.routes.retain(|_, other| !Rc::ptr_eq(other, &closed));
            false
        });
        progress
    }

    fn sweep(&mut self) {
        for (_, Entry { connection, served, .. }) in &mut self.entries {
            let is_used = !connection.borrow().streams.is_empty();
            if served.as_mut().is_some_and(|served| !std::mem::replace(&mut served.was_used, is_used)) {
                connection.borrow_mut().fail(SocketError::TimedOut);
            }
        }
        match self.poller.take_if(|_| self.entries.is_empty()) {
            Some(poller) => self.handle.remove_poller(poller),
            None => self.plan_sweep(),
        }
    }

    fn plan_sweep(&mut self) {
        self.next_sweep = self.handle.now() + SWEEP_INTERVAL;
        self.handle.wake_at(self.next_sweep);
    }
}

impl Entry {
    fn poll(&mut self) -> Progress {
        let mut opened = Vec::new();
        let progress = self.connection.borrow_mut().poll(&mut opened);
        self.turns_left = if progress == Progress::Busy { IDLE_TURNS } else { self.turns_left - 1 };
        for key in opened {
            let stream = Stream { connection: Rc::clone(&self.connection), key };
            if let Some(served) = &mut self.served
                && let Some(backlog) = served.backlog.upgrade()
                && backlog.borrow().len() < BACKLOG_MAX
            {
                served.was_used = true;
                backlog.borrow_mut().push_back(stream);
            }
        }
        progress
    }
}
