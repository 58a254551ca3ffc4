//! Buffers between OpenSSL and a wire, and the records of an established connection.

use std::io::{self, IoSliceMut, Read, Write};

use basalt_dma::Segment;
use basalt_reactor::{Progress, Received, Sent, SocketError};
use basalt_stream::Wire;
use openssl::ssl::{ErrorCode, SslStream};

use crate::TlsError;

/// Most data in a record (RFC 8446, 5.1).
const RECORD_BYTES: usize = 16 << 10;
/// Most bytes of one system call, in either direction. The buffers grow to it only under load.
const BATCH_BYTES: usize = 128 << 10;
/// Batches of one send, so that one connection cannot hold the reactor.
const BATCHES_PER_SEND: usize = 4;
/// Size of the first receive.
const FIRST_RECEIVE_BYTES: usize = 4 << 10;

/// Ciphertext on its way in and out.
#[derive(Default)]
pub(crate) struct Buffers {
    /// Receive memory, of which `read..filled` waits for OpenSSL.
    incoming: Vec<u8>,
    read: usize,
    filled: usize,
    /// Bytes at the end of the input that OpenSSL does not get yet.
    pub(crate) held_back: usize,
    outgoing: Vec<u8>,
    sent: usize,
}

impl Buffers {
    pub(crate) fn holding(input: &[u8]) -> Self {
        Self { incoming: input.to_vec(), filled: input.len(), ..Self::default() }
    }

    pub(crate) fn input(&self) -> &[u8] {
        &self.incoming[self.read..self.filled]
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Receives once, behind the input that waits.
    pub(crate) fn fill(&mut self, wire: &impl Wire) -> Result<Received, SocketError> {
        let was_full = self.filled == self.incoming.len();
        self.incoming.copy_within(self.read..self.filled, 0);
        (self.read, self.filled) = (0, self.filled - self.read);
        if was_full {
            self.incoming.resize((2 * self.incoming.len()).clamp(FIRST_RECEIVE_BYTES, BATCH_BYTES), 0);
        }
        let received = wire.receive(&mut [IoSliceMut::new(&mut self.incoming[self.filled..])])?;
        if let Received::Bytes(count) = received {
            self.filled += count;
        }
        Ok(received)
    }

    /// Sends until all is out, or the wire has no room and so will report when it has.
    pub(crate) fn drain(&mut self, wire: &impl Wire) -> Result<Progress, SocketError> {
        let mut progress = Progress::Idle;
        while self.sent < self.outgoing.len() {
            let Sent::Bytes(count) = wire.send(&[Segment::new(&self.outgoing[self.sent..])])? else {
                return Ok(progress);
            };
            (self.sent, progress) = (self.sent + count, Progress::Busy);
        }
        self.outgoing.clear();
        self.sent = 0;
        Ok(progress)
    }
}

impl Read for Buffers {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let mut ready = &self.incoming[self.read..self.filled - self.held_back];
        if ready.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let count = ready.read(target)?;
        self.read += count;
        Ok(count)
    }
}

impl Write for Buffers {
    fn write(&mut self, source: &[u8]) -> io::Result<usize> {
        self.outgoing.extend_from_slice(source);
        Ok(source.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reason why a channel is over.
pub(crate) enum Fault {
    Socket(SocketError),
    Tls(TlsError),
}

impl From<SocketError> for Fault {
    fn from(error: SocketError) -> Self {
        Self::Socket(error)
    }
}

/// Established connection.
pub(crate) struct Channel {
    pub(crate) stream: SslStream<Buffers>,
    /// Plaintext of the next record. Small PDUs share a record, and with it the cipher's set-up.
    record: Vec<u8>,
    /// Set once the peer has sent `close_notify`.
    has_ended: bool,
}

impl Channel {
    pub(crate) fn new(stream: SslStream<Buffers>) -> Self {
        Self { stream, record: Vec::new(), has_ended: false }
    }

    /// Decrypts into `targets`, after at most one receive. `Nothing` means that no whole record is buffered
    /// either, so the wire's readiness may be awaited.
    pub(crate) fn receive(
        &mut self,
        wire: &impl Wire,
        targets: &mut [IoSliceMut<'_>],
    ) -> Result<Received, Fault> {
        let mut count = self.decrypt(targets)?;
        if count == 0 && !self.has_ended {
            match self.stream.get_mut().fill(wire)? {
                Received::Bytes(bytes) => {
                    // SPDK's send buffer for TLS holds one record (`g_ssl_impl_opts` in
                    // module/sock/posix/posix.c), and Linux acknowledges a single segment only after 40 ms.
                    if (RECORD_BYTES..2 * RECORD_BYTES).contains(&bytes) {
                        wire.acknowledge();
                    }
                    count = self.decrypt(targets)?;
                }
                other => return Ok(other),
            }
        }
        Ok(if count == 0 && self.has_ended { Received::End } else { Received::Bytes(count) })
    }

    fn decrypt(&mut self, targets: &mut [IoSliceMut<'_>]) -> Result<usize, Fault> {
        let mut count = 0;
        for target in targets {
            let mut at = 0;
            while at < target.len() {
                if self.has_ended
                    || (self.stream.get_ref().input().is_empty() && self.stream.ssl().pending() == 0)
                {
                    return Ok(count);
                }
                match self.stream.ssl_read(&mut target[at..]) {
                    Ok(read) => (at, count) = (at + read, count + read),
                    Err(error) if error.code() == ErrorCode::WANT_READ => return Ok(count),
                    Err(error) if error.code() == ErrorCode::ZERO_RETURN => self.has_ended = true,
                    Err(_) => return Err(Fault::Tls(TlsError::Record)),
                }
            }
        }
        Ok(count)
    }

    /// Encrypts batches for as long as the wire takes them whole. Bytes count as sent once they are
    /// encrypted, so that each is read from its source exactly once.
    pub(crate) fn send(&mut self, wire: &impl Wire, sources: &[Segment<'_>]) -> Result<Sent, Fault> {
        self.stream.get_mut().drain(wire)?;
        let (mut sources, mut rest, mut taken) = (sources.iter(), Segment::EMPTY, 0);
        for _ in 0..BATCHES_PER_SEND {
            if self.stream.get_ref().has_output() {
                break;
            }
            let mut room = BATCH_BYTES;
            while room > 0 {
                if rest.is_empty() {
                    let Some(next) = sources.next() else { break };
                    rest = *next;
                }
                let part = rest.truncate(RECORD_BYTES - self.record.len());
                part.append_to(&mut self.record);
                (rest, room) = (rest.skip(part.len()), room - part.len());
                if self.record.len() == RECORD_BYTES {
                    self.seal()?;
                }
            }
            self.seal()?;
            taken += BATCH_BYTES - room;
            self.stream.get_mut().drain(wire)?;
            if room > 0 {
                break;
            }
        }
        Ok(if taken == 0 { Sent::Nothing } else { Sent::Bytes(taken) })
    }

    fn seal(&mut self) -> Result<(), Fault> {
        if !self.record.is_empty() && self.stream.ssl_write(&self.record).ok() != Some(self.record.len()) {
            return Err(Fault::Tls(TlsError::Record));
        }
        self.record.clear();
        Ok(())
    }
}
