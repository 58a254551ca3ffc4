//! Buffers of a receive queue: the shared one of a poll group, or that of one queue pair.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

use basalt_dma::Buffer;

use crate::RdmaError;
use crate::poll_group::Mapping;
use crate::verbs::{Access, Domain, Sge};

type FreeList = Rc<RefCell<Vec<(usize, Buffer)>>>;

/// Receive buffers. They are dropped only after the queue that they were posted to.
pub(crate) struct ReceiveQueue {
    /// First field: the registration ends before any memory is freed.
    mapping: Mapping,
    /// Posted receives by identifier, with their sequence numbers.
    posted: Vec<Option<(u64, Buffer)>>,
    /// Number of those that are not posted.
    missing: usize,
    sequence: u64,
    /// Highest sequence number of a receive that has completed.
    completed: u64,
    free: FreeList,
    batch: Vec<(u64, Sge)>,
}

/// Received message. Dropping it frees its receive buffer.
pub(crate) struct Message {
    slot: usize,
    buffer: Buffer,
    free: FreeList,
}

impl ReceiveQueue {
    /// Registers `entries` buffers of `message_bytes`. None is posted yet.
    pub(crate) fn new(
        domain: &Rc<dyn Domain>,
        entries: usize,
        message_bytes: usize,
    ) -> Result<Self, RdmaError> {
        let mut memory = Buffer::zeroed(entries * message_bytes);
        // SAFETY: the chunks keep the memory alive, and are dropped after the mapping.
        let mapping = unsafe { Mapping::register(domain, &mut memory, Access::Local) }?;
        let mut cut = |bytes| memory.split_off(memory.len() - bytes);
        // The rest of the last page is not registered.
        drop(cut(0));
        let free = (0..entries).map(|slot| (slot, cut(message_bytes))).collect();
        Ok(Self {
            mapping,
            posted: (0..entries).map(|_| None).collect(),
            missing: entries,
            sequence: 0,
            completed: 0,
            free: Rc::new(RefCell::new(free)),
            batch: Vec::new(),
        })
    }

    pub(crate) fn entries(&self) -> usize {
        self.posted.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.mapping.sge.length as usize
    }

    /// True if all buffers are posted.
    pub(crate) fn is_full(&self) -> bool {
        self.missing == 0
    }

    /// Has `post` post all free buffers. Each lies untouched until [`ReceiveQueue::received`] names it.
    #[inline]
    pub(crate) fn replenish(
        &mut self,
        post: impl FnOnce(&[(u64, Sge)]) -> Result<(), RdmaError>,
    ) -> Result<(), RdmaError> {
        let mut free = self.free.borrow_mut();
        if free.is_empty() {
            return Ok(());
        }
        self.batch.clear();
        self.missing -= free.len();
        for (slot, mut buffer) in free.drain(..) {
            let sge = Sge::new(buffer.as_mut_ptr(), buffer.capacity(), self.mapping.keys);
            self.batch.push((slot as u64, sge));
            self.sequence += 1;
            self.posted[slot] = Some((self.sequence, buffer));
        }
        post(&self.batch)
    }

    /// Takes the buffer of a receive that has completed.
    #[inline]
    pub(crate) fn received(&mut self, id: u64, bytes: u32) -> Option<Message> {
        let slot = usize::try_from(id).ok()?;
        let (sequence, mut buffer) = self.posted.get_mut(slot)?.take()?;
        self.completed = self.completed.max(sequence);
        self.missing += 1;
        buffer.set_len(buffer.capacity().min(bytes as usize));
        Some(Message { slot, buffer, free: Rc::clone(&self.free) })
    }

    /// True if a quarter of the receives seem lost: later ones have overtaken them.
    ///
    /// A queue pair that is destroyed within a message takes its shared receive along. Nothing tells which
    /// one, so none can be posted again.
    pub(crate) fn is_depleted(&self) -> bool {
        let lost = self.posted.iter().flatten().filter(|(sequence, _)| *sequence < self.completed);
        lost.count() >= self.posted.len() / 4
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
