//! Transfer buffers: the only memory of a host that its target can reach.
//!
//! Each is registered once, in one direction and for one target, and never holds other data than that of
//! this target's commands. Linux's host opens the command's own pages by a work request instead
//! (drivers/nvme/host/rdma.c), which user space cannot (`ibv_wr_opcode` in libibverbs/verbs.h). Registering
//! them takes two system calls, far more than a copy. Memory windows need neither, but siw, cxgb4 and bnxt_re
//! have none (no `alloc_mw` in their providers of rdma-core).

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use basalt_dma::Buffer;

use crate::RdmaError;
use crate::poll_group::Mapping;
use crate::verbs::{Access, Domain};

/// Size of the smallest buffer. The others have powers of two.
const BYTES_MIN: usize = 4096;

/// Most bytes of idle buffers that stay registered. A further one is freed when its command ends.
const IDLE_BYTES_MAX: usize = 32 << 20;

/// Free lists of one protection domain.
#[derive(Default)]
pub(crate) struct Transfers(Rc<RefCell<Idle>>);

#[derive(Default)]
struct Idle {
    /// Buffers by [`list_of`] their size and direction.
    lists: Vec<Vec<Registered>>,
    bytes: usize,
}

struct Registered {
    /// First field: the registration ends before the memory is freed.
    mapping: Mapping,
    buffer: Buffer,
}

/// Buffer of one command. It goes back to its free list when it is dropped.
pub(super) struct Transfer {
    registered: Option<Registered>,
    list: usize,
    home: Weak<RefCell<Idle>>,
}

impl Transfers {
    /// Takes a buffer of at least `len` bytes, and registers one if none is idle.
    pub(super) fn take(
        &self,
        domain: &Rc<dyn Domain>,
        len: usize,
        access: Access,
    ) -> Result<Transfer, RdmaError> {
        let bytes = len.max(BYTES_MIN).next_power_of_two();
        let (list, idle) = (list_of(bytes, access), &mut *self.0.borrow_mut());
        let registered = match idle.lists.get_mut(list).and_then(Vec::pop) {
            Some(registered) => {
                idle.bytes -= bytes;
                registered
            }
            None => {
                let mut buffer = Buffer::zeroed(bytes);
                // SAFETY: the mapping is dropped before the buffer.
                Registered { mapping: unsafe { Mapping::register(domain, &mut buffer, access) }?, buffer }
            }
        };
        Ok(Transfer { registered: Some(registered), list, home: Rc::downgrade(&self.0) })
    }
}

impl Transfer {
    /// The whole buffer, and its name for the device.
    pub(super) fn parts(&mut self) -> (&mut Buffer, &Mapping) {
        let Registered { mapping, buffer } = self.registered.as_mut().expect("only a drop takes the buffer");
        (buffer, mapping)
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let Some((registered, home)) = self.registered.take().zip(self.home.upgrade()) else { return };
        let idle = &mut *home.borrow_mut();
        if idle.bytes + registered.buffer.len() <= IDLE_BYTES_MAX {
            idle.bytes += registered.buffer.len();
            idle.lists.resize_with(idle.lists.len().max(self.list + 1), Vec::new);
            idle.lists[self.list].push(registered);
        }
    }
}

fn list_of(bytes: usize, access: Access) -> usize {
    2 * (bytes / BYTES_MIN).ilog2() as usize + usize::from(access == Access::Sink)
}
