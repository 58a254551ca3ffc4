//! The queues of one device, with the memory that they lie in.

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::Handle;
use basalt_vmm::{LossFlag, Watched};
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

use super::chain::Chain;
use super::dirty::DirtyLog;
use super::fault::RingError;
use super::inflight::InflightLog;
use super::memory::Memory;
use super::ring::{Addresses, Areas, Ring, used_bytes};

/// Queues of one device: all that the eight bits in a kick message can name.
pub(crate) const QUEUES_MAX: u16 = 256;
/// Time for which a request may wait for memory that was just removed. A front end resizes a region by
/// removing and adding it.
const REMAP_GRACE: Duration = Duration::from_secs(5);

/// One queue, as the front end has set it up.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) size: u16,
    pub(super) addresses: Addresses,
    /// Address under which writes to the used ring are logged, if they are.
    pub(super) log_address: Option<u64>,
    pub(super) base: u16,
    /// True while no new request is taken. Some front ends never enable their rings, so a ring begins
    /// enabled.
    pub(super) disabled: bool,
    /// Eventfd that wakes the reactor. A queue is started while it has one.
    kick: Option<Watched>,
    call: Option<OwnedFd>,
    pub(super) error: Option<OwnedFd>,
    ring: Option<Ring>,
}

impl Queue {
    #[inline]
    fn mark_used_ring(&self, log: &DirtyLog) {
        if let (Some(address), Some(_)) = (self.log_address, &self.ring) {
            log.mark(address, used_bytes(self.size) as u64);
        }
    }

    pub(super) fn set_call(&mut self, call: Option<OwnedFd>) {
        self.call = call;
        // An interrupt may have gone to the old one, or to none.
        if self.ring.is_some() {
            signal(self.call.as_ref());
        }
    }
}

/// Source of a device type's requests.
pub(crate) struct Queues {
    handle: Handle,
    queues: Vec<Queue>,
    /// Queue that is asked first: they take turns.
    next: usize,
    /// True if a ring has completions to publish.
    completed: bool,
    has_resumed: bool,
    /// Set when a ring starts while no other runs.
    pub(super) has_started: bool,
    grace_until: Instant,
    pub(super) memory: Rc<Memory>,
    pub(super) log: Option<InflightLog>,
    pub(super) dirty: DirtyLog,
    pub(super) lost: LossFlag,
    pub(super) features: u64,
    /// Queue that broke the device, and how. No request is taken until all queues were stopped.
    pub(super) broken: Option<(usize, RingError)>,
}

impl Queues {
    pub(super) fn new(handle: &Handle) -> Self {
        Self {
            handle: handle.clone(),
            queues: Vec::new(),
            next: 0,
            completed: false,
            has_resumed: false,
            has_started: false,
            grace_until: Instant::ORIGIN,
            memory: Rc::default(),
            log: None,
            dirty: DirtyLog::default(),
            lost: LossFlag::default(),
            features: 0,
            broken: None,
        }
    }

    /// True if the driver has accepted this feature bit.
    pub(crate) fn negotiated(&self, bit: u32) -> bool {
        self.features & 1 << bit != 0
    }

    /// True if guest memory has gone. Bytes that were read from a chain may be zeroes then, and must not be
    /// acted on.
    pub(crate) fn is_memory_lost(&self) -> bool {
        self.lost.is_set()
    }

    /// Takes one request into `chain`; false if there is none.
    #[inline]
    pub(crate) fn pop(&mut self, chain: &mut Chain) -> bool {
        self.pop_above(0, chain)
    }

    /// Takes one request of a queue from number `first` on.
    #[inline]
    pub(crate) fn pop_above(&mut self, first: usize, chain: &mut Chain) -> bool {
        for _ in first..self.queues.len() {
            let index = self.next.max(first);
            self.next = if index + 1 == self.queues.len() { 0 } else { index + 1 };
            if self.pop_from(index, chain) {
                return true;
            }
        }
        false
    }

    /// Takes one request of one queue.
    #[inline]
    pub(crate) fn pop_from(&mut self, index: usize, chain: &mut Chain) -> bool {
        let Some(queue) = self.queues.get_mut(index) else { return false };
        let (Some(ring), None) = (&mut queue.ring, &self.broken) else { return false };
        match ring.pop(&self.memory, !queue.disabled, chain) {
            Ok(false) => return false,
            Ok(true) => {
                chain.queue = index;
                return true;
            }
            Err(RingError::Outside(_)) if self.handle.now() < self.grace_until => {
                self.handle.wake_at(self.grace_until);
            }
            Err(error) => self.fail(index, error),
        }
        chain.clear();
        false
    }

    /// True once a ring was started that had been in use: the guest was running before.
    pub(crate) fn has_resumed(&self) -> bool {
        self.has_resumed
    }

    /// Hands a chain back to the guest, with the number of bytes that were written to it.
    #[inline]
    pub(crate) fn complete(&mut self, chain: &mut Chain, written: usize) {
        let ring = self.queues[chain.queue].ring.as_mut().expect("a ring stops only when it is idle");
        ring.complete(chain.head, u32::try_from(written).expect("the walker bounds a chain"));
        if self.dirty.is_on() {
            chain.mark_dirty(&self.dirty);
        }
        chain.clear();
        self.completed = true;
    }

    /// Shows the guest all completions.
    pub(super) fn publish(&mut self) {
        if !std::mem::take(&mut self.completed) {
            return;
        }
        for queue in &mut self.queues {
            if queue.ring.as_mut().is_some_and(Ring::publish) {
                signal(queue.call.as_ref());
            }
            queue.mark_used_ring(&self.dirty);
        }
    }

    /// Asks for kicks. A disabled ring is left alone: the guest may use its memory for something else.
    pub(super) fn arm(&mut self) {
        let enabled = self.queues.iter_mut().filter(|queue| !queue.disabled);
        enabled.filter_map(|queue| queue.ring.as_mut()).for_each(Ring::arm);
    }

    pub(super) fn running(&self) -> usize {
        self.queues.iter().filter(|queue| queue.ring.is_some()).count()
    }

    pub(super) fn queue(&mut self, index: usize) -> &mut Queue {
        if index >= self.queues.len() {
            self.queues.resize_with(index + 1, Queue::default);
        }
        &mut self.queues[index]
    }

    /// Takes a new memory map. A ring that is not in it keeps its old mapping.
    pub(super) fn set_memory(&mut self, memory: Memory) {
        for queue in &mut self.queues {
            if let (Some(ring), Some(areas)) =
                (&mut queue.ring, Areas::find(&memory, queue.addresses, queue.size))
            {
                ring.areas = areas;
            }
        }
        self.memory = Rc::new(memory);
    }

    /// Lets requests wait a while for memory that is missing.
    pub(super) fn expect_remap(&mut self) {
        self.grace_until = self.handle.now() + REMAP_GRACE;
    }

    /// Starts a queue, or gives a started one another eventfd.
    pub(super) fn start(&mut self, index: usize, kick: Watched) {
        if self.queue(index).kick.replace(kick).is_none()
            && let Err(error) = self.start_ring(index)
        {
            self.fail(index, error);
        }
    }

    fn start_ring(&mut self, index: usize) -> Result<(), RingError> {
        let event_index = self.negotiated(VIRTIO_RING_F_EVENT_IDX);
        self.has_started |= self.running() == 0;
        let queue = &mut self.queues[index];
        let areas = Areas::find(&self.memory, queue.addresses, queue.size).ok_or(RingError::Placement)?;
        let log = self.log.as_ref().map(|log| log.queue(index, queue.size)).transpose()?;
        let ring = queue.ring.insert(Ring::start(areas, queue.base, event_index, log)?);
        ring.disarm();
        self.dirty.note_start();
        self.has_resumed |= ring.was_used();
        if ring.to_replay() > 0 {
            tracing::info!(queue = index, requests = ring.to_replay(), "replaying the in-flight log");
        }
        // The last process may have died between a completion and its interrupt.
        signal(queue.call.as_ref());
        Ok(())
    }

    /// Stops these queues once their requests have ended; true when all are stopped.
    pub(super) fn stop(&mut self, indices: Range<usize>) -> bool {
        let mut stopped = true;
        let drained = |ring: &Ring| ring.is_idle() && (ring.to_replay() == 0 || self.broken.is_some());
        let named = self.queues.iter_mut().take(indices.end).skip(indices.start);
        for queue in named.filter(|queue| queue.kick.is_some()) {
            if queue.ring.as_ref().is_none_or(drained) {
                // Requests for kicks were written since the last completion.
                queue.mark_used_ring(&self.dirty);
                queue.base = queue.ring.take().map_or(queue.base, Ring::stop);
                (queue.kick, queue.disabled) = (None, false);
            } else {
                (queue.disabled, stopped) = (true, false);
            }
        }
        if self.queues.iter().all(|queue| queue.kick.is_none()) {
            self.broken = None;
        }
        stopped
    }

    #[cold]
    fn fail(&mut self, index: usize, error: RingError) {
        self.broken.get_or_insert((index, error));
        signal(self.queues[index].error.as_ref());
    }
}

fn signal(eventfd: Option<&OwnedFd>) {
    if let Some(eventfd) = eventfd {
        // An eventfd refuses only while its counter is full, and is signalled then.
        rustix::io::write(eventfd, &1_u64.to_ne_bytes()).unwrap_or_default();
    }
}
