//! Sessions with the nodes' daemons. A session holds the daemon's latest reports. Reconciling it proposes
//! whatever differs from the replicated state, and pushes the node's desired state if that has changed.

mod differing;
mod listed;
mod push;
mod reports;
mod sweep;

use crate::api::{Hello, NODE_PROTOCOL, NodeMessage, SessionId, SessionRefusal, ToNode};
use crate::member::Member;
use crate::pending::{Purpose, Topic};
use crate::refused::{RefusedDaemons, set_problem};
use crate::slice::Slice;
use basalt_clock::{Instant, mark, planted};
use basalt_model::{
    Body, Change, DataKey, Epoch, KeepReservation, Liveness, NewerCopy, Node, NodeName, NodeObserved,
    ProblemReason, Report, ReportNode, Reservation, Revision, SentStates, SpaceReport, State, TrashObserved,
    VolumeHealth, VolumeId, VolumeObserved,
};
use basalt_raft::Disk;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Most deletions of one node that are proposed at a time; each commit brings up the next.
const CONFIRMATIONS_MAX: usize = 64;

/// Phase of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The node is being bound to this daemon, or the welcome waits.
    Binding,
    /// Welcomed; its first full report has not come.
    Welcomed,
    /// A full report has arrived.
    Synced,
}

/// One connection of a daemon.
#[derive(Debug)]
struct Session {
    hello: Hello,
    version: u32,
    phase: Phase,
    last_heard: Instant,
    observed: Option<NodeObserved>,
    /// Reports that have yet to be merged into the fields below.
    unread: Vec<Report>,
    /// Last reports. One that equals the state's is the state's own value.
    volumes: BTreeMap<VolumeId, Arc<VolumeObserved>>,
    /// Ids whose report or space may differ from the state's, or be missing. A reconcile looks at no others.
    differing: BTreeSet<VolumeId>,
    /// Ids that differ only by measurements which wait for the node's turn. A reconcile leaves them out.
    deferred: BTreeSet<VolumeId>,
    deleted: BTreeMap<VolumeId, u64>,
    reservations: BTreeMap<VolumeId, (Epoch, Reservation)>,
    trash: BTreeMap<VolumeId, TrashObserved>,
    space: BTreeMap<VolumeId, SpaceReport>,
    newer: BTreeMap<VolumeId, NewerCopy>,
    /// Revision of the desired state that the last report was about; `None` until one is merged.
    reported: Option<Revision>,
    /// Revision of the desired state that was sent last.
    pushed: Option<Revision>,
    /// Data keys that were sent last.
    keys: Vec<DataKey>,
    /// True if the last reconcile found nothing to propose.
    settled: bool,
}

/// All sessions; only the leader has some.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    sessions: BTreeMap<SessionId, Session>,
    by_node: BTreeMap<NodeName, SessionId>,
    /// Sessions for which something has changed since their last reconcile.
    dirty: BTreeSet<SessionId>,
    /// Session whose reconcile has ended a turn. The next turn begins after it, so that none starves.
    last_reconciled: Option<SessionId>,
    /// Replicas that a session has reported about (`listed.rs`).
    reporters: BTreeSet<(VolumeId, SessionId)>,
    /// Nodes that are live in the state but have no session, with the start of their absence.
    absent: BTreeMap<NodeName, Instant>,
    sent: SentStates,
    /// Entries of the first desired states that were admitted in this tick.
    first_entries: usize,
    /// Sessions whose first desired state has yet to be built, each with true once a tick has admitted it.
    waiting: BTreeMap<SessionId, bool>,
    /// Sessions whose welcome waits for a later tick.
    unwelcomed: BTreeSet<SessionId>,
    /// Welcomed sessions whose first report has yet to be merged, with the time of the welcome and the number
    /// of their entries.
    expected: BTreeMap<SessionId, (Instant, usize)>,
    sweep: sweep::Sweep,
    pub(crate) refused: RefusedDaemons,
    pub(crate) pacer: basalt_model::MeasurementPacer,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns true while sessions wait for their welcome or their first desired state.
    pub(crate) fn is_admitting(&self) -> bool {
        !self.unwelcomed.is_empty() || !self.waiting.is_empty()
    }

    /// Returns true if a session waits for its reconcile.
    pub(crate) fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Returns true if a daemon has a session as this node.
    pub(crate) fn has(&self, node: &NodeName) -> bool {
        self.by_node.contains_key(node)
    }

    /// Returns the time of the last message from a node's daemon, if it has sent a full report.
    pub(crate) fn last_heard(&self, node: &NodeName) -> Option<Instant> {
        let session = self.sessions.get(self.by_node.get(node)?)?;
        (session.phase == Phase::Synced).then_some(session.last_heard)
    }

    /// Leaves a pause of this member out of every silence. The daemons' messages from that time are still
    /// unread.
    pub(crate) fn skip(&mut self, from: Instant, until: Instant) {
        let heard = self.sessions.values_mut().map(|session| &mut session.last_heard);
        for since in heard.chain(self.absent.values_mut()) {
            *since = (*since + until.since(from)).min(until);
        }
    }

    fn remove(&mut self, state: &State, id: SessionId) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        self.waiting.remove(&id);
        self.unwelcomed.remove(&id);
        self.expected.remove(&id);
        self.dirty.remove(&id);
        for listed in state.ids_on(&session.hello.node) {
            self.reporters.remove(&(listed, id));
        }
        if self.by_node.get(&session.hello.node) == Some(&id) {
            self.by_node.remove(&session.hello.node);
            self.sent.forget(&session.hello.node);
        }
        Some(session)
    }

    /// Marks the sessions that report an unlisted replica of a volume for a reconcile. The state ignores such
    /// a report while the volume is in the trash, and the daemon does not repeat it.
    fn note_unlisted(&mut self, id: VolumeId) {
        for (session_id, session) in &self.sessions {
            if session.observed.as_ref().is_some_and(|seen| seen.unlisted.contains_key(&id)) {
                self.dirty.insert(*session_id);
            }
        }
    }

    /// Marks a node's session for a reconcile.
    pub(crate) fn note(&mut self, node: &NodeName) {
        self.dirty.extend(self.by_node.get(node).copied());
    }

    /// Takes the next dirty session.
    fn next_dirty(&mut self) -> Option<SessionId> {
        let after = self.last_reconciled.map_or(Bound::Unbounded, Bound::Excluded);
        let id = *self.dirty.range((after, Bound::Unbounded)).next().or(self.dirty.first())?;
        self.dirty.take(&id)
    }

    fn of_node(&mut self, node: &NodeName) -> Option<&mut Session> {
        self.sessions.get_mut(self.by_node.get(node)?)
    }
}

impl<D: Disk> Member<D> {
    /// Handles a daemon's message. The first message of a session is its hello.
    pub fn node_message(&mut self, id: SessionId, message: NodeMessage) {
        match message {
            NodeMessage::Hello(hello) => self.hello(id, hello),
            NodeMessage::Heartbeat => {
                let term = self.group.status().term;
                let now = self.now.monotonic;
                if let Some(session) = self.sessions.sessions.get_mut(&id) {
                    session.last_heard = now;
                    self.outputs.nodes.push((id, ToNode::HeartbeatAck { term }));
                }
            }
            NodeMessage::Report(report) => self.report(id, report),
        }
    }

    /// A daemon's connection ended.
    pub fn node_closed(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&self.state, id) {
            mark!("session-closed");
            self.sessions.absent.entry(session.hello.node).or_insert(self.now.monotonic);
        }
    }

    fn hello(&mut self, id: SessionId, hello: Hello) {
        if self.sessions.sessions.contains_key(&id) {
            return self.refuse(id, SessionRefusal::Protocol);
        }
        match self.admit(&hello) {
            Err(refusal) => {
                self.note_refused(&hello, &refusal);
                self.refuse(id, refusal);
            }
            Ok(version) => {
                self.note_admitted(&hello);
                self.sessions.by_node.insert(hello.node.clone(), id);
                let session = Session {
                    hello,
                    version,
                    phase: Phase::Binding,
                    last_heard: self.now.monotonic,
                    observed: None,
                    volumes: BTreeMap::new(),
                    unread: Vec::new(),
                    deferred: BTreeSet::new(),
                    differing: BTreeSet::new(),
                    deleted: BTreeMap::new(),
                    reservations: BTreeMap::new(),
                    trash: BTreeMap::new(),
                    space: BTreeMap::new(),
                    newer: BTreeMap::new(),
                    reported: None,
                    pushed: None,
                    keys: Vec::new(),
                    settled: false,
                };
                self.sessions.sessions.insert(id, session);
                self.sessions.dirty.insert(id);
            }
        }
    }

    /// Admits a session or refuses it; returns the protocol version that it speaks.
    fn admit(&self, hello: &Hello) -> Result<u32, SessionRefusal> {
        if !self.ready_to_lead() {
            let leader = self.group.status().leader.filter(|leader| *leader != self.config.member.id);
            return Err(SessionRefusal::NotLeader { leader });
        }
        let cluster = self.state.cluster().ok_or(SessionRefusal::NotBootstrapped)?;
        if hello.cluster.is_some_and(|theirs| theirs != cluster) {
            mark!("daemon-of-another-cluster");
            return Err(SessionRefusal::WrongCluster { cluster });
        }
        let (min, max) = self.protocol();
        let version = hello.version_max.min(max);
        if version < hello.version_min.max(min) {
            return Err(SessionRefusal::Version { min, max });
        }
        if hello.revision > self.state.revision() {
            mark!("daemon-from-the-future");
            return Err(SessionRefusal::Future { seen: hello.revision, present: self.state.revision() });
        }
        let unknown = || SessionRefusal::UnknownNode { node: hello.node.clone() };
        let node = self.state.nodes().get(&hello.node).ok_or_else(unknown)?;
        if let Some(bound) = node.binding.filter(|bound| *bound != hello.instance) {
            mark!("second-daemon-refused");
            return Err(SessionRefusal::OtherInstance { node: hello.node.clone(), bound });
        }
        if self.sessions.by_node.contains_key(&hello.node) {
            mark!("duplicate-daemon-refused");
            return Err(SessionRefusal::Duplicate { node: hello.node.clone() });
        }
        if self.sessions.len() >= self.config.limits.sessions {
            return Err(SessionRefusal::Overloaded);
        }
        Ok(version)
    }

    /// Returns the protocol versions that the feature level allows. An older daemon would be unsafe: it would
    /// ignore the parts of its desired state that it does not know.
    fn protocol(&self) -> (u32, u32) {
        (self.state.level().node_protocol(), NODE_PROTOCOL.1)
    }

    /// Ends a session, or does not begin it.
    fn refuse(&mut self, id: SessionId, refusal: SessionRefusal) {
        self.outputs.nodes.push((id, ToNode::Refused(refusal)));
        self.node_closed(id);
    }

    /// Ends all sessions: this member does not lead any more.
    pub(crate) fn end_sessions(&mut self) {
        let leader = self.group.status().leader.filter(|leader| *leader != self.config.member.id);
        let ids: Vec<SessionId> = self.sessions.sessions.keys().copied().collect();
        for id in ids {
            self.outputs.nodes.push((id, ToNode::Refused(SessionRefusal::NotLeader { leader })));
        }
        self.sessions = Sessions::default();
    }

    /// Ends sessions that have timed out, and marks nodes as lost that stay without one.
    pub(crate) fn tick_sessions(&mut self) {
        let now = self.now.monotonic;
        let timeout = self.config.timing.node_timeout;
        let silent: Vec<(SessionId, NodeName, Instant)> = self
            .sessions
            .sessions
            .iter()
            .filter(|(_, session)| now.since(session.last_heard) >= timeout)
            .map(|(id, session)| (*id, session.hello.node.clone(), session.last_heard))
            .collect();
        for (id, node, last_heard) in silent {
            mark!("session-silent");
            self.refuse(id, SessionRefusal::Silent);
            self.sessions.absent.insert(node, last_heard);
        }
        if !self.ready_to_lead() {
            return;
        }
        self.welcome_waiting();
        self.admit_waiting();
        self.sweep();
        let sessions = &mut self.sessions;
        let mut lost = Vec::new();
        for node in self.state.nodes().values() {
            let synced = sessions.by_node.get(&node.name).and_then(|id| sessions.sessions.get(id));
            if !node.liveness.is_live() || synced.is_some_and(|session| session.phase == Phase::Synced) {
                sessions.absent.remove(&node.name);
                continue;
            }
            let since = *sessions.absent.entry(node.name.clone()).or_insert(now);
            if now.since(since) >= timeout {
                lost.push(node.name.clone());
            }
        }
        self.tick_refused();
        for node in lost {
            mark!("node-lost");
            let body = Body::SetNodeLiveness {
                node: node.clone(),
                liveness: Liveness::Lost { since: self.now.wall },
            };
            self.propose_own(Topic::Liveness(node), body);
        }
    }

    /// Proposes one of the leader's own commands, unless one on the same topic is in flight.
    pub(crate) fn propose_own(&mut self, topic: Topic, body: Body) {
        if self.proposals.has(&topic) {
            return;
        }
        if let Err(error) = self.propose(None, body, Purpose::Own(topic.clone()), Vec::new()) {
            tracing::debug!(%error, ?topic, "not proposed, will be tried again");
        }
    }

    /// Reconciles the sessions that are marked as dirty, until the slice is spent.
    pub(crate) fn reconcile_sessions(&mut self, slice: &Slice<'_>) {
        while self.ready_to_lead()
            && let Some(id) = self.sessions.next_dirty()
        {
            self.reconcile_session(id);
            if slice.is_spent() {
                self.sessions.last_reconciled = Some(id);
                return;
            }
        }
        self.sessions.last_reconciled = None;
    }

    fn reconcile_session(&mut self, id: SessionId) {
        let (min, max) = self.protocol();
        let Some(session) = self.sessions.sessions.get_mut(&id) else { return };
        session.settled = false;
        if session.version < min {
            return self.refuse(id, SessionRefusal::Version { min, max });
        }
        let (name, phase) = (session.hello.node.clone(), session.phase);
        let Some(node) = self.state.nodes().get(&name) else {
            return self.refuse(id, SessionRefusal::UnknownNode { node: name });
        };
        if let Some(bound) = node.binding.filter(|bound| *bound != session.hello.instance) {
            return self.refuse(id, SessionRefusal::OtherInstance { node: name, bound });
        }
        if node.binding.is_none() {
            let body = Body::BindNodeInstance { node: name.clone(), instance: session.hello.instance };
            return self.propose_own(Topic::Bind(name), body);
        }
        if phase == Phase::Binding && !self.welcome(id) {
            return;
        }
        self.push_keys(id, &name);
        self.push_desired(id, &name);
        if phase == Phase::Synced {
            self.sessions.merge_unread(&self.state, id);
            self.propose_reports(id, &name);
        }
    }

    /// Proposes the parts of a daemon's reports that the state does not have yet.
    fn propose_reports(&mut self, id: SessionId, name: &NodeName) {
        // No report is proposed beside one in flight, whose commit marks the session again.
        let is_reporting = self.proposals.has(&Topic::Report(name.clone()));
        if !is_reporting {
            self.sessions.narrow_differing(&self.state, id);
        }
        let (Some(node), Some(session)) = (self.state.nodes().get(name), self.sessions.sessions.get(&id))
        else {
            return;
        };
        let confirmed = self.confirmed(session);
        let pending_reservations = self.pending_reservations(session);
        let report = (!is_reporting).then(|| self.report_of(session, node));
        let mut changed = report.and_then(|report| self.state.report_to_propose(report));
        let live = node.liveness.is_live();
        if let Some(session) = self.sessions.sessions.get_mut(&id).filter(|_| !is_reporting) {
            let (pacer, deferred) = (&mut self.sessions.pacer, &mut session.deferred);
            changed = pacer.admit(&self.state, self.now.monotonic, name, changed, deferred);
            session.differing.retain(|id| !deferred.contains(id));
            session.settled =
                live && changed.is_none() && confirmed.is_empty() && pending_reservations.is_empty();
        }
        for (volume, generation) in confirmed {
            let body = Body::ConfirmVolumeDeleted { node: name.clone(), volume, generation };
            self.propose_own(Topic::Confirm(volume, name.clone()), body);
        }
        for request in pending_reservations {
            mark!("reservation-proposed");
            self.propose_own(Topic::Reservation(request.volume), Body::KeepReservation(request));
        }
        match changed {
            Some(report) => self.propose_own(Topic::Report(name.clone()), Body::ReportNode(report)),
            None if live || is_reporting => {}
            None => {
                let liveness = Liveness::Live { since: self.now.wall };
                let body = Body::SetNodeLiveness { node: name.clone(), liveness };
                self.propose_own(Topic::Liveness(name.clone()), body);
            }
        }
    }

    /// Marks the sessions with pending proposals as dirty, so that a lost proposal is repeated.
    pub(crate) fn retry_sessions(&mut self) {
        let unsettled = self.sessions.sessions.iter().filter(|(_, session)| !session.settled);
        self.sessions.dirty.extend(unsettled.map(|(id, _)| *id));
    }

    /// Marks every session as dirty.
    pub(crate) fn recheck_sessions(&mut self) {
        for (id, session) in &mut self.sessions.sessions {
            session.differing.append(&mut session.deferred);
            self.sessions.dirty.insert(*id);
        }
    }

    /// Returns the tombstones whose deletion the daemon has confirmed.
    fn confirmed(&self, session: &Session) -> Vec<(VolumeId, u64)> {
        let tombstones = self.state.tombstones_on(&session.hello.node);
        tombstones
            .filter(|tombstone| {
                if planted!("absence-confirms-deletion") && !session.volumes.contains_key(&tombstone.volume) {
                    return true;
                }
                session.deleted.get(&tombstone.volume) == Some(&tombstone.generation)
            })
            .map(|tombstone| (tombstone.volume, tombstone.generation))
            .take(CONFIRMATIONS_MAX)
            .collect()
    }

    /// Returns the reservations that a daemon has asked to persist and that the state lacks.
    fn pending_reservations(&self, session: &Session) -> Vec<KeepReservation> {
        let pending_reservations =
            session.reservations.iter().map(|(id, (epoch, reservation))| KeepReservation {
                node: session.hello.node.clone(),
                instance: session.hello.instance,
                volume: *id,
                epoch: *epoch,
                reservation: reservation.clone(),
            });
        pending_reservations.filter(|request| self.state.lacks_reservation(request)).collect()
    }

    /// Builds the node's report from its session. Volumes that the daemon has stopped reporting become
    /// unavailable.
    fn report_of(&self, session: &Session, node: &Node) -> ReportNode {
        let reported = session.differing.iter().filter_map(|id| session.volumes.get_key_value(id));
        let unknown = reported.filter(|(id, seen)| {
            let known = self.state.last_report(&node.name, **id);
            // With an unapplied change, the generation does not show whether a report predates the deletion.
            let may_be_stale = seen.shortfall.is_some() && session.reported < Some(node.desired);
            known != Some(&***seen) && !(may_be_stale && known.is_some_and(VolumeObserved::is_returning))
        });
        let mut volumes: BTreeMap<_, _> =
            unknown.map(|(id, seen)| (*id, VolumeObserved::clone(seen))).collect();
        for id in session.differing.iter().copied().filter(|id| !session.volumes.contains_key(id)) {
            let Some(seen) = self.state.last_report(&node.name, id).filter(|seen| !seen.is_returning())
            else {
                continue;
            };
            let mut seen = seen.clone();
            seen.replica.iter_mut().for_each(|replica| replica.mirror = None);
            let health = VolumeHealth::Unavailable {
                reason: ProblemReason::NotReported,
                message: format!("node {} does not report it", node.name),
            };
            volumes.insert(
                id,
                VolumeObserved {
                    health,
                    paths: Vec::new(),
                    rdma_paths: Vec::new(),
                    portals: Vec::new(),
                    ..seen
                },
            );
        }
        let mut observed = session.observed.clone();
        if let Some(observed) = &mut observed {
            set_problem(&mut observed.problems, self.refused_problem(&node.name));
        }
        ReportNode {
            node: node.name.clone(),
            instance: session.hello.instance,
            boot: session.hello.boot,
            observed,
            volumes,
            trash: session.trash.clone(),
            space: session.differing.iter().filter_map(|id| Some((*id, *session.space.get(id)?))).collect(),
            newer: session.newer.clone(),
        }
    }

    /// Marks the sessions that a command's changes affect as dirty.
    pub(crate) fn note_changes(&mut self, changes: &[Change]) {
        self.sessions.sent.note_changes(&self.state, changes);
        self.sessions.unlist(&self.state, changes);
        self.sessions.note_differing(&self.state, changes);
        for change in changes {
            match change {
                Change::Node(name) | Change::NodeRemoved(name) | Change::Desired(name) => {
                    self.sessions.note(name);
                }
                Change::Volume(id) => {
                    let Some(volume) = self.state.volumes().get(id) else { continue };
                    self.sessions.note(&volume.placement.node);
                    if volume.observed.as_ref().is_some_and(VolumeObserved::is_returning) {
                        self.sessions.note_unlisted(*id);
                    }
                }
                // The feature level may have risen, which changes the required protocol and the report fields
                // that are stored.
                Change::Cluster => self.recheck_sessions(),
                Change::Snapshot(id) => {
                    let node = self.state.snapshots().get(id).map(|snapshot| snapshot.placement.node.clone());
                    if let Some(node) = node {
                        self.sessions.note(&node);
                    }
                }
                Change::VolumeRemoved(..)
                | Change::SnapshotRemoved(..)
                | Change::Member(_)
                | Change::MemberRemoved(_)
                | Change::Trash(_)
                | Change::Key(_)
                | Change::Cordon(_)
                | Change::Balance => {}
            }
        }
    }
}
