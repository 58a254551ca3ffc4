//! One running split virtqueue (virtio_ring.h).

use basalt_vmm::Window;
use std::collections::VecDeque;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::atomic::{Ordering, fence};

use super::chain::{Chain, DESCRIPTOR_BYTES};
use super::fault::RingError;
use super::inflight::QueueLog;
use super::memory::Memory;

/// Offsets in `vring_avail` and `vring_used`. The event index follows the entries.
const FLAGS: usize = 0;
const INDEX: usize = 2;
const ENTRIES: usize = 4;
/// `VRING_AVAIL_F_NO_INTERRUPT` and `VRING_USED_F_NO_NOTIFY`.
const SUPPRESS: u16 = 1;
/// Requests by which descriptors are prefetched ahead. They lie in the cache of the guest's core.
const PREFETCH_DISTANCE: u16 = 8;

/// Size of the used ring of a queue with `size` entries.
pub(super) fn used_bytes(size: u16) -> usize {
    ENTRIES + 8 * usize::from(size) + 2
}

/// Content of the next used entry while requests are in flight, which is no head. Unlike the in-flight log it
/// migrates with the guest (docs/internals/live-migration.md). Other versions of the daemon read it.
fn busy_marker(index: u16) -> [u32; 2] {
    [u32::from_ne_bytes(*b"BUSY"), u32::from(index).to_le()]
}

/// Addresses of a ring's parts in the front end.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Addresses {
    pub(super) descriptors: u64,
    pub(super) available: u64,
    pub(super) used: u64,
}

/// A ring's parts in our memory.
pub(super) struct Areas {
    size: u16,
    descriptors: Window,
    available: Window,
    used: Window,
}

impl Areas {
    pub(super) fn find(memory: &Memory, at: Addresses, size: u16) -> Option<Self> {
        let entries = size.is_power_of_two().then_some(usize::from(size))?;
        Some(Self {
            size,
            descriptors: memory.window(at.descriptors, DESCRIPTOR_BYTES * entries, 16)?,
            available: memory.window(at.available, ENTRIES + 2 * entries + 2, 2)?,
            used: memory.window(at.used, used_bytes(size), 4)?,
        })
    }

    fn slot(&self, index: u16) -> usize {
        usize::from(index & (self.size - 1))
    }

    fn used_entry(&self, index: u16) -> usize {
        ENTRIES + 8 * self.slot(index)
    }

    fn head_at(&self, index: u16) -> u16 {
        u16::from_le(self.available.read(ENTRIES + 2 * self.slot(index)))
    }

    /// Prefetches the usual three descriptors of a request.
    fn prefetch(&self, head: u16) {
        self.descriptors.prefetch(usize::from(head) * DESCRIPTOR_BYTES);
        self.descriptors.prefetch((usize::from(head) + 2) * DESCRIPTOR_BYTES);
    }
}

pub(super) struct Ring {
    pub(super) areas: Areas,
    event_index: bool,
    next_available: u16,
    /// The guest's available index at the last poll.
    seen_available: u16,
    next_used: u16,
    /// True while the guest is asked to kick for its next request.
    armed: bool,
    /// By head: true from the available ring to the used ring.
    in_flight: Vec<bool>,
    /// Chains that the device type has, or whose completion is not published.
    outstanding: usize,
    /// Heads of the in-flight log that are yet to be taken.
    replay: VecDeque<u16>,
    /// Heads whose completion is not published.
    batch: Vec<u16>,
    /// Offset and content of the batch's first used entry. It replaces the busy marker as late as possible.
    first_used: (usize, [u32; 2]),
    log: Option<QueueLog>,
    /// Head and header of the last request. A driver at depth 1 uses the same again, so their cache misses
    /// can overlap.
    last: (u16, NonNull<u8>),
}

impl Ring {
    pub(super) fn start(
        areas: Areas,
        base: u16,
        event_index: bool,
        mut log: Option<QueueLog>,
    ) -> Result<Self, RingError> {
        let next_used = u16::from_le(areas.used.read(INDEX));
        let mut in_flight = vec![false; areas.size.into()];
        // After a crash the front end's base is a guess. Every request that was taken is either used or in
        // the log.
        let (replay, mut next_available) = match &mut log {
            Some(log) => (log.recover(next_used)?, next_used),
            None => (Vec::new(), base),
        };
        let was_busy = areas.used.read::<[u32; 2]>(areas.used_entry(next_used)) == busy_marker(next_used);
        if was_busy && log.is_some() && replay.is_empty() {
            return Err(RingError::Undrained);
        }
        for head in &replay {
            in_flight[usize::from(*head)] = true;
            next_available = next_available.wrapping_add(1);
        }
        Ok(Self {
            areas,
            event_index,
            next_available,
            seen_available: next_available,
            next_used,
            armed: false,
            in_flight,
            outstanding: 0,
            replay: replay.into(),
            batch: Vec::new(),
            first_used: Default::default(),
            log,
            last: (0, NonNull::dangling()),
        })
    }

    /// Takes the next request of the log or, if `fresh`, of the guest. False if there is none. After an error
    /// nothing is taken.
    #[inline]
    pub(super) fn pop(
        &mut self,
        memory: &Rc<Memory>,
        fresh: bool,
        chain: &mut Chain,
    ) -> Result<bool, RingError> {
        if let Some(head) = self.replay.front() {
            chain.walk(memory, &self.areas.descriptors, self.areas.size, *head)?;
            self.replay.pop_front();
        } else if fresh && (self.next_available != self.seen_available || self.poll_available()?) {
            self.take(memory, chain)?;
        } else {
            return Ok(false);
        }
        self.outstanding += 1;
        Ok(true)
    }

    /// Reads the available index; true if there are new requests.
    #[inline]
    fn poll_available(&mut self) -> Result<bool, RingError> {
        let index = u16::from_le(self.areas.available.read(INDEX));
        let count = index.wrapping_sub(self.next_available);
        if count == 0 {
            return Ok(false);
        }
        if count > self.areas.size {
            return Err(RingError::Overrun(count));
        }
        fence(Ordering::Acquire);
        self.seen_available = index;
        if self.outstanding == 0 {
            self.areas.prefetch(self.last.0);
            basalt_dma::prefetch(self.last.1, 1);
        }
        for ahead in 0..count.min(PREFETCH_DISTANCE) {
            self.areas.prefetch(self.areas.head_at(self.next_available.wrapping_add(ahead)));
        }
        Ok(true)
    }

    fn take(&mut self, memory: &Rc<Memory>, chain: &mut Chain) -> Result<(), RingError> {
        let areas = &self.areas;
        if self.seen_available.wrapping_sub(self.next_available) > PREFETCH_DISTANCE {
            areas.prefetch(areas.head_at(self.next_available.wrapping_add(PREFETCH_DISTANCE)));
        }
        let head = areas.head_at(self.next_available);
        chain.walk(memory, &areas.descriptors, areas.size, head)?;
        if std::mem::replace(&mut self.in_flight[usize::from(head)], true) {
            return Err(RingError::InFlight(head));
        }
        if let Some(header) = chain.header() {
            basalt_dma::prefetch(header, 1);
            self.last = (head, header);
        }
        if let Some(log) = &mut self.log {
            log.taken(head);
        }
        self.next_available = self.next_available.wrapping_add(1);
        if self.armed {
            self.disarm();
        }
        Ok(())
    }

    /// Asks the guest to kick for its next request. The caller looks at the ring once more before it sleeps.
    pub(super) fn arm(&mut self) {
        if std::mem::replace(&mut self.armed, true) {
            return;
        }
        if self.event_index {
            self.areas.used.write(ENTRIES + 8 * usize::from(self.areas.size), self.next_available.to_le());
        } else {
            self.areas.used.write(FLAGS, 0_u16);
        }
        fence(Ordering::SeqCst);
    }

    /// Spares the guest its kicks. An event index does that by falling behind.
    pub(super) fn disarm(&mut self) {
        self.armed = false;
        if !self.event_index {
            self.areas.used.write(FLAGS, SUPPRESS.to_le());
        }
    }

    /// Fills the next entry of the used ring. The guest sees it after [`Self::publish`].
    #[inline]
    pub(super) fn complete(&mut self, head: u16, written: u32) {
        let (offset, entry) = (self.areas.used_entry(self.next_used), [head.into(), written].map(u32::to_le));
        if self.batch.is_empty() {
            self.first_used = (offset, entry);
        } else {
            self.areas.used.write(offset, entry);
        }
        self.next_used = self.next_used.wrapping_add(1);
        self.batch.push(head);
        if let Some(log) = &self.log {
            log.completed(head);
        }
    }

    /// Moves the used index; true if the guest wants an interrupt for that.
    pub(super) fn publish(&mut self) -> bool {
        let count = self.batch.len();
        if count == 0 {
            return false;
        }
        if self.outstanding > count || !self.replay.is_empty() {
            // The guest has read this entry: a request in flight may fill it at any time.
            self.areas.used.write(self.areas.used_entry(self.next_used), busy_marker(self.next_used));
        }
        self.areas.used.write(self.first_used.0, self.first_used.1);
        fence(Ordering::Release);
        self.areas.used.write(INDEX, self.next_used.to_le());
        if let Some(log) = &self.log {
            log.published(self.batch.iter().copied(), self.next_used);
        }
        self.batch.drain(..).for_each(|head| self.in_flight[usize::from(head)] = false);
        self.outstanding -= count;
        // The guest enables interrupts and then reads the index: one side must see the other.
        fence(Ordering::SeqCst);
        if !self.event_index {
            return u16::from_le(self.areas.available.read(FLAGS)) & SUPPRESS == 0;
        }
        let event = u16::from_le(self.areas.available.read(ENTRIES + 2 * usize::from(self.areas.size)));
        usize::from(self.next_used.wrapping_sub(event).wrapping_sub(1)) < count
    }

    /// True if requests were taken from the ring before, unless their number has just wrapped.
    pub(super) fn was_used(&self) -> bool {
        self.next_available != 0
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    /// Requests of the log that are yet to be taken.
    pub(super) fn to_replay(&self) -> usize {
        self.replay.len()
    }

    /// Ends an idle ring; returns the base at which it goes on.
    pub(super) fn stop(self) -> u16 {
        if let Some(log) = self.log.filter(|_| self.replay.is_empty()) {
            log.close();
        }
        self.next_available
    }
}
