//! One reactor's access to a cache. It reads hits itself, and relays all other requests to the engine.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};

use basalt_bdev::relay::{Call, Sender};
use basalt_bdev::{Channel, Completion, Lba, Operation, Rejected, Request};
use basalt_clock::planted;
use basalt_reactor::{Handle, PollerId, Progress};
use slab::Slab;

use crate::format::LINE_BYTES;
use crate::shared::{Access, Shared, keys_of, split};

type Readers = RefCell<Vec<Weak<HitReader>>>;

/// Only its poller owns a reader, so idle channels do not keep the disks of a cache that has ended.
pub(crate) struct HitReader {
    handle: Handle,
    shared: Arc<Shared>,
    reads: RefCell<Reads>,
    /// Lane of each slow disk, so that one that hangs holds up no other.
    senders: RefCell<BTreeMap<u8, Sender<Access>>>,
    poller: Cell<Option<PollerId>>,
    /// The reactor keeps this list only while it is held.
    _readers: Rc<Readers>,
}

#[derive(Default)]
struct Reads {
    /// Channels of the fast disks. The engine reads from a disk that gave none.
    channels: Vec<Option<Box<dyn Channel>>>,
    /// Reads in flight, with their positions.
    calls: Slab<(Call, Access, u64)>,
    completions: Vec<Completion>,
}

impl HitReader {
    pub(crate) fn of(handle: &Handle, shared: &Arc<Shared>) -> Rc<Self> {
        let readers: Rc<Readers> = handle.singleton(Rc::default);
        let mut list = readers.borrow_mut();
        list.retain(|reader| reader.strong_count() > 0);
        if let Some(reader) =
            list.iter().filter_map(Weak::upgrade).find(|reader| Arc::ptr_eq(&reader.shared, shared))
        {
            return reader;
        }
        shared.reactors.lock().unwrap_or_else(PoisonError::into_inner).push(handle.remote());
        let channels = shared.fast.iter().map(|disk| disk.open(handle).ok()).collect();
        let reader = Rc::new(Self {
            handle: handle.clone(),
            shared: Arc::clone(shared),
            reads: RefCell::new(Reads { channels, ..Reads::default() }),
            senders: RefCell::default(),
            poller: Cell::new(None),
            _readers: Rc::clone(&readers),
        });
        let polled = Rc::clone(&reader);
        reader.poller.set(Some(handle.add_poller(move || polled.poll())));
        list.push(Rc::downgrade(&reader));
        reader
    }

    #[inline]
    pub(crate) fn submit(&self, call: Call, access: Access) {
        match self.find_hit(&call, &access) {
            Some(position) => self.read(call, access, position),
            None => self.forward(call, access),
        }
    }

    /// Position of a read of whole lines in adjacent slots: only whole lines can be checked. A summary lies
    /// between any two segments.
    #[inline]
    fn find_hit(&self, call: &Call, access: &Access) -> Option<u64> {
        let (shared, keys) = (&*self.shared, keys_of(&access.bytes));
        let is_whole = (access.bytes.start | access.bytes.end).is_multiple_of(LINE_BYTES);
        if call.request.operation != Operation::Read || !is_whole || !shared.serves_hits.load(Relaxed) {
            return None;
        }
        let (position, count) = (shared.lookup(keys.start)?, keys.end - keys.start);
        let slots = shared.slot(position)..shared.slot(position) + count;
        let holds = |(slot, key)| shared.index.line(slot).is_some_and(|line| line.key() == key);
        if position + count > shared.written() || !slots.clone().zip(keys).all(holds) {
            return None;
        }
        slots.filter(|_| !access.is_uncached).for_each(|slot| shared.index.note_hit(slot));
        Some(position)
    }

    fn read(&self, mut call: Call, access: Access, position: u64) {
        let (disk, offset) = self.shared.map.locate(self.shared.slot(position));
        let (len, block) =
            (access.bytes.end - access.bytes.start, self.shared.fast[disk].info().block_size());
        let Reads { channels, calls, .. } = &mut *self.reads.borrow_mut();
        let Some(channel) = channels[disk].as_mut() else {
            return self.forward(call, access);
        };
        let (lba, payload) = (Lba(block.blocks_in(offset).0), std::mem::take(&mut call.request.payload));
        match channel.submit(Request::read(calls.vacant_key() as u64, lba, block.blocks_in(len), payload)) {
            Ok(()) => drop(calls.insert((call, access, position))),
            Err(Rejected(request)) => {
                call.request.payload = request.payload;
                self.forward(call, access);
            }
        }
    }

    fn forward(&self, call: Call, access: Access) {
        let (disk, _) = split(access.bytes.start);
        let connect = || Sender::connect(&self.handle, &self.shared.jobs, disk);
        self.senders.borrow_mut().entry(disk).or_insert_with(connect).send(call, access);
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
            let (mut call, access, position) = calls.remove(crate::to_usize(tag));
            call.request.payload = payload;
            // The payload remembers these checksums, so a pool that checks the same data computes none.
            let is_right = |(line, key)| {
                let slot = self.shared.slot(position + (key - keys_of(&access.bytes).start));
                self.shared.index.sum(slot) == Some(call.request.payload.page_checksum(line))
            };
            if result.is_ok()
                && (keys_of(&access.bytes).enumerate().all(is_right) || planted!("mixed-cache-rot-served"))
                && self.shared.is_intact(position)
            {
                hits += 1;
                call.complete(Ok(()));
            } else {
                self.forward(call, access);
            }
        }
        self.shared.counters.hits.fetch_add(hits, Relaxed);
        Progress::Busy
    }
}
