//! Aborts of commands, by an Abort command or because their host was preempted: the requests that go to the
//! queues that hold them.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use basalt_nvme_wire::Status;
use basalt_nvmf_transport::{CommandId, ControllerId, HostId, QueueId};
use basalt_reservation::Drain;

use crate::changes::Changes;
use crate::link::ControllerLink;
use crate::namespace::Namespace;
use crate::queue::QUEUE_OVER;

/// Tracker for the shutdown of a controller's or a connection's I/O queues. Each abort request holds a
/// reference, and dropping the last one reports that the queues have drained.
pub(crate) struct QueuesEnd {
    ended: Arc<AtomicBool>,
    changes: Arc<Changes>,
}

impl QueuesEnd {
    /// Asks these queues to abort their commands. The returned flag is set once none of them can reach a
    /// namespace.
    pub(crate) fn order(inboxes: &[Arc<AbortInbox>], changes: &Arc<Changes>) -> Arc<AtomicBool> {
        Self::give(changes, |end| end.of(inboxes))
    }

    /// Asks the admin queues behind `inboxes` whether their hosts are still connected. The controllers of
    /// those that are not end, and their commands are aborted as by [`QueuesEnd::order`].
    pub(crate) fn order_if_left(inboxes: &[Arc<AbortInbox>], changes: &Arc<Changes>) -> Arc<AtomicBool> {
        Self::give(changes, |end| {
            for inbox in inboxes {
                inbox.give(AbortRequest(AbortScope::Host { end: Arc::clone(end) }));
            }
        })
    }

    fn give(changes: &Arc<Changes>, orders: impl FnOnce(&Arc<Self>)) -> Arc<AtomicBool> {
        let ended = Arc::<AtomicBool>::default();
        orders(&Arc::new(Self { ended: Arc::clone(&ended), changes: Arc::clone(changes) }));
        changes.note();
        ended
    }

    fn of(self: &Arc<Self>, inboxes: &[Arc<AbortInbox>]) {
        for inbox in inboxes {
            inbox.give(AbortRequest(AbortScope::Queue { _end: Arc::clone(self) }));
        }
    }
}

impl Drop for QueuesEnd {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Release);
        self.changes.note();
    }
}

/// Outcome of an Abort command, set asynchronously.
#[derive(Debug, Default)]
pub(crate) struct AbortTicket(AtomicU8);

const ABORTED: u8 = 1;
const NOT_ABORTED: u8 = 2;

impl AbortTicket {
    /// True if the command was aborted, false if not, once that is known.
    pub(crate) fn outcome(&self) -> Option<bool> {
        match self.0.load(Ordering::Acquire) {
            ABORTED => Some(true),
            NOT_ABORTED => Some(false),
            _ => None,
        }
    }
}

/// Abort command that waits for its request to be executed. Dropping this completes it.
struct Asked {
    command: CommandId,
    aborted: bool,
    ticket: Arc<AbortTicket>,
    changes: Arc<Changes>,
}

impl Drop for Asked {
    fn drop(&mut self) {
        self.ticket.0.store(if self.aborted { ABORTED } else { NOT_ABORTED }, Ordering::Release);
        self.changes.note();
    }
}

enum AbortScope {
    Namespace { uuid: [u8; 16], only_writes: bool, _drain: Arc<Drain> },
    Queue { _end: Arc<QueuesEnd> },
    Host { end: Arc<QueuesEnd> },
    Command(Asked),
}

/// Request to one queue: to abort all commands in flight, all on one namespace, or one command; or to check
/// whether its host is still connected. Dropping it signals that it is done.
pub struct AbortRequest(AbortScope);

impl AbortRequest {
    /// Request to abort all commands on a namespace.
    pub(crate) fn namespace(uuid: [u8; 16], drain: &Arc<Drain>) -> Self {
        Self(AbortScope::Namespace { uuid, only_writes: false, _drain: Arc::clone(drain) })
    }

    /// Request to abort the commands that change a namespace.
    pub(crate) fn writes(uuid: [u8; 16], drain: &Arc<Drain>) -> Self {
        Self(AbortScope::Namespace { uuid, only_writes: true, _drain: Arc::clone(drain) })
    }

    /// True if it spares the commands that change no data.
    pub fn is_for_writes(&self) -> bool {
        matches!(self.0, AbortScope::Namespace { only_writes: true, .. })
    }

    /// Request to abort one command; `ticket` gets the outcome.
    pub(crate) fn one(command: CommandId, ticket: &Arc<AbortTicket>, changes: &Arc<Changes>) -> Self {
        let (ticket, changes) = (Arc::clone(ticket), Arc::clone(changes));
        Self(AbortScope::Command(Asked { command, aborted: false, ticket, changes }))
    }

    /// Command to abort; `None` for a request about all commands, or all on a namespace.
    pub fn command(&self) -> Option<CommandId> {
        match &self.0 {
            AbortScope::Namespace { .. } | AbortScope::Queue { .. } | AbortScope::Host { .. } => None,
            AbortScope::Command(asked) => Some(asked.command),
        }
    }

    /// True if the request asks whether the host has closed the connection. If it has, call
    /// [`Queue::host_has_left`](crate::Queue::host_has_left) and close the connection on this side too.
    pub fn asks_for_host(&self) -> bool {
        matches!(self.0, AbortScope::Host { .. })
    }

    /// Asks these I/O queues to abort their commands, as a part of this request.
    pub(crate) fn hand_on(&self, inboxes: &[Arc<AbortInbox>]) {
        if let AbortScope::Host { end } = &self.0 {
            end.of(inboxes);
        }
    }

    /// Notes that the command was aborted and has no effect any more.
    pub fn note_aborted(&mut self) {
        if let AbortScope::Command(asked) = &mut self.0 {
            asked.aborted = true;
        }
    }

    /// True if it is about all commands on this namespace; `None`: one that is gone.
    pub fn concerns(&self, namespace: Option<&Namespace>) -> bool {
        match self.0 {
            AbortScope::Namespace { uuid, .. } => namespace.is_some_and(|n| n.identity().uuid == uuid),
            AbortScope::Queue { .. } => true,
            AbortScope::Host { .. } | AbortScope::Command(_) => false,
        }
    }

    /// Status that the commands end with.
    pub fn status(&self) -> Status {
        match self.0 {
            AbortScope::Namespace { .. } => Status::ABORTED_PREEMPT,
            AbortScope::Queue { .. } | AbortScope::Host { .. } => QUEUE_OVER,
            AbortScope::Command(_) => Status::ABORT_REQUESTED,
        }
    }
}

impl fmt::Debug for AbortRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AbortRequest").field("command", &self.command()).finish_non_exhaustive()
    }
}

/// Inbox of one queue for abort requests. Lives as long as the queue may have commands at devices.
#[derive(Debug)]
pub(crate) struct AbortInbox {
    link: Arc<ControllerLink>,
    queue: QueueId,
    waiting: AtomicBool,
    orders: Mutex<Vec<AbortRequest>>,
}

impl AbortInbox {
    pub(crate) fn new(link: &Arc<ControllerLink>, queue: QueueId) -> Self {
        Self { link: Arc::clone(link), queue, waiting: AtomicBool::new(false), orders: Mutex::default() }
    }

    pub(crate) fn link(&self) -> &ControllerLink {
        &self.link
    }

    pub(crate) fn host(&self) -> HostId {
        self.link.association.host.id
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.queue.is_admin()
    }

    pub(crate) fn is_of(&self, controller: ControllerId, queue: QueueId) -> bool {
        !self.is_admin() && self.link.id == controller && self.queue == queue
    }

    /// True if its queue is one of this controller.
    pub(crate) fn is_of_link(&self, link: &Arc<ControllerLink>) -> bool {
        Arc::ptr_eq(&self.link, link)
    }

    /// True if its queue belongs to another controller of the same host or of one that `link` succeeds, and
    /// `over` matches whether that controller has ended.
    pub(crate) fn is_beside(&self, link: &Arc<ControllerLink>, over: bool) -> bool {
        let (own, host) = (&self.link.association.host, &link.association.host);
        let is_related = (own.nqn == host.nqn && own.id == host.id) || link.succeeds(&self.link);
        !self.is_of_link(link) && self.link.is_gone() == over && is_related
    }

    /// Ends its controller if that is of another run than `successor`, or has been silent for longer than the
    /// keep alive timeout; true if so.
    pub(crate) fn end_if_stale(&self, successor: &ControllerLink) -> bool {
        let runs = self.link.instance.get().zip(successor.instance.get());
        let stale = self.link.is_silent() || runs.is_some_and(|(own, new)| own.number != new.number);
        if stale {
            self.link.end();
        }
        stale
    }

    pub(crate) fn give(&self, order: AbortRequest) {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner).push(order);
        self.waiting.store(true, Ordering::Release);
    }

    /// Takes the requests that arrived since the last call.
    pub(crate) fn take(&self) -> Vec<AbortRequest> {
        if !self.waiting.swap(false, Ordering::Acquire) {
            return Vec::new();
        }
        std::mem::take(&mut *self.orders.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
