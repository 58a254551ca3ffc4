//! Session with the control plane's leader. The daemon dials the members in turn, follows a redirect to the
//! leader, and sends its hello. It then receives desired states, and sends reports and heartbeats. While a
//! report is urgent, because hosts wait for a failover, all timeouts and delays are shorter.
//!
//! Runs on tokio, never on a reactor. The agent makes a desired state durable before it acts on it; one that
//! is older than what this daemon has seen ends the session.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use basalt_agent::{DesiredNode, KeyedReport, Problem, Reason};
use basalt_desired::{DataKey, PoolDisks};
use basalt_identity::{Connector, Security};
use basalt_lvol::id::Revision;
use basalt_proto::node::control_message::Body as FromControl;
use basalt_proto::node::node_message::Body as FromNode;
use basalt_proto::node::node_session_client::NodeSessionClient;
use basalt_proto::node::{
    ControlMessage, Heartbeat, NodeAnswer, NodeHello, NodeMessage, RefusalReason, Welcome,
};
use basalt_proto::recovery::recovery_client::RecoveryClient;
use basalt_proto::{NODE_PROTOCOL_VERSION_MAX, NODE_PROTOCOL_VERSION_MIN};
use basalt_telemetry::Outage;
use basalt_wire::keys::decode_data_keys;
use basalt_wire::recovery;
use basalt_wire::session::delta;
use basalt_wire::session::partial::SentReports;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use super::calls::Calls;
use super::convert::{self, ConvertError};
use super::inventory;
use super::store::{IdentityFile, StoreError};
use crate::disks::blank::BlankDisks;
use crate::reactors::cores::{CoresInUse, WantedCores};

/// Messages that wait for the stream: heartbeats, reports and answers. A full queue delays the next one.
const OUTGOING_MAX: usize = 16;
/// Desired states of a node with thousands of volumes fit; a longer message ends the session.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for reading the metadata of all pools and sending the inventory.
const OFFER_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest wait for room in the stream. A leader that is cut off never makes any.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Delays between dials: from 100 ms to 3 s, of which half is jitter, so that daemons do not dial in step.
const DIAL_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_millis(1500))
    .with_jitter()
    .without_max_times();
/// Longest delay between dials while a report is urgent.
const URGENT_DELAY_MAX: Duration = Duration::from_millis(250);
/// Time for dial and welcome together while a report is urgent. After as many time-outs as there are members,
/// the usual limits hold for as many.
const URGENT_OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Shortest silence that ends a session early. No other leader is elected sooner.
const URGENT_SILENCE_MIN: Duration = Duration::from_secs(2);
/// Length of a session after which the back-off is reset.
const SESSION_HOLDS: Duration = Duration::from_secs(3);
/// Bounds on what a leader may ask for.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);
const SESSION_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Configuration of the session.
#[derive(Debug, Clone)]
pub(crate) struct SessionConfig {
    /// The node's name, as in the certificate.
    pub(crate) node_name: String,
    /// `host:port` of the control plane's members, any of them.
    pub(crate) endpoints: watch::Receiver<Vec<String>>,
    /// Certificates.
    pub(crate) security: Security,
    /// Boot id of the machine.
    pub(crate) boot_id: String,
    /// Cores that run reactors.
    pub(crate) cores: CoresInUse,
}

/// State of the session, for readiness and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SessionState {
    /// No member was reached yet, or the session ended, for this reason.
    Disconnected(String),
    /// A leader has welcomed the daemon.
    Connected {
        /// `host:port` of the leader.
        leader: String,
    },
}

/// The ends that the rest of the daemon holds.
pub(crate) struct SessionEnds {
    /// The newest desired state that came; starts with the one that was saved.
    pub(crate) desired: watch::Sender<Option<DesiredNode>>,
    /// The data keys that came last.
    pub(crate) keys: watch::Sender<Vec<DataKey>>,
    /// Report to be sent; `None` before the first one.
    pub(crate) report: watch::Receiver<Option<KeyedReport>>,
    /// Blank disks, which are sent with each report.
    pub(crate) blank_disks: watch::Receiver<BlankDisks>,
    /// State of the session.
    pub(crate) state: watch::Sender<SessionState>,
    /// Questions to the agent's reactor.
    pub(crate) inventory: mpsc::Sender<inventory::Question>,
    /// Handlers of node calls.
    pub(crate) calls: Arc<Calls>,
}

impl SessionEnds {
    /// The revision of the newest desired state that came.
    fn seen(&self) -> Revision {
        self.desired.borrow().as_ref().map_or_else(Revision::default, |desired| desired.revision)
    }

    /// True if a failover or a change of an in-sync set waits for the leader.
    fn is_urgent(&self) -> bool {
        self.report.borrow().as_ref().is_some_and(KeyedReport::is_urgent)
    }

    /// Resolves when a report becomes urgent; never if the present one is.
    fn becomes_urgent(&self) -> impl Future<Output = ()> + use<> {
        let (was_urgent, mut reports) = (self.is_urgent(), self.report.clone());
        async move {
            let is_urgent =
                |report: &Option<KeyedReport>| report.as_ref().is_some_and(KeyedReport::is_urgent);
            if was_urgent || reports.wait_for(is_urgent).await.is_err() {
                pending::<()>().await;
            }
        }
    }
}

/// Reason why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error("cannot reach {endpoint}: {}", cause(source))]
    Dial { endpoint: String, source: tonic::transport::Error },
    #[error("{endpoint} is not a valid address: {}", cause(source))]
    Address { endpoint: String, source: tonic::transport::Error },
    #[error("{endpoint} aborted the session: {}", status_words(source))]
    Broken { endpoint: String, source: Box<tonic::Status> },
    #[error("{endpoint} closed the session")]
    Closed { endpoint: String },
    #[error("{endpoint} was silent for {after_ms} ms")]
    Silent { endpoint: String, after_ms: u128 },
    #[error("{endpoint} violated the protocol: {what}")]
    Protocol { endpoint: String, what: &'static str },
    #[error("{endpoint} recovers the cluster from the disks, and has the inventory of this node")]
    Recovering { endpoint: String },
    #[error("{endpoint} is not the leader")]
    NotLeader { endpoint: String, leader: Option<String> },
    #[error("the control plane refused this daemon: {message}{remedy}")]
    Refused { message: String, remedy: &'static str },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{endpoint} sent an invalid desired state: {source}")]
    Desired { endpoint: String, source: ConvertError },
    #[error(
        "the control plane sent revision {sent} and is behind {seen}, which this daemon has seen; it may have been restored \
         from an old copy"
    )]
    Behind { sent: Revision, seen: Revision },
}

impl SessionEnd {
    fn silent(endpoint: &str, after: Duration) -> Self {
        Self::Silent { endpoint: endpoint.to_owned(), after_ms: after.as_millis() }
    }

    /// True if this also happens while a healthy cluster starts, or changes its leader.
    fn may_pass(&self) -> bool {
        !matches!(
            self,
            Self::Address { .. }
                | Self::Protocol { .. }
                | Self::Store(_)
                | Self::Desired { .. }
                | Self::Behind { .. }
        )
    }
}

/// Deepest cause of a transport's error: its layers say nothing to people.
fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(deeper) = deepest.source() {
        deepest = deeper;
    }
    basalt_wire::reword_disconnect(deepest.to_string())
}

/// Message for a status: the member's own, or the reason why the transport failed.
fn status_words(status: &tonic::Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => cause(source),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}

/// Remedy of a refusal whose message has none.
fn remedy(reason: RefusalReason) -> &'static str {
    match reason {
        RefusalReason::RevisionAhead => {
            "; the control plane may have been restored from a backup: this node changes nothing until the control plane catches up or is recovered"
        }
        RefusalReason::OtherCluster => {
            "; check --control, or give this daemon an empty --data-dir of its own"
        }
        _ => "",
    }
}

/// Keeps a session open for as long as the future is polled.
pub(crate) async fn run(config: SessionConfig, mut store: IdentityFile, mut ends: SessionEnds) {
    let mut next = 0;
    let mut hint: Option<String> = None;
    let mut delays = DIAL_BACKOFF.build();
    let mut told = None;
    let mut timeouts = 0;
    let mut outage = Outage::default();
    loop {
        let (hinted, endpoints) = (hint.is_some(), config.endpoints.borrow().clone());
        let endpoint = hint.take().unwrap_or_else(|| {
            next = (next + 1) % endpoints.len();
            endpoints[next].clone()
        });
        let began = Instant::now();
        let shortened = ends.is_urgent() && (timeouts / endpoints.len()).is_multiple_of(2);
        let limit = if shortened { URGENT_OPEN_TIMEOUT } else { Duration::MAX };
        let urgency = ends.becomes_urgent();
        let opened = tokio::select! {
            opened = timeout(limit, open(&config, &endpoint, &mut store, &mut ends)) => opened,
            // A new leader may keep the daemon waiting. Another hello moves it to the front.
            () = urgency => {
                (hint, next) = (hinted.then_some(endpoint), next + endpoints.len() - 1);
                continue;
            }
        };
        let end = match opened {
            Ok(Ok((mut stream, welcome))) => {
                timeouts = 0;
                // A leader that is lost is dialled last.
                next = endpoints.iter().position(|known| *known == endpoint).unwrap_or(next);
                let Err(end) = stream.converse(&welcome, &mut store, &mut ends).await;
                if began.elapsed() > SESSION_HOLDS {
                    outage = Outage::default();
                }
                end
            }
            // Only a member that recovers the cluster has no sessions at all.
            Ok(Err(SessionEnd::Broken { source, .. })) if source.code() == tonic::Code::Unimplemented => {
                let offered = timeout(OFFER_TIMEOUT, offer(&config, &endpoint, &ends)).await;
                offered.map_or_else(|_| SessionEnd::silent(&endpoint, OFFER_TIMEOUT), |Err(end)| end)
            }
            Ok(Err(end)) => end,
            Err(_) => SessionEnd::silent(&endpoint, limit),
        };
        timeouts += usize::from(matches!(end, SessionEnd::Silent { .. }));
        if began.elapsed() > SESSION_HOLDS {
            delays = DIAL_BACKOFF.build();
            told = None;
        }
        if let SessionEnd::NotLeader { leader: Some(leader), .. } = &end
            && !hinted
        {
            tracing::debug!(%endpoint, %leader, "redirected to the leader");
            hint = Some(leader.clone());
            continue;
        }
        // Once for each kind of reason: the daemon tries again for as long as it takes.
        let (kind, reason) = (std::mem::discriminant(&end), end.to_string());
        let is_quiet = !outage.has_lasted(Instant::now()) && end.may_pass();
        if told.replace((kind, is_quiet)) == Some((kind, is_quiet)) {
            tracing::debug!(%reason, "still no session with the control plane");
        } else if is_quiet {
            tracing::info!(%reason, "no session with the control plane");
        } else {
            tracing::warn!(%reason, "no session with the control plane");
        }
        ends.state.send_replace(SessionState::Disconnected(reason));
        let delay = delays.next().unwrap_or(SESSION_HOLDS);
        sleep(if ends.is_urgent() { delay.min(URGENT_DELAY_MAX) } else { delay }).await;
    }
}

enum Never {}

/// Dials a member, and waits for its welcome.
async fn open(
    config: &SessionConfig,
    endpoint: &str,
    store: &mut IdentityFile,
    ends: &mut SessionEnds,
) -> Result<(Stream, Welcome), SessionEnd> {
    let named = || endpoint.to_owned();
    let channel = dial(config, endpoint).await?;
    let (outgoing, to_send) = mpsc::channel(OUTGOING_MAX);
    let mut stream = Stream {
        node_name: config.node_name.clone(),
        endpoint: named(),
        cores: config.cores.clone(),
        not_stored: None,
        outgoing,
        incoming: None,
        sequence: 0,
        term: 0,
    };
    stream.send(ends, FromNode::Hello(hello(config, store, ends.is_urgent()))).await?;
    let mut client = NodeSessionClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let request = request(config, endpoint, ReceiverStream::new(to_send))?;
    let opened = timeout(WELCOME_TIMEOUT, client.session(request))
        .await
        .map_err(|_| SessionEnd::silent(endpoint, WELCOME_TIMEOUT))?
        .map_err(|source| SessionEnd::Broken { endpoint: named(), source: Box::new(source) })?;
    stream.incoming = Some(opened.into_inner());
    let welcome = stream.welcome(store).await?;
    if store.cluster_id().is_none() {
        store.bind_cluster(&welcome.cluster_id)?;
    }
    tracing::info!(leader = endpoint, cluster = welcome.cluster_id, "joined the control plane");
    ends.state.send_replace(SessionState::Connected { leader: named() });
    Ok((stream, welcome))
}

async fn dial(config: &SessionConfig, endpoint: &str) -> Result<Channel, SessionEnd> {
    let named = || endpoint.to_owned();
    let dialled = Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|source| SessionEnd::Address { endpoint: named(), source })?
        .connect_timeout(DIAL_TIMEOUT);
    let connector = Connector::new(config.security.clone());
    timeout(DIAL_TIMEOUT, dialled.connect_with_connector(connector))
        .await
        .map_err(|_| SessionEnd::silent(endpoint, DIAL_TIMEOUT))?
        .map_err(|source| SessionEnd::Dial { endpoint: named(), source })
}

/// Makes a request that states this daemon's identity, where TLS does not.
fn request<T>(config: &SessionConfig, endpoint: &str, message: T) -> Result<tonic::Request<T>, SessionEnd> {
    let mut request = tonic::Request::new(message);
    if let Security::Plaintext(identity) = &config.security {
        let value = identity.to_string().parse().map_err(|_| SessionEnd::Protocol {
            endpoint: endpoint.to_owned(),
            what: "the identity cannot be a header",
        })?;
        request.metadata_mut().insert(basalt_identity::ASSERTED_IDENTITY_HEADER, value);
    }
    Ok(request)
}

/// Gives this node's inventory to a member that recovers the cluster. A node without a desired state learns
/// its disks from the first answer.
async fn offer(config: &SessionConfig, endpoint: &str, ends: &SessionEnds) -> Result<Never, SessionEnd> {
    let named = || endpoint.to_owned();
    let mut client = RecoveryClient::new(dial(config, endpoint).await?);
    let mut disks = PoolDisks::new();
    while let Some(inventory) = inventory::ask(&ends.inventory, disks).await {
        let answer = client.offer(request(config, endpoint, recovery::encode(&inventory))?).await;
        let answer =
            answer.map_err(|source| SessionEnd::Broken { endpoint: named(), source: Box::new(source) })?;
        disks = recovery::decode(answer.get_ref()).map_err(|_| SessionEnd::Protocol {
            endpoint: named(),
            what: "its list of disks cannot be read",
        })?;
        if inventory.orders.is_some() || !inventory.pools.is_empty() || disks.is_empty() {
            break;
        }
    }
    Err(SessionEnd::Recovering { endpoint: named() })
}

/// Silence of the leader that ends a session. With an urgent report two missed heartbeats do: the leader may
/// be lost with the node in question.
fn silence_timeout(welcome: &Welcome, urgent: bool) -> Duration {
    let usual = Duration::from_millis(welcome.session_timeout_ms).max(SESSION_TIMEOUT_MIN);
    let shortened = (Duration::from_millis(welcome.heartbeat_interval_ms) * 5 / 2).max(URGENT_SILENCE_MIN);
    if urgent { usual.min(shortened) } else { usual }
}

fn hello(config: &SessionConfig, store: &IdentityFile, urgent: bool) -> NodeHello {
    NodeHello {
        node_name: config.node_name.clone(),
        cluster_id: store.cluster_id().unwrap_or_default().to_owned(),
        version_min: NODE_PROTOCOL_VERSION_MIN,
        version_max: NODE_PROTOCOL_VERSION_MAX,
        features: vec![delta::FEATURE.to_owned()],
        instance_id: store.instance_id().to_string(),
        boot_id: config.boot_id.clone(),
        software_version: env!("CARGO_PKG_VERSION").to_owned(),
        urgent,
    }
}

struct Stream {
    node_name: String,
    endpoint: String,
    cores: CoresInUse,
    /// The cores that are wanted, while they could not be stored, and why.
    not_stored: Option<(WantedCores, String)>,
    outgoing: mpsc::Sender<NodeMessage>,
    incoming: Option<tonic::Streaming<ControlMessage>>,
    sequence: u64,
    /// The highest term of this session.
    term: u64,
}

impl Stream {
    async fn send(&self, ends: &SessionEnds, body: FromNode) -> Result<(), SessionEnd> {
        let message = NodeMessage { term: self.term, revision: ends.seen().index, body: Some(body) };
        let endpoint = || self.endpoint.clone();
        timeout(SEND_TIMEOUT, self.outgoing.send(message))
            .await
            .map_err(|_| SessionEnd::silent(&self.endpoint, SEND_TIMEOUT))?
            .map_err(|_| SessionEnd::Closed { endpoint: endpoint() })
    }

    async fn receive(&mut self) -> Result<ControlMessage, SessionEnd> {
        let Some(incoming) = &mut self.incoming else { return pending().await };
        match incoming.message().await {
            Ok(Some(message)) => Ok(message),
            Ok(None) => Err(SessionEnd::Closed { endpoint: self.endpoint.clone() }),
            Err(source) => {
                Err(SessionEnd::Broken { endpoint: self.endpoint.clone(), source: Box::new(source) })
            }
        }
    }

    fn protocol(&self, what: &'static str) -> SessionEnd {
        SessionEnd::Protocol { endpoint: self.endpoint.clone(), what }
    }

    async fn welcome(&mut self, store: &IdentityFile) -> Result<Welcome, SessionEnd> {
        let message = timeout(WELCOME_TIMEOUT, self.receive())
            .await
            .map_err(|_| SessionEnd::silent(&self.endpoint, WELCOME_TIMEOUT))??;
        match message.body {
            Some(FromControl::Welcome(welcome)) => {
                if store.cluster_id().is_some_and(|bound| bound != welcome.cluster_id) {
                    return Err(self.protocol("it welcomed a daemon of another cluster"));
                }
                Ok(welcome)
            }
            Some(FromControl::Refusal(refusal)) => match refusal.reason() {
                RefusalReason::NotLeader => {
                    let leader = Some(refusal.leader_address).filter(|address| !address.is_empty());
                    Err(SessionEnd::NotLeader { endpoint: self.endpoint.clone(), leader })
                }
                reason => Err(SessionEnd::Refused { remedy: remedy(reason), message: refusal.message }),
            },
            _ => Err(self.protocol("neither welcome nor refusal came first")),
        }
    }

    /// Exchanges messages until the session ends.
    async fn converse(
        &mut self,
        welcome: &Welcome,
        store: &mut IdentityFile,
        ends: &mut SessionEnds,
    ) -> Result<Never, SessionEnd> {
        let mut beats = interval(Duration::from_millis(welcome.heartbeat_interval_ms).max(HEARTBEAT_MIN));
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard = Instant::now();
        let (mut answers, mut sent) = (JoinSet::new(), SentReports::new(&welcome.features));
        // The new leader knows nothing of what is here: it gets the whole report first.
        ends.report.mark_changed();
        loop {
            let silence_timeout = silence_timeout(welcome, ends.is_urgent());
            tokio::select! {
                message = self.receive() => {
                    self.take(message?, store, ends, &mut answers)?;
                    heard = Instant::now();
                }
                _ = beats.tick() => {
                    self.sequence += 1;
                    self.send(ends, FromNode::Heartbeat(Heartbeat { sequence: self.sequence })).await?;
                    if sent.count_heartbeat() {
                        ends.report.mark_changed();
                    }
                    if let Some((cores, _)) = self.not_stored.clone() {
                        self.store_cores(cores, store, ends);
                    }
                }
                Some(Ok(answer)) = answers.join_next() => self.send(ends, FromNode::Answer(answer)).await?,
                Ok(()) = ends.blank_disks.changed() => ends.report.mark_changed(),
                changed = ends.report.changed() => {
                    if changed.is_err() {
                        pending::<()>().await;
                    }
                    let outgoing = ends.report.borrow_and_update().as_ref().map(|it| sent.prepare(it));
                    if let Some(mut outgoing) = outgoing {
                        let report = &mut outgoing.report;
                        report.problems.extend(self.problems(store));
                        report.blank_disks = ends.blank_disks.borrow().sizes.clone();
                        report.vacant_disks = ends.blank_disks.borrow().vacant.clone();
                        self.send(ends, FromNode::Report(outgoing.encode(&self.node_name))).await?;
                    }
                }
                () = tokio::time::sleep_until(heard + silence_timeout) => {
                    return Err(SessionEnd::silent(&self.endpoint, silence_timeout));
                }
            }
        }
    }

    fn want_cores(&mut self, cores: WantedCores, store: &mut IdentityFile, ends: &mut SessionEnds) {
        if store.cores() != Some(&cores) {
            tracing::info!(%cores, "other cores are wanted; they take effect at the next start");
            self.store_cores(cores, store, ends);
        } else if self.not_stored.take().is_some() {
            ends.report.mark_changed();
        }
    }

    /// Stores the cores for the next start. A failure is reported and retried, and holds up nothing else.
    fn store_cores(&mut self, cores: WantedCores, store: &mut IdentityFile, ends: &mut SessionEnds) {
        let before = self.problems(store);
        self.not_stored = store.set_cores(cores.clone()).err().map(|error| (cores, error.to_string()));
        if self.problems(store) != before {
            ends.report.mark_changed();
        }
    }

    /// Problems that the agent does not know of.
    fn problems(&self, store: &IdentityFile) -> Vec<Problem> {
        let not_stored = self.not_stored.as_ref().map(|(cores, error)| {
            let message = format!(
                "the setting of {cores} cannot be stored for the daemon's next start: {error}; free space in its \
                 data directory, or repair it; the daemon keeps retrying"
            );
            Problem::new(Reason::StateNotKept, message)
        });
        not_stored.into_iter().chain(self.cores.problem(store.cores())).collect()
    }

    fn take(
        &mut self,
        message: ControlMessage,
        store: &mut IdentityFile,
        ends: &mut SessionEnds,
        answers: &mut JoinSet<NodeAnswer>,
    ) -> Result<(), SessionEnd> {
        if message.term < self.term {
            return Err(self.protocol("its term went back"));
        }
        self.term = message.term;
        match message.body {
            Some(FromControl::DesiredState(state)) => {
                if store.cluster_id().is_some_and(|bound| bound != state.cluster_id) {
                    return Err(self.protocol("a desired state of another cluster came"));
                }
                let volumes_sent = state.volumes.len();
                let (desired, cores) =
                    convert::desired(ends.desired.borrow().as_ref(), state, message.revision)
                        .map_err(|source| SessionEnd::Desired { endpoint: self.endpoint.clone(), source })?;
                let (revision, volumes) = (message.revision, desired.volumes.len());
                tracing::info!(revision, volumes, volumes_sent, "new desired state");
                if let Some(cores) = cores {
                    self.want_cores(cores, store, ends);
                }
                let (sent, seen) = (desired.revision, ends.seen());
                if sent < seen {
                    return Err(SessionEnd::Behind { sent, seen });
                }
                ends.desired.send_replace(Some(desired));
                Ok(())
            }
            Some(FromControl::DataKeys(keys)) => {
                let keys = decode_data_keys(&keys).map_err(|_| self.protocol("a data key is invalid"))?;
                ends.keys.send_replace(keys);
                Ok(())
            }
            Some(FromControl::Call(call)) => {
                answers.spawn(Arc::clone(&ends.calls).answer(call));
                Ok(())
            }
            Some(FromControl::Heartbeat(_)) => Ok(()),
            Some(FromControl::Refusal(refusal)) => {
                Err(SessionEnd::Refused { remedy: remedy(refusal.reason()), message: refusal.message })
            }
            Some(FromControl::Welcome(_)) => Err(self.protocol("a second welcome")),
            None => Err(self.protocol("an empty message")),
        }
    }
}

#[cfg(test)]
mod tests;
