//! Transport between members: one stream per direction, bounded queues, and reconnection with back-off.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        mpsc::{SyncSender, TrySendError},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use basalt_client::{root_cause, status_words};
use basalt_identity::{ASSERTED_IDENTITY_HEADER, Connector, Security};
use basalt_model::MemberId;
use basalt_proto::{
    api::Reason,
    peer::{self as proto, peer_client::PeerClient, peer_server::Peer},
};
use basalt_raft::{MessageKind, PeerBody, PeerMessage};
use basalt_telemetry::Outage;
use tokio::{
    runtime::Handle,
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Response, Status, Streaming,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use crate::{
    addresses::AddressBook,
    driver::{Driver, Input},
    edge, errors,
    heartbeats::Heartbeats,
    peer_wire,
};

/// Messages that wait for one member; more are dropped, which raft repairs by itself.
const QUEUE_MAX: usize = 1_024;
/// Members that get a queue; the model's limit on members keeps it far lower.
const PEERS_MAX: usize = 64;
/// Largest accepted message. Raft's appends stay well below it, and snapshots are sent in chunks.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Deadline for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Waits between two dials. The jitter adds up to as much again, so that members do not dial in step.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(25))
    .with_max_delay(Duration::from_millis(500))
    .with_jitter()
    .without_max_times();
/// Longest wait of [`BACKOFF`]. A stream that lasted longer starts the back-off again.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Streams that other members have opened to this one. They carry the refusal of a member whose address is
/// unknown. There is one entry per member that ever connected, which is few.
#[derive(Debug, Clone, Default)]
pub(crate) struct Inbound {
    streams: Arc<Mutex<BTreeMap<MemberId, watch::Sender<Option<proto::PeerMessage>>>>>,
}

impl Inbound {
    /// Ends the streams of a member with this refusal.
    fn refuse(&self, message: &PeerMessage) {
        if let Some(stream) = self.lock().get(&message.to) {
            stream.send_replace(Some(peer_wire::encode(message.clone())));
        }
    }

    /// Subscribes to the refusals of a member.
    fn follow(&self, member: MemberId) -> watch::Receiver<Option<proto::PeerMessage>> {
        let mut refusals = self.lock().entry(member).or_insert_with(|| watch::channel(None).0).subscribe();
        refusals.mark_unchanged();
        refusals
    }

    /// Locks the table, only ever for a lookup.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, watch::Sender<Option<proto::PeerMessage>>>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends messages to other members. Lives on the member's thread.
pub(crate) struct Peers {
    runtime: Handle,
    addresses: Arc<ArcSwap<AddressBook>>,
    security: Security,
    inbound: Inbound,
    /// Queue for the answers of other members.
    inputs: SyncSender<Input>,
    queues: BTreeMap<MemberId, mpsc::Sender<proto::PeerMessage>>,
    pub(crate) heartbeats: Heartbeats,
}

impl Peers {
    pub(crate) fn new(
        runtime: Handle,
        addresses: Arc<ArcSwap<AddressBook>>,
        security: Security,
        inbound: Inbound,
        inputs: SyncSender<Input>,
        heartbeat: Duration,
    ) -> Self {
        let heartbeats = Heartbeats::start(&runtime, heartbeat);
        Self { runtime, addresses, security, inbound, inputs, queues: BTreeMap::new(), heartbeats }
    }

    /// Queues a message; drops it when the queue is full.
    pub(crate) fn send(&mut self, message: PeerMessage) {
        let to = message.to;
        // A permanently refused member may be reachable only on its own stream, since its address was removed
        // with it.
        let known = self.addresses.load().contains_key(&to);
        if let PeerBody::Refused(refusal) = message.body
            && (refusal.is_final() || !known)
        {
            self.inbound.refuse(&message);
        }
        if !self.queues.contains_key(&to) {
            if self.queues.len() >= PEERS_MAX {
                metrics::counter!("basalt_control_peer_messages_dropped_total").increment(1);
                return;
            }
            let (queue, messages) = mpsc::channel(QUEUE_MAX);
            let link = Link {
                to,
                messages,
                addresses: Arc::clone(&self.addresses),
                security: self.security.clone(),
                inputs: self.inputs.clone(),
                outage: Outage::default(),
                failed: None,
            };
            self.runtime.spawn(link.run());
            self.queues.insert(to, queue);
        }
        let is_heartbeat = matches!(&message.body, PeerBody::Raft(raft)
            if matches!(raft.kind, MessageKind::Heartbeat | MessageKind::HeartbeatResponse));
        let (queue, message) = (&self.queues[&to], peer_wire::encode(message));
        if is_heartbeat {
            self.heartbeats.note(to, message.clone(), queue.clone());
        }
        let counter = if queue.try_send(message).is_ok() {
            metrics::counter!("basalt_control_peer_messages_sent_total")
        } else {
            metrics::counter!("basalt_control_peer_messages_dropped_total")
        };
        counter.increment(1);
    }
}

/// The stream to one member.
struct Link {
    to: MemberId,
    messages: mpsc::Receiver<proto::PeerMessage>,
    addresses: Arc<ArcSwap<AddressBook>>,
    security: Security,
    inputs: SyncSender<Input>,
    outage: Outage,
    /// Address at which the member was not found last; the next dial takes the candidate after it.
    failed: Option<String>,
}

/// Reason why a stream ended.
#[derive(Debug, thiserror::Error)]
enum LinkEnd {
    #[error("its address is not known")]
    NoAddress,
    #[error("its address has changed")]
    Moved,
    #[error("it cannot be reached: {}", root_cause(.0))]
    Connect(#[from] tonic::transport::Error),
    #[error("it did not answer in time")]
    Timeout,
    #[error("it aborted the stream: {}", status_words(.0.as_ref()))]
    Broken(#[from] Box<Status>),
    #[error("it refuses this member")]
    Refused(Box<proto::PeerMessage>),
    #[error("this member stops")]
    Stopping,
}

impl Link {
    async fn run(mut self) {
        let mut backoff = BACKOFF.build();
        loop {
            // Connect only when there is a message to send.
            let Some(first) = self.messages.recv().await else { return };
            let began = Instant::now();
            let address = self
                .addresses
                .load()
                .get(&self.to)
                .and_then(|route| route.after(self.failed.as_ref()).cloned());
            let end = match self.stream(address.as_ref(), first).await {
                Ok(never) => match never {},
                Err(LinkEnd::Stopping) => return,
                Err(end) => end,
            };
            // Only a stream that lasts ends an outage: a stranger at the address also takes connections.
            if !matches!(end, LinkEnd::Connect(_) | LinkEnd::Timeout) && began.elapsed() > BACKOFF_MAX {
                self.outage = Outage::default();
            }
            self.report(&end, address.as_deref().unwrap_or_default());
            match &end {
                LinkEnd::Connect(_) | LinkEnd::Timeout => self.failed = address,
                // The address is that of another member, or of a stranger who ends the stream at once.
                LinkEnd::Broken(_) | LinkEnd::Refused(_) if began.elapsed() <= BACKOFF_MAX => {
                    self.failed = address
                }
                LinkEnd::Broken(status) if status.code() == Code::NotFound => self.failed = address,
                _ => (),
            }
            if let LinkEnd::Refused(refusal) = end
                && !self.take_refusal(*refusal)
            {
                return;
            }
            metrics::counter!("basalt_control_peer_streams_ended_total").increment(1);
            if began.elapsed() > BACKOFF_MAX {
                backoff = BACKOFF.build();
            }
            tokio::time::sleep(backoff.next().unwrap_or(BACKOFF_MAX)).await;
            // Messages that were queued while the member was unreachable are stale.
            while self.messages.try_recv().is_ok() {
                metrics::counter!("basalt_control_peer_messages_dropped_total").increment(1);
            }
        }
    }

    /// Passes a refusal to the member like any other peer message. Returns false if the member has stopped.
    fn take_refusal(&self, refusal: proto::PeerMessage) -> bool {
        match peer_wire::decode(refusal) {
            Ok(message) if message.from == self.to => {
                let given = self.inputs.try_send(Input::Peer(Box::new(message)));
                !matches!(given, Err(TrySendError::Disconnected(_)))
            }
            Ok(_) => true,
            Err(error) => {
                tracing::debug!(member = %self.to, %error, "cannot decode a refusal");
                true
            }
        }
    }

    /// Logs a member that stays unreachable once, and not at every retry.
    fn report(&mut self, end: &LinkEnd, address: &str) {
        let lost = matches!(end, LinkEnd::Connect(_) | LinkEnd::Timeout | LinkEnd::Broken(_));
        if lost && self.outage.needs_warning(Instant::now()) {
            tracing::warn!(member = %self.to, address, %end, "a member cannot be reached; will try again");
        } else {
            tracing::debug!(member = %self.to, %end, "a stream to a member ended");
        }
    }

    async fn stream(
        &mut self,
        address: Option<&String>,
        first: proto::PeerMessage,
    ) -> Result<std::convert::Infallible, LinkEnd> {
        let address = address.ok_or(LinkEnd::NoAddress)?;
        let channel = self.connect(address).await?;
        if self.outage.take_warning() {
            tracing::info!(member = %self.to, %address, "a member can be reached again");
        }
        let (out, outgoing) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        if let Security::Plaintext(identity) = &self.security
            && let Ok(value) = MetadataValue::try_from(identity.to_string())
        {
            request.metadata_mut().insert(ASSERTED_IDENTITY_HEADER, value);
        }
        let mut client = PeerClient::new(channel);
        let mut ended = std::pin::pin!(client.send(request));
        let mut next = Some(first);
        loop {
            let Some(message) = next.take() else {
                tokio::select! {
                    answer = &mut ended => return Err(end_reason(answer)),
                    message = self.messages.recv() => next = Some(message.ok_or(LinkEnd::Stopping)?),
                }
                continue;
            };
            tokio::select! {
                answer = &mut ended => return Err(end_reason(answer)),
                sent = out.send(message) => if sent.is_err() {
                    return Err(end_reason((&mut ended).await));
                },
            }
            if !self.addresses.load().get(&self.to).is_some_and(|route| route.peer.contains(address)) {
                return Err(LinkEnd::Moved);
            }
        }
    }

    async fn connect(&self, address: &str) -> Result<Channel, LinkEnd> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(2));
        let connecting = endpoint.connect_with_connector(Connector::new(self.security.clone()));
        Ok(timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| LinkEnd::Timeout)??)
    }
}

/// Returns the reason why a stream ended, from the receiver's only response.
fn end_reason(answer: Result<Response<proto::SendResponse>, Status>) -> LinkEnd {
    match answer.map(Response::into_inner) {
        Ok(proto::SendResponse { refusal: Some(refusal), .. }) => LinkEnd::Refused(Box::new(refusal)),
        Ok(_) => LinkEnd::Broken(Box::new(Status::unavailable("the stream was closed"))),
        Err(status) => LinkEnd::Broken(Box::new(status)),
    }
}

/// The service `basalt.peer.v1.Peer`.
#[derive(Debug, Clone)]
pub(crate) struct PeerService {
    driver: Driver,
    inbound: Inbound,
}

impl PeerService {
    pub(crate) fn new(driver: Driver, inbound: Inbound) -> Self {
        Self { driver, inbound }
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn send(
        &self,
        request: Request<Streaming<proto::PeerMessage>>,
    ) -> Result<Response<proto::SendResponse>, Status> {
        let (caller, mut stream) = edge::open(request)?;
        let mut received = 0;
        let own = self.driver.status().borrow().id;
        // If the caller's name is not a member id, all of its messages are rejected below.
        let member = caller.identity.name().parse().ok().and_then(MemberId::new);
        let mut refusals = member.map(|member| self.inbound.follow(member));
        loop {
            let message = tokio::select! {
                message = stream.message() => message?,
                refusal = next_refusal(&mut refusals) => {
                    return Ok(Response::new(proto::SendResponse { received, refusal: Some(refusal) }));
                }
            };
            let Some(message) = message else { break };
            let message = peer_wire::decode(message).map_err(|error| errors::invalid(&error))?;
            if message.from.to_string() != caller.identity.name() {
                let text = format!("{} sends in the name of member {}", caller.identity, message.from);
                return Err(errors::status(Code::PermissionDenied, Reason::Forbidden, text));
            }
            if message.to != own {
                // Ending the stream makes the sender try its next address.
                return Err(Status::not_found(format!("this is member {own}, not member {}", message.to)));
            }
            received += 1;
            metrics::counter!("basalt_control_peer_messages_received_total").increment(1);
            match self.driver.send(Input::Peer(Box::new(message))) {
                Ok(()) | Err(crate::driver::Refused::Full) => {}
                Err(stopped) => return Err(errors::refused(stopped)),
            }
        }
        Ok(Response::new(proto::SendResponse { received, refusal: None }))
    }
}

/// The next refusal of the sender of a stream, if there ever is one.
async fn next_refusal(
    refusals: &mut Option<watch::Receiver<Option<proto::PeerMessage>>>,
) -> proto::PeerMessage {
    if let Some(refusals) = refusals {
        while refusals.changed().await.is_ok() {
            let refusal = refusals.borrow_and_update().clone();
            if let Some(refusal) = refusal {
                return refusal;
            }
        }
    }
    std::future::pending().await
}
