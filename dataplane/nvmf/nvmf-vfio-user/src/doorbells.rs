//! Doorbell registers, and their shadows in guest memory (Base 5.8).
//!
//! Submission queue `n` has the doorbell `2n`, completion queue `n` the next one.

use std::fs::File;
use std::io;
use std::sync::atomic::{Ordering, fence};

use basalt_nvme_wire::pcie::DOORBELLS;
use basalt_vmm::Window;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::memory::Memory;
use crate::{PAGE_BYTES, QUEUES};

const COUNT: usize = 2 * QUEUES as usize;
/// Doorbells of the admin queue. Linux gives them no shadows (drivers/nvme/host/pci.c, `nvme_dbbuf_init`).
const ADMIN: usize = 2;
/// Event index that the guest passes only when its queue wraps.
const NO_EVENT: u32 = 0xffff;

pub(crate) struct Doorbells {
    /// BAR 0 up to the end of the registers, for a client that maps them.
    pub(crate) file: File,
    /// True if the client writes the registers without a message, so that they must be polled.
    pub(crate) are_mapped: bool,
    registers: Window,
    /// Guest addresses of the shadow doorbells and of the event indices.
    addresses: Option<[u64; 2]>,
    /// Memory at these addresses, while it is mapped.
    shadows: Option<[Window; 2]>,
}

impl Doorbells {
    pub(crate) fn new(memory: &Memory) -> io::Result<Self> {
        let file = File::from(memfd_create("doorbells", MemfdFlags::CLOEXEC)?);
        let (offset, bytes) = (u64::from(DOORBELLS), PAGE_BYTES as u64);
        file.set_len(offset + bytes)?;
        let registers = Window::map(file.try_clone()?.into(), offset, bytes, &memory.lost)
            .map_err(|_| io::ErrorKind::OutOfMemory)?;
        Ok(Self { file, are_mapped: false, registers, addresses: None, shadows: None })
    }

    /// Value of a doorbell; `None` while its shadow is not mapped.
    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<u32> {
        let is_register = index < ADMIN || self.addresses.is_none();
        let page = if is_register { &self.registers } else { &self.shadows.as_ref()?[0] };
        let value = u32::from_le(page.read(4 * index));
        // The entries are accessed after the doorbell that hands them over.
        fence(Ordering::Acquire);
        Some(value)
    }

    /// Takes a write to a register.
    pub(crate) fn ring(&self, index: usize, value: u32) {
        if index < COUNT {
            self.registers.write(4 * index, value.to_le());
        }
        if index < ADMIN {
            self.set_event(index, value);
        }
    }

    /// Zeroes the doorbell of a new queue.
    pub(crate) fn clear(&self, index: usize) {
        self.ring(index, 0);
        if let Some([shadows, _]) = &self.shadows {
            shadows.write(4 * index, 0_u32);
        }
        self.disarm(index);
    }

    /// Asks the guest to write the register when the doorbell leaves `value`. The caller then looks again.
    pub(crate) fn arm(&self, index: usize, value: u16) {
        if index >= ADMIN {
            self.set_event(index, value.into());
            // The guest writes the shadow, and then reads the event index. One of us sees the other's write.
            fence(Ordering::SeqCst);
        }
    }

    /// Lets the guest leave the register alone.
    pub(crate) fn disarm(&self, index: usize) {
        if index >= ADMIN {
            self.set_event(index, NO_EVENT);
        }
    }

    fn set_event(&self, index: usize, value: u32) {
        if let Some([_, events]) = &self.shadows {
            events.write(4 * index, value.to_le());
        }
    }

    /// Begins to use shadows. `used` are the doorbells of the queues that exist. No others are written:
    /// Linux's buffers are shorter than a page (`nvme_dbbuf_size`).
    pub(crate) fn shadow(
        &mut self,
        addresses: [u64; 2],
        used: impl Iterator<Item = usize>,
        memory: &Memory,
    ) -> Option<()> {
        let [shadows, events] = find(addresses, memory)?;
        for index in used {
            let value = self.get(index)?.to_le();
            // Linux writes shadows before it announces them, and these may be ahead of the registers.
            if value != 0 && shadows.read::<u32>(4 * index) == 0 {
                shadows.write(4 * index, value);
            }
            events.write(4 * index, value);
        }
        (self.addresses, self.shadows) = (Some(addresses), Some([shadows, events]));
        Some(())
    }

    pub(crate) fn forget_shadows(&mut self) {
        (self.addresses, self.shadows) = (None, None);
    }

    /// Follows a change of the memory map.
    pub(crate) fn remap(&mut self, memory: &Memory) {
        self.shadows = self.addresses.and_then(|addresses| find(addresses, memory));
    }
}

fn find([shadows, events]: [u64; 2], memory: &Memory) -> Option<[Window; 2]> {
    Some([memory.window(shadows, 4 * COUNT)?, memory.window(events, 4 * COUNT)?])
}
