//! Send buffer of a shared connection.

use basalt_dma::Segment;
use basalt_reactor::{Progress, Sent, Socket, SocketError};

use super::frame::{HEADER_BYTES, Header, Kind};

/// Capacity that an empty buffer keeps.
const KEPT_BYTES: usize = 2 << 20;

/// Frames that wait for the socket. Positions count all bytes since the connection began.
#[derive(Default)]
pub(super) struct Output {
    bytes: Vec<u8>,
    /// Offset of the first byte that is not sent.
    start: usize,
    /// Position of that byte.
    pub(super) sent: u64,
}

impl Output {
    pub(super) fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    /// Position behind the last byte.
    pub(super) fn end(&self) -> u64 {
        self.sent + self.len() as u64
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(super) fn push_header(&mut self, stream: u32, kind: Kind, value: usize) {
        self.push(&Header { stream, kind, value }.emit());
    }

    /// Copies the first `count` bytes of `sources`.
    pub(super) fn push_data(&mut self, sources: &[Segment<'_>], mut count: usize) {
        for source in sources {
            let part = source.truncate(count);
            part.append_to(&mut self.bytes);
            count -= part.len();
        }
    }

    /// Sends the buffer and `data` together, and copies only what the socket does not take.
    pub(super) fn send_with(&mut self, socket: &Socket, data: Segment<'_>) -> Result<(), SocketError> {
        debug_assert!(self.len() >= HEADER_BYTES);
        let count = match socket.send(&[Segment::new(&self.bytes[self.start..]), data])? {
            Sent::Bytes(count) => count,
            Sent::Nothing => 0,
        };
        let buffered = count.min(self.len());
        self.advance(buffered);
        self.sent += (count - buffered) as u64;
        data.skip(count - buffered).append_to(&mut self.bytes);
        Ok(())
    }

    /// Sends until all is out, or the socket has no room and so will report when it has.
    pub(super) fn flush(&mut self, socket: &Socket) -> Result<Progress, SocketError> {
        let before = self.sent;
        while self.len() > 0
            && let Sent::Bytes(count) = socket.send(&[Segment::new(&self.bytes[self.start..])])?
        {
            self.advance(count);
        }
        Ok(Progress::busy_if(self.sent > before))
    }

    fn advance(&mut self, count: usize) {
        self.start += count;
        self.sent += count as u64;
        if self.start >= self.len() {
            self.bytes.drain(..std::mem::take(&mut self.start));
        }
        if self.bytes.is_empty() {
            self.bytes.shrink_to(KEPT_BYTES);
        }
    }
}
