//! The service `basalt.node.v1.NodeSession`: carries messages between daemons and the member; decides
//! nothing.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use basalt_client::status_words;
use basalt_core::{NodeMessage, SessionId, SessionRefusal, ToNode};
use basalt_model::{BootId, MemberId};
use basalt_proto::node::{self as proto, control_message, node_message, node_session_server::NodeSession};
use basalt_wire::{
    WireError,
    session::{decode_report, delta, encode_desired},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    driver::{Driver, Input},
    edge, errors,
    guard::Caller,
    node_wire,
    relay::Route,
};

/// Most messages queued for a slow daemon. At the limit its session ends, and it reconnects for the full
/// state.
const QUEUE_MAX: usize = 64;

/// The service.
#[derive(Debug, Clone)]
pub(crate) struct NodeSessionService {
    driver: Driver,
}

impl NodeSessionService {
    pub(crate) fn new(driver: Driver) -> Self {
        Self { driver }
    }
}

#[tonic::async_trait]
impl NodeSession for NodeSessionService {
    type SessionStream = ReceiverStream<Result<proto::ControlMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<proto::NodeMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (caller, stream) = edge::open(request)?;
        let node = caller.identity.name().to_owned();
        let session = self.driver.new_session();
        let (to_node, from_member) = mpsc::channel(QUEUE_MAX);
        self.driver.send(Input::SessionOpened { session, to_node }).map_err(errors::refused)?;
        let (out, outgoing) = mpsc::channel(QUEUE_MAX);
        let shared = Arc::new(Shared::default());
        let (route, calls) = Route::new();
        let reader = Reader {
            route: Arc::clone(&route),
            driver: self.driver.clone(),
            session,
            caller,
            out: out.clone(),
            shared: Arc::clone(&shared),
            hello: None,
        };
        let writer =
            Writer { driver: self.driver.clone(), node, from_member, out, shared, route, calls, term: 0 };
        tokio::spawn(async move {
            tokio::select! {
                () = reader.run(stream) => {}
                () = writer.run() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

/// State that both directions of a session share.
#[derive(Debug, Default)]
struct Shared {
    /// Sequence number of the last heartbeat received.
    sequence: AtomicU64,
    /// The highest revision that the daemon said it has seen.
    revision: AtomicU64,
    /// The highest term that the daemon said it has seen.
    term: AtomicU64,
}

/// Half of a session that carries messages from the daemon to the member.
struct Reader {
    driver: Driver,
    session: SessionId,
    caller: Caller,
    out: mpsc::Sender<Result<proto::ControlMessage, Status>>,
    shared: Arc<Shared>,
    /// Version and boot id of the hello.
    hello: Option<(String, BootId)>,
    route: Arc<Route>,
}

/// Tells the member that the session is over, however it ends.
impl Drop for Reader {
    fn drop(&mut self) {
        // A member that has stopped needs no notice.
        if matches!(self.driver.send(Input::SessionClosed(self.session)), Err(crate::driver::Refused::Full)) {
            tracing::warn!(session = self.session.0, "cannot tell the member that a session has ended");
        }
    }
}

impl Reader {
    async fn run(mut self, mut stream: Streaming<proto::NodeMessage>) {
        loop {
            let message = match stream.message().await {
                Ok(Some(message)) => message,
                Ok(None) => return,
                Err(status) => {
                    let why = status_words(&status);
                    tracing::debug!(node = self.caller.identity.name(), why, "a node's stream broke");
                    return;
                }
            };
            if let Err(status) = self.take(message) {
                let why = status.message();
                tracing::warn!(node = self.caller.identity.name(), why, "a node's session is ended");
                // Best effort: the daemon may be gone.
                drop(self.out.send(Err(*status)).await);
                return;
            }
        }
    }

    fn take(&mut self, message: proto::NodeMessage) -> Result<(), Box<Status>> {
        self.shared.revision.fetch_max(message.revision, Ordering::Relaxed);
        self.shared.term.fetch_max(message.term, Ordering::Relaxed);
        let invalid = |error: WireError| Box::new(errors::invalid(&error));
        let body = message.body.ok_or_else(|| invalid(WireError::Missing { field: "body" }))?;
        let message = match body {
            node_message::Body::Hello(hello) => {
                if hello.node_name != self.caller.identity.name() {
                    return Err(self.other_identity(&hello.node_name));
                }
                let decoded = node_wire::decode_hello(&hello, message.revision).map_err(invalid)?;
                self.hello = Some((hello.software_version, decoded.boot));
                NodeMessage::Hello(decoded)
            }
            node_message::Body::Report(report) => {
                let (version, boot) =
                    self.hello.as_ref().ok_or_else(|| invalid(WireError::Missing { field: "hello" }))?;
                NodeMessage::Report(decode_report(report, version, *boot).map_err(invalid)?)
            }
            node_message::Body::Answer(answer) => {
                self.route.answer(answer);
                return Ok(());
            }
            node_message::Body::Heartbeat(heartbeat) => {
                self.shared.sequence.store(heartbeat.sequence, Ordering::Relaxed);
                NodeMessage::Heartbeat
            }
        };
        let input = Input::Node { session: self.session, message: Box::new(message) };
        self.driver.send(input).map_err(|refused| Box::new(errors::refused(refused)))
    }

    /// Returns the error for a hello that names another node than the certificate.
    fn other_identity(&self, claimed: &str) -> Box<Status> {
        let message = format!("{} says that it is node {claimed}", self.caller.identity);
        Box::new(errors::status(tonic::Code::PermissionDenied, basalt_proto::api::Reason::Forbidden, message))
    }
}

/// Half of a session that carries messages from the member to the daemon.
struct Writer {
    driver: Driver,
    /// The node's name, as its certificate says.
    node: String,
    from_member: mpsc::Receiver<ToNode>,
    out: mpsc::Sender<Result<proto::ControlMessage, Status>>,
    shared: Arc<Shared>,
    route: Arc<Route>,
    calls: mpsc::Receiver<proto::NodeCall>,
    /// Term of the welcome.
    term: u64,
}

impl Writer {
    /// Runs until the member refuses or drops the session, or the daemon disconnects.
    async fn run(mut self) {
        while let Some(message) = self.next().await {
            let last = matches!(message.body, Some(control_message::Body::Refusal(_)));
            let sent = self.out.send(Ok(message)).await;
            if last || sent.is_err() {
                return;
            }
        }
    }

    /// Returns the next message. Those of the member, heartbeats among them, go before calls.
    async fn next(&mut self) -> Option<proto::ControlMessage> {
        let call = tokio::select! {
            biased;
            message = self.from_member.recv() => return Some(self.encode(message?)),
            call = self.calls.recv() => call?,
        };
        let revision = self.shared.revision.load(Ordering::Relaxed);
        Some(proto::ControlMessage {
            term: self.term,
            revision,
            body: Some(control_message::Body::Call(call)),
        })
    }

    fn encode(&mut self, message: ToNode) -> proto::ControlMessage {
        let current = self.driver.status().borrow().term;
        let (term, body) = match message {
            ToNode::Welcome(welcome) => {
                self.term = welcome.term;
                self.driver.relay.open(&self.node, &self.route);
                let millis =
                    |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
                let body = control_message::Body::Welcome(proto::Welcome {
                    cluster_id: welcome.cluster.to_string(),
                    version: welcome.version,
                    features: vec![basalt_wire::session::partial::FEATURE.to_owned()],
                    heartbeat_interval_ms: millis(welcome.heartbeat),
                    session_timeout_ms: millis(welcome.timeout),
                });
                (welcome.term, body)
            }
            ToNode::Refused(refusal) => {
                match &refusal {
                    // This is routine: daemons find the leader this way.
                    SessionRefusal::NotLeader { .. } => {
                        tracing::debug!(node = self.node, "refused a daemon: {refusal}")
                    }
                    // A daemon may start before its cluster is founded or its StorageNode is created.
                    SessionRefusal::NotBootstrapped | SessionRefusal::UnknownNode { .. } => {
                        tracing::info!(node = self.node, "a daemon has to wait: {refusal}")
                    }
                    _ => tracing::warn!(node = self.node, "refused a daemon: {refusal}"),
                }
                let leader = match &refusal {
                    SessionRefusal::NotLeader { leader } => leader.and_then(|id| self.leader_address(id)),
                    _ => None,
                };
                // Use a term that the daemon accepts. That is safe, since a refusal only ends the session.
                let term = current.max(self.shared.term.load(Ordering::Relaxed));
                (term, control_message::Body::Refusal(node_wire::encode_refusal(&refusal, leader)))
            }
            ToNode::Desired { term, desired } => {
                return self.desired(term, desired.revision.index, encode_desired(&desired));
            }
            ToNode::DesiredDelta { term, delta: changes } => {
                return self.desired(term, changes.state.revision.index, delta::encode(&changes));
            }
            ToNode::DataKeys { term, keys } => {
                (term, control_message::Body::DataKeys(basalt_wire::keys::encode_data_keys(&keys)))
            }
            ToNode::HeartbeatAck { term } => {
                let sequence = self.shared.sequence.load(Ordering::Relaxed);
                (term, control_message::Body::Heartbeat(proto::Heartbeat { sequence }))
            }
        };
        let revision = self.shared.revision.load(Ordering::Relaxed);
        proto::ControlMessage { term, revision, body: Some(body) }
    }

    /// Wraps a desired state with its own revision, so that the daemon can refuse an old one.
    fn desired(&self, term: u64, revision: u64, state: proto::DesiredState) -> proto::ControlMessage {
        self.shared.revision.fetch_max(revision, Ordering::Relaxed);
        proto::ControlMessage { term, revision, body: Some(control_message::Body::DesiredState(state)) }
    }

    fn leader_address(&self, leader: MemberId) -> Option<String> {
        self.driver.api_address(leader)
    }
}
