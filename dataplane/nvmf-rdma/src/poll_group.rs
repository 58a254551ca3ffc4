//! Poll group: the completion queue, shared receive queue and registered memory of one reactor on one device.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use basalt_dma::{Arena, Buffer, BufferPool, Lent, MemoryMap, Payload};
use fnv::FnvHashMap;

use crate::RdmaError;
use crate::verbs::{CmId, Domain, Keys, Sge, Sizes};

/// Bytes of the header of a SEND, at most: a command.
pub(crate) const HEADER_BYTES: usize = 64;
/// Entries of a completion queue. Work requests wait for credits, so it never overruns.
const COMPLETIONS: u32 = 16_384;

/// Credits that a connection gets from the reserve: a transfer and its response.
const ASSURED_CREDITS: usize = 2;

/// Needs of the target's or the host's side. They never share a group: a host that connects must not reach memory by guessing a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Role {
    /// Entries of the shared receive queue. A sender that finds it empty tries again.
    pub(crate) receives: u32,
    /// Bytes of the longest message.
    pub(crate) message_bytes: usize,
    /// True if peers read and write the buffers.
    pub(crate) remote_access: bool,
}

type FreeList = Rc<RefCell<Vec<(usize, Buffer)>>>;

/// Shared resources of queue pairs.
pub(crate) struct PollGroup {
    /// First field: the registrations end before any memory is freed.
    pub(crate) domain: Rc<dyn Domain>,
    pub(crate) device: usize,
    pub(crate) sizes: Sizes,
    /// Tokens of connections by the numbers of their queue pairs.
    pub(crate) members: FnvHashMap<u32, usize>,
    /// Credits: a posted work request holds one, which is also the memory of its header.
    pub(crate) credits: Vec<Buffer>,
    /// Keys of credits and receives.
    pub(crate) keys: Keys,
    /// Posted receives by identifier, with their sequence numbers.
    posted: Vec<Option<(u64, Buffer)>>,
    sequence: u64,
    /// Highest sequence number of a receive that has completed.
    completed: u64,
    free: FreeList,
    batch: Vec<(u64, Sge)>,
    remote_access: bool,
    pool: BufferPool,
    arenas: MemoryMap<Keys>,
}

/// Received message. Dropping it frees its receive buffer.
pub(crate) struct Message {
    slot: usize,
    buffer: Buffer,
    free: FreeList,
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
    pub(crate) fn open(id: &dyn CmId, role: Role, pool: &BufferPool) -> Result<Self, RdmaError> {
        let wanted = Sizes { completions: COMPLETIONS, receives: role.receives, sends: u32::MAX };
        let (domain, sizes) = id.open_domain(wanted)?;
        let (credits, receives) =
            (sizes.completions as usize / 2, sizes.receives.min(sizes.completions / 2) as usize);
        let mut memory = Buffer::zeroed(credits * HEADER_BYTES + receives * role.message_bytes);
        // SAFETY: the pieces keep the memory alive, and the group drops them after its domain.
        let keys = unsafe { domain.register(memory.as_mut_ptr(), memory.len(), false) }?;
        let mut cut = |bytes| memory.split_off(memory.len() - bytes);
        // The rest of the last page is not registered.
        drop(cut(0));
        let free = (0..receives).map(|slot| (slot, cut(role.message_bytes))).collect();
        let mut group = Self {
            domain,
            device: id.device(),
            sizes,
            members: FnvHashMap::default(),
            credits: (0..credits).map(|_| cut(HEADER_BYTES)).collect(),
            keys,
            posted: (0..receives).map(|_| None).collect(),
            sequence: 0,
            completed: 0,
            free: Rc::new(RefCell::new(free)),
            batch: Vec::new(),
            remote_access: role.remote_access,
            pool: pool.clone(),
            arenas: MemoryMap::new(pool),
        };
        group.replenish()?;
        Ok(group)
    }

    /// Credits that a connection may take which holds `held`. Half of all are a reserve, so that dead peers cannot stall the others.
    #[inline]
    pub(crate) fn credits_for(&self, held: usize) -> usize {
        let (free, reserve) = (self.credits.len(), self.sizes.completions as usize / 4);
        free.saturating_sub(reserve).max(ASSURED_CREDITS.saturating_sub(held)).min(free)
    }

    /// Posts all free receive buffers.
    pub(crate) fn replenish(&mut self) -> Result<(), RdmaError> {
        let mut free = self.free.borrow_mut();
        if free.is_empty() {
            return Ok(());
        }
        self.batch.clear();
        for (slot, buffer) in free.drain(..) {
            self.batch.push((slot as u64, Sge::new(buffer.as_ptr(), buffer.capacity(), self.keys)));
            self.sequence += 1;
            self.posted[slot] = Some((self.sequence, buffer));
        }
        // SAFETY: a buffer lies untouched in `posted` until its completion.
        unsafe { self.domain.post_receives(&self.batch) }
    }

    /// Takes the buffer of a receive that has completed.
    pub(crate) fn received(&mut self, id: u64, bytes: u32) -> Option<Message> {
        let slot = usize::try_from(id).ok()?;
        let (sequence, mut buffer) = self.posted.get_mut(slot)?.take()?;
        self.completed = self.completed.max(sequence);
        buffer.set_len(buffer.capacity().min(bytes as usize));
        Some(Message { slot, buffer, free: Rc::clone(&self.free) })
    }

    /// True if a quarter of the receives seem lost: later ones have overtaken them. New connections then get a new group.
    ///
    /// A queue pair that is destroyed within a message takes its receive along. Nothing tells which one, so none can be posted again.
    pub(crate) fn is_depleted(&self) -> bool {
        let lost = self.posted.iter().flatten().filter(|(sequence, _)| *sequence < self.completed);
        lost.count() >= self.posted.len() / 4
    }

    fn pool_keys(&mut self, start: *const u8, len: usize) -> Option<Keys> {
        let register = |arena: &Arc<Arena>| {
            // SAFETY: the map keeps the arena, and the group drops the map after its domain.
            let keys =
                unsafe { self.domain.register(arena.start().as_ptr(), arena.size(), self.remote_access) };
            keys.inspect_err(
                |error| tracing::warn!(%error, "buffers are registered per request, which is slow"),
            )
            .ok()
        };
        self.arenas.find(start, len, register).map(|(keys, _)| *keys)
    }

    /// Bounce buffer for memory outside of the registered pool.
    pub(crate) fn bounce_for(&mut self, start: *const u8, len: usize) -> Option<Buffer> {
        self.pool_keys(start, len).is_none().then(|| self.pool.take_or_allocate(len))
    }

    /// Maps a buffer. One outside of the registered pool is registered by itself: waiting for the pool could deadlock a mirror.
    ///
    /// # Safety
    /// The buffer outlives the mapping.
    pub(crate) unsafe fn map(&mut self, buffer: &mut Buffer) -> Result<Mapping, RdmaError> {
        let (start, len) = (buffer.as_mut_ptr(), buffer.len());
        let (keys, registered_with) = match self.pool_keys(start, len) {
            Some(keys) => (keys, None),
            // SAFETY: the registration ends with the mapping.
            None => (
                unsafe { self.domain.register(start, len, self.remote_access) }?,
                Some(Rc::downgrade(&self.domain)),
            ),
        };
        Ok(Mapping { sge: Sge::new(start, len, keys), keys, registered_with })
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

impl Deref for Message {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        self.free.borrow_mut().push((self.slot, std::mem::take(&mut self.buffer)));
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
