//! Descriptor chains: the walker, and the bytes of a request.

use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::sync::atomic::{Ordering, compiler_fence};

use basalt_dma::{Lent, Segment};
use basalt_vmm::Window;
use virtio_queue::desc::split::Descriptor;
use vm_memory::ByteValued;

use super::dirty::DirtyLog;
use super::fault::RingError;
use super::memory::Memory;

/// Descriptors of one chain, and chunks in each direction. A longer chain counts as a loop.
const CHUNKS_MAX: usize = 1024 + 3;
pub(super) const DESCRIPTOR_BYTES: usize = size_of::<Descriptor>();

/// One request of a guest: bytes to read, then room to write. Each is a stream, wherever its descriptors cut
/// it.
///
/// Descriptors are read once, so a guest that changes them later changes nothing. A chain is reused to save
/// allocations.
#[derive(Default)]
pub(crate) struct Chain {
    pub(super) queue: usize,
    pub(super) head: u16,
    /// Map that keeps all chunks mapped; `None` only while there are none.
    memory: Option<Rc<Memory>>,
    readable: Chunks,
    writable: Chunks,
    indirect_table: Chunks,
}

impl Chain {
    /// Reads the chain that begins at `head` of a descriptor table with `size` entries (virtio_ring.h,
    /// `vring_desc`).
    pub(super) fn walk(
        &mut self,
        memory: &Rc<Memory>,
        table: &Window,
        size: u16,
        head: u16,
    ) -> Result<(), RingError> {
        self.clear();
        (self.memory, self.head) = (Some(Rc::clone(memory)), head);
        let (mut index, mut table_bytes, mut indirect) = (head, usize::from(size) * DESCRIPTOR_BYTES, false);
        for _ in 0..CHUNKS_MAX {
            let offset = usize::from(index) * DESCRIPTOR_BYTES;
            if offset >= table_bytes {
                return Err(RingError::Index(index));
            }
            let mut descriptor = Descriptor::default();
            if indirect {
                self.indirect_table.read(offset, descriptor.as_mut_slice());
            } else {
                descriptor = table.read(offset);
            }
            let (address, len) = (descriptor.addr().0, descriptor.len() as usize);
            if descriptor.refers_to_indirect_table() {
                if indirect || descriptor.has_next() || !len.is_multiple_of(DESCRIPTOR_BYTES) {
                    return Err(RingError::Indirect);
                }
                self.indirect_table.push(memory, address, len)?;
                (index, table_bytes, indirect) = (0, len, true);
                continue;
            }
            if descriptor.is_write_only() {
                self.writable.push(memory, address, len)?;
            } else if self.writable.bytes == 0 {
                self.readable.push(memory, address, len)?;
            } else {
                return Err(RingError::Direction);
            }
            if !descriptor.has_next() {
                return if self.writable.bytes == 0 { Err(RingError::Direction) } else { Ok(()) };
            }
            index = descriptor.next();
        }
        Err(RingError::TooLong)
    }

    /// Lets go of the guest's memory.
    pub(super) fn clear(&mut self) {
        for chunks in [&mut self.readable, &mut self.writable, &mut self.indirect_table] {
            chunks.list.clear();
            chunks.bytes = 0;
        }
        self.memory = None;
    }

    /// Marks all writable bytes, whenever they were written.
    #[cold]
    pub(super) fn mark_dirty(&self, log: &DirtyLog) {
        for &(start, bytes) in &self.writable.list {
            let address = self.memory.as_ref().and_then(|memory| memory.guest_address(start));
            log.mark(address.expect("a chunk lies in its chain's memory"), bytes as u64);
        }
    }

    /// Address of the first readable byte, for prefetching.
    pub(super) fn header(&self) -> Option<NonNull<u8>> {
        self.readable.list.first().map(|(start, _)| *start)
    }

    pub(crate) fn readable_bytes(&self) -> usize {
        self.readable.bytes
    }

    /// Room for the answer: at least one byte.
    pub(crate) fn writable_bytes(&self) -> usize {
        self.writable.bytes
    }

    /// Copies readable bytes from `offset` on.
    #[inline]
    pub(crate) fn read(&self, offset: usize, target: &mut [u8]) {
        self.readable.read(offset, target);
    }

    /// Copies into the writable bytes from `offset` on.
    #[inline]
    pub(crate) fn write(&self, offset: usize, source: Segment<'_>) {
        self.writable.visit(offset, source.len(), |chunk, done, len| {
            // SAFETY: `memory` keeps the chunk mapped, and `done + len` is within the source.
            unsafe { ptr::copy(source.as_ptr().add(done), chunk.as_ptr(), len) }
        });
    }

    /// A view of readable bytes, if they are contiguous and begin at a multiple of `alignment`, a power of
    /// two.
    #[inline]
    pub(crate) fn lend(&self, offset: usize, len: usize, alignment: usize) -> Option<Lent> {
        let mut whole = None;
        self.readable.visit(offset, len, |chunk, _, count| whole = (count == len).then_some(chunk));
        let start = whole.filter(|start| start.addr().get() & (alignment - 1) == 0)?;
        // SAFETY: the range lies in a region that the lender keeps mapped.
        Some(unsafe { self.memory.as_ref()?.lender.lend(start, len) })
    }
}

/// Scatter-gather list in the memory of its chain.
#[derive(Default)]
struct Chunks {
    list: Vec<(NonNull<u8>, usize)>,
    bytes: usize,
}

impl Chunks {
    /// Appends a range of guest addresses, which may cross regions.
    #[inline]
    fn push(&mut self, memory: &Memory, mut address: u64, mut len: usize) -> Result<(), RingError> {
        while len > 0 {
            let (start, room) = memory.translate(address)?;
            let count = len.min(room);
            if self.list.len() == CHUNKS_MAX || u32::try_from(self.bytes + count).is_err() {
                return Err(RingError::TooLong);
            }
            self.list.push((start, count));
            self.bytes += count;
            address += count as u64;
            len -= count;
        }
        Ok(())
    }

    #[inline]
    fn read(&self, offset: usize, target: &mut [u8]) {
        self.visit(offset, target.len(), |chunk, done, len| {
            // SAFETY: the chain keeps the chunk mapped, and `done + len` is within the target, which is not
            // guest memory.
            unsafe { ptr::copy_nonoverlapping(chunk.as_ptr(), target.as_mut_ptr().add(done), len) }
        });
        // Later code must use the copy, and not fetch the guest's bytes a second time.
        compiler_fence(Ordering::SeqCst);
    }

    /// Calls `each` for the parts of a range, with their address, their offset in the range and their length.
    #[inline]
    fn visit(&self, mut offset: usize, len: usize, mut each: impl FnMut(NonNull<u8>, usize, usize)) {
        let mut done = 0;
        for &(start, bytes) in &self.list {
            if offset >= bytes {
                offset -= bytes;
                continue;
            }
            // SAFETY: the offset lies within the chunk.
            let (start, room) = (unsafe { start.add(offset) }, bytes - offset);
            if done == 0 && room >= len {
                // The usual case. A length that the compiler knows saves a call of memcpy.
                return each(start, 0, len);
            }
            let count = room.min(len - done);
            each(start, done, count);
            (offset, done) = (0, done + count);
            if done == len {
                break;
            }
        }
        assert_eq!(done, len, "a range beyond the end of a chain");
    }
}
