//! Buffers of ciphertext, and an established connection.

use std::io::{self, IoSliceMut, Read, Write};

use basalt_dma::Segment;
use basalt_reactor::{Progress, Received, Sent, SocketError};
use basalt_stream::Wire;
use openssl::error::ErrorStack;
use openssl::ssl::SslStream;

use crate::cipher::{DATA_RECORD, RecordCipher, Secret};
use crate::handshake::HANDSHAKE_RECORD;
use crate::pair::PairSecret;
use crate::reader::{ALERT_RECORD, CLOSE_NOTIFY, KEY_UPDATE, RECORD_BYTES, RecordReader, Targets};
use crate::{Psk, TlsError, library};

/// Most bytes of one system call, in either direction: a transfer of 128 KiB fits with its headers. The
/// buffers grow to it only under load.
const BATCH_BYTES: usize = 9 * RECORD_BYTES;
/// Batches of one send, so that one connection cannot hold the reactor.
const BATCHES_PER_SEND: usize = 4;
/// Size of the first receive.
const FIRST_RECEIVE_BYTES: usize = 4 << 10;
/// Records after which a key is renewed, well below the 2^24.5 that AES-GCM allows (RFC 8446, 5.5).
pub(crate) const RECORDS_PER_KEY: u64 = 1 << 23;

/// Ciphertext on its way in and out.
#[derive(Default)]
pub(crate) struct Buffers {
    /// Receive memory, of which `read..filled` is unread.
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

    /// Drops the first `bytes` of the input.
    pub(crate) fn consume(&mut self, bytes: usize) {
        self.read += bytes;
    }

    /// Appends to the output.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.outgoing.extend_from_slice(bytes);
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
        self.push(source);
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

impl From<ErrorStack> for Fault {
    fn from(_: ErrorStack) -> Self {
        Self::Tls(TlsError::Library)
    }
}

/// Established connection.
pub(crate) struct Channel {
    pub(crate) buffers: Buffers,
    reader: RecordReader,
    /// Cipher of the output, until `close_notify` is sent.
    writer: Option<RecordCipher>,
    /// Most data in a record of the output. Small PDUs share a record, and with it the cipher's set-up.
    record_bytes: usize,
    /// Records of the output after which the next batch begins with a `KeyUpdate`.
    pub(crate) records_per_key: u64,
    /// Pair secret of its handshake, until the wire takes it.
    pub(crate) exported: Option<PairSecret>,
}

impl Channel {
    /// Takes over from a handshake that has just ended, and frees OpenSSL's state. `None` if OpenSSL fails.
    pub(crate) fn new(mut stream: SslStream<Buffers>, psk: &Psk) -> Option<Self> {
        let buffers = std::mem::take(stream.get_mut());
        let ssl = stream.ssl();
        Some(Self {
            record_bytes: library::fragment_bytes(ssl).unwrap_or(RECORD_BYTES),
            exported: PairSecret::export(ssl),
            ..Self::with_secrets(buffers, library::traffic_secrets(ssl)?, psk, !ssl.is_server()).ok()?
        })
    }

    /// Begins with the secrets with which this end sends and receives.
    pub(crate) fn with_secrets(
        buffers: Buffers,
        [own, peers]: [Secret; 2],
        psk: &Psk,
        is_client: bool,
    ) -> Result<Self, ErrorStack> {
        let Buffers { incoming, read, filled, outgoing, sent, .. } = buffers;
        Ok(Self {
            buffers: Buffers { outgoing, sent, ..Buffers::holding(&incoming[read..filled]) },
            reader: RecordReader::new(RecordCipher::new(peers)?, is_client),
            writer: Some(RecordCipher::new(own)?),
            record_bytes: RECORD_BYTES,
            records_per_key: if psk.allows_key_update { RECORDS_PER_KEY } else { u64::MAX },
            exported: None,
        })
    }

    /// Decrypts into `slices`, after at most one receive. `Nothing` means that no whole record is buffered
    /// either, so the wire's readiness may be awaited.
    pub(crate) fn receive(
        &mut self,
        wire: &impl Wire,
        slices: &mut [IoSliceMut<'_>],
    ) -> Result<Received, Fault> {
        let targets = &mut Targets { slices, filled: 0 };
        self.decrypt_buffered(targets)?;
        let mut received = Ok(Received::Bytes(0));
        if self.buffers.input().is_empty() && !self.reader.has_ended {
            let mut used = Ok(0);
            let lent = wire.lend_input(&mut |input| {
                used = used.and_then(|_| self.reader.read(input, targets));
                used.unwrap_or(0)
            });
            used.map_err(Fault::Tls)?;
            match lent {
                Some(result) => received = result,
                None if targets.filled > 0 => {}
                None => received = Ok(self.fill(wire, targets)?),
            }
        }
        Ok(match (targets.filled, received) {
            (0, _) if self.reader.has_ended => Received::End,
            (1.., _) | (_, Ok(Received::Bytes(_))) => Received::Bytes(targets.filled),
            (0, other) => other?,
        })
    }

    fn fill(&mut self, wire: &impl Wire, targets: &mut Targets<'_, '_>) -> Result<Received, Fault> {
        let received = self.buffers.fill(wire)?;
        // SPDK's send buffer for TLS holds one record (`g_ssl_impl_opts` in module/sock/posix/posix.c), and
        // Linux acknowledges a single segment only after 40 ms.
        if matches!(received, Received::Bytes(bytes) if (RECORD_BYTES..2 * RECORD_BYTES).contains(&bytes)) {
            wire.acknowledge();
        }
        self.decrypt_buffered(targets).map(|()| received)
    }

    fn decrypt_buffered(&mut self, targets: &mut Targets<'_, '_>) -> Result<(), Fault> {
        self.buffers.read += self.reader.read(self.buffers.input(), targets).map_err(Fault::Tls)?;
        Ok(())
    }

    /// Encrypts batches for as long as the wire takes them whole. Bytes count as sent once they are
    /// encrypted, so that each is read from its source exactly once.
    pub(crate) fn send(&mut self, wire: &impl Wire, sources: &[Segment<'_>]) -> Result<Sent, Fault> {
        let (writer, buffers) = (self.writer.as_mut().ok_or(SocketError::Closed)?, &mut self.buffers);
        buffers.drain(wire)?;
        let offered = sources.iter().map(Segment::len).sum::<usize>().min(BATCHES_PER_SEND * BATCH_BYTES);
        let (mut sources, mut rest, mut taken) = (sources.iter(), Segment::EMPTY, 0);
        while taken < offered && !buffers.has_output() {
            if std::mem::take(&mut self.reader.owes_update) || writer.records() >= self.records_per_key {
                let update = Segment::new(&[KEY_UPDATE, 0, 0, 1, 0]);
                writer.seal(HANDSHAKE_RECORD, update.len(), [update], &mut buffers.outgoing);
                writer.update()?;
            }
            let end = offered.min(taken + BATCH_BYTES);
            while taken < end {
                let bytes = self.record_bytes.min(end - taken);
                let mut missing = bytes;
                let parts = std::iter::from_fn(|| {
                    while rest.is_empty() {
                        rest = *sources.next()?;
                    }
                    let part = rest.truncate(missing);
                    (rest, missing) = (rest.skip(part.len()), missing - part.len());
                    (!part.is_empty()).then_some(part)
                });
                writer.seal(DATA_RECORD, bytes, parts, &mut buffers.outgoing);
                taken += bytes;
            }
            buffers.drain(wire)?;
        }
        Ok(if taken == 0 { Sent::Nothing } else { Sent::Bytes(taken) })
    }

    /// Sends `close_notify` if there is room. The protocol above frames its own messages.
    pub(crate) fn close(&mut self, wire: &impl Wire) {
        let alert = Segment::new(&[1, CLOSE_NOTIFY]);
        if let Some(mut writer) = self.writer.take()
            && !self.buffers.has_output()
        {
            writer.seal(ALERT_RECORD, alert.len(), [alert], &mut self.buffers.outgoing);
            let _sent = self.buffers.drain(wire);
        }
    }
}
