//! Messages on the socket to a client (vfio-user, "Header"). Never blocks, however a message is cut.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use basalt_vmm::{Watched, receive_with, send_with};
use rustix::io::Errno;
use zerocopy::{FromBytes, Immutable, IntoBytes};

pub(crate) const VERSION: u16 = 1;
pub(crate) const DMA_MAP: u16 = 2;
pub(crate) const DMA_UNMAP: u16 = 3;
pub(crate) const GET_INFO: u16 = 4;
pub(crate) const GET_REGION_INFO: u16 = 5;
pub(crate) const GET_IRQ_INFO: u16 = 7;
pub(crate) const SET_IRQS: u16 = 8;
pub(crate) const REGION_READ: u16 = 9;
pub(crate) const REGION_WRITE: u16 = 10;
pub(crate) const RESET: u16 = 13;

const REPLY: u32 = 1;
pub(crate) const NO_REPLY: u32 = 1 << 4;
const ERROR: u32 = 1 << 5;
const HEADER_BYTES: usize = 16;
/// Longest message; no region is as large. A longer one ends the connection.
const MESSAGE_BYTES_MAX: usize = 32 << 10;

/// Start of each message. All numbers of the protocol are in native byte order.
#[derive(Clone, Copy, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Header {
    pub(crate) id: u16,
    pub(crate) command: u16,
    /// Bytes of the whole message.
    pub(crate) size: u32,
    pub(crate) flags: u32,
    pub(crate) error: u32,
}
const _: () = assert!(size_of::<Header>() == HEADER_BYTES);

impl Header {
    /// Returns the bytes of a message.
    pub(crate) fn frame(self, payload: &[u8]) -> Vec<u8> {
        let size = u32::try_from(HEADER_BYTES + payload.len()).expect("payloads are short");
        [Self { size, ..self }.as_bytes(), payload].concat()
    }
}

/// Reason why a connection ends.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("the client has disconnected")]
    Disconnected,
    #[error("the socket failed, or the client reads no replies: {0}")]
    Socket(io::Error),
    #[error("the peer does not speak vfio-user version 0: in QEMU, use the device vfio-user-pci")]
    Protocol,
    #[error("shared memory is gone: its file was shortened, or has run out of space or huge pages")]
    MemoryLost,
}

impl From<Errno> for SessionError {
    fn from(error: Errno) -> Self {
        match error {
            Errno::PIPE | Errno::CONNRESET => Self::Disconnected,
            error => Self::Socket(error.into()),
        }
    }
}

/// The socket with its current message, which stays until it is answered.
pub(crate) struct Connection {
    socket: Watched,
    header: Header,
    pub(crate) payload: Vec<u8>,
    pub(crate) fds: Vec<OwnedFd>,
    /// Bytes of the message that have come.
    filled: usize,
}

impl Connection {
    pub(crate) fn new(socket: Watched) -> Self {
        Self { socket, header: Header::default(), payload: Vec::new(), fds: Vec::new(), filled: 0 }
    }

    /// Returns the command of the message once that is whole. Never reads beyond it, as file descriptors
    /// belong to the bytes that they come with.
    pub(crate) fn receive(&mut self) -> Result<Option<u16>, SessionError> {
        while self.socket.may_read() {
            let size = self.header.size as usize;
            let room = match self.filled.checked_sub(HEADER_BYTES) {
                None => &mut self.header.as_mut_bytes()[self.filled..],
                Some(_)
                    if self.header.flags & !NO_REPLY != 0
                        || !(HEADER_BYTES..=MESSAGE_BYTES_MAX).contains(&size) =>
                {
                    return Err(SessionError::Protocol);
                }
                Some(done) => {
                    self.payload.resize(size - HEADER_BYTES, 0);
                    &mut self.payload[done..]
                }
            };
            if room.is_empty() {
                return Ok(Some(self.header.command));
            }
            match receive_with(self.socket.as_fd(), room, &mut self.fds) {
                Ok(0) => return Err(SessionError::Disconnected),
                Ok(count) => self.filled += count,
                Err(Errno::AGAIN) => {
                    self.socket.exhausted();
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// The value at `offset` of the payload.
    pub(crate) fn field<T: FromBytes>(&self, offset: usize) -> Result<T, Errno> {
        let bytes = self.payload.get(offset..).unwrap_or_default();
        T::read_from_prefix(bytes).map(|(value, _)| value).map_err(|_| Errno::INVAL)
    }

    /// Ends the message, with a reply unless the client wants none.
    pub(crate) fn answer(
        &mut self,
        reply: Result<&[u8], Errno>,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(), Errno> {
        self.filled = 0;
        self.fds.clear();
        if self.header.flags & NO_REPLY != 0 {
            return Ok(());
        }
        let (flags, error) =
            reply.map_or_else(|error| (REPLY | ERROR, error.raw_os_error().unsigned_abs()), |_| (REPLY, 0));
        send_with(
            self.socket.as_fd(),
            &Header { flags, error, ..self.header }.frame(reply.unwrap_or_default()),
            fds,
        )
    }

    /// True if the client has closed its side, though messages may be left to read.
    pub(crate) fn has_peer_ended(&self) -> bool {
        send_with(self.socket.as_fd(), &[], &[]) == Err(Errno::PIPE)
    }
}
