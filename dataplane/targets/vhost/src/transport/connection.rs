//! The Unix socket to a front end. Never blocks, however a message is cut.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use basalt_vmm::{Watched, receive_with, send_with};
use rustix::io::Errno;
use vhost::vhost_user::message::{FrontendReq, VhostUserHeaderFlag};
use vm_memory::ByteValued;

use super::fault::SessionError;
use super::message::{HEADER_BYTES, Message, frame};

pub(super) struct Connection {
    socket: Watched,
    header: [u32; 3],
    /// The message whose header is complete.
    message: Option<Message>,
    /// Bytes of the next message that have come.
    filled: usize,
    fds: Vec<OwnedFd>,
}

impl Connection {
    pub(super) fn new(socket: Watched) -> Self {
        Self { socket, header: [0; 3], message: None, filled: 0, fds: Vec::new() }
    }

    #[inline]
    pub(super) fn may_receive(&self) -> bool {
        self.socket.may_read()
    }

    /// Returns the next message once it is whole. Never reads beyond it, as file descriptors belong to the
    /// bytes that they come with.
    pub(super) fn receive(&mut self) -> Result<Option<Message>, SessionError> {
        loop {
            let room = match &mut self.message {
                None => &mut ByteValued::as_mut_slice(&mut self.header)[self.filled..],
                Some(message) => &mut message.payload[self.filled - HEADER_BYTES..],
            };
            if room.is_empty() {
                if let Some(message) = self.message.take() {
                    self.filled = 0;
                    return Ok(Some(Message { fds: std::mem::take(&mut self.fds), ..message }));
                }
                self.message = Some(Message::from_header(self.header)?);
                continue;
            }
            match receive_with(self.socket.as_fd(), room, &mut self.fds) {
                Ok(0) => return Err(SessionError::Disconnected),
                Ok(count) => self.filled += count,
                Err(Errno::AGAIN) => {
                    self.socket.exhausted();
                    return Ok(None);
                }
                Err(error) => return Err(session_error(error)),
            }
        }
    }

    /// Sends a reply. A front end waits for each, so one that lets the socket fill up has failed.
    pub(super) fn reply(
        &self,
        request: FrontendReq,
        payload: &[u8],
        fds: &[BorrowedFd<'_>],
    ) -> Result<(), SessionError> {
        let bytes = frame(request.into(), VhostUserHeaderFlag::REPLY, payload);
        send_with(self.socket.as_fd(), &bytes, fds).map_err(session_error)
    }

    /// True if the front end has closed its side, though messages may be left to read.
    pub(super) fn has_peer_ended(&self) -> bool {
        send_with(self.socket.as_fd(), &[], &[]) == Err(Errno::PIPE)
    }
}

fn session_error(error: Errno) -> SessionError {
    match error {
        Errno::PIPE | Errno::CONNRESET => SessionError::Disconnected,
        Errno::MFILE => SessionError::Descriptors,
        error => SessionError::Socket(error.into()),
    }
}
