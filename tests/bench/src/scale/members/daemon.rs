//! Hollow daemon: a task that keeps a session with the leader, on a connection of its own.
//!
//! Its timing is that of the real daemon without an urgent report
//! (dataplane/node/daemon/src/node/session.rs).

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use backon::{BackoffBuilder, ExponentialBuilder};
use basalt_identity::{ASSERTED_IDENTITY_HEADER, Identity, Role};
use basalt_model::{BootId, InstanceId};
use basalt_proto::node::control_message::Body as FromControl;
use basalt_proto::node::node_message::Body as FromNode;
use basalt_proto::node::node_session_client::NodeSessionClient;
use basalt_proto::node::{ControlMessage, Heartbeat, NodeHello, NodeMessage, NodeReport, Welcome};
use basalt_proto::{NODE_PROTOCOL_VERSION_MAX, NODE_PROTOCOL_VERSION_MIN};
use basalt_wire::session::partial::{REPEAT_AFTER_HEARTBEATS, REPEATED_MAX};
use basalt_wire::session::{delta, encode_report};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{
    Instant, Interval, MissedTickBehavior, interval, interval_at, sleep, sleep_until, timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::CLUSTER;
use super::entries::Entries;
use super::report::HollowNode;

/// Messages that wait for the stream. A full queue delays the next one.
const OUTGOING_MAX: usize = 16;
/// Longest desired state; a longer one ends the session.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Longest wait for a connection, for the welcome, or for room in the stream.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const DIAL_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_millis(1500))
    .with_jitter()
    .without_max_times();
/// Length of a session after which the back-off is reset.
const SESSION_HOLDS: Duration = Duration::from_secs(3);
/// Interval at which the agent measures the used space.
const USAGE_INTERVAL: Duration = Duration::from_secs(15);

/// Handle of a hollow daemon. Dropping it kills the daemon, which closes its connection.
pub(crate) struct Daemon {
    pub(super) name: String,
    pub(super) progress: watch::Receiver<Progress>,
    task: JoinHandle<()>,
}

/// Counts of a daemon's sessions and of its last desired state.
#[derive(Default)]
pub(super) struct Progress {
    /// Sessions that a leader has welcomed.
    pub(super) sessions: u32,
    /// Raft term of the present session; 0 without one.
    pub(super) welcome_term: u64,
    /// Raft term of the last desired state; 0 while the present session has brought none.
    pub(super) term: u64,
    /// Volumes whose target is this node.
    pub(super) targets: u32,
    /// Targets on this node without an in-sync replica in the zone that is killed.
    pub(super) targets_without_zone: u32,
    /// Reason why the daemon has no session.
    pub(super) failure: Option<String>,
}

impl Daemon {
    pub(crate) fn spawn(
        name: String,
        node: HollowNode,
        members: Vec<String>,
        zone_is_silent: watch::Receiver<bool>,
    ) -> Self {
        let (sender, progress) = watch::channel(Progress::default());
        // Real nodes do not measure in step.
        let mut usage =
            interval_at(Instant::now() + USAGE_INTERVAL * (node.number % 100) / 100, USAGE_INTERVAL);
        usage.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let state = DaemonState {
            name: name.clone(),
            node,
            entries: Entries::default(),
            next_report: NextReport::Whole,
            term: 0,
            leader_hint: None,
            usage,
            zone_is_silent,
            progress: sender,
        };
        Self { name, progress, task: tokio::spawn(state.run(members)) }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Kind of the next report, by the rules of the real daemon.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextReport {
    Whole,
    /// A partial one. The number is that of the heartbeats since the first partial report.
    Partial(Option<u32>),
}

struct DaemonState {
    name: String,
    node: HollowNode,
    entries: Entries,
    next_report: NextReport,
    /// Highest term of the present session.
    term: u64,
    /// Address of the leader, if the last member has named it.
    leader_hint: Option<String>,
    usage: Interval,
    zone_is_silent: watch::Receiver<bool>,
    progress: watch::Sender<Progress>,
}

impl DaemonState {
    /// Dials the members in turn, and follows one redirect without a delay.
    async fn run(mut self, members: Vec<String>) {
        let (mut next, mut delays) = (0, DIAL_BACKOFF.build());
        loop {
            let (began, is_redirected) = (Instant::now(), self.leader_hint.is_some());
            let hinted = self.leader_hint.take().and_then(|hint| members.iter().position(|it| *it == hint));
            next = hinted.unwrap_or((next + 1) % members.len());
            let Err(end) = self.session(&members[next]).await;
            let failure = Some(format!("{} has no session: {end:#}", self.name));
            self.progress.send_modify(|progress| {
                (progress.welcome_term, progress.term, progress.failure) = (0, 0, failure)
            });
            if began.elapsed() > SESSION_HOLDS {
                delays = DIAL_BACKOFF.build();
            }
            if is_redirected || self.leader_hint.is_none() {
                sleep(delays.next().unwrap_or(SESSION_HOLDS)).await;
            }
        }
    }

    async fn session(&mut self, member: &str) -> Result<Infallible> {
        self.term = 0;
        let endpoint = Endpoint::from_shared(format!("http://{member}"))?;
        let channel = timeout(STEP_TIMEOUT, endpoint.connect()).await??;
        let mut client = NodeSessionClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let (outgoing, to_send) = mpsc::channel(OUTGOING_MAX);
        outgoing.try_send(self.message(FromNode::Hello(self.hello())))?;
        let mut request = tonic::Request::new(ReceiverStream::new(to_send));
        let identity = Identity::new(CLUSTER, Role::Node, self.name.as_str())?;
        request.metadata_mut().insert(ASSERTED_IDENTITY_HEADER, identity.to_string().parse()?);
        let mut incoming = timeout(STEP_TIMEOUT, client.session(request)).await??.into_inner();
        let first = timeout(STEP_TIMEOUT, incoming.message()).await??;
        let ControlMessage { term, body, .. } = first.unwrap_or_default();
        match body {
            Some(FromControl::Welcome(welcome)) => {
                self.progress.send_modify(|it| it.welcome_term = term);
                self.converse(&welcome, &outgoing, incoming).await
            }
            Some(FromControl::Refusal(refusal)) => {
                self.leader_hint = Some(refusal.leader_address).filter(|address| !address.is_empty());
                bail!("refused: {}", refusal.message)
            }
            _ => bail!("neither welcome nor refusal came first"),
        }
    }

    async fn converse(
        &mut self,
        welcome: &Welcome,
        outgoing: &mpsc::Sender<NodeMessage>,
        mut incoming: Streaming<ControlMessage>,
    ) -> Result<Infallible> {
        self.progress.send_modify(|it| (it.sessions, it.failure) = (it.sessions + 1, None));
        let mut beats = interval(Duration::from_millis(welcome.heartbeat_interval_ms));
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let silence = Duration::from_millis(welcome.session_timeout_ms);
        self.next_report = NextReport::Whole;
        let (mut heard, mut sequence, mut has_news) = (Instant::now(), 0, true);
        loop {
            // Desired states that have arrived are read first, so that one report answers them all.
            tokio::select! {
                biased;
                _ = beats.tick() => {
                    sequence += 1;
                    has_news |= self.count_heartbeat();
                    let beat = self.message(FromNode::Heartbeat(Heartbeat { sequence }));
                    timeout(STEP_TIMEOUT, outgoing.send(beat)).await??;
                }
                message = incoming.message() => {
                    has_news |= self.take(message?.context("the member closed the session")?)?;
                    heard = Instant::now();
                }
                _ = self.usage.tick() => {
                    self.node.write();
                    has_news |= self.entries.touch(|entry| entry.is_writing);
                }
                Ok(()) = self.zone_is_silent.changed() => {
                    has_news |= self.entries.touch(|it| it.needs_zone && !it.desired.content.is_snapshot());
                }
                permit = outgoing.reserve(), if has_news => {
                    has_news = false;
                    if let Some(report) = self.report() {
                        permit?.send(report);
                    }
                }
                () = sleep_until(heard + silence) => bail!("the member is silent"),
            }
        }
    }

    /// Handles a message of the leader, and returns true if a report is due.
    fn take(&mut self, message: ControlMessage) -> Result<bool> {
        self.term = self.term.max(message.term);
        let state = match message.body {
            Some(FromControl::DesiredState(state)) => state,
            Some(FromControl::Refusal(refusal)) => bail!("refused: {}", refusal.message),
            _ => return Ok(false),
        };
        self.entries.apply(state, message.revision, |volume| self.node.is_writing(volume))?;
        let targets = self.entries.count(|entry| entry.is_target);
        let without_zone = self.entries.count(|entry| entry.is_target && !entry.needs_zone);
        self.progress.send_modify(|it| {
            (it.term, it.targets, it.targets_without_zone) = (self.term, targets, without_zone)
        });
        Ok(true)
    }

    fn hello(&self) -> NodeHello {
        NodeHello {
            node_name: self.name.clone(),
            cluster_id: self
                .entries
                .node
                .as_ref()
                .map(|desired| desired.cluster.to_string())
                .unwrap_or_default(),
            version_min: NODE_PROTOCOL_VERSION_MIN,
            version_max: NODE_PROTOCOL_VERSION_MAX,
            features: vec![delta::FEATURE.to_owned()],
            instance_id: InstanceId::from_random(self.node.number.into()).to_string(),
            boot_id: BootId::from_random(self.node.number.into()).to_string(),
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            urgent: false,
        }
    }

    /// Counts a heartbeat, and returns true if entries are to be repeated.
    fn count_heartbeat(&mut self) -> bool {
        let NextReport::Partial(Some(count)) = self.next_report else { return false };
        let is_due = count + 1 == REPEAT_AFTER_HEARTBEATS;
        self.next_report = NextReport::Partial((!is_due).then_some(count + 1));
        if is_due && self.entries.all.len() <= REPEATED_MAX {
            self.next_report = NextReport::Whole;
        } else if is_due {
            self.entries.repeat(REPEATED_MAX);
        }
        is_due
    }

    fn report(&mut self) -> Option<NodeMessage> {
        let partial = self.next_report != NextReport::Whole;
        self.entries.touch(|_| !partial);
        let report =
            self.node.report(self.entries.node.as_ref()?, &self.entries.all, *self.zone_is_silent.borrow());
        self.entries.all.iter_mut().for_each(|entry| entry.is_reported = true);
        self.next_report = match self.next_report {
            NextReport::Whole => NextReport::Partial(None),
            NextReport::Partial(heartbeats) => NextReport::Partial(heartbeats.or(Some(0))),
        };
        let gone = self.entries.gone.drain(..).filter(|_| partial).map(|id| id.to_string()).collect();
        let report = NodeReport { partial, gone, ..encode_report(&self.name, &report) };
        Some(self.message(FromNode::Report(report)))
    }

    fn message(&self, body: FromNode) -> NodeMessage {
        let revision = self.entries.node.as_ref().map_or(0, |desired| desired.revision.index);
        NodeMessage { term: self.term, revision, body: Some(body) }
    }
}
