//! Poll group: the completion queue, shared receive queue and registered memory of one reactor on one device.
//!
//! A group is one protection domain, and a key is valid for all its queue pairs. So a host has a group for
//! each target. On iWARP, where hosts learn keys too, a target has a group for each host, unless locked
//! memory is limited. Peers have no rights in the buffer pool.
//!
//! Where the device has no shared receive queue, each queue pair has a receive for every entry of its NVMe
//! queue. So has each on iWARP, whose sender does not try again.

use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use basalt_dma::{Arena, Buffer, BufferPool, Lent, MemoryMap, Payload};
use fnv::FnvHashMap;

use crate::RdmaError;
use crate::host::Transfers;
use crate::receive_queue::ReceiveQueue;
use crate::verbs::{Access, CmId, Domain, Keys, Sge, Sizes};

/// Bytes of the header of a SEND, at most: a command.
pub(crate) const HEADER_BYTES: usize = 64;
/// Entries of a completion queue. Work requests wait for credits, so it never overruns.
const COMPLETIONS: u32 = 16_384;

/// Credits that a connection gets from the reserve: a transfer and its response.
const ASSURED_CREDITS: usize = 2;

/// Needs of the target's or the host's side. They never share a group: a host that connects must not reach
/// memory by guessing a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Role {
    /// Entries of the shared receive queue. A sender that finds it empty tries again.
    pub(crate) receives: u32,
    /// Bytes of the longest message.
    pub(crate) message_bytes: usize,
}

/// Peers that may share a protection domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Peers {
    /// Target at this address.
    Target(SocketAddr),
    /// Host at this address, which learns the keys of sinks.
    Host(IpAddr),
    /// All hosts: they learn no key, or locked memory is limited.
    AnyHost,
}

/// Shared resources of queue pairs.
pub(crate) struct PollGroup {
    /// First field: the registrations end before any memory is freed.
    pub(crate) domain: Rc<dyn Domain>,
    pub(crate) device: usize,
    pub(crate) peers: Peers,
    /// Memory that a host opens to its target.
    pub(crate) transfers: Transfers,
    pub(crate) sizes: Sizes,
    /// Tokens of connections by the numbers of their queue pairs.
    pub(crate) members: FnvHashMap<u32, usize>,
    /// Credits: a posted work request holds one, which is also the memory of its header.
    pub(crate) credits: Vec<Buffer>,
    /// Keys of credits.
    pub(crate) keys: Keys,
    /// Credits that a connection gets only while it holds few.
    reserve: usize,
    /// Shared receive queue.
    pub(crate) receives: Option<ReceiveQueue>,
    /// Entries of the completion queue that are left for the receives of further queue pairs.
    pub(crate) room: usize,
    /// False once the provider has refused a SEND with Invalidate.
    pub(crate) invalidates: bool,
    is_iwarp: bool,
    pool: BufferPool,
    arenas: MemoryMap<Keys>,
}

/// Memory as the device names it.
pub(crate) struct Mapping {
    pub(crate) sge: Sge,
    pub(crate) keys: Keys,
    /// Domain of a registration that was made for this mapping alone.
    registered_with: Option<Weak<dyn Domain>>,
}

/// Data that the device can read.
pub(crate) struct Source {
    pub(crate) mapping: Mapping,
    _data: Lent,
}

impl PollGroup {
    /// Opens a group on the device of a connection.
    pub(crate) fn open(
        id: &dyn CmId,
        role: Role,
        peers: Peers,
        pool: &BufferPool,
    ) -> Result<Self, RdmaError> {
        let is_iwarp = id.is_iwarp();
        let receives = if is_iwarp { 0 } else { role.receives };
        let (domain, sizes) =
            id.open_domain(Sizes { completions: COMPLETIONS, receives, sends: u32::MAX })?;
        let credits = sizes.completions.min(COMPLETIONS) as usize / 2;
        let room = sizes.completions as usize - credits;
        let shared = room.min(sizes.receives as usize);
        let receives =
            (shared > 0).then(|| ReceiveQueue::new(&domain, shared, role.message_bytes)).transpose()?;
        let mut memory = Buffer::zeroed(credits * HEADER_BYTES);
        // SAFETY: the chunks keep the memory alive, and the group drops them after its domain.
        let keys = unsafe { domain.register(memory.as_mut_ptr(), memory.len(), Access::Local) }?;
        let mut cut = |bytes| memory.split_off(memory.len() - bytes);
        // The rest of the last page is not registered.
        drop(cut(0));
        let mut group = Self {
            domain,
            device: id.device(),
            peers,
            transfers: Transfers::default(),
            sizes,
            members: FnvHashMap::default(),
            credits: (0..credits).map(|_| cut(HEADER_BYTES)).collect(),
            keys,
            reserve: credits / 2,
            receives,
            room,
            invalidates: true,
            is_iwarp,
            pool: pool.clone(),
            arenas: MemoryMap::new(pool),
        };
        group.replenish()?;
        Ok(group)
    }

    /// True if the group takes a connection whose queue has this many entries. Otherwise that gets a new
    /// group.
    pub(crate) fn takes(&self, entries: usize) -> bool {
        self.receives.as_ref().map_or(entries <= self.room, |shared| !shared.is_depleted())
    }

    /// Credits that a connection may take which holds `held`. Half of all are a reserve, so that dead peers
    /// cannot stall the others.
    #[inline]
    pub(crate) fn credits_for(&self, held: usize) -> usize {
        let free = self.credits.len();
        free.saturating_sub(self.reserve).max(ASSURED_CREDITS.saturating_sub(held)).min(free)
    }

    /// Posts all free buffers of the shared receive queue.
    pub(crate) fn replenish(&mut self) -> Result<(), RdmaError> {
        let Some(shared) = &mut self.receives else { return Ok(()) };
        // SAFETY: a buffer lies untouched until its completion, and the group drops it after its domain.
        shared.replenish(|batch| unsafe { self.domain.post_receives(batch) })
    }

    fn pool_keys(&mut self, start: *const u8, len: usize) -> Option<Keys> {
        let register = |arena: &Arc<Arena>| {
            // SAFETY: the map keeps the arena, and the group drops the map after its domain.
            let keys = unsafe { self.domain.register(arena.start().as_ptr(), arena.size(), Access::Local) };
            keys.inspect_err(
                |error| tracing::warn!(%error, "buffers are registered per request, which is slow"),
            )
            .ok()
        };
        self.arenas.find(start, len, register).map(|(keys, _)| *keys)
    }

    /// Maps a buffer for this side. One outside of the registered pool is registered by itself: waiting for
    /// the pool could deadlock a mirror.
    ///
    /// # Safety
    /// The buffer outlives the mapping.
    unsafe fn map(&mut self, buffer: &mut Buffer) -> Result<Mapping, RdmaError> {
        let (start, len) = (buffer.as_mut_ptr(), buffer.len());
        match self.pool_keys(start, len) {
            Some(keys) => Ok(Mapping { sge: Sge::new(start, len, keys), keys, registered_with: None }),
            // SAFETY: the caller's contract.
            None => unsafe { Mapping::register(&self.domain, buffer, Access::Local) },
        }
    }

    /// Maps the sink of an RDMA READ.
    ///
    /// On iWARP the peer learns the sink's key, and writes with it. A key of the pool would open other hosts'
    /// data to it, so the sink is registered for this one request. Linux's target does the same
    /// (`rdma_rw_io_needs_mr` in drivers/infiniband/core/rw.c).
    ///
    /// # Safety
    /// The buffer outlives the mapping.
    pub(crate) unsafe fn map_sink(&mut self, buffer: &mut Buffer) -> Result<Mapping, RdmaError> {
        // SAFETY: the caller's contract.
        unsafe {
            if self.is_iwarp {
                Mapping::register(&self.domain, buffer, Access::Sink)
            } else {
                self.map(buffer)
            }
        }
    }

    /// Makes data readable for the device. Only data outside of the registered pool is copied.
    pub(crate) fn source(&mut self, data: Lent) -> Result<Source, RdmaError> {
        if let Some(keys) = self.pool_keys(data.as_ptr(), data.len()) {
            let sge = Sge::new(data.as_ptr(), data.len(), keys);
            return Ok(Source { mapping: Mapping { sge, keys, registered_with: None }, _data: data });
        }
        let mut bounce = self.pool.take_or_allocate(data.len());
        data.copy_to(0, &mut bounce);
        // SAFETY: a source drops its mapping before its data.
        let mapping = unsafe { self.map(&mut bounce) }?;
        Ok(Source { mapping, _data: bounce.into_lent() })
    }
}

impl Mapping {
    /// Registers a buffer until the mapping is dropped.
    ///
    /// # Safety
    /// The buffer's memory outlives the mapping.
    pub(crate) unsafe fn register(
        domain: &Rc<dyn Domain>,
        buffer: &mut Buffer,
        access: Access,
    ) -> Result<Self, RdmaError> {
        let (start, len) = (buffer.as_mut_ptr(), buffer.len());
        // SAFETY: the caller's contract.
        let keys = unsafe { domain.register(start, len, access) }?;
        Ok(Self { sge: Sge::new(start, len, keys), keys, registered_with: Some(Rc::downgrade(domain)) })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        if let Some(domain) = self.registered_with.as_ref().and_then(Weak::upgrade) {
            domain.deregister(self.keys);
        }
    }
}

/// A payload as one view. Only a scattered one is copied.
pub(crate) fn contiguous(payload: Payload) -> Lent {
    match payload {
        Payload::Buffer(buffer) => buffer.into_lent(),
        Payload::Lent(view) => view,
        other => Buffer::copy_of(&other.to_vec()).into_lent(),
    }
}
