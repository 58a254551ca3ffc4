//! The guest's memory map.

use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::rc::Rc;

use basalt_dma::Lender;
use basalt_vmm::{LossFlag, Window};
use vhost::vhost_user::message::VhostUserMemoryRegion;

use super::fault::{RingError, SessionError};

/// Regions of one guest. The front end is told, and plugs in no more.
pub(super) const REGIONS_MAX: usize = 256;
/// Memory of one guest. More is refused: the address space is shared with other guests.
pub(super) const MEMORY_BYTES_MAX: u64 = 8 << 40;

/// Contiguous guest memory.
#[derive(Clone)]
pub(super) struct Region {
    /// Physical address in the guest, as descriptors use it.
    guest_address: u64,
    /// Virtual address in the front end, as messages use it.
    user_address: u64,
    bytes: u64,
    window: Window,
}

impl Region {
    pub(super) fn map(
        told: VhostUserMemoryRegion,
        fd: OwnedFd,
        lost: &LossFlag,
    ) -> Result<Self, SessionError> {
        let (guest_address, bytes) = (told.guest_phys_addr, told.memory_size);
        guest_address.checked_add(bytes).ok_or(SessionError::Region)?;
        if bytes > MEMORY_BYTES_MAX {
            return Err(SessionError::MemoryLimit);
        }
        let window = Window::map(fd, told.mmap_offset, bytes, lost)?;
        Ok(Self { guest_address, user_address: told.user_addr, bytes, window })
    }
}

/// One version of the map. A change makes a new one, and each request keeps its own: memory is never unmapped
/// under a request.
pub(super) struct Memory {
    /// Sorted by guest address.
    regions: Rc<[Region]>,
    /// Owner of the regions for views that a device holds.
    pub(super) lender: Lender,
}

impl Default for Memory {
    fn default() -> Self {
        Self { regions: Rc::default(), lender: Lender::new(()) }
    }
}

impl Memory {
    /// The map with one more region.
    pub(super) fn with(&self, region: Region) -> Result<Self, SessionError> {
        Self::of(self.regions.iter().cloned().chain([region]).collect())
    }

    /// The map without a region.
    pub(super) fn without(&self, told: VhostUserMemoryRegion) -> Result<Self, SessionError> {
        let gone = (told.guest_phys_addr, told.memory_size);
        Self::of(
            self.regions
                .iter()
                .filter(|region| (region.guest_address, region.bytes) != gone)
                .cloned()
                .collect(),
        )
    }

    fn of(mut regions: Vec<Region>) -> Result<Self, SessionError> {
        regions.sort_by_key(|region| region.guest_address);
        if regions.windows(2).any(|pair| pair[0].guest_address + pair[0].bytes > pair[1].guest_address) {
            return Err(SessionError::Region);
        }
        if regions.len() > REGIONS_MAX
            || regions.iter().map(|region| region.bytes).sum::<u64>() > MEMORY_BYTES_MAX
        {
            return Err(SessionError::MemoryLimit);
        }
        let regions: Rc<[Region]> = regions.into();
        Ok(Self { lender: Lender::new(Rc::clone(&regions)), regions })
    }

    /// Our address of a guest address, and the bytes from there to the end of its region.
    #[inline]
    pub(super) fn translate(&self, address: u64) -> Result<(NonNull<u8>, usize), RingError> {
        let after = self.regions.partition_point(|region| region.guest_address <= address);
        self.regions[..after]
            .last()
            .and_then(|region| region.window.tail(usize::try_from(address - region.guest_address).ok()?))
            .ok_or(RingError::Outside(address))
    }

    /// The guest address of one of our addresses.
    pub(super) fn guest_address(&self, place: NonNull<u8>) -> Option<u64> {
        self.regions.iter().find_map(|region| {
            let offset = place.addr().get().checked_sub(region.window.tail(0)?.0.addr().get())? as u64;
            (offset < region.bytes).then(|| region.guest_address + offset)
        })
    }

    /// Guest address and size of each region.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (u64, u64)> {
        self.regions.iter().map(|region| (region.guest_address, region.bytes))
    }

    /// The memory at an address of the front end.
    pub(super) fn window(&self, user_address: u64, len: usize, alignment: usize) -> Option<Window> {
        self.regions.iter().find_map(|region| {
            let offset = usize::try_from(user_address.checked_sub(region.user_address)?).ok()?;
            region.window.narrow(offset, len, alignment)
        })
    }
}
