//! The thread that owns the member: inputs from bounded queues in, outputs to bounded queues out.
//!
//! The member is synchronous and blocks on its disk, so it has a thread of its own. Inputs that arrive during
//! a sync are handled together in the next turn of its loop. This is group commit: one sync serves many
//! requests.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use arc_swap::ArcSwap;
use basalt_clock::Instant;
use basalt_core::{
    ClientRequest, Event, EventKind, Fatal, LoadedSnapshot, Member, NodeMessage, Now, Outputs, Reply,
    ReplyTo, SLICE, SessionId, Status, ToNode,
};
use basalt_model::{MemberId, Node, NodeName, Receipt, Snapshot, State, Timestamp, Volume};
use basalt_raft::{DirectoryDisk, DiskError, PeerBody, PeerMessage, WrittenSnapshot};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use crate::{
    addresses::{AddressBook, Sources},
    config::Addresses,
    cpu_meter::CpuMeter,
    peers::Peers,
    relay::Relay,
};

/// Inputs that wait for the thread. At the limit clients are told that the member is overloaded, and peer
/// messages are dropped, which raft expects of a network.
const INPUTS_MAX: usize = 8_192;
/// CPU time from which a turn is logged, with the times at which its stages ended.
const LONG_TURN: Duration = Duration::from_millis(70);
/// Most event batches buffered for a slow watcher. One that lags further resumes from the member's history.
const EVENT_TURNS_MAX: usize = 4_096;

/// Events of one turn. A revision is never spread over two turns.
pub(crate) type EventBatch = Arc<[Event]>;

/// Closure that reads the member's state on the member's thread.
type Inspection = Box<dyn FnOnce(&State, &Status) + Send>;

/// Input of the thread.
pub(crate) enum Input {
    Peer(Box<PeerMessage>),
    Request { request: Box<ClientRequest>, about: About, reply: oneshot::Sender<Answer> },
    SessionOpened { session: SessionId, to_node: mpsc::Sender<ToNode> },
    Node { session: SessionId, message: Box<NodeMessage> },
    SessionClosed(SessionId),
    Inspect(Inspection),
    Stop,
}

/// Object to return with a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum About {
    Nothing,
    Node(NodeName),
    /// The volume that the receipt names.
    Volume,
    /// The snapshot that the receipt names.
    Snapshot,
}

/// Reply, with the state of the affected object after the request.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) reply: Reply,
    pub(crate) node: Option<Node>,
    pub(crate) volume: Option<Volume>,
    pub(crate) snapshot: Option<Snapshot>,
}

/// Reason why an input was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("the member is overloaded; try again later")]
    Full,
    #[error("the member has stopped")]
    Stopped,
}

/// Handle to the member's thread. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Driver {
    inputs: SyncSender<Input>,
    status: watch::Receiver<Status>,
    events: broadcast::Sender<EventBatch>,
    addresses: Arc<ArcSwap<AddressBook>>,
    sessions: Arc<AtomicU64>,
    /// Node calls, which bypass the thread.
    pub(crate) relay: Relay,
}

impl std::fmt::Debug for Input {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Input::Peer(_) => "Peer",
            Input::Request { .. } => "Request",
            Input::SessionOpened { .. } => "SessionOpened",
            Input::Node { .. } => "Node",
            Input::SessionClosed(_) => "SessionClosed",
            Input::Inspect(_) => "Inspect",
            Input::Stop => "Stop",
        })
    }
}

impl Driver {
    /// Queues an input.
    pub(crate) fn send(&self, input: Input) -> Result<(), Refused> {
        self.inputs.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => {
                metrics::counter!("basalt_control_inputs_refused_total").increment(1);
                Refused::Full
            }
            TrySendError::Disconnected(_) => Refused::Stopped,
        })
    }

    /// Sends a request and waits for the reply. The member answers every request, if only with a timeout.
    pub(crate) async fn ask(&self, request: ClientRequest, about: About) -> Result<Answer, Refused> {
        let (reply, answered) = oneshot::channel();
        self.send(Input::Request { request: Box::new(request), about, reply })?;
        answered.await.map_err(|_| Refused::Stopped)
    }

    /// Runs a closure on the member's thread, with read access to the state.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State, &Status) -> T + Send + 'static,
    ) -> Result<T, Refused> {
        let (found, seen) = oneshot::channel();
        self.send(Input::Inspect(Box::new(move |state, status| {
            // The receiver is gone if the caller was cancelled.
            drop(found.send(read(state, status)));
        })))?;
        seen.await.map_err(|_| Refused::Stopped)
    }

    /// Status of the member, as of its last change of role, term or leader.
    pub(crate) fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Stream of events from now on.
    pub(crate) fn events(&self) -> broadcast::Receiver<EventBatch> {
        self.events.subscribe()
    }

    /// Address of a member for clients, if that is known.
    pub(crate) fn api_address(&self, member: MemberId) -> Option<String> {
        let addresses = self.addresses.load();
        addresses.get(&member).map(|known| known.api.clone()).filter(|api| !api.is_empty())
    }

    /// A number for a new session.
    pub(crate) fn new_session(&self) -> SessionId {
        SessionId(self.sessions.fetch_add(1, Ordering::Relaxed))
    }
}

/// State that the member's thread owns: the member, its queues, and the requests and sessions in progress.
struct DriverState {
    member: Member<DirectoryDisk>,
    inputs: Receiver<Input>,
    clock: Clock,
    tick: Duration,
    peers: Peers,
    status: watch::Sender<Status>,
    events: broadcast::Sender<EventBatch>,
    addresses: Arc<ArcSwap<AddressBook>>,
    sources: Sources,
    /// Thread that writes the raft snapshot in progress.
    snapshot_writer: Option<thread::JoinHandle<Result<WrittenSnapshot, Fatal>>>,
    /// Thread that decodes the leader's raft snapshot.
    snapshot_loader: Option<thread::JoinHandle<Result<LoadedSnapshot, Fatal>>>,
    next_reply: u64,
    waiting: BTreeMap<ReplyTo, (About, oneshot::Sender<Answer>)>,
    sessions: BTreeMap<SessionId, mpsc::Sender<ToNode>>,
}

/// Starts the thread. The returned receiver resolves when the thread ends, with an error if the member has
/// failed.
pub(crate) fn start(
    member: Member<DirectoryDisk>,
    clock: Clock,
    tick: Duration,
    configured: BTreeMap<MemberId, Addresses>,
    peers: impl FnOnce(Arc<ArcSwap<AddressBook>>, SyncSender<Input>) -> Peers,
) -> std::io::Result<(Driver, oneshot::Receiver<Result<(), Fatal>>)> {
    let (inputs_in, inputs) = sync_channel(INPUTS_MAX);
    let (status, status_out) = watch::channel(member.status());
    let (events, _) = broadcast::channel(EVENT_TURNS_MAX);
    let mut sources = Sources::new(configured);
    let book = sources.book(member.state().members(), member.introduced());
    let addresses = Arc::new(ArcSwap::from_pointee(book));
    let driver = Driver {
        inputs: inputs_in,
        status: status_out,
        events: events.clone(),
        addresses: Arc::clone(&addresses),
        sessions: Arc::new(AtomicU64::new(1)),
        relay: Relay::default(),
    };
    let peers = peers(Arc::clone(&addresses), driver.inputs.clone());
    let state = DriverState {
        member,
        inputs,
        clock,
        tick,
        peers,
        status,
        events,
        addresses,
        sources,
        snapshot_writer: None,
        snapshot_loader: None,
        next_reply: 0,
        waiting: BTreeMap::new(),
        sessions: BTreeMap::new(),
    };
    let (ended, end) = oneshot::channel();
    thread::Builder::new().name("member".to_owned()).spawn(move || {
        let result = state.run();
        // The receiver is gone if the process is exiting.
        drop(ended.send(result));
    })?;
    Ok((driver, end))
}

impl DriverState {
    fn run(mut self) -> Result<(), Fatal> {
        let mut meter = CpuMeter::of_this_thread();
        loop {
            let wait = if self.member.has_work() { Duration::ZERO } else { self.tick };
            let mut next = match self.inputs.recv_timeout(wait) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let (began, is_idle) = (std::time::Instant::now(), next.is_none() && !wait.is_zero());
            self.peers.heartbeats.set_busy(true);
            self.member.tick(self.clock.now());
            let ticked = began.elapsed();
            while let Some(input) = next {
                if matches!(input, Input::Stop) {
                    return Ok(());
                }
                self.take(input);
                next = if began.elapsed() >= ticked + SLICE { None } else { self.inputs.try_recv().ok() };
            }
            let read = began.elapsed();
            let outputs = self.member.take_outputs_within(&|| began.elapsed())?;
            let worked = began.elapsed();
            self.deliver(outputs);
            self.advance_snapshots()?;
            self.peers.heartbeats.set_busy(false);
            if !is_idle {
                metrics::histogram!("basalt_control_turn_seconds").record(began.elapsed());
            }
            if let Some(cpu) = meter.end_turn().filter(|cpu| *cpu > LONG_TURN) {
                tracing::debug!(?cpu, ?ticked, ?read, ?worked, ended = ?began.elapsed(), "a turn was long");
            }
        }
    }

    /// Finishes the raft snapshots that have been written or loaded, and begins those that are due.
    fn advance_snapshots(&mut self) -> Result<(), Fatal> {
        if let Some(written) = join_if_finished(&mut self.snapshot_writer) {
            self.member.finish_snapshot(written?)?;
        }
        if let Some(job) = self.member.begin_snapshot()? {
            self.snapshot_writer = Some(spawn_for_snapshot(move || job.run())?);
        }
        if let Some(loaded) = join_if_finished(&mut self.snapshot_loader) {
            self.member.finish_install(loaded?);
        }
        if let Some(job) = self.member.begin_install() {
            self.snapshot_loader = Some(spawn_for_snapshot(move || job.run())?);
        }
        Ok(())
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Peer(message) => {
                if let PeerBody::Announce { member, .. } = &message.body
                    && member.id == message.from
                    && self.sources.announce(member, self.member.state().members())
                {
                    self.update_addresses();
                }
                self.member.peer_message(*message);
            }
            Input::Request { request, about, reply } => {
                let reply_to = ReplyTo(self.next_reply);
                self.next_reply += 1;
                self.waiting.insert(reply_to, (about, reply));
                self.member.request(*request, reply_to);
            }
            Input::SessionOpened { session, to_node } => {
                self.sessions.insert(session, to_node);
            }
            Input::Node { session, message } => {
                if self.sessions.contains_key(&session) {
                    self.member.node_message(session, *message);
                }
            }
            Input::SessionClosed(session) => {
                if self.sessions.remove(&session).is_some() {
                    self.member.node_closed(session);
                }
            }
            Input::Inspect(read) => read(self.member.state(), &self.member.status()),
            Input::Stop => unreachable!("the turn ends at once"),
        }
    }

    fn deliver(&mut self, outputs: Outputs) {
        if outputs.status.is_some() {
            self.peers.heartbeats.forget();
        }
        for message in outputs.peers {
            self.peers.send(message);
        }
        for (reply_to, reply) in outputs.replies {
            let waiting = self.waiting.remove(&reply_to);
            debug_assert!(waiting.is_some(), "a request is answered once");
            if let Some((about, answer)) = waiting {
                // The client may be gone.
                drop(answer.send(self.answer(about, reply)));
            }
        }
        for (session, message) in outputs.nodes {
            self.send_to_node(session, message);
        }
        if outputs.missed_changes > 0 {
            metrics::counter!("basalt_control_missed_changes_total").increment(outputs.missed_changes);
        }
        let moved = |event: &Event| matches!(event.kind, EventKind::Cluster | EventKind::Resync);
        if outputs.introduced || outputs.events.iter().any(moved) {
            self.update_addresses();
        }
        if !outputs.events.is_empty() {
            // Sending fails if there are no watchers.
            drop(self.events.send(outputs.events.into()));
        }
        if let Some(status) = outputs.status {
            self.status.send_replace(status);
        }
        if !outputs.unused_states.is_empty() {
            // If no thread can be started, the states are freed here.
            drop(spawn_for_snapshot(move || drop(outputs.unused_states)));
        }
    }

    fn answer(&self, about: About, reply: Reply) -> Answer {
        let state = self.member.state();
        let (mut node, mut volume, mut snapshot) = (None, None, None);
        match (about, &reply) {
            (About::Node(name), Reply::Done { .. }) => node = state.nodes().get(&name).cloned(),
            (About::Volume, Reply::Done { receipt: Receipt::Volume { id }, .. }) => {
                volume = state.volumes().get(id).cloned();
            }
            (About::Snapshot, Reply::Done { receipt: Receipt::Snapshot { id }, .. }) => {
                snapshot = state.snapshots().get(id).cloned();
            }
            _ => {}
        }
        Answer { reply, node, volume, snapshot }
    }

    /// Sends a message to a daemon. A session whose queue is full or closed ends; the daemon then reconnects
    /// and gets the full state.
    fn send_to_node(&mut self, session: SessionId, message: ToNode) {
        let last = matches!(message, ToNode::Refused(_));
        let Some(to_node) = self.sessions.get(&session) else { return };
        let failed = to_node.try_send(message).is_err();
        if last || failed {
            self.sessions.remove(&session);
        }
        if failed && !last {
            self.member.node_closed(session);
        }
    }

    fn update_addresses(&mut self) {
        let book = self.sources.book(self.member.state().members(), self.member.introduced());
        if **self.addresses.load() != book {
            self.addresses.store(Arc::new(book));
        }
    }
}

fn spawn_for_snapshot<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<thread::JoinHandle<T>, DiskError> {
    let spawned = thread::Builder::new().name("snapshot".to_owned()).spawn(work);
    spawned.map_err(|source| DiskError::new("start a thread for", "the snapshot", source))
}

fn join_if_finished<T>(thread: &mut Option<thread::JoinHandle<T>>) -> Option<T> {
    let finished = thread.take_if(|thread| thread.is_finished())?;
    Some(finished.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// The clocks of this machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    origin: std::time::Instant,
}

impl Clock {
    /// A clock whose monotonic time begins now.
    pub(crate) fn new() -> Self {
        Self { origin: std::time::Instant::now() }
    }

    /// Present time.
    pub(crate) fn now(self) -> Now {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        // A clock before 1970 reads as 1970.
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now {
            monotonic: Instant::from_nanos(nanos(self.origin.elapsed())),
            wall: Timestamp(u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)),
        }
    }
}
