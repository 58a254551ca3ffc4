//! One stream of a shared connection, and the socket that is either that or a connection of its own.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::io::{IoSliceMut, Read};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Poll, Waker};

use basalt_dma::Segment;
use basalt_reactor::{ReadyList, Received, Sent, Socket, SocketError};

use super::connection::{Connection, WINDOW_BYTES};
use crate::wire::Wire;

/// Byte stream to a peer, with the methods of a [`Socket`].
#[derive(Debug)]
pub enum AnySocket {
    /// TCP connection of its own.
    Dedicated(Socket),
    /// Stream of a shared connection.
    Shared(Stream),
}

/// Stream of a shared connection. Dropping it closes it.
pub struct Stream {
    pub(super) connection: Rc<RefCell<Connection>>,
    pub(super) key: usize,
}

/// State of a stream within its connection.
#[derive(Default)]
pub(super) struct StreamState {
    pub(super) id: u32,
    /// Unread data that had to leave the connection's input. It is older than `unread`.
    pub(super) spilled: VecDeque<u8>,
    /// Unread data in the connection's input.
    pub(super) unread: VecDeque<Range<usize>>,
    /// Most bytes that may be unread or on their way here.
    pub(super) window: usize,
    /// Bytes that the peer may still send.
    pub(super) peer_credit: usize,
    /// Bytes that were read since the last grant of credit.
    pub(super) consumed: usize,
    /// Bytes that this end may still send.
    pub(super) credit: usize,
    /// Position in the output behind its last data.
    pub(super) queued_until: u64,
    /// True while it is listed as waiting for that position.
    pub(super) is_blocked: bool,
    pub(super) peer: Peer,
    pub(super) watch: Option<Watch>,
}

/// State of the other end of a stream.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Peer {
    #[default]
    Open,
    ShutDown,
    Closed,
}

pub(super) enum Watch {
    List(ReadyList, u64),
    Task(Waker),
}

impl StreamState {
    pub(super) fn wake(&self) {
        match &self.watch {
            Some(Watch::List(list, token)) => list.push(*token),
            Some(Watch::Task(waker)) => waker.wake_by_ref(),
            None => {}
        }
    }

    /// Shows unread data to `take` until it leaves some, and returns the bytes that it has used.
    pub(super) fn read(&mut self, input: &[u8], mut take: impl FnMut(&[u8]) -> usize) -> usize {
        let mut used = 0;
        while let (part @ [_, ..], _) = self.spilled.as_slices() {
            let (offered, count) = (part.len(), take(part));
            self.spilled.drain(..count);
            used += count;
            if count < offered {
                return used;
            }
        }
        self.spilled = VecDeque::new();
        while let Some(range) = self.unread.front_mut() {
            let count = take(&input[range.clone()]);
            (range.start, used) = (range.start + count, used + count);
            if self.unread.pop_front_if(|range| range.start == range.end).is_none() {
                break;
            }
        }
        used
    }
}

impl Stream {
    /// Waits for the server's first credit.
    pub(super) async fn accepted(&self) -> Result<(), SocketError> {
        poll_fn(|context| {
            let connection = &mut *self.connection.borrow_mut();
            connection.socket()?;
            let stream = &mut connection.streams[self.key];
            match (stream.credit, stream.peer) {
                (1.., _) => Poll::Ready(Ok(())),
                (0, Peer::ShutDown | Peer::Closed) => Poll::Ready(Err(SocketError::Reset)),
                (0, Peer::Open) => {
                    stream.watch = Some(Watch::Task(context.waker().clone()));
                    Poll::Pending
                }
            }
        })
        .await
    }

    fn set_watch(&self, watch: Option<Watch>) {
        let stream = &mut self.connection.borrow_mut().streams[self.key];
        stream.watch = watch;
        stream.wake();
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.connection.borrow_mut().close(self.key);
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("key", &self.key).finish_non_exhaustive()
    }
}

impl AnySocket {
    /// As [`Socket::watch`].
    pub fn watch(&self, list: &ReadyList, token: u64) {
        match self {
            Self::Dedicated(socket) => socket.watch(list, token),
            Self::Shared(stream) => stream.set_watch(Some(Watch::List(list.clone(), token))),
        }
    }

    /// As [`Socket::wake_on_ready`].
    pub fn wake_on_ready(&self, waker: Option<Waker>) {
        match self {
            Self::Dedicated(socket) => socket.wake_on_ready(waker),
            Self::Shared(stream) => stream.set_watch(waker.map(Watch::Task)),
        }
    }

    /// Gives an accepted stream the full window, once its peer is trusted.
    pub fn widen_window(&self) {
        if let Self::Shared(stream) = self {
            stream.connection.borrow_mut().set_window(stream.key, WINDOW_BYTES);
        }
    }

    /// Notes that the client of an accepted stream has authenticated.
    pub fn note_known_peer(&self) {
        if let Self::Shared(stream) = self {
            stream.connection.borrow_mut().is_peer_known = true;
        }
    }

    /// True if the client has authenticated on any stream of the same connection. That grants no access.
    #[must_use]
    pub fn is_peer_known(&self) -> bool {
        matches!(self, Self::Shared(stream) if stream.connection.borrow().is_peer_known)
    }

    /// State that all streams of the same connection have in common, made by the first call. `None` for a
    /// dedicated connection, or if the first call asked for another type.
    #[must_use]
    pub fn attachment<T: Default + 'static>(&self) -> Option<Rc<T>> {
        let Self::Shared(stream) = self else { return None };
        let mut connection = stream.connection.borrow_mut();
        let attachment = connection.attachment.get_or_insert_with(|| Rc::new(T::default()));
        Rc::clone(attachment).downcast().ok()
    }

    /// Address of this side, if the connection still has one.
    #[must_use]
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.with_socket(Socket::local_address)?.ok()
    }

    /// Address of the other side, if the connection still has one.
    #[must_use]
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.with_socket(Socket::peer_address)?.ok()
    }

    fn with_socket<T>(&self, ask: impl FnOnce(&Socket) -> T) -> Option<T> {
        match self {
            Self::Dedicated(socket) => Some(ask(socket)),
            Self::Shared(stream) => stream.connection.borrow().socket().ok().map(ask),
        }
    }
}

impl Wire for AnySocket {
    #[inline]
    fn receive(&self, targets: &mut [IoSliceMut<'_>]) -> Result<Received, SocketError> {
        match self {
            Self::Dedicated(socket) => socket.receive_vectored(targets),
            Self::Shared(stream) => stream.connection.borrow_mut().receive(stream.key, copier(targets)),
        }
    }

    fn lend_input(&self, take: &mut dyn FnMut(&[u8]) -> usize) -> Option<Result<Received, SocketError>> {
        let Self::Shared(stream) = self else { return None };
        Some(stream.connection.borrow_mut().receive(stream.key, take))
    }

    #[inline]
    fn send(&self, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        match self {
            Self::Dedicated(socket) => socket.send(sources),
            Self::Shared(stream) => stream.connection.borrow_mut().send(stream.key, sources),
        }
    }

    fn acknowledge(&self) {
        // The peer of a shared connection has Nagle's algorithm off, and waits for no acknowledgement.
        if let Self::Dedicated(socket) = self {
            socket.acknowledge();
        }
    }

    fn shutdown(&self) {
        match self {
            Self::Dedicated(socket) => socket.shutdown(),
            Self::Shared(stream) => stream.connection.borrow_mut().shut_down(stream.key),
        }
    }

    fn has_peer_ended(&self) -> bool {
        matches!(self, Self::Shared(own) if own.connection.borrow().streams[own.key].peer != Peer::Open)
            || self.with_socket(Socket::has_peer_ended).unwrap_or(true)
    }
}

/// Returns a function that appends bytes to `targets`, and returns how many have fitted.
fn copier(targets: &mut [IoSliceMut<'_>]) -> impl FnMut(&[u8]) -> usize {
    let (mut index, mut at) = (0, 0);
    move |part| {
        let mut rest = part;
        while let Some(target) = targets.get_mut(index).filter(|_| !rest.is_empty()) {
            at += rest.read(&mut target[at..]).unwrap_or(0);
            if at == target.len() {
                (index, at) = (index + 1, 0);
            }
        }
        part.len() - rest.len()
    }
}
