//! Sending half of a connection of any protocol: PDUs are queued as chunks and sent in few calls.

use std::collections::VecDeque;

use basalt_dma::{Buffer, Payload, Segment};
use basalt_reactor::{Progress, Sent, SocketError};

use crate::wire::Wire;

/// Chunks that one call sends at most; the rest follows with the next.
const CHUNKS_PER_SEND: usize = 512;
/// The same for a short queue, which would otherwise spend more on its vector than on its data.
const CHUNKS_PER_SHORT_SEND: usize = 16;
/// Sent header bytes that are kept before the vector is moved down.
const COMPACT_AT: usize = 64 << 10;
/// Largest block size. A payload begins at a block boundary.
const BLOCK_BYTES_MAX: usize = 4096;
/// Calls that one flush makes at most, so that one connection cannot hold the reactor.
const SENDS_PER_FLUSH: usize = 4;

#[derive(Debug)]
enum Chunk {
    /// The next bytes of `bytes`, by count.
    Bytes(usize),
    /// A payload's bytes, sent from where they are.
    Payload(Payload),
    /// Bytes that were made for output.
    Own(Buffer),
}

impl Chunk {
    fn len(&self) -> usize {
        match self {
            Chunk::Bytes(len) => *len,
            Chunk::Payload(payload) => payload.len(),
            Chunk::Own(buffer) => buffer.len(),
        }
    }
}

/// Output of a connection, in order.
#[derive(Debug, Default)]
pub struct SendQueue {
    chunks: VecDeque<Chunk>,
    /// Bytes of headers; those before `head` are sent.
    bytes: Vec<u8>,
    head: usize,
    /// Bytes of the first chunk that are sent.
    skip: usize,
    /// Bytes that the payloads take of the pool.
    pool_bytes: usize,
    /// Bytes in chunks that were made for output.
    own: usize,
}

impl SendQueue {
    /// True once everything is sent.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Chunks that wait.
    #[inline]
    pub fn len(&self) -> usize {
        self.chunks.len()
    }

    /// Bytes that payloads take of the pool until they are sent.
    #[inline]
    pub fn pool_bytes(&self) -> usize {
        self.pool_bytes
    }

    /// Bytes that were made for output and are not sent.
    #[inline]
    pub fn own_bytes(&self) -> usize {
        self.own + self.bytes.len() - self.head
    }

    /// Queues bytes.
    #[inline]
    pub fn push_bytes(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.count_bytes(bytes.len());
    }

    /// Queues bytes that `append` appends.
    #[inline]
    pub fn push_with(&mut self, append: impl FnOnce(&mut Vec<u8>)) {
        let before = self.bytes.len();
        append(&mut self.bytes);
        self.count_bytes(self.bytes.len() - before);
    }

    /// Queues a payload, which is dropped once it is sent.
    #[inline]
    pub fn push_payload(&mut self, payload: Payload) {
        if let Payload::Lent(view) = &payload {
            view.prefetch();
        }
        if !payload.is_empty() {
            self.pool_bytes += payload.pool_bytes();
            self.chunks.push_back(Chunk::Payload(payload));
        }
    }

    /// Queues bytes that were made for output.
    #[inline]
    pub fn push_own(&mut self, buffer: Buffer) {
        self.own += buffer.len();
        self.chunks.push_back(Chunk::Own(buffer));
    }

    #[inline]
    fn count_bytes(&mut self, count: usize) {
        match self.chunks.back_mut() {
            Some(Chunk::Bytes(len)) => *len += count,
            _ => self.chunks.push_back(Chunk::Bytes(count)),
        }
    }

    /// Sends as much as the wire takes.
    ///
    /// # Errors
    /// The wire's; the connection is over.
    pub fn flush(&mut self, wire: &impl Wire) -> Result<Progress, SocketError> {
        if self.chunks.is_empty() && wire.has_output() {
            return wire.flush();
        }
        let mut progress = Progress::Idle;
        for _ in 0..SENDS_PER_FLUSH {
            if self.chunks.is_empty() {
                return Ok(progress);
            }
            let (sent, offered) = match self.chunks.len() < CHUNKS_PER_SHORT_SEND {
                true => self.send_once::<CHUNKS_PER_SHORT_SEND>(wire)?,
                false => self.send_once::<CHUNKS_PER_SEND>(wire)?,
            };
            match sent {
                Sent::Bytes(count) => {
                    progress = Progress::Busy;
                    self.advance(count);
                    if count < offered {
                        return Ok(progress);
                    }
                }
                Sent::Nothing => return Ok(progress),
            }
        }
        Ok(progress)
    }

    #[inline(never)]
    fn send_once<const N: usize>(&self, wire: &impl Wire) -> Result<(Sent, usize), SocketError> {
        let mut gather = Gather { segments: [Segment::EMPTY; N], count: 0, offered: 0, skip: self.skip };
        let mut at = self.head;
        for chunk in self.chunks.iter().take(N) {
            match chunk {
                Chunk::Bytes(len) => {
                    gather.push(Segment::new(&self.bytes[at..at + len]));
                    at += len;
                }
                Chunk::Payload(payload) => payload.segments().for_each(|segment| gather.push(segment)),
                Chunk::Own(buffer) => gather.push(Segment::new(buffer)),
            }
        }
        wire.send(&gather.segments[..gather.count]).map(|sent| (sent, gather.offered))
    }

    fn advance(&mut self, count: usize) {
        let mut left = self.skip + count;
        while let Some(chunk) = self.chunks.front() {
            let len = chunk.len();
            if left < len {
                break;
            }
            left -= len;
            match chunk {
                Chunk::Bytes(len) => self.head += len,
                Chunk::Payload(payload) => self.pool_bytes -= payload.pool_bytes(),
                Chunk::Own(buffer) => self.own -= buffer.len(),
            }
            self.chunks.pop_front();
        }
        self.skip = left;
        self.complete_block();
        if self.chunks.is_empty() {
            debug_assert_eq!((self.skip, self.head), (0, self.bytes.len()), "all is sent");
            self.bytes.clear();
            self.head = 0;
        } else if self.head >= COMPACT_AT {
            self.bytes.drain(..self.head);
            self.head = 0;
        }
    }

    /// Copies the rest of a partly sent block of a device's memory. A write could change it before the next
    /// send, and a host must never read a mix of two writes in one block.
    fn complete_block(&mut self) {
        let Some(Chunk::Payload(Payload::Lent(view))) = self.chunks.front() else { return };
        let end = self.skip.next_multiple_of(BLOCK_BYTES_MAX).min(view.len());
        if end == self.skip || view.still().is_some() {
            return;
        }
        let mut rest = Buffer::zeroed(end - self.skip);
        view.copy_to(self.skip, &mut rest);
        let after = (end < view.len()).then(|| view.slice(end, view.len() - end));
        self.chunks.pop_front();
        if let Some(after) = after {
            self.chunks.push_front(Chunk::Payload(Payload::Lent(after)));
        }
        self.own += rest.len();
        self.chunks.push_front(Chunk::Own(rest));
        self.skip = 0;
    }
}

/// Vector of one call.
struct Gather<'a, const N: usize> {
    segments: [Segment<'a>; N],
    count: usize,
    offered: usize,
    /// Bytes that were sent before.
    skip: usize,
}

impl<'a, const N: usize> Gather<'a, N> {
    fn push(&mut self, segment: Segment<'a>) {
        let skipped = self.skip.min(segment.len());
        self.skip -= skipped;
        let rest = segment.skip(skipped);
        if !rest.is_empty() && self.count < N {
            self.segments[self.count] = rest;
            self.offered += rest.len();
            self.count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::io::IoSliceMut;
    use std::sync::Arc;

    use basalt_dma::{MemoryLender, SharedMemory};
    use basalt_reactor::Received;

    use super::*;

    /// Takes so many bytes with each call.
    struct Narrow {
        taken: RefCell<Vec<u8>>,
        room: Cell<usize>,
    }

    impl Wire for Narrow {
        fn receive(&self, _: &mut [IoSliceMut<'_>]) -> Result<Received, SocketError> {
            Ok(Received::Nothing)
        }

        fn send(&self, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
            let mut bytes = Vec::new();
            sources.iter().for_each(|source| source.append_to(&mut bytes));
            bytes.truncate(self.room.get());
            self.taken.borrow_mut().extend(&bytes);
            Ok(if bytes.is_empty() { Sent::Nothing } else { Sent::Bytes(bytes.len()) })
        }

        fn shutdown(&self) {}

        fn has_peer_ended(&self) -> bool {
            false
        }
    }

    #[test]
    fn a_block_that_is_sent_in_parts_is_of_one_write() {
        const BYTES: usize = 5 * BLOCK_BYTES_MAX + 512;
        for room in [1, 511, 512, 4000, 4095, 4096, 4097, 12_000, BYTES] {
            let memory = Arc::new(SharedMemory::zeroed(BYTES).unwrap());
            let mut writer = SendQueue::default();
            writer.push_bytes(b"header");
            writer.push_payload(Payload::Lent(MemoryLender::new(Arc::clone(&memory)).lend(0, BYTES)));
            writer.push_bytes(b"end");
            let wire = Narrow { taken: RefCell::default(), room: Cell::new(room) };
            let mut writes = 0_u8;
            while !writer.is_empty() {
                writer.flush(&wire).unwrap();
                writes = writes.wrapping_add(1);
                memory.write(0, &Segment::new(&[writes; BYTES]));
            }
            assert_eq!((writer.own_bytes(), writer.pool_bytes()), (0, 0));
            let taken = wire.taken.borrow();
            assert_eq!(taken.len(), b"header".len() + BYTES + b"end".len());
            let payload = &taken[b"header".len()..b"header".len() + BYTES];
            for (number, block) in payload.chunks(512).enumerate() {
                assert!(block.iter().all(|byte| *byte == block[0]), "room {room}, block {number} is torn");
            }
        }
    }
}
