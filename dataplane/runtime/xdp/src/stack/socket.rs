//! Connections as a target sees them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::rc::Rc;

use basalt_dma::Segment;
use basalt_reactor::{ReadyList, Received, Sent, SocketError};
use basalt_stream::Wire;
use smoltcp::socket::tcp::{RecvError, State};

use super::connection::{Connection, Phase};

/// Established connections of a stack that wait to be accepted.
#[derive(Debug, Clone, Default)]
pub struct Backlog(pub(super) Rc<RefCell<VecDeque<Socket>>>);

impl Backlog {
    /// Takes one connection, if one waits.
    #[must_use]
    pub fn accept(&self) -> Option<Socket> {
        self.0.borrow_mut().pop_front()
    }
}

/// Established connection. Closes when it is dropped; the bytes that it has taken are still delivered.
pub struct Socket(pub(super) Rc<RefCell<Connection>>);

impl Socket {
    /// Puts `token` into `list` at once, at each segment of the peer, and at a timeout.
    pub fn watch(&self, list: &ReadyList, token: u64) {
        self.0.borrow_mut().watch = Some((list.clone(), token));
        list.push(token);
    }

    /// Returns the function to call when the peer has logged in. It lifts the limit of
    /// [`crate::LOGIN_BYTES_MAX`].
    pub fn on_login(&self) -> impl Fn() + use<> {
        let connection = Rc::downgrade(&self.0);
        move || {
            if let Some(connection) = connection.upgrade() {
                let mut connection = connection.borrow_mut();
                connection.allowance = None;
                connection.wake();
            }
        }
    }

    /// Address of this side.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.0.borrow().local.into()
    }

    /// Address of the other side.
    #[must_use]
    pub fn peer_address(&self) -> SocketAddr {
        self.0.borrow().peer.into()
    }
}

impl Wire for Socket {
    fn receive(&self, targets: &mut [IoSliceMut<'_>]) -> Result<Received, SocketError> {
        let (mut connection, mut total) = (self.0.borrow_mut(), 0);
        for target in targets {
            match connection.tcp().recv_slice(target) {
                Ok(count) => total += count,
                Err(_) if total > 0 => break,
                Err(RecvError::Finished) => return Ok(Received::End),
                Err(RecvError::InvalidState) => return Err(connection.error),
            }
        }
        if total == 0 {
            return Ok(Received::Nothing);
        }
        connection.unread += total;
        // The window has grown.
        connection.schedule();
        Ok(Received::Bytes(total))
    }

    fn send(&self, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        let (mut connection, mut total) = (self.0.borrow_mut(), 0);
        for mut rest in sources.iter().copied() {
            while !rest.is_empty() {
                let most = connection.allowance.as_ref().map_or(usize::MAX, |left| left.send_bytes);
                let count =
                    connection.tcp().send(|room| copy(rest, room, most)).map_err(|_| connection.error)?;
                if let Some(left) = &mut connection.allowance {
                    left.send_bytes -= count;
                }
                match count {
                    0 if total == 0 => return Ok(Sent::Nothing),
                    0 => return Ok(Sent::Bytes(total)),
                    count => (rest, total) = (rest.skip(count), total + count),
                }
                connection.schedule();
            }
        }
        Ok(Sent::Bytes(total))
    }

    fn shutdown(&self) {
        let mut connection = self.0.borrow_mut();
        connection.tcp().close();
        connection.schedule();
    }

    fn has_peer_ended(&self) -> bool {
        !matches!(self.0.borrow_mut().tcp().state(), State::Established | State::FinWait1 | State::FinWait2)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shutdown();
        let mut connection = self.0.borrow_mut();
        (connection.phase, connection.watch) = (Phase::Dropped, None);
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Socket").field(&self.peer_address()).finish()
    }
}

/// Copies as much as fits, up to `most`. Returns the count twice: for smoltcp, and for its caller.
#[allow(unsafe_code, reason = "a segment is no slice")]
fn copy(source: Segment<'_>, room: &mut [u8], most: usize) -> (usize, usize) {
    let count = source.len().min(room.len()).min(most);
    // SAFETY: both are valid for `count` bytes, and `room` is exclusive. A lent source may be written
    // meanwhile, so no reference to it is formed.
    unsafe { std::ptr::copy_nonoverlapping(source.as_ptr(), room.as_mut_ptr(), count) };
    (count, count)
}
