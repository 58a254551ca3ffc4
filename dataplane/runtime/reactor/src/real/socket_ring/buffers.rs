//! Registered ring of provided buffers, from which the kernel picks one for each message that it receives
//! (io_uring_register_buf_ring(3)).

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};

use basalt_dma::SharedMemory;
use io_uring::Submitter;
use io_uring::types::BufRingEntry;

/// Id of the one group of buffers.
pub(super) const GROUP: u16 = 0;
/// Number of buffers, a power of two. While none is free, connections read by system calls.
const COUNT: u16 = 512;
const BUFFER_BYTES: u32 = 16 << 10;
const RING_BYTES: usize = COUNT as usize * size_of::<BufRingEntry>();

pub(super) struct ProvidedBuffers {
    /// The ring, which must begin at a page, and then the buffers.
    memory: SharedMemory,
    tail: u16,
    taken: u16,
}

/// Buffer that the kernel has filled.
pub(super) struct Filled {
    id: u16,
    unread: Range<usize>,
}

impl Filled {
    pub(super) fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }
}

impl ProvidedBuffers {
    /// # Safety
    /// The value must outlive all receives of the ring.
    pub(super) unsafe fn register(submitter: &Submitter<'_>) -> io::Result<Self> {
        let memory = SharedMemory::zeroed(offset(COUNT))?;
        // SAFETY: the memory has room for the entries, and the caller keeps it.
        unsafe { submitter.register_buf_ring_with_flags(memory.as_ptr() as u64, COUNT, GROUP, 0) }?;
        let mut buffers = Self { memory, tail: 0, taken: COUNT };
        (0..COUNT).for_each(|id| buffers.release(Filled { id, unread: 0..0 }));
        Ok(buffers)
    }

    pub(super) fn has_free(&self) -> bool {
        self.taken < COUNT
    }

    /// Takes the buffer that a completion names.
    pub(super) fn take(&mut self, id: u16, bytes: usize) -> Filled {
        self.taken += 1;
        Filled { id, unread: offset(id)..offset(id) + bytes }
    }

    /// Moves unread bytes into `target`, and returns their number.
    pub(super) fn read(&self, filled: &mut Filled, target: &mut [u8]) -> usize {
        let count = filled.unread.len().min(target.len());
        self.memory.read(filled.unread.start, &mut target[..count]);
        filled.unread.start += count;
        count
    }

    /// Returns a buffer to the kernel.
    pub(super) fn release(&mut self, Filled { id, .. }: Filled) {
        let entries = self.memory.as_ptr().cast::<BufRingEntry>();
        // SAFETY: the index is inside the ring, and the kernel reads the entry only once the tail has passed
        // it.
        let entry = unsafe { &mut *entries.add(usize::from(self.tail % COUNT)) };
        entry.set_addr(entries as u64 + offset(id) as u64);
        entry.set_len(BUFFER_BYTES);
        entry.set_bid(id);
        (self.tail, self.taken) = (self.tail.wrapping_add(1), self.taken - 1);
        // SAFETY: the tail is an aligned field of the first entry, which only this thread writes.
        unsafe { AtomicU16::from_ptr(BufRingEntry::tail(entries).cast_mut()) }
            .store(self.tail, Ordering::Release);
    }
}

fn offset(id: u16) -> usize {
    RING_BYTES + usize::from(id) * BUFFER_BYTES as usize
}
