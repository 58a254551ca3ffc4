//! Sessions with the nodes' daemons. A session holds the daemon's latest reports. Reconciling it proposes
//! whatever differs from the replicated state, and pushes the node's desired state if that has changed.

mod differing;
mod listed;
mod push;
mod sweep;

use crate::api::{Hello, NODE_PROTOCOL, NodeMessage, SessionId, SessionRefusal, ToNode};
use crate::member::Member;
use crate::pending::{Purpose, Topic};
use crate::refused::{RefusedDaemons, set_problem};
use basalt_clock::{Instant, mark, planted};
use basalt_model::{
    Body, Change, DataKey, Epoch, KeepReservation, Liveness, NewerCopy, Node, NodeName, NodeObserved,
    ProblemReason, Report, ReportNode, Reservation, Revision, SentStates, SpaceReport, TrashObserved,
    VolumeHealth, VolumeId, VolumeObserved,
};
use basalt_raft::Disk;
use std::collections::{BTreeMap, BTreeSet};

/// Most deletions of one node that are proposed at a time; each commit brings up the next.
const CONFIRMATIONS_MAX: usize = 64;

/// Phase of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The node is being bound to this daemon.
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
    volumes: BTreeMap<VolumeId, VolumeObserved>,
    /// Replicas of the node that the daemon has reported about (`listed.rs`).
    listed: BTreeSet<VolumeId>,
    /// Ids whose report or space may differ from the state's, or be missing. A reconcile looks at no others.
    differing: BTreeSet<VolumeId>,
    deleted: BTreeMap<VolumeId, u64>,
    reservations: BTreeMap<VolumeId, (Epoch, Reservation)>,
    trash: BTreeMap<VolumeId, TrashObserved>,
    space: BTreeMap<VolumeId, SpaceReport>,
    newer: BTreeMap<VolumeId, NewerCopy>,
    /// Revision of the desired state that the last report was about.
    reported: Revision,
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
    /// Reverse index of the sessions' listed ids.
    reporters: BTreeSet<(VolumeId, SessionId)>,
    /// Nodes that are live in the state but have no session, with the start of their absence.
    absent: BTreeMap<NodeName, Instant>,
    sent: SentStates,
    /// Entries of the first desired states that were built in this tick.
    first_entries: usize,
    /// Sessions whose first desired state waits for a later tick.
    waiting: BTreeSet<SessionId>,
    sweep: sweep::Sweep,
    pub(crate) refused: RefusedDaemons,
    pub(crate) pacer: basalt_model::MeasurementPacer,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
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

    fn remove(&mut self, id: SessionId) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        self.waiting.remove(&id);
        self.dirty.remove(&id);
        for listed in &session.listed {
            self.reporters.remove(&(*listed, id));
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
        if let Some(session) = self.sessions.remove(id) {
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
                    listed: BTreeSet::new(),
                    differing: BTreeSet::new(),
                    deleted: BTreeMap::new(),
                    reservations: BTreeMap::new(),
                    trash: BTreeMap::new(),
                    space: BTreeMap::new(),
                    newer: BTreeMap::new(),
                    reported: Revision(0),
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

    fn report(&mut self, id: SessionId, mut report: Report) {
        let now = self.now.monotonic;
        self.sessions.list(&self.state, id, &mut report);
        let Some(session) = self.sessions.sessions.get_mut(&id) else { return };
        session.last_heard = now;
        session.reported = report.revision;
        self.sessions.dirty.insert(id);
        session.note_report(&self.state, &report);
        match (session.phase, report.full) {
            (Phase::Binding, _) | (Phase::Welcomed, false) => {
                return self.refuse(id, SessionRefusal::Protocol);
            }
            (Phase::Welcomed | Phase::Synced, true) => {
                session.phase = Phase::Synced;
                session.volumes = BTreeMap::new();
                session.deleted = BTreeMap::new();
                session.reservations = BTreeMap::new();
                session.trash = BTreeMap::new();
                session.space = BTreeMap::new();
            }
            (Phase::Synced, false) => {}
        }
        if report.observed.is_some() {
            session.observed = report.observed;
        }
        session.volumes.extend(report.volumes);
        session.space.extend(report.space);
        session.reservations.extend(report.reservations);
        let node = &session.hello.node;
        let ordered: BTreeSet<VolumeId> = self.state.tombstones_on(node).map(|order| order.volume).collect();
        session.deleted.extend(report.deleted);
        session.deleted.retain(|id, _| ordered.contains(id));
        session.trash.extend(report.trash);
        session.trash.retain(|id, _| self.state.trash().entries().contains_key(id));
        session.newer = report.newer;
        let trash = self.state.trash().entries();
        session.newer.retain(|id, _| self.state.has_replica(node, *id) || trash.contains_key(id));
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

    /// Reconciles the sessions that are marked as dirty.
    pub(crate) fn reconcile_sessions(&mut self) {
        if !self.ready_to_lead() {
            return;
        }
        for id in std::mem::take(&mut self.sessions.dirty) {
            self.reconcile_session(id);
        }
    }

    fn reconcile_session(&mut self, id: SessionId) {
        let (min, max) = self.protocol();
        let Some(session) = self.sessions.sessions.get_mut(&id) else { return };
        self.sessions.dirty.remove(&id);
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
        if phase == Phase::Binding {
            self.welcome(id);
        }
        self.push_keys(id, &name);
        self.push_desired(id, &name);
        if phase == Phase::Synced {
            self.sessions.narrow_differing(&self.state, id);
            self.propose_reports(id, &name);
        }
    }

    /// Proposes the parts of a daemon's reports that the state does not have yet.
    fn propose_reports(&mut self, id: SessionId, name: &NodeName) {
        let (Some(node), Some(session)) = (self.state.nodes().get(name), self.sessions.sessions.get(&id))
        else {
            return;
        };
        let confirmed = self.confirmed(session);
        let pending_reservations = self.pending_reservations(session);
        let changed = self.state.report_to_propose(self.report_of(session, node));
        let live = node.liveness.is_live();
        let changed = self.paced(name, changed);
        if let Some(session) = self.sessions.sessions.get_mut(&id) {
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
            None if live => {}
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
        self.sessions.dirty.extend(self.sessions.sessions.keys().copied());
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
            let may_be_stale = seen.shortfall.is_some() && session.reported < node.desired;
            known != Some(*seen) && !(may_be_stale && known.is_some_and(VolumeObserved::is_returning))
        });
        let mut volumes: BTreeMap<_, _> = unknown.map(|(id, seen)| (*id, seen.clone())).collect();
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
