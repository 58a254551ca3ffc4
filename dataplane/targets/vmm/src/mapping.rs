//! Mapped files of a front end.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::Once;

use vm_memory::{ByteValued, FileOffset, MmapRegion};

use crate::sigbus::{Guard, LossFlag};

/// Reason why a file is not mapped.
#[derive(Debug)]
pub enum MapError {
    /// The range is empty, or beyond the end of the file.
    Region,
    /// The process has too many mappings, or the range is too large.
    MemoryLimit,
    /// The system refused.
    Map(io::Error),
}

struct Mapping {
    // Dropped first: the range may be mapped anew as soon as it is free.
    _guard: Guard,
    _region: MmapRegion,
}

/// A range of shared memory, which stays mapped as long as any window into it lives.
///
/// The other process writes at any time, so each access is volatile and no reference is formed.
#[derive(Clone)]
pub struct Window {
    mapping: Rc<Mapping>,
    start: NonNull<u8>,
    len: usize,
}

impl Window {
    /// Maps `bytes` of a file from `offset` on. Neither needs to be a multiple of the page size.
    ///
    /// # Errors
    /// [`MapError`].
    pub fn map(fd: OwnedFd, offset: u64, bytes: u64, lost: &LossFlag) -> Result<Self, MapError> {
        // SAFETY: the mapping is writable.
        unsafe { Self::map_with(fd, offset, bytes, true, lost) }
    }

    /// As [`Self::map`], but read-only unless `is_writable`.
    ///
    /// # Errors
    /// [`MapError`].
    ///
    /// # Safety
    /// Nothing is written to a read-only window, or to a part of it.
    pub unsafe fn map_with(
        fd: OwnedFd,
        offset: u64,
        bytes: u64,
        is_writable: bool,
        lost: &LossFlag,
    ) -> Result<Self, MapError> {
        let file = File::from(fd);
        let file_bytes = file.metadata().map_err(MapError::Map)?.len();
        if bytes == 0 || offset.checked_add(bytes).is_none_or(|end| end > file_bytes) {
            return Err(MapError::Region);
        }
        let page = page_bytes(&file).map_err(MapError::Map)?;
        let size = |bytes: u64| usize::try_from(bytes).map_err(|_| MapError::MemoryLimit);
        let lead = offset % page;
        let len = size((lead + bytes).next_multiple_of(page))?;
        let protection = libc::PROT_READ | if is_writable { libc::PROT_WRITE } else { 0 };
        let (file, flags) = (FileOffset::new(file, offset - lead), libc::MAP_SHARED | libc::MAP_NORESERVE);
        let region: MmapRegion = MmapRegion::build(Some(file), len, protection, flags)
            .map_err(|error| MapError::Map(io::Error::other(error)))?;
        let start = NonNull::new(region.as_ptr()).ok_or(MapError::Region)?;
        // SAFETY: the range is the new mapping, and `Mapping` drops the guard before it. The advice only
        // keeps it out of core dumps.
        let guard = unsafe {
            libc::madvise(start.as_ptr().cast(), len, libc::MADV_DONTDUMP);
            Guard::new(start.as_ptr(), len, lost)
        };
        let mapping = Rc::new(Mapping { _guard: guard.ok_or(MapError::MemoryLimit)?, _region: region });
        Self { mapping, start, len }.narrow(size(lead)?, size(bytes)?, 1).ok_or(MapError::Region)
    }

    /// A part of the window; `None` unless it lies within and begins at a multiple of `alignment`.
    #[inline]
    pub fn narrow(&self, offset: usize, len: usize, alignment: usize) -> Option<Self> {
        let (start, rest) = self.tail(offset)?;
        (len <= rest && start.addr().get().is_multiple_of(alignment)).then(|| Self {
            mapping: Rc::clone(&self.mapping),
            start,
            len,
        })
    }

    /// Address of a byte, and the bytes from there to the end.
    #[inline]
    pub fn tail(&self, offset: usize) -> Option<(NonNull<u8>, usize)> {
        // SAFETY: the offset lies within the mapping.
        (offset < self.len).then(|| (unsafe { self.start.add(offset) }, self.len - offset))
    }

    /// Reads a value. Panics unless it lies within the window and is aligned.
    #[inline]
    pub fn read<T: ByteValued>(&self, offset: usize) -> T {
        // SAFETY: the address is mapped and aligned, and any bytes are a `T`.
        unsafe { self.place::<T>(offset).read_volatile() }
    }

    /// Writes a value. Panics unless it lies within the window and is aligned.
    #[inline]
    pub fn write<T: ByteValued>(&self, offset: usize, value: T) {
        // SAFETY: the address is mapped, aligned and writable.
        unsafe { self.place::<T>(offset).write_volatile(value) }
    }

    /// Asks the processor for the cache line of a byte.
    #[inline]
    pub fn prefetch(&self, offset: usize) {
        if let Some((start, _)) = self.tail(offset) {
            basalt_dma::prefetch(start, 1);
        }
    }

    #[inline]
    fn place<T>(&self, offset: usize) -> NonNull<T> {
        match self.tail(offset) {
            Some((start, rest)) if rest >= size_of::<T>() && start.cast::<T>().is_aligned() => start.cast(),
            _ => panic!("an offset into shared memory was not checked"),
        }
    }
}

/// Unit in which a file is mapped and unmapped: on hugetlbfs its huge page (mmap(2), "Huge page mappings").
/// Warns of the first file that is not in memory.
fn page_bytes(file: &File) -> io::Result<u64> {
    let system = rustix::fs::fstatfs(file)?;
    if system.f_type == libc::HUGETLBFS_MAGIC {
        return u64::try_from(system.f_bsize).map_err(io::Error::other);
    }
    if system.f_type != libc::TMPFS_MAGIC {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!("a guest's memory is in a file whose page faults can stall all I/O: use a memfd")
        });
    }
    Ok(rustix::param::page_size() as u64)
}
