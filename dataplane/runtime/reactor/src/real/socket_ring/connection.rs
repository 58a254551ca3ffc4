//! State of one connection on the ring. Each direction has at most one request in the kernel, and uses system
//! calls only while it has none. That keeps the bytes in order.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut, Read};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsRawFd;
use std::rc::Rc;

use basalt_dma::Segment;
use io_uring::types::Fd;
use io_uring::{cqueue, opcode, squeue};

use super::buffers::{Filled, GROUP};
use super::{Direction, Resources};
use crate::driver::{Received, Sent, SocketError, SocketId};
use crate::real::tcp::{BULK_BYTES, error_of, limit_delivery, send_now};

/// Number of unread buffers at which the multishot receive is cancelled. Further data stays in the socket, so
/// TCP's flow control holds the peer back.
const UNREAD_MAX: usize = 4;

pub(super) struct Connection {
    pub(super) id: SocketId,
    key: usize,
    /// Held until the last request has ended, so that no request meets a reused descriptor.
    stream: Rc<TcpStream>,
    input: Input,
    unread: VecDeque<Filled>,
    /// True if the last read was large. Bulk data goes straight to its destination.
    is_bulk: bool,
    output: Output,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The sending side ends after the queued bytes.
    ShutDown,
    Closed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    /// The socket may have data, or its end, for a system call.
    Readable,
    /// A multishot receive or a poll is in the kernel.
    Awaited,
    Failed(SocketError),
}

enum Output {
    Writable,
    /// A poll for room is in the kernel.
    Full,
    Sending {
        bytes: Vec<u8>,
        has_waiter: bool,
    },
    Failed(SocketError),
}

impl Connection {
    pub(super) fn new(id: SocketId, key: usize, stream: Rc<TcpStream>) -> Self {
        let (input, output) = (Input::Readable, Output::Writable);
        Self { id, key, stream, input, unread: VecDeque::new(), is_bulk: false, output, state: State::Open }
    }

    pub(super) fn receive(
        &mut self,
        targets: &mut [IoSliceMut<'_>],
        shared: &mut Resources,
    ) -> Result<Received, SocketError> {
        let wanted: usize = targets.iter().map(|target| target.len()).sum();
        match self.input {
            _ if wanted == 0 => return Ok(Received::Nothing),
            _ if !self.unread.is_empty() => {
                return Ok(Received::Bytes(
                    targets.iter_mut().map(|target| self.copy_out(target, shared)).sum(),
                ));
            }
            Input::Awaited => return Ok(Received::Nothing),
            Input::Failed(error) => return Err(error),
            Input::Readable => {}
        }
        let received = match (&*self.stream).read_vectored(targets) {
            Ok(0) => return Ok(Received::End),
            Ok(count) => {
                self.is_bulk = count >= BULK_BYTES;
                Received::Bytes(count)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Received::Nothing,
            Err(error) => return Err(error_of(&error)),
        };
        if received != Received::Bytes(wanted) {
            self.await_input(shared);
        }
        Ok(received)
    }

    fn await_input(&mut self, shared: &mut Resources) {
        let request = match self.is_bulk || !shared.buffers.has_free() {
            true => self.poll_for(libc::EPOLLIN),
            false => opcode::RecvMulti::new(self.fd(), GROUP).build(),
        };
        shared.submit(request, self.key, Direction::Input);
        self.input = Input::Awaited;
    }

    /// Handles a completion of the receive or its poll.
    pub(super) fn received(&mut self, completion: &cqueue::Entry, shared: &mut Resources) {
        if let Some(id) = cqueue::buffer_select(completion.flags()) {
            let filled = shared.buffers.take(id, usize::try_from(completion.result()).unwrap_or(0));
            match filled.is_empty() || self.state == State::Closed {
                true => shared.buffers.release(filled),
                false => self.unread.push_back(filled),
            }
        }
        // A multishot receive may end at any time (io_uring_prep_recv_multishot(3)).
        if !cqueue::more(completion.flags()) {
            self.input = match -completion.result() {
                ..=0 | libc::ENOBUFS | libc::ECANCELED | libc::EAGAIN | libc::EINTR => Input::Readable,
                errno => Input::Failed(error_of(&io::Error::from_raw_os_error(errno))),
            };
        } else if self.unread.len() == UNREAD_MAX {
            shared.cancel(self.key, Direction::Input);
        }
    }

    pub(super) fn send(
        &mut self,
        sources: &[Segment<'_>],
        shared: &mut Resources,
    ) -> Result<Sent, SocketError> {
        match &mut self.output {
            Output::Writable => {}
            Output::Full => return Ok(Sent::Nothing),
            Output::Sending { has_waiter, .. } => {
                *has_waiter = true;
                return Ok(Sent::Nothing);
            }
            Output::Failed(error) => return Err(*error),
        }
        let count: usize = sources.iter().map(Segment::len).sum();
        if (1..BULK_BYTES).contains(&count) {
            let mut bytes = shared.spare.pop().unwrap_or_default();
            bytes.clear();
            sources.iter().for_each(|source| source.append_to(&mut bytes));
            self.start_send(bytes, false, shared);
            return Ok(Sent::Bytes(count));
        }
        let sent = send_now(&self.stream, sources)?;
        if sent == Sent::Nothing {
            shared.submit(self.poll_for(libc::EPOLLOUT), self.key, Direction::Output);
            self.output = Output::Full;
        }
        Ok(sent)
    }

    /// Handles a completion of the send or its poll. True if the owner must hear of it.
    pub(super) fn sent(&mut self, result: i32, shared: &mut Resources) -> bool {
        let Output::Sending { mut bytes, has_waiter } = std::mem::replace(&mut self.output, Output::Writable)
        else {
            return true;
        };
        let Ok(count) = usize::try_from(result) else {
            self.output = Output::Failed(error_of(&io::Error::from_raw_os_error(-result)));
            // The owner takes the bytes for sent, and may only be reading. That must end too.
            drop(self.stream.shutdown(Shutdown::Both));
            return true;
        };
        if count < bytes.len() {
            bytes.drain(..count);
            self.start_send(bytes, has_waiter, shared);
            return false;
        }
        shared.spare.push(bytes);
        if self.state == State::ShutDown {
            self.shutdown();
        }
        has_waiter
    }

    pub(super) fn shutdown(&mut self) {
        self.state = State::ShutDown;
        if !matches!(self.output, Output::Sending { .. }) {
            // It fails only if the connection is over already.
            drop(self.stream.shutdown(Shutdown::Write));
        }
    }

    /// Cancels all requests but a send.
    pub(super) fn close(&mut self, shared: &mut Resources) {
        self.state = State::Closed;
        self.unread.drain(..).for_each(|filled| shared.buffers.release(filled));
        shared.cancel(self.key, Direction::Input);
        match self.output {
            Output::Sending { .. } => limit_delivery(&self.stream),
            _ => shared.cancel(self.key, Direction::Output),
        }
    }

    /// True once it is closed and has no request in the kernel.
    pub(super) fn is_done(&self) -> bool {
        self.state == State::Closed
            && self.input != Input::Awaited
            && matches!(self.output, Output::Writable | Output::Failed(_))
    }

    fn copy_out(&mut self, target: &mut [u8], shared: &mut Resources) -> usize {
        let mut count = 0;
        while let Some(filled) = self.unread.pop_front_if(|filled| {
            count += shared.buffers.read(filled, &mut target[count..]);
            filled.is_empty()
        }) {
            shared.buffers.release(filled);
        }
        count
    }

    fn start_send(&mut self, bytes: Vec<u8>, has_waiter: bool, shared: &mut Resources) {
        let length = u32::try_from(bytes.len()).expect("only short messages are queued");
        let request = opcode::Send::new(self.fd(), bytes.as_ptr(), length).flags(libc::MSG_NOSIGNAL);
        shared.submit(request.build(), self.key, Direction::Output);
        self.output = Output::Sending { bytes, has_waiter };
    }

    fn poll_for(&self, events: libc::c_int) -> squeue::Entry {
        opcode::PollAdd::new(self.fd(), events.cast_unsigned()).build()
    }

    fn fd(&self) -> Fd {
        Fd(self.stream.as_raw_fd())
    }
}
