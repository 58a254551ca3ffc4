//! Queue: one reactor's channels to the replicas of a mirror, with flow control and deadlines.
//!
//! Each [job](crate::job) has a slot here, and one *transfer* at a time: a request that goes to one or more
//! replicas.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Poll, Waker};
use std::time::Duration;

use basalt_bdev::{BlockSize, Channel, Completion, IoError, Lba, Operation, Rejected, Request};
use basalt_clock::Instant;
use basalt_dma::Payload;
use basalt_reactor::{Handle, PollerId, Progress, Task};
use slab::Slab;

use crate::settings::DEADLINE_TICKS;
use crate::shared::{MASK_BITS, Peer, ReplicaMask, ReplicaSet, Shared, indexes};
use crate::span::{Span, to_usize};

/// Flow-control window of a replica, in requests and in bytes. Further requests wait in the mirror, where
/// their deadline does not run.
const WINDOW_REQUESTS: usize = 120;
const WINDOW_BYTES: u64 = 8 << 20;
/// Read cost of a remote replica: a read goes there only if the local one has this many more requests queued.
const REMOTE_READ_COST: usize = 32;
/// Delay before retrying a request that failed because the replica was out of memory or had not yet grown.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Queue of a channel, or of the coordinator.
pub(crate) struct Queue {
    pub(crate) handle: Handle,
    pub(crate) shared: Arc<Shared>,
    state: RefCell<State>,
    /// Task that other reactors wake when the shared state changes. That also wakes this reactor.
    listener: Cell<Option<Task<()>>>,
    poller: Cell<Option<PollerId>>,
}

/// Outcome of a transfer. A replica that is neither in `done` nor in `refused` has lost its session.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) done: ReplicaMask,
    /// Replicas that could not read the span, or had no room for it.
    pub(crate) refused: ReplicaMask,
    /// True if the only in-sync replica failed a write with a media error.
    pub(crate) is_bad_block: bool,
    /// Memory of a read, unless it stays with a replica that failed.
    pub(crate) payload: Payload,
}

#[derive(Default)]
struct State {
    view_changes: u64,
    replica_set: ReplicaSet,
    replicas: [Option<ReplicaQueue>; MASK_BITS],
    slots: Slab<Slot>,
    /// Slots whose jobs are ready to run.
    ready: Vec<usize>,
    /// Slots whose jobs wait for shared state.
    parked: Vec<usize>,
    /// Waker of the listener, once that has run.
    listener: Option<Waker>,
    next_tick: Option<Instant>,
    /// True if a channel got a request since it was polled.
    submitted: bool,
    completions: Vec<Completion>,
}

struct Slot {
    operation: Operation,
    span: Span,
    /// Replicas that have not yet completed the transfer.
    pending: ReplicaMask,
    /// Replicas whose window holds the request.
    admitted: ReplicaMask,
    /// Ticks since the transfer began.
    age: u8,
    /// Ticks that each replica has been late for.
    ticks: [u8; MASK_BITS],
    outcome: Outcome,
    is_parked: bool,
    /// Waker of the job's task. A channel runs its jobs itself.
    waker: Option<Waker>,
}

/// Channel to one replica, with its flow-control window.
struct ReplicaQueue {
    peer: Arc<Peer>,
    /// Channel, opened for a host or at the first request: most volumes are idle on most reactors.
    channel: Option<Box<dyn Channel>>,
    /// Requests and bytes in the window.
    requests: usize,
    bytes: u64,
    /// Requests that wait for room in the window.
    waiting: VecDeque<Request>,
    /// Requests in the window that the channel has not yet accepted.
    unsent: VecDeque<Request>,
    retry_at: Instant,
}

impl Queue {
    pub(crate) fn new(handle: &Handle, shared: Arc<Shared>) -> Rc<Self> {
        let (state, listener, poller) = Default::default();
        let queue = Rc::new(Self { handle: handle.clone(), shared, state, listener, poller });
        let weak = Rc::downgrade(&queue);
        queue.listener.set(Some(handle.spawn(poll_fn(move |context| {
            let Some(queue) = weak.upgrade() else { return Poll::Ready(()) };
            queue.shared.view_changed.listen(context.waker());
            let mut state = queue.state.borrow_mut();
            state.listener.get_or_insert_with(|| context.waker().clone());
            state.follow(&queue.shared);
            state.unpark();
            Poll::Pending
        }))));
        queue
    }

    /// Opens the channels to remote replicas, so that no request waits for their handshakes. After a failure
    /// the first request tries again.
    pub(crate) fn connect(&self) {
        let mut state = self.state.borrow_mut();
        state.follow(&self.shared);
        for replica in state.replicas.iter_mut().flatten() {
            if !replica.peer.is_local && replica.channel.is_none() {
                replica.channel = replica.peer.device.open(&self.handle).ok();
            }
        }
    }

    /// Returns the current replica set.
    pub(crate) fn replica_set(&self) -> ReplicaSet {
        self.state.borrow_mut().follow(&self.shared)
    }

    pub(crate) fn peer(&self, index: usize) -> Option<Arc<Peer>> {
        self.state.borrow().replicas[index].as_ref().map(|replica| Arc::clone(&replica.peer))
    }

    /// Picks the in-sync replica in `mask` that is cheapest to read from.
    pub(crate) fn reader(&self, mask: ReplicaMask) -> Option<usize> {
        let mut state = self.state.borrow_mut();
        let readable = state.follow(&self.shared).readable();
        let cost = |replica: &ReplicaQueue| {
            replica.requests
                + replica.waiting.len()
                + if replica.peer.is_local { 0 } else { REMOTE_READ_COST }
        };
        indexes(mask & readable).min_by_key(|index| state.replicas[*index].as_ref().map(cost))
    }

    /// Returns the replicas that may answer a read of a span alone: those without
    /// [doubts](crate::doubts), or the only one.
    pub(crate) fn trusted(&self, span: Span) -> ReplicaMask {
        let mut state = self.state.borrow_mut();
        let readable = state.follow(&self.shared).readable();
        indexes(if readable.is_power_of_two() { 0 } else { readable })
            .filter(|index| {
                state.replicas[*index].as_ref().is_some_and(|replica| replica.peer.doubts.touch(span))
            })
            .fold(readable, |mask, index| mask & !(1 << index))
    }

    /// True if the only in-sync replica is in doubt about a span, and may have a
    /// [witness](crate::witnesses).
    pub(crate) fn needs_witness(&self, span: Span) -> bool {
        let mut state = self.state.borrow_mut();
        let readable = state.follow(&self.shared).readable();
        let is_in_doubt =
            |index: usize| state.replicas[index].as_ref().is_some_and(|it| it.peer.doubts.touch(span));
        readable.is_power_of_two()
            && self.shared.integrity.has_witnesses.load(SeqCst)
            && indexes(readable).any(is_in_doubt)
    }

    /// Returns the replicas that need a write to a locked span: all but those whose rebuild will copy the
    /// span anyway.
    pub(crate) fn writers(&self, span: Span) -> ReplicaMask {
        let mut state = self.state.borrow_mut();
        let replica_set = state.follow(&self.shared);
        indexes(replica_set.live & !replica_set.required)
            .filter(|index| {
                state.replicas[*index].as_ref().is_some_and(|replica| replica.peer.uncopied.covers(span))
            })
            .fold(ReplicaMask::MAX, |mask, index| mask & !(1 << index))
    }

    pub(crate) fn jobs(&self) -> usize {
        self.state.borrow().slots.len()
    }

    pub(crate) fn take_slot(&self) -> usize {
        self.state.borrow_mut().slots.insert(Slot {
            operation: Operation::Flush,
            span: Span::default(),
            pending: 0,
            admitted: 0,
            age: 0,
            ticks: [0; MASK_BITS],
            outcome: Outcome::default(),
            is_parked: false,
            waker: None,
        })
    }

    /// Frees a slot. Its transfer may be in flight only if the mirror ends before the next poll.
    pub(crate) fn free_slot(&self, slot: usize) {
        self.state.borrow_mut().slots.remove(slot);
    }

    /// Starts a transfer to the replicas in `mask` that have a session. `payload` is called once for each.
    pub(crate) fn send(
        &self,
        slot: usize,
        mask: ReplicaMask,
        operation: Operation,
        span: Span,
        mut payload: impl FnMut() -> Payload,
    ) {
        let state = &mut *self.state.borrow_mut();
        let mask = mask & state.follow(&self.shared).live;
        let entry = &mut state.slots[slot];
        (entry.operation, entry.span) = (operation, span);
        (entry.pending, entry.admitted, entry.age, entry.ticks) = (mask, 0, 0, [0; MASK_BITS]);
        for index in indexes(mask) {
            let (entry, Some(replica)) = (&mut state.slots[slot], &mut state.replicas[index]) else {
                continue;
            };
            let request = entry.request(slot, self.shared.block_size, payload());
            if replica.has_room()
                && replica.waiting.is_empty()
                && replica.unsent.is_empty()
                && let Some(channel) = &mut replica.channel
            {
                match channel.submit(request) {
                    Ok(()) => state.submitted = true,
                    Err(Rejected(request)) => replica.unsent.push_back(request),
                }
                replica.admit(index, entry);
            } else {
                replica.waiting.push_back(request);
                state.submit(index, self);
            }
        }
    }

    /// Takes the outcome of a slot's transfer once it has ended.
    pub(crate) fn outcome(&self, slot: usize, waker: Option<&Waker>) -> Poll<Outcome> {
        let slot = &mut self.state.borrow_mut().slots[slot];
        if slot.pending == 0 {
            return Poll::Ready(mem::take(&mut slot.outcome));
        }
        slot.waker = waker.cloned();
        Poll::Pending
    }

    /// Parks a job until the next change of shared state, or the next tick. The caller must check its
    /// condition again afterwards, or it may miss a wake-up.
    pub(crate) fn park(&self, slot: usize, waker: Option<&Waker>) {
        let state = &mut *self.state.borrow_mut();
        if state.parked.is_empty()
            && let Some(listener) = &state.listener
        {
            self.shared.wake_jobs.listen(listener);
        }
        state.slots[slot].waker = waker.cloned();
        if !mem::replace(&mut state.slots[slot].is_parked, true) {
            state.parked.push(slot);
        }
    }

    /// Collects completions and checks deadlines. Calls `resume` with the slot of each job that can go on and
    /// has no task.
    pub(crate) fn poll(&self, mut resume: impl FnMut(usize)) {
        let mut state = self.state.borrow_mut();
        state.submitted = false;
        for index in indexes(state.follow(&self.shared).live) {
            state.collect(index, self);
            state.submit(index, self);
        }
        if state.next_tick.is_none_or(|tick| self.handle.now() >= tick) {
            state.tick(self);
        }
        drop(state);
        if self.jobs() > 0 {
            self.handle.expect_answer();
        }
        for nth in 0.. {
            let mut state = self.state.borrow_mut();
            let Some(slot) = state.ready.get(nth).copied() else { break };
            let waker = state.slots.get_mut(slot).and_then(|slot| slot.waker.take());
            drop(state);
            waker.map_or_else(|| resume(slot), Waker::wake);
        }
        let mut state = self.state.borrow_mut();
        state.ready.clear();
        if state.submitted {
            // The caller's poller does not know of these requests, and would let the reactor sleep.
            self.handle.wake_at(self.handle.now());
        }
    }

    /// Polls the queue in every turn until it has no job. Does nothing if that is arranged already.
    pub(crate) fn poll_until_idle(self: &Rc<Self>, mut resume: impl FnMut(usize) + 'static) {
        if self.poller.get().is_some() {
            return;
        }
        let queue = Rc::clone(self);
        self.poller.set(Some(self.handle.add_poller(move || {
            queue.poll(&mut resume);
            if queue.jobs() == 0
                && let Some(poller) = queue.poller.take()
            {
                queue.handle.remove_poller(poller);
            }
            Progress::Idle
        })));
        self.handle.wake_at(self.handle.now());
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        if let Some(waker) = &self.state.get_mut().listener {
            self.shared.view_changed.forget(waker);
            self.shared.wake_jobs.forget(waker);
        }
        if let Some(task) = self.listener.take() {
            task.abort();
        }
    }
}

impl State {
    #[inline]
    fn follow(&mut self, shared: &Shared) -> ReplicaSet {
        let changes = shared.view_changes.load(SeqCst);
        if changes != self.view_changes {
            self.view_changes = changes;
            self.copy_view(shared);
        }
        self.replica_set
    }

    /// Copies a new view. The channel of an ended session is dropped with its requests and their memory,
    /// since the replica may hang.
    #[cold]
    fn copy_view(&mut self, shared: &Shared) {
        let view = shared.view().clone();
        self.replica_set = view.replica_set;
        for (index, peer) in view.peers.into_iter().enumerate() {
            let replica = &mut self.replicas[index];
            if replica.as_ref().map(|replica| Arc::as_ptr(&replica.peer)) == peer.as_ref().map(Arc::as_ptr) {
                continue;
            }
            *replica = peer.map(ReplicaQueue::new);
            for (key, slot) in &mut self.slots {
                if slot.pending == 1 << index {
                    self.ready.push(key);
                }
                slot.pending &= !(1 << index);
            }
        }
        self.unpark();
    }

    fn unpark(&mut self) {
        for key in self.parked.drain(..) {
            if let Some(slot) = self.slots.get_mut(key) {
                slot.is_parked = false;
                self.ready.push(key);
            }
        }
    }

    /// Fills a replica's window, and submits as many requests as its channel accepts.
    fn submit(&mut self, index: usize, queue: &Queue) {
        let Some(replica) = &mut self.replicas[index] else { return };
        while replica.has_room()
            && let Some(request) = replica.waiting.pop_front()
        {
            replica.admit(index, &mut self.slots[to_usize(request.tag)]);
            replica.unsent.push_back(request);
        }
        if replica.unsent.is_empty() || queue.handle.now() < replica.retry_at {
            return;
        }
        let channel = match &mut replica.channel {
            Some(channel) => channel,
            None => match replica.peer.device.open(&queue.handle) {
                Ok(channel) => replica.channel.insert(channel),
                Err(error) => {
                    return queue
                        .shared
                        .fail(&replica.peer, format!("the replica cannot be opened: {error}"));
                }
            },
        };
        while let Some(request) = replica.unsent.pop_front() {
            if let Err(Rejected(request)) = channel.submit(request) {
                replica.unsent.push_front(request);
                break;
            }
            self.submitted = true;
        }
    }

    fn collect(&mut self, index: usize, queue: &Queue) {
        let Some(replica) = self.replicas[index].as_mut().filter(|replica| replica.requests > 0) else {
            return;
        };
        let Some(channel) = &mut replica.channel else { return };
        channel.poll(&mut self.completions);
        for Completion { tag, result, payload } in self.completions.drain(..) {
            let key = to_usize(tag);
            let slot = &mut self.slots[key];
            let is_read = slot.operation == Operation::Read;
            match (result, is_read) {
                (Ok(()), _) => slot.outcome.done |= 1 << index,
                (Err(IoError::Medium), true) | (Err(IoError::CapacityExceeded), false) => {
                    slot.outcome.refused |= 1 << index
                }
                // Keep the session: no other replica can take over, and a new epoch would hit the same bad
                // block.
                (Err(IoError::Medium), false)
                    if self.replica_set.in_sync == 1 << index
                        && replica.peer.is_local
                        && slot.operation != Operation::Flush =>
                {
                    slot.outcome.refused |= 1 << index;
                    slot.outcome.is_bad_block = true;
                }
                (Err(IoError::NoMemory | IoError::OutOfRange), _) => {
                    replica.unsent.push_back(slot.request(key, queue.shared.block_size, payload));
                    replica.retry_at = queue.handle.now() + RETRY_DELAY;
                    queue.handle.wake_at(replica.retry_at);
                    continue;
                }
                (Err(error), _) => {
                    queue.shared.fail(&replica.peer, format!("I/O to the replica failed: {error}"))
                }
            }
            if is_read {
                slot.outcome.payload = payload;
            }
            replica.requests -= 1;
            replica.bytes -= slot.span.bytes();
            slot.pending &= !(1 << index);
            if slot.pending == 0 {
                self.ready.push(key);
            }
        }
    }

    /// Charges a tick to each replica that delays a request which a responsive in-sync replica has finished.
    /// If all of them are slow, dropping one would gain nothing.
    #[cold]
    fn tick(&mut self, queue: &Queue) {
        let settings = &queue.shared.settings;
        queue.handle.wake_at(*self.next_tick.insert(queue.handle.now() + settings.tick()));
        let mut responsive = self.replica_set.readable();
        for (_, slot) in &mut self.slots {
            slot.age = slot.age.saturating_add(1);
            if slot.age > DEADLINE_TICKS / 2 {
                responsive &= !slot.pending;
            }
        }
        if self.slots.iter().any(|(_, slot)| slot.age > DEADLINE_TICKS) {
            queue.shared.urgent_until.store((queue.handle.now() + settings.deadline).as_nanos(), SeqCst);
        }
        let mut late = 0;
        for (_, slot) in self.slots.iter_mut().filter(|(_, slot)| responsive & !slot.pending != 0) {
            for index in indexes(slot.pending & slot.admitted) {
                slot.ticks[index] = slot.ticks[index].saturating_add(1);
                late |= ReplicaMask::from(slot.ticks[index] > DEADLINE_TICKS) << index;
            }
        }
        for replica in indexes(late).filter_map(|index| self.replicas[index].as_ref()) {
            let reason = format!("the replica did not finish I/O within {:?}", settings.deadline);
            queue.shared.fail_unless_last(&replica.peer, &reason);
        }
        self.unpark();
    }
}

impl Slot {
    fn request(&self, key: usize, block_size: BlockSize, payload: Payload) -> Request {
        let (lba, blocks) =
            (Lba(block_size.blocks_in(self.span.start).0), block_size.blocks_in(self.span.bytes()));
        Request { tag: key as u64, operation: self.operation, lba, blocks, payload }
    }
}

impl ReplicaQueue {
    fn new(peer: Arc<Peer>) -> Self {
        let (waiting, unsent) = Default::default();
        Self { peer, channel: None, requests: 0, bytes: 0, waiting, unsent, retry_at: Instant::ORIGIN }
    }

    fn has_room(&self) -> bool {
        self.requests < WINDOW_REQUESTS && self.bytes < WINDOW_BYTES
    }

    /// Accounts for a slot's request in the window.
    fn admit(&mut self, index: usize, slot: &mut Slot) {
        slot.admitted |= 1 << index;
        self.requests += 1;
        self.bytes += slot.span.bytes();
    }
}
