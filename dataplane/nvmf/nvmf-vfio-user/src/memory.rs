//! The guest's memory map. Others keep guest addresses, which are translated at each access.
#![allow(unsafe_code, reason = "guest memory is shared with another process")]

use std::cell::Cell;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::{self, NonNull};
use std::sync::atomic::{Ordering, compiler_fence};

use basalt_dma::{Lender, Lent, Segment, copy_and_prefetch};
use basalt_vmm::{LossFlag, MapError, Window};
use rustix::io::Errno;
use vfio_bindings::bindings::vfio;

/// Regions and bytes of one guest. More is refused: the address space is shared with other guests.
const REGIONS_MAX: usize = 256;
const BYTES_MAX: u64 = 8 << 40;

/// Accesses of the device to guest memory, as the flags of DMA_MAP have them.
#[derive(Clone, Copy)]
pub(crate) struct Access(pub(crate) u32);

impl Access {
    pub(crate) const READ: Self = Self(vfio::VFIO_DMA_MAP_FLAG_READ);
    pub(crate) const WRITE: Self = Self(vfio::VFIO_DMA_MAP_FLAG_WRITE);
    pub(crate) const BOTH: Self = Self(Self::READ.0 | Self::WRITE.0);

    #[inline]
    fn allows(self, wanted: Self) -> bool {
        self.0 & wanted.0 == wanted.0
    }
}

struct Region {
    range: Range<u64>,
    access: Access,
    window: Window,
    /// Owner of the mapping for views that a device holds.
    lender: Lender,
}

/// Regions that the device may read or write. Any other access gives `None`.
#[derive(Default)]
pub(crate) struct Memory {
    /// Sorted by address.
    regions: Vec<Region>,
    pub(crate) lost: LossFlag,
    /// Source of the copy after the next one into the guest, which that one prefetches.
    pub(crate) ahead: Cell<Option<*const u8>>,
}

impl Memory {
    pub(crate) fn map(
        &mut self,
        range: Range<u64>,
        access: Access,
        file: OwnedFd,
        offset: u64,
    ) -> Result<(), Errno> {
        if self.regions.iter().any(|region| overlap(&region.range, &range)) {
            return Err(Errno::EXIST);
        }
        let mapped: u64 = self.regions.iter().map(|region| region.range.end - region.range.start).sum();
        let bytes = range.end - range.start;
        if self.regions.len() == REGIONS_MAX || bytes > BYTES_MAX - mapped {
            return Err(Errno::NOSPC);
        }
        // SAFETY: every use of the window goes through `find`, which checks the access.
        let window =
            unsafe { Window::map_with(file, offset, bytes, access.allows(Access::WRITE), &self.lost) };
        let window = window.map_err(|error| match error {
            MapError::Region => Errno::INVAL,
            MapError::MemoryLimit => Errno::NOSPC,
            MapError::Map(error) => Errno::from_io_error(&error).unwrap_or(Errno::NOMEM),
        })?;
        self.regions.push(Region { range, access, lender: Lender::new(window.clone()), window });
        self.regions.sort_by_key(|region| region.range.start);
        Ok(())
    }

    /// Removes the regions within a range; true if there was one. No region is split.
    pub(crate) fn unmap(&mut self, range: &Range<u64>) -> Result<bool, Errno> {
        let within = |region: &Region| range.start <= region.range.start && region.range.end <= range.end;
        if self.regions.iter().any(|region| overlap(&region.range, range) && !within(region)) {
            return Err(Errno::INVAL);
        }
        Ok(self.regions.extract_if(.., |region| within(region)).count() > 0)
    }

    /// Memory for a queue or for doorbells, which lies in one readable and writable region.
    #[inline]
    pub(crate) fn window(&self, address: u64, len: usize) -> Option<Window> {
        let (region, offset) = self.find(address, Access::BOTH)?;
        region.window.narrow(offset, len, align_of::<u64>())
    }

    /// A view of bytes in one region, if they begin at a multiple of `alignment`, a power of two.
    #[inline]
    pub(crate) fn lend(&self, address: u64, len: usize, alignment: usize) -> Option<Lent> {
        let (region, offset) = self.find(address, Access::READ)?;
        let (start, room) = region.window.tail(offset)?;
        // SAFETY: the range lies in a region that the lender keeps mapped.
        (len <= room && start.addr().get() & (alignment - 1) == 0)
            .then(|| unsafe { region.lender.lend(start, len) })
    }

    #[inline]
    pub(crate) fn check(&self, address: u64, len: usize, access: Access) -> Option<()> {
        self.visit(address, len, access, |_, _, _| {})
    }

    #[inline]
    pub(crate) fn read(&self, address: u64, target: &mut [u8]) -> Option<()> {
        self.visit(address, target.len(), Access::READ, |chunk, done, len| {
            // SAFETY: the chunk is mapped, and `done + len` is within the target, which is not guest memory.
            unsafe { ptr::copy_nonoverlapping(chunk.as_ptr(), target.as_mut_ptr().add(done), len) };
            // Later code must use the copy, and not fetch the guest's bytes a second time.
            compiler_fence(Ordering::SeqCst);
        })
    }

    #[inline]
    pub(crate) fn write(&self, address: u64, source: Segment<'_>) -> Option<()> {
        self.visit(address, source.len(), Access::WRITE, |chunk, done, len| {
            // SAFETY: the chunk is mapped and writable, and `done + len` is within the source.
            unsafe { copy_and_prefetch(source.as_ptr().add(done), chunk.as_ptr(), len, self.ahead.take()) };
        })
    }

    /// Calls `each` for the parts of a range, with our address, their offset in the range and their length.
    #[inline]
    fn visit(
        &self,
        address: u64,
        len: usize,
        access: Access,
        mut each: impl FnMut(NonNull<u8>, usize, usize),
    ) -> Option<()> {
        let mut done = 0;
        while done < len {
            let (region, offset) = self.find(address + done as u64, access)?;
            let (start, room) = region.window.tail(offset)?;
            let count = room.min(len - done);
            each(start, done, count);
            done += count;
        }
        (!self.lost.is_set()).then_some(())
    }

    /// The last region that begins at or before an address, if it allows the access, and the offset in it.
    #[inline]
    fn find(&self, address: u64, access: Access) -> Option<(&Region, usize)> {
        let after = self.regions.partition_point(|region| region.range.start <= address);
        let region = self.regions[..after].last().filter(|region| region.access.allows(access))?;
        Some((region, usize::try_from(address - region.range.start).ok()?))
    }
}

pub(crate) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}
