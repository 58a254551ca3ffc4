//! Poller that runs a target's connections on a reactor.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use basalt_bdev::Completion;
use basalt_clock::Instant;
use basalt_nvme_wire::Sqe;
use basalt_nvme_wire::rdma::{AcceptData, Rejection, RequestData};
use basalt_nvmf_engine::{HostEvent, HostLog, NamespaceChannels, QueuePair};
use basalt_nvmf_target::{Queue, Target};
use basalt_reactor::{Handle, Progress, Remote};
use basalt_stream::{Admission, ConnectionLimits, Mailbox, wake};
use slab::Slab;
use zerocopy::{FromBytes, IntoBytes};

use super::session::{Session, Shared};
use super::{LIMITS, RdmaMeter, RdmaTargetStats};
use crate::connections::{Connections, Depths};
use crate::poll_group::Role;
use crate::verbs::Request;
use crate::{Provider, RdmaError};

/// Interval at which connections check their timeouts.
const TICK: Duration = Duration::from_millis(100);
/// A capsule is held for one turn only, so few receives serve many queues.
const ROLE: Role =
    Role { receives: 1024, message_bytes: size_of::<Sqe>() + LIMITS.in_capsule_bytes_max as usize };

/// Message to a worker.
pub(super) enum WorkerMessage {
    /// Connection request, with its share of the reactor's load.
    Admit(Request, Arc<()>),
    /// Refresh of the session with this token.
    Refresh(usize),
    Stop,
}

/// Messages from any thread.
pub(super) struct Inbox {
    remote: Remote,
    messages: Mailbox<WorkerMessage>,
}

impl Inbox {
    pub(super) fn new(remote: Remote) -> Arc<Self> {
        Arc::new(Self { remote, messages: Mailbox::default() })
    }

    pub(super) fn give(&self, message: WorkerMessage) {
        self.messages.give(message);
        wake(&self.remote);
    }
}

/// Waker of one session. Its token may be another's by then, which does no harm.
struct SessionWaker(usize, Arc<Inbox>);

impl Wake for SessionWaker {
    fn wake(self: Arc<Self>) {
        self.1.give(WorkerMessage::Refresh(self.0));
    }
}

/// Sessions of one reactor.
pub(super) struct Worker {
    /// Dropped before the sessions, whose buffers its queue pairs write to.
    shared: Shared,
    sessions: Slab<Session>,
    /// Sessions that are advanced in this turn.
    active: Vec<usize>,
    target: Arc<Target>,
    inbox: Arc<Inbox>,
    admission: Rc<Admission>,
    completions: Vec<Completion>,
    version: u64,
    next_tick: Option<Instant>,
    stopping: bool,
    refused: u64,
    meter: RdmaMeter,
    metered: RdmaTargetStats,
}

impl Worker {
    /// Starts a worker. It ends after [`WorkerMessage::Stop`], once devices have returned all its requests.
    pub(super) fn start(
        handle: &Handle,
        inbox: Arc<Inbox>,
        target: Arc<Target>,
        provider: Arc<dyn Provider>,
        meter: RdmaMeter,
    ) {
        let woken = Arc::downgrade(&inbox);
        target.on_change(move || woken.upgrade().iter().for_each(|inbox| wake(&inbox.remote)));
        let mut worker = Self {
            shared: Shared {
                connections: Connections::new(handle, provider, ROLE),
                handle: handle.clone(),
                channels: NamespaceChannels::new(handle.clone()),
                log: HostLog::default(),
            },
            sessions: Slab::new(),
            active: Vec::new(),
            target,
            inbox,
            admission: Admission::of(handle, LIMITS.transfer_bytes_max as usize),
            completions: Vec::new(),
            version: 0,
            next_tick: None,
            stopping: false,
            refused: 0,
            meter,
            metered: RdmaTargetStats::default(),
        };
        let poller = Rc::new(Cell::new(None));
        let own = Rc::clone(&poller);
        poller.set(Some(handle.add_poller(move || {
            let progress = worker.poll();
            if worker.stopping
                && worker.sessions.is_empty()
                && let Some(poller) = own.get()
            {
                worker.publish();
                worker.shared.handle.remove_poller(poller);
            }
            progress
        })));
    }

    fn poll(&mut self) -> Progress {
        let version = self.target.version();
        let changed = std::mem::replace(&mut self.version, version) != version;
        let tick = self.next_tick.take_if(|at| *at <= self.shared.handle.now()).is_some();
        let mut progress = self.shared.connections.poll();
        while let Some((token, notice)) = self.shared.connections.next_notice() {
            activate(&mut self.sessions[token], token, &mut self.active).notice(notice, &mut self.shared);
        }
        for message in self.inbox.messages.take() {
            progress = Progress::Busy;
            self.handle_message(message);
        }
        if changed || tick {
            for (token, session) in &mut self.sessions {
                activate(session, token, &mut self.active).refresh(tick, &mut self.shared);
            }
        }
        progress = progress.or(self.advance());
        if tick {
            self.shared.log.tick(self.shared.handle.now());
            self.publish();
            if !self.sessions.is_empty() || self.shared.log.is_pending() {
                self.tick_later();
            }
        }
        progress.or(self.shared.connections.flush())
    }

    /// Takes the completions of devices, and lets active sessions go on.
    fn advance(&mut self) -> Progress {
        self.shared.channels.poll(&mut self.completions);
        let mut progress = Progress::busy_if(!self.completions.is_empty());
        for completion in self.completions.drain(..) {
            self.sessions[QueuePair::connection_of(completion.tag)].completed(completion, &mut self.shared);
        }
        self.active.retain(|&token| {
            let session = &mut self.sessions[token];
            progress = progress.or(session.advance(&mut self.shared));
            if session.is_done() {
                self.sessions.remove(token);
                progress = Progress::Busy;
                return false;
            }
            session.listed = session.has_work();
            session.listed
        });
        progress
    }

    fn handle_message(&mut self, message: WorkerMessage) {
        match message {
            WorkerMessage::Admit(request, load) => {
                if let Err(error) = self.admit(request, load) {
                    self.shared.log.note(self.shared.handle.now(), &HostEvent::NotAccepted(&"rdma", &error));
                }
                self.tick_later();
            }
            WorkerMessage::Refresh(token) => {
                if let Some(session) = self.sessions.get_mut(token) {
                    activate(session, token, &mut self.active).refresh(false, &mut self.shared);
                }
            }
            WorkerMessage::Stop => {
                self.stopping = true;
                for (token, session) in &mut self.sessions {
                    activate(session, token, &mut self.active).close(&mut self.shared);
                }
            }
        }
    }

    fn admit(&mut self, request: Request, load: Arc<()>) -> Result<(), RdmaError> {
        let Shared { connections, handle, log, .. } = &mut self.shared;
        let entries = match entries(&request.private_data) {
            Ok(entries) => entries,
            Err(rejection) => {
                log.note(handle.now(), &HostEvent::Violation(&rejection.describe()));
                return connections.reject(request, rejection);
            }
        };
        let Some((permit, quota)) =
            self.admission.admit_host_or_link(request.peer, ConnectionLimits::DEFAULT)
        else {
            self.refused += 1;
            log.note(handle.now(), &HostEvent::Refused(request.peer));
            return connections.reject(request, Rejection::NO_RESOURCES);
        };
        let token = self.sessions.vacant_key();
        let waker = Arc::new(SessionWaker(token, Arc::clone(&self.inbox)));
        let queue =
            Queue::new(Arc::clone(&self.target), LIMITS).reached_at(request.local).woken_by(waker.into());
        let queue =
            queue.coming_from(request.peer).only_for_links(permit.is_candidate()).authenticating_on(handle);
        let answer = AcceptData { receive_size: entries.into(), ..AcceptData::default() };
        // A command needs a transfer and a response.
        let depths = Depths { sends: 2 * u32::from(entries), receives: entries.into() };
        connections.accept(token, request, depths, answer.as_bytes())?;
        self.sessions.insert(Session::new(
            token,
            QueuePair::new(queue, token, quota),
            permit,
            load,
            handle.now(),
        ));
        Ok(())
    }

    fn tick_later(&mut self) {
        let handle = &self.shared.handle;
        handle.wake_at(*self.next_tick.get_or_insert(handle.now() + TICK));
    }

    fn publish(&mut self) {
        let stats = RdmaTargetStats {
            connections: self.sessions.len(),
            running: self.shared.channels.running(),
            refused: self.refused + self.shared.log.crowded_out(),
            hosts_refused: self.shared.log.refusals(),
            violations: self.shared.log.violations(),
        };
        self.meter.replace(&mut self.metered, stats);
    }
}

fn activate<'a>(session: &'a mut Session, token: usize, active: &mut Vec<usize>) -> &'a mut Session {
    if !std::mem::replace(&mut session.listed, true) {
        active.push(token);
    }
    session
}

/// Entries of the queue that a request asks for. Linux sends HSQSIZE 0's based and HRQSIZE 1's based
/// (drivers/nvme/host/rdma.c, `nvme_rdma_route_resolved`). The acceptance tells a host that asks for more
/// than the limit what it gets.
fn entries(private_data: &[u8]) -> Result<u16, Rejection> {
    let (data, _) = RequestData::ref_from_prefix(private_data).map_err(|_| Rejection::LENGTH)?;
    match (data.format.get(), data.send_size.get(), data.receive_size.get()) {
        (1.., _, _) => Err(Rejection::FORMAT),
        (_, 0, _) => Err(Rejection::SEND_SIZE),
        (_, _, 0) => Err(Rejection::RECEIVE_SIZE),
        (_, send_size, _) => Ok(send_size.saturating_add(1).min(LIMITS.queue_entries_max)),
    }
}
