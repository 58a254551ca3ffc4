//! The controller's ways to one guest: memory, doorbells and interrupts.

use std::io;
use std::os::fd::OwnedFd;

use basalt_clock::Instant;

use crate::QUEUES;
use crate::config_space::ConfigSpace;
use crate::doorbells::Doorbells;
use crate::memory::Memory;

pub(crate) struct Bus {
    pub(crate) config: ConfigSpace,
    pub(crate) memory: Memory,
    pub(crate) doorbells: Doorbells,
    pub(crate) vectors: Vec<Vector>,
    /// Time until which a command waits for memory that is missing.
    pub(crate) remap_until: Instant,
}

impl Bus {
    pub(crate) fn new() -> io::Result<Self> {
        let memory = Memory::default();
        Ok(Self {
            config: ConfigSpace::new(),
            doorbells: Doorbells::new(&memory)?,
            memory,
            vectors: (0..QUEUES).map(|_| Vector::default()).collect(),
            remap_until: Instant::ORIGIN,
        })
    }
}

/// An MSI-X vector. The client keeps the table and its masks, as with the kernel's VFIO.
#[derive(Default)]
pub(crate) struct Vector {
    eventfd: Option<OwnedFd>,
    /// True if an interrupt waits for an eventfd.
    is_pending: bool,
}

impl Vector {
    /// Sets the eventfd, which must not block.
    pub(crate) fn assign(&mut self, eventfd: Option<OwnedFd>) {
        self.eventfd = eventfd;
        if self.is_pending {
            self.signal();
        }
    }

    pub(crate) fn signal(&mut self) {
        self.is_pending = self.eventfd.is_none();
        if let Some(eventfd) = &self.eventfd {
            // An eventfd refuses only while its counter is full, and is signalled then.
            rustix::io::write(eventfd, &1_u64.to_ne_bytes()).unwrap_or_default();
        }
    }
}
