//! In-process transport: queues from a host to the target of the same daemon, without a socket or a copy.
//!
//! Commands pass the engine that serves the network. So access, path state, reservations and drains hold as
//! for any host.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use basalt_bdev::Completion;
use basalt_clock::Instant;
use basalt_dma::{Buffer, BufferBudget, BufferQuota, Lent, Payload, PeerUsage};
use basalt_nvme_wire::{Cqe, Sgl, Sqe};
use basalt_nvmf_engine::{Context, DataRequest, NamespaceChannels, QueuePair, Transport};
use basalt_nvmf_host::{
    Command, Connector, Data, FusedPair, HostQueue, HostTransport, Outcome, QueueError, QueueSetup, Refused,
    Route,
};
use basalt_nvmf_target::{Queue, Target};
use basalt_nvmf_tcp::TcpTargetOptions;
use basalt_reactor::{Handle, PollerId, Progress};
use slab::Slab;

use super::tick::next_tick;

/// Route to `target`.
pub(super) fn route(target: &Arc<Target>) -> Route {
    let transport = HostTransport::Other(Arc::new(LocalConnector(Arc::clone(target))));
    Route { transport, address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)) }
}

#[derive(Debug)]
struct LocalConnector(Arc<Target>);

/// Host's handle of a session. A poller holds the session too, until devices have given its requests back.
struct LocalQueue(Rc<RefCell<Session>>);

struct Session {
    handle: Handle,
    target: Arc<Target>,
    /// Target's end; `None` once it is over and drained, which frees its controller.
    pair: Option<QueuePair>,
    channels: NamespaceChannels,
    completions: Vec<Completion>,
    host: HostEnd,
    version: u64,
    next_tick: Instant,
    waker: Option<Waker>,
    poller: Option<PollerId>,
}

/// Host's end, to which the engine sends.
#[derive(Default)]
struct HostEnd {
    depth: usize,
    /// Tags and memory of commands, by their identifiers.
    commands: Slab<(u64, Payload)>,
    outcomes: Vec<Outcome>,
    /// Bytes of the pool that reads have brought and that are still charged.
    delivered: usize,
    /// Set when a command was taken since the last poll.
    has_new_work: bool,
    over: Option<QueueError>,
}

impl Connector for LocalConnector {
    fn name(&self) -> &'static str {
        "local"
    }

    fn connect(&self, handle: &Handle, setup: QueueSetup) -> Result<Box<dyn HostQueue>, QueueError> {
        let (limits, pool_bytes) = (TcpTargetOptions::default().limits, handle.buffers().stats().limit_bytes);
        // The budget is the queue's own. The socket has charged these requests to the reactor's, and a second
        // charge could deadlock.
        let budget = BufferBudget::new(pool_bytes, limits.transfer_bytes_max as usize);
        let quota = BufferQuota::new(&budget, &PeerUsage::default());
        let queue = Queue::new(Arc::clone(&self.0), limits).authenticating_on(handle);
        let session = Rc::new(RefCell::new(Session {
            handle: handle.clone(),
            target: Arc::clone(&self.0),
            pair: Some(QueuePair::new(queue, 0, quota)),
            channels: NamespaceChannels::new(handle.clone()),
            completions: Vec::new(),
            host: HostEnd { depth: setup.depth.into(), ..HostEnd::default() },
            version: 0,
            next_tick: handle.now(),
            waker: None,
            poller: None,
        }));
        let polled = Rc::clone(&session);
        session.borrow_mut().poller =
            Some(handle.add_poller(move || polled.borrow_mut().poll_in_background()));
        Ok(Box::new(LocalQueue(session)))
    }
}

impl Session {
    fn engine(&mut self) -> Option<(&mut QueuePair, Context<'_, HostEnd>)> {
        let (now, pool) = (self.handle.now(), self.handle.buffers());
        Some((
            self.pair.as_mut()?,
            Context { now, pool, channels: &mut self.channels, transport: &mut self.host },
        ))
    }

    fn begin(&mut self, tag: u64, Command { mut sqe, data }: Command) {
        let (payload, capsule) = memory_of(data);
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let sgl =
            if capsule.is_some() { Sgl::InCapsule { offset: 0, length } } else { Sgl::Transport { length } };
        sqe.sgl = sgl.emit();
        sqe.command_id = u16::try_from(self.host.commands.insert((tag, payload))).unwrap_or(u16::MAX).into();
        self.host.has_new_work = true;
        let Some((pair, mut context)) = self.engine() else { return };
        let bytes = capsule.as_ref().and_then(Lent::still).unwrap_or_default();
        match (pair.command(&sqe, bytes, &mut context), capsule) {
            (Ok(Some(write)), Some(data)) => pair.submit_lent(write, data, &mut context),
            (Ok(_), _) => {}
            (Err(_), _) => self.end(QueueError::Closed),
        }
    }

    /// Serves a queue that its host does not poll in every turn.
    fn poll_in_background(&mut self) -> Progress {
        if self.waker.is_none() && self.host.over.is_none() {
            return Progress::Idle;
        }
        let progress = self.serve();
        if !self.host.outcomes.is_empty() {
            self.waker.iter().for_each(Waker::wake_by_ref);
        }
        if self.host.over.is_some() && self.pair.take_if(|pair| pair.submitted() == 0).is_some() {
            self.poller.iter().for_each(|poller| self.handle.remove_poller(*poller));
            return Progress::Busy;
        }
        progress
    }

    fn serve(&mut self) -> Progress {
        self.refresh();
        let mut progress = Progress::busy_if(std::mem::take(&mut self.host.has_new_work));
        let mut completions = std::mem::take(&mut self.completions);
        if let Some((pair, mut context)) = self.engine().filter(|(pair, _)| pair.has_work()) {
            context.channels.poll(&mut completions);
            progress = progress.or(Progress::busy_if(!completions.is_empty()));
            if context.transport.over.is_some() {
                completions.drain(..).for_each(|completion| pair.discard(completion));
            } else {
                completions.drain(..).for_each(|completion| pair.completed(completion, &mut context));
                pair.data_sent(std::mem::take(&mut context.transport.delivered));
                progress = progress.or(pair.retry_devices(&mut context)).or(pair.retry_memory(&mut context));
            }
        }
        self.completions = completions;
        progress
    }

    /// Applies changes of the target, and runs the timeouts.
    fn refresh(&mut self) {
        let (version, now) = (self.target.version(), self.handle.now());
        if version == self.version && now < self.next_tick {
            return;
        }
        (self.version, self.next_tick) = (version, next_tick(now));
        self.handle.wake_at(self.next_tick);
        let Some((pair, mut context)) = self.engine() else { return };
        let has_host = pair.handle_abort_requests(&mut context) && context.transport.over.is_none();
        for (nsid, error) in pair.take_open_failures() {
            tracing::debug!(%nsid, %error, "a socket's volume cannot be opened");
        }
        if !has_host || pair.tick(&mut context).is_err() {
            self.end(QueueError::Closed);
        }
    }

    fn end(&mut self, error: QueueError) {
        if self.host.over.is_some() {
            return;
        }
        (self.host.over, self.host.has_new_work) = (Some(error), true);
        if let Some(pair) = &mut self.pair {
            pair.close(&mut self.channels);
        }
        let failed =
            self.host.commands.drain().map(|(tag, payload)| Outcome { tag, result: Err(error), payload });
        self.host.outcomes.extend(failed);
    }
}

/// Memory of a command, and its data for the controller as a view that does not change.
fn memory_of(data: Data) -> (Payload, Option<Lent>) {
    let view = match data {
        Data::None | Data::ToController(Payload::None) => return (Payload::None, None),
        Data::ToHost(buffer) => return (buffer.into(), None),
        Data::ToController(Payload::Lent(view)) if view.still().is_some() => view,
        Data::ToController(other) => Buffer::copy_of(&other.to_vec()).into_lent(),
        Data::Bytes(bytes) => Buffer::copy_of(&bytes).into_lent(),
    };
    (view.clone().into(), Some(view))
}

impl HostEnd {
    fn outstanding(&self) -> usize {
        self.commands.len() + self.outcomes.len()
    }

    fn admit<C>(&self, count: usize, commands: C) -> Result<C, Refused<C>> {
        match self.over {
            Some(error) => Err(Refused::Over(error)),
            None if self.outstanding() + count > self.depth => Err(Refused::Full(Box::new(commands))),
            None => Ok(commands),
        }
    }

    /// Ends a command; `fill` puts the controller's data into its memory.
    fn finish(&mut self, completion: &Cqe, fill: impl FnOnce(&mut Buffer)) {
        let Some((tag, mut payload)) = self.commands.try_remove(completion.command_id.get().into()) else {
            return;
        };
        if let Payload::Buffer(buffer) = &mut payload {
            fill(buffer);
        }
        self.outcomes.push(Outcome { tag, result: Ok(*completion), payload });
    }
}

impl Transport for HostEnd {
    fn copies_lent_data(&self) -> bool {
        false
    }

    fn lends_capsules(&self) -> bool {
        true
    }

    fn has_host_left(&mut self) -> bool {
        self.over.is_some()
    }

    fn request_data(&mut self, _: DataRequest<'_>) {
        unreachable!("all data for the controller is in capsules")
    }

    fn send_data(&mut self, _: &Sqe, data: Payload, completion: &Cqe, _: bool) {
        self.delivered += data.pool_bytes();
        self.finish(completion, |buffer| match data {
            Payload::Buffer(read) => *buffer = read,
            other => other.copy_to(0, buffer),
        });
    }

    fn send_bytes(&mut self, _: &Sqe, data: &[u8], completion: &Cqe) {
        self.finish(completion, |buffer| buffer[..data.len()].copy_from_slice(data));
    }

    fn send_completion(&mut self, completion: &Cqe) {
        self.finish(completion, |_| {});
    }
}

impl HostQueue for LocalQueue {
    fn submit(&mut self, tag: u64, command: Command) -> Result<(), Refused> {
        let mut session = self.0.borrow_mut();
        session.host.admit(1, command).map(|command| session.begin(tag, command))
    }

    fn submit_fused(&mut self, tags: [u64; 2], pair: FusedPair) -> Result<(), Refused<FusedPair>> {
        let mut session = self.0.borrow_mut();
        let pair = session.host.admit(2, pair)?;
        session.begin(tags[0], pair.compare);
        session.begin(tags[1], pair.write);
        Ok(())
    }

    fn poll(&mut self, outcomes: &mut Vec<Outcome>) -> Progress {
        let mut session = self.0.borrow_mut();
        let progress = session.serve().or(Progress::busy_if(!session.host.outcomes.is_empty()));
        outcomes.append(&mut session.host.outcomes);
        progress
    }

    fn has_room(&self) -> bool {
        self.0.borrow().host.admit(1, ()).is_ok()
    }

    fn outstanding(&self) -> usize {
        self.0.borrow().host.outstanding()
    }

    fn over(&self) -> Option<QueueError> {
        self.0.borrow().host.over
    }

    fn end(&mut self, error: QueueError) {
        self.0.borrow_mut().end(error);
    }

    fn set_in_capsule_max(&mut self, _: u32) {}

    fn wake_on_ready(&mut self, waker: Option<Waker>) {
        self.0.borrow_mut().waker = waker;
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        self.wake_on_ready(None);
        self.end(QueueError::ClosedHere);
    }
}
