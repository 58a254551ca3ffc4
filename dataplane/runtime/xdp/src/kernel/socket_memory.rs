//! Buffers of a connection, mapped apart from the heap.

use std::io;

use rustix::mm::{Advice, madvise};

use super::ring::Mapping;

/// Receive and send buffer of one connection. A page takes memory from its first use until the drop.
///
/// The allocator would do neither: it zeroes recycled memory at once, and keeps freed memory.
pub(crate) struct SocketMemory {
    mapping: Mapping,
    buffer_bytes: usize,
    /// Offset of the second buffer, on a page.
    stride: usize,
}

impl SocketMemory {
    pub(crate) fn map(buffer_bytes: usize) -> io::Result<Self> {
        let stride = buffer_bytes.next_multiple_of(basalt_dma::page_bytes());
        let mapping = Mapping::anonymous(2 * stride)?;
        // Neighbouring mappings merge, and one byte would then take a huge page.
        // SAFETY: the range is the mapping, and this advice changes no content.
        match unsafe { madvise(mapping.at(0, 2 * stride).cast(), 2 * stride, Advice::LinuxNoHugepage) } {
            // EINVAL: the kernel has no transparent huge pages (madvise(2)).
            Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(Self { mapping, buffer_bytes, stride }),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Both buffers.
    ///
    /// # Safety
    /// It is called once, and the buffers are dropped before `self`.
    pub(crate) unsafe fn buffers(&self) -> [&'static mut [u8]; 2] {
        [0, self.stride as u64].map(|offset| {
            // SAFETY: the ranges are zeroed, disjoint parts of the mapping. The caller answers for the rest.
            unsafe {
                std::slice::from_raw_parts_mut(self.mapping.at(offset, self.buffer_bytes), self.buffer_bytes)
            }
        })
    }
}
