//! One shared connection: framing and flow control, for both ends.
//!
//! Received data stays in the input buffer, and each stream has a list of its ranges there. The next receive
//! waits while streams are reading theirs. After a turn in which none does, the rest is spilled to buffers of
//! the streams. So data is rarely copied twice, and a stalled reader costs the others one turn.

use std::any::Any;
use std::collections::BTreeMap;
use std::rc::Rc;

use basalt_dma::Segment;
use basalt_reactor::{Handle, Progress, ReadyList, Received, Sent, Socket, SocketError};
use slab::Slab;

use super::frame::{HEADER_BYTES, Header, Kind};
use super::output::Output;
use super::stream::{Peer, StreamState};

/// Window of a trusted stream. It holds a full queue of writes of 8 KiB.
pub(super) const WINDOW_BYTES: usize = 2 << 20;
/// Window of a stream whose client is not known yet.
pub(super) const FIRST_WINDOW_BYTES: usize = 32 << 10;
/// Most data in a frame that this end sends. A batch of TLS records fits, so that no record is split.
const FRAME_BYTES: usize = 145 << 10;
/// Size from which data goes to the socket at once, without a copy.
const BULK_BYTES: usize = 32 << 10;
/// Frames in a row after which a stream counts as the only busy one. It then need not wait for others.
const ALONE_FRAMES: u32 = 8;
/// Output beyond which each stream may have only one frame queued.
const CONGESTED_BYTES: usize = 256 << 10;
/// Size of the input buffer at first, and its limit once a stream is trusted.
const INPUT_BYTES: [usize; 2] = [16 << 10, 256 << 10];

pub(super) enum Role {
    /// Client that waits for the answer to its greeting.
    Greeting {
        answer: Vec<u8>,
    },
    Client,
    Server,
}

pub(super) struct Connection {
    handle: Handle,
    /// The socket, or the reason why it is closed.
    socket: Result<Socket, SocketError>,
    role: Role,
    /// List and token by which the connection asks to be polled.
    ready: (ReadyList, u64),
    pub(super) streams: Slab<StreamState>,
    keys: BTreeMap<u32, usize>,
    last_id: u32,
    input: Input,
    output: Output,
    /// Streams that wait for their last frame to leave the output.
    blocked: Vec<usize>,
    /// Stream that sent last, and its frames in a row.
    streak: (usize, u32),
    /// Number of receives that brought something.
    pub(super) receives: u64,
    /// True once the client has authenticated on one of the streams.
    pub(super) is_peer_known: bool,
    /// State that the layer above keeps for all streams.
    pub(super) attachment: Option<Rc<dyn Any>>,
}

#[derive(Default)]
struct Input {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// `parsed..filled` is the start of a header.
    parsed: usize,
    filled: usize,
    /// Stream and missing bytes of the current data frame.
    data: (u32, usize),
    /// Streams that may have ranges in `bytes`.
    readers: Vec<usize>,
    /// True if one of them has read since the last poll.
    was_read: bool,
}

impl Connection {
    /// Wraps a socket, on which `greeting` is sent first.
    pub(super) fn new(
        handle: &Handle,
        socket: Socket,
        role: Role,
        greeting: &[u8],
        ready: (ReadyList, u64),
    ) -> Self {
        socket.watch(&ready.0, ready.1);
        handle.wake_at(handle.now());
        let mut output = Output::default();
        output.push(greeting);
        let bytes_max = INPUT_BYTES[usize::from(!matches!(role, Role::Server))];
        Self {
            handle: handle.clone(),
            socket: Ok(socket),
            role,
            ready,
            streams: Slab::new(),
            keys: BTreeMap::new(),
            last_id: 0,
            input: Input { bytes: vec![0; INPUT_BYTES[0]], bytes_max, ..Input::default() },
            output,
            blocked: Vec::new(),
            streak: (0, 0),
            receives: 0,
            is_peer_known: false,
            attachment: None,
        }
    }

    pub(super) fn socket(&self) -> Result<&Socket, SocketError> {
        self.socket.as_ref().map_err(|error| *error)
    }

    /// Opens a client's stream; `None` if the connection is over or its numbers are used up.
    pub(super) fn open(&mut self) -> Option<usize> {
        let id = self.last_id.checked_add(1).filter(|_| self.socket.is_ok())?;
        self.queue(id, Kind::Open, WINDOW_BYTES);
        let (window, peer_credit) = (WINDOW_BYTES, WINDOW_BYTES);
        Some(self.insert(StreamState { id, window, peer_credit, ..StreamState::default() }))
    }

    /// Widens the window of a server's stream.
    pub(super) fn set_window(&mut self, key: usize, window: usize) {
        let stream = &mut self.streams[key];
        stream.consumed += window - std::mem::replace(&mut stream.window, window);
        self.grant(key);
        if window == WINDOW_BYTES {
            self.input.bytes_max = INPUT_BYTES[1];
        }
    }

    pub(super) fn receive(
        &mut self,
        key: usize,
        take: impl FnMut(&[u8]) -> usize,
    ) -> Result<Received, SocketError> {
        let stream = &mut self.streams[key];
        if stream.unread.is_empty() && stream.spilled.is_empty() {
            let is_open = stream.peer == Peer::Open;
            return if is_open { self.socket().map(|_| Received::Nothing) } else { Ok(Received::End) };
        }
        self.input.was_read |= !stream.unread.is_empty();
        let count = stream.read(&self.input.bytes, take);
        stream.consumed += count;
        if stream.consumed >= stream.window / 4 {
            self.grant(key);
        }
        Ok(if count == 0 { Received::Nothing } else { Received::Bytes(count) })
    }

    pub(super) fn send(&mut self, key: usize, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        let (socket, stream) = (self.socket.as_ref().map_err(|error| *error)?, &mut self.streams[key]);
        if stream.peer == Peer::Closed {
            return Err(SocketError::Reset);
        }
        let waiting = self.output.len();
        if waiting >= CONGESTED_BYTES && stream.queued_until > self.output.sent {
            if !std::mem::replace(&mut stream.is_blocked, true) {
                self.blocked.push(key);
            }
            return Ok(Sent::Nothing);
        }
        let count = sources.iter().map(Segment::len).sum::<usize>().min(stream.credit).min(FRAME_BYTES);
        if count == 0 {
            return Ok(Sent::Nothing);
        }
        stream.credit -= count;
        self.streak = (key, if self.streak.0 == key { self.streak.1.saturating_add(1) } else { 0 });
        self.output.push_header(stream.id, Kind::Data, count);
        stream.queued_until = self.output.end() + count as u64;
        let is_urgent = count >= BULK_BYTES || self.streak.1 >= ALONE_FRAMES;
        let sent = match sources {
            [only] if is_urgent => self.output.send_with(socket, only.truncate(count)),
            _ => {
                self.output.push_data(sources, count);
                if is_urgent { self.output.flush(socket).map(drop) } else { Ok(()) }
            }
        };
        if (waiting == 0 && self.output.len() > 0) || !self.blocked.is_empty() {
            self.ask_for_poll();
        }
        sent.map(|()| Sent::Bytes(count)).inspect_err(|error| self.fail(*error))
    }

    pub(super) fn shut_down(&mut self, key: usize) {
        self.queue(self.streams[key].id, Kind::Shutdown, 0);
    }

    pub(super) fn close(&mut self, key: usize) {
        let id = self.streams.remove(key).id;
        self.keys.remove(&id);
        self.queue(id, Kind::Close, 0);
        self.ask_for_poll();
    }

    /// Closes the socket. Streams can still read what has arrived.
    pub(super) fn fail(&mut self, error: SocketError) {
        if self.socket.is_ok() {
            (self.socket, self.output) = (Err(error), Output::default());
            self.streams.iter().for_each(|(_, stream)| stream.wake());
            self.ask_for_poll();
        }
    }

    /// Sends and receives once. Appends the streams that a client has opened to `opened`.
    pub(super) fn poll(&mut self, opened: &mut Vec<usize>) -> Progress {
        self.exchange(opened).unwrap_or_else(|error| {
            self.fail(error);
            Progress::Busy
        })
    }

    fn exchange(&mut self, opened: &mut Vec<usize>) -> Result<Progress, SocketError> {
        let socket = self.socket.as_ref().map_err(|error| *error)?;
        let mut progress = self.output.flush(socket)?;
        self.blocked.retain(|key| {
            let Some(stream) = self.streams.get_mut(*key) else { return false };
            stream.is_blocked &= stream.queued_until > self.output.sent;
            if !stream.is_blocked {
                progress = Progress::Busy;
                stream.wake();
            }
            stream.is_blocked
        });
        match self.role {
            // Data alone cannot reach this limit. A client always reads, so both ends never wait at once.
            Role::Server if self.output.len() > 2 * CONGESTED_BYTES + self.streams.len() * FRAME_BYTES => {
                return Ok(progress);
            }
            Role::Client | Role::Greeting { .. } if self.streams.is_empty() => {
                return Err(SocketError::Closed);
            }
            _ => {}
        }
        if !self.input.release(&mut self.streams) {
            return Ok(Progress::Busy);
        }
        match socket.receive(&mut self.input.bytes[self.input.filled..])? {
            Received::Nothing => return Ok(progress),
            Received::End => return Err(SocketError::Reset),
            Received::Bytes(count) => self.input.filled += count,
        }
        self.receives += 1;
        self.parse(opened).map(|()| Progress::Busy)
    }

    fn parse(&mut self, opened: &mut Vec<usize>) -> Result<(), SocketError> {
        if let Role::Greeting { answer } = &self.role {
            match self.input.bytes[..self.input.filled].get(..answer.len()) {
                None => return Ok(()),
                Some(other) if other != answer => return Err(SocketError::Unsupported),
                Some(_) => (self.input.parsed, self.role) = (answer.len(), Role::Client),
            }
            self.keys.keys().for_each(|id| self.output.push_header(*id, Kind::Open, WINDOW_BYTES));
        }
        loop {
            let Input { bytes, parsed, filled, data: (id, missing), readers, .. } = &mut self.input;
            let count = (*missing).min(*filled - *parsed);
            if count > 0
                && let Some(&key) = self.keys.get(id)
            {
                let stream = &mut self.streams[key];
                if stream.unread.is_empty() {
                    readers.push(key);
                    stream.wake();
                }
                stream.unread.push_back(*parsed..*parsed + count);
            }
            (*parsed, *missing) = (*parsed + count, *missing - count);
            let Some(header) = bytes[*parsed..*filled].first_chunk() else { return Ok(()) };
            *parsed += HEADER_BYTES;
            if Header::parse(header).and_then(|header| self.apply(header, opened)).is_none() {
                tracing::debug!("a shared connection carried an invalid frame");
                return Err(SocketError::Reset);
            }
        }
    }

    /// Applies a frame; `None` if it violates the protocol.
    fn apply(&mut self, Header { stream: id, kind, value }: Header, opened: &mut Vec<usize>) -> Option<()> {
        match kind {
            Kind::Open if id <= self.last_id || !matches!(self.role, Role::Server) => return None,
            Kind::Open => opened.push(self.insert(StreamState { id, ..StreamState::default() })),
            Kind::Data => self.input.data = (id, value),
            Kind::Credit | Kind::Shutdown | Kind::Close => {}
        }
        let Some(stream) = self.keys.get(&id).map(|key| &mut self.streams[*key]) else { return Some(()) };
        match kind {
            Kind::Data => return stream.peer_credit.checked_sub(value).map(|left| stream.peer_credit = left),
            Kind::Open | Kind::Credit => stream.credit = stream.credit.checked_add(value)?,
            Kind::Shutdown => stream.peer = Peer::ShutDown,
            Kind::Close => stream.peer = Peer::Closed,
        }
        stream.wake();
        Some(())
    }

    fn insert(&mut self, stream: StreamState) -> usize {
        self.last_id = stream.id;
        let key = self.streams.insert(stream);
        self.keys.insert(self.last_id, key);
        key
    }

    fn grant(&mut self, key: usize) {
        let stream = &mut self.streams[key];
        let (id, bytes) = (stream.id, std::mem::take(&mut stream.consumed));
        stream.peer_credit += bytes;
        self.queue(id, Kind::Credit, bytes);
    }

    /// Queues a frame without data. A server that has not answered the greeting gets none.
    fn queue(&mut self, id: u32, kind: Kind, value: usize) {
        if self.socket.is_ok() && !matches!(self.role, Role::Greeting { .. }) {
            self.output.push_header(id, kind, value);
            self.ask_for_poll();
        }
    }

    fn ask_for_poll(&self) {
        self.ready.0.push(self.ready.1);
        self.handle.wake_at(self.handle.now());
    }
}

impl Input {
    /// Makes room for a receive. Returns false while streams are busy reading their ranges.
    fn release(&mut self, streams: &mut Slab<StreamState>) -> bool {
        if self.parsed == 0 {
            return true;
        }
        self.readers.retain(|key| streams.get(*key).is_some_and(|stream| !stream.unread.is_empty()));
        if std::mem::take(&mut self.was_read) && !self.readers.is_empty() {
            return false;
        }
        for key in self.readers.drain(..) {
            let stream = &mut streams[key];
            stream.unread.drain(..).for_each(|range| stream.spilled.extend(&self.bytes[range]));
        }
        if self.filled == self.bytes.len() {
            self.bytes.resize(self.bytes_max, 0);
        }
        self.bytes.copy_within(self.parsed..self.filled, 0);
        (self.parsed, self.filled) = (0, self.filled - self.parsed);
        true
    }
}
