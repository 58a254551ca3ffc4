//! Port: one reactor's access to a cache. It reads hits itself, and sends all other requests to the engine.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};

use basalt_bdev::{Channel, Completion, Lba, Operation, Rejected, Request};
use basalt_dma::Payload;
use basalt_reactor::{Handle, PollerId, Progress};
use futures::channel::oneshot;
use slab::Slab;

use crate::format::LINE_BYTES;
use crate::shared::{Job, Shared, keys_of};

/// Outcomes for one channel.
#[derive(Default)]
pub(crate) struct Inbox {
    pub(crate) completions: Vec<Completion>,
    /// Requests that the cache has handed back at its end.
    pub(crate) returned: VecDeque<Request>,
}

/// Request of a channel.
pub(crate) struct Call {
    pub(crate) request: Request,
    pub(crate) bytes: Range<u64>,
    pub(crate) is_uncached: bool,
    pub(crate) inbox: Rc<RefCell<Inbox>>,
}

type Ports = RefCell<Vec<Weak<Port>>>;

/// Only its poller owns a port, so idle channels do not keep the disks of a cache that has ended.
pub(crate) struct Port {
    handle: Handle,
    shared: Arc<Shared>,
    reads: RefCell<Reads>,
    poller: Cell<Option<PollerId>>,
    /// The reactor keeps this list only while it is held.
    _ports: Rc<Ports>,
}

#[derive(Default)]
struct Reads {
    /// Channels of the fast disks. The engine reads from a disk that gave none.
    channels: Vec<Option<Box<dyn Channel>>>,
    /// Reads in flight, with their positions.
    calls: Slab<(Call, u64)>,
    completions: Vec<Completion>,
}

impl Port {
    pub(crate) fn of(handle: &Handle, shared: &Arc<Shared>) -> Rc<Self> {
        let ports: Rc<Ports> = handle.singleton(Rc::default);
        let mut list = ports.borrow_mut();
        list.retain(|port| port.strong_count() > 0);
        if let Some(port) =
            list.iter().filter_map(Weak::upgrade).find(|port| Arc::ptr_eq(&port.shared, shared))
        {
            return port;
        }
        shared.reactors.lock().unwrap_or_else(PoisonError::into_inner).push(handle.remote());
        let channels = shared.fast.iter().map(|disk| disk.open(handle).ok()).collect();
        let port = Rc::new(Self {
            handle: handle.clone(),
            shared: Arc::clone(shared),
            reads: RefCell::new(Reads { channels, ..Reads::default() }),
            poller: Cell::new(None),
            _ports: Rc::clone(&ports),
        });
        let polled = Rc::clone(&port);
        port.poller.set(Some(handle.add_poller(move || polled.poll())));
        list.push(Rc::downgrade(&port));
        port
    }

    #[inline]
    pub(crate) fn submit(&self, call: Call) {
        match self.find_hit(&call) {
            Some(position) => self.read(call, position),
            None => self.forward(call),
        }
    }

    /// Position of a read whose lines are in adjacent slots. A summary lies between any two segments.
    #[inline]
    fn find_hit(&self, call: &Call) -> Option<u64> {
        let (shared, keys) = (&*self.shared, keys_of(&call.bytes));
        if call.request.operation != Operation::Read || !shared.serves_hits.load(Relaxed) {
            return None;
        }
        let (position, count) = (shared.lookup(keys.start)?, keys.end - keys.start);
        let slots = shared.slot(position)..shared.slot(position) + count;
        let holds = |(slot, key)| shared.index.line(slot).is_some_and(|line| line.key() == key);
        if position + count > shared.written() || !slots.clone().zip(keys).all(holds) {
            return None;
        }
        slots.filter(|_| !call.is_uncached).for_each(|slot| shared.index.note_hit(slot));
        Some(position)
    }

    fn read(&self, mut call: Call, position: u64) {
        let (disk, offset) = self.shared.map.locate(self.shared.slot(position));
        let (offset, len) = (offset + call.bytes.start % LINE_BYTES, call.bytes.end - call.bytes.start);
        let block = self.shared.fast[disk].info().block_size();
        let Reads { channels, calls, .. } = &mut *self.reads.borrow_mut();
        let is_aligned = (offset | len).is_multiple_of(block.bytes().into());
        let Some(channel) = channels[disk].as_mut().filter(|_| is_aligned) else { return self.forward(call) };
        let (lba, payload) = (Lba(block.blocks_in(offset).0), std::mem::take(&mut call.request.payload));
        match channel.submit(Request::read(calls.vacant_key() as u64, lba, block.blocks_in(len), payload)) {
            Ok(()) => drop(calls.insert((call, position))),
            Err(Rejected(request)) => {
                call.request.payload = request.payload;
                self.forward(call);
            }
        }
    }

    fn forward(&self, Call { mut request, bytes, is_uncached, inbox }: Call) {
        let ((reply, outcome), operation) = (oneshot::channel(), request.operation);
        let data = if operation == Operation::Read { Vec::new() } else { request.payload.to_vec() };
        // A closed queue drops the job, which hands the request back.
        drop(self.shared.jobs.unbounded_send(Job { operation, bytes, data, is_uncached, reply }));
        drop(self.handle.spawn(async move {
            let Ok(outcome) = outcome.await else { return inbox.borrow_mut().returned.push_back(request) };
            let result = outcome.map(|data| scatter(&data, &mut request.payload));
            inbox.borrow_mut().completions.push(request.complete(result));
        }));
    }

    fn poll(&self) -> Progress {
        let Reads { channels, calls, completions } = &mut *self.reads.borrow_mut();
        if calls.is_empty() {
            if let Some(poller) = self.poller.get().filter(|_| self.shared.jobs.is_closed()) {
                self.handle.remove_poller(poller);
            }
            return Progress::Idle;
        }
        if channels.iter_mut().flatten().map(|channel| channel.poll(completions)).sum::<usize>() == 0 {
            return Progress::Idle;
        }
        let mut hits = 0;
        for Completion { tag, result, payload } in completions.drain(..) {
            let (mut call, position) = calls.remove(crate::to_usize(tag));
            call.request.payload = payload;
            if result.is_ok() && self.shared.is_intact(position) {
                hits += 1;
                call.inbox.borrow_mut().completions.push(call.request.complete(Ok(())));
            } else {
                self.forward(call);
            }
        }
        self.shared.counters.hits.fetch_add(hits, Relaxed);
        Progress::Busy
    }
}

/// Copies the data of a read into its buffers. Other requests bring no data back.
fn scatter(mut data: &[u8], payload: &mut Payload) {
    for buffer in payload.buffers_mut() {
        let Some(part) = data.split_off(..buffer.len()) else { return };
        buffer.copy_from_slice(part);
    }
}
