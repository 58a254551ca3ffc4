//! One reactor's side of a relay: the slots of a link, and the task that takes its replies.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};

use basalt_dma::{Loan, Payload};
use basalt_reactor::Handle;
use crossbeam_queue::ArrayQueue;
use futures::task::AtomicWaker;
use slab::Slab;

use super::{Call, Entry, LINK_DEPTH, Link, Relay};
use crate::{IoError, Operation};

/// Sending end of a link. The link stays until its last sender is dropped and its last request has ended.
pub struct Sender<M>(Rc<Local<M>>);

type Registry<M> = RefCell<Vec<Weak<Local<M>>>>;

/// State of a link that stays on the sending reactor.
struct Local<M> {
    handle: Handle,
    relay: Arc<Relay<M>>,
    lane: u8,
    link: Arc<Link<M>>,
    slots: RefCell<Slots>,
    /// Calls that wait for a slot. The depths of the inboxes bound it.
    backlog: RefCell<VecDeque<(Call, M)>>,
    /// The reactor keeps this list only while it is held.
    _registry: Rc<Registry<M>>,
}

#[derive(Default)]
struct Slots {
    calls: Slab<Call>,
    /// Loan of each key that `calls` has ever had.
    loans: Vec<Loan>,
}

impl<M: 'static> Sender<M> {
    /// Finds or makes this reactor's link. Each `lane` has its own, so a stalled one takes no other's slots.
    #[must_use]
    pub fn connect(handle: &Handle, relay: &Arc<Relay<M>>, lane: u8) -> Self {
        let registry: Rc<Registry<M>> = handle.singleton(Rc::default);
        registry.borrow_mut().retain(|local| local.strong_count() > 0);
        let is_wanted = |local: &Rc<Local<M>>| Arc::ptr_eq(&local.relay, relay) && local.lane == lane;
        if let Some(local) = registry.borrow().iter().filter_map(Weak::upgrade).find(is_wanted) {
            return Self(local);
        }
        let (jobs, replies) = (ArrayQueue::new(LINK_DEPTH), ArrayQueue::new(LINK_DEPTH));
        let link = Arc::new(Link { jobs, replies, sender: AtomicWaker::new() });
        relay.0.change_links(|links| links.push(Arc::clone(&link)));
        let local = Rc::new(Local {
            handle: handle.clone(),
            relay: Arc::clone(relay),
            lane,
            link,
            slots: RefCell::default(),
            backlog: RefCell::default(),
            _registry: Rc::clone(&registry),
        });
        registry.borrow_mut().push(Rc::downgrade(&local));
        let polled = Rc::clone(&local);
        drop(handle.spawn(poll_fn(move |context| polled.poll(context))));
        Self(local)
    }

    /// Sends a call that has passed [`crate::provider::check`]. A read must bring its memory.
    pub fn send(&self, call: Call, message: M) {
        let local = &*self.0;
        if local.has_free_slot() {
            return local.start(call, message);
        }
        let mut backlog = local.backlog.borrow_mut();
        if backlog.len() == backlog.capacity() {
            backlog.retain(|(call, _)| !call.is_abandoned());
        }
        backlog.push_back((call, message));
    }
}

impl<M> Drop for Sender<M> {
    fn drop(&mut self) {
        self.0.link.sender.wake();
    }
}

impl<M> Local<M> {
    /// Takes the replies, and gives their slots to the backlog at once, so that no new call overtakes it.
    fn poll(self: &Rc<Self>, context: &Context<'_>) -> Poll<()> {
        self.link.sender.register(context.waker());
        while let Some((slot, result)) = self.link.replies.pop() {
            self.finish(slot, result);
        }
        if self.relay.is_closed() {
            while let Some(slot) = self.link.jobs.pop().map(|entry| entry.slot) {
                self.finish(slot, None);
            }
        }
        while self.has_free_slot() {
            let Some((call, message)) = self.backlog.borrow_mut().pop_front() else { break };
            if !call.is_abandoned() {
                self.start(call, message);
            }
        }
        let is_unused = Rc::strong_count(self) == 1 && self.slots.borrow().calls.is_empty();
        if is_unused { Poll::Ready(()) } else { Poll::Pending }
    }

    fn has_free_slot(&self) -> bool {
        self.slots.borrow().calls.len() < LINK_DEPTH
    }

    fn start(&self, mut call: Call, message: M) {
        let Slots { calls, loans } = &mut *self.slots.borrow_mut();
        let (slot, operation) = (calls.vacant_key(), call.request.operation);
        if slot == loans.len() {
            loans.push(Loan::default());
        }
        let (loan, payload, pool) = (&mut loans[slot], &mut call.request.payload, self.handle.buffers());
        let data = match operation {
            Operation::Read => loan.lend_mut(mem::take(payload), pool),
            Operation::Flush | Operation::Unmap | Operation::WriteZeroes { .. } => {
                loan.lend(Payload::None, pool)
            }
            _ => loan.lend(mem::take(payload), pool),
        };
        calls.insert(call);
        let pushed = self.link.jobs.push(Entry { slot, operation, message, data });
        assert!(pushed.is_ok(), "the ring has room for every slot");
        // A close after this check wakes the link's task too, which then takes the entry back.
        if self.relay.is_closed() { &self.link.sender } else { &self.relay.0.receiver }.wake();
    }

    fn finish(&self, slot: usize, result: Option<Result<(), IoError>>) {
        let Slots { calls, loans } = &mut *self.slots.borrow_mut();
        let mut call = calls.remove(slot);
        match loans[slot].reclaim() {
            Payload::None => {}
            payload => call.request.payload = payload,
        }
        match result {
            Some(result) => call.complete(result),
            None => call.hand_back(),
        }
    }
}

impl<M> Drop for Local<M> {
    fn drop(&mut self) {
        // Entries are left only if this reactor ends. Dropping them ends their loans.
        while self.link.jobs.pop().is_some() {}
        self.relay.0.change_links(|links| links.retain(|link| !Arc::ptr_eq(link, &self.link)));
    }
}
