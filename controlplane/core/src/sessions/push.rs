//! Messages that the leader pushes to a daemon: the welcome, data keys and desired states.

use super::Phase;
use crate::api::{Hello, SessionId, ToNode, Welcome};
use crate::member::Member;
use basalt_desired::Delta;
use basalt_model::{NodeName, State};
use basalt_raft::Disk;
use std::sync::Arc;
use std::time::Duration;

/// Longest time for which a first report that has not come holds up the welcomes of other daemons.
const EXPECTED_FOR: Duration = Duration::from_secs(2);

impl<D: Disk> Member<D> {
    /// Welcomes a daemon and returns true, unless too many first reports are on their way.
    ///
    /// A daemon answers its welcome with a whole report, and its heartbeats queue behind that. With the
    /// reports of a large cluster at once, sessions would time out, and their daemons would send the reports
    /// again.
    pub(super) fn welcome(&mut self, id: SessionId) -> bool {
        let expected: usize = self.sessions.expected.values().map(|(_, entries)| entries).sum();
        let (Some(cluster), Some(session)) = (self.state.cluster(), self.sessions.sessions.get_mut(&id))
        else {
            return false;
        };
        if expected >= self.config.limits.first_entries {
            self.sessions.unwelcomed.insert(id);
            return false;
        }
        self.sessions.unwelcomed.remove(&id);
        self.sessions.expected.insert(id, (self.now.monotonic, self.state.count_on(&session.hello.node)));
        session.phase = Phase::Welcomed;
        let welcome = Welcome {
            cluster,
            version: session.version,
            term: self.group.status().term,
            heartbeat: self.config.timing.node_heartbeat,
            timeout: self.config.timing.node_timeout,
        };
        self.outputs.nodes.push((id, ToNode::Welcome(welcome)));
        true
    }

    /// Welcomes the daemons that wait, as far as there is room, in the order of their [`rank`].
    ///
    /// A daemon that waits too long dials again, so no node counts as absent meanwhile.
    pub(super) fn welcome_waiting(&mut self) {
        let (sessions, now) = (&mut self.sessions, self.now.monotonic);
        sessions.expected.retain(|_, (since, _)| now.since(*since) < EXPECTED_FOR);
        let mut waiting = Vec::new();
        for id in &sessions.unwelcomed {
            let Some(session) = sessions.sessions.get_mut(id) else { continue };
            session.last_heard = now;
            waiting.push((rank(&self.state, &session.hello), *id));
        }
        if !waiting.is_empty() {
            sessions.absent.clear();
        }
        waiting.sort_unstable();
        for (_, id) in waiting {
            if !self.welcome(id) {
                break;
            }
            self.sessions.dirty.insert(id);
        }
    }

    /// Sends the node's data keys if they have changed. They go first, so that a volume is not locked for a
    /// moment.
    pub(super) fn push_keys(&mut self, id: SessionId, name: &NodeName) {
        let Some(session) = self.sessions.sessions.get_mut(&id) else { return };
        let keys = self.data_keys.of_node(&self.state, name);
        if keys != session.keys {
            session.keys.clone_from(&keys);
            self.outputs.nodes.push((id, ToNode::DataKeys { term: self.group.status().term, keys }));
        }
    }

    /// Renews the budget for first desired states, and spends it on the sessions that wait, in the order of
    /// their [`rank`]. The wait does not count as a node's absence.
    ///
    /// Sessions that were admitted and not yet reconciled keep their part of the budget.
    pub(super) fn admit_waiting(&mut self) {
        let sessions = &mut self.sessions;
        sessions.first_entries = 0;
        let mut waiting = Vec::new();
        for (id, is_admitted) in &sessions.waiting {
            let Some(hello) = sessions.sessions.get(id).map(|session| &session.hello) else { continue };
            sessions.absent.remove(&hello.node);
            waiting.push((!is_admitted, rank(&self.state, hello), *id, &hello.node));
        }
        waiting.sort_unstable();
        for (.., id, node) in waiting {
            if sessions.first_entries < self.config.limits.first_entries {
                sessions.first_entries += self.state.count_on(node);
                sessions.waiting.insert(id, true);
                sessions.dirty.insert(id);
            }
        }
    }

    /// Sends the node's desired state if it has changed. A session's first state may have to wait.
    pub(super) fn push_desired(&mut self, id: SessionId, name: &NodeName) {
        let (Some(node), Some(session)) = (self.state.nodes().get(name), self.sessions.sessions.get_mut(&id))
        else {
            return;
        };
        if session.pushed == Some(node.desired) {
            return;
        }
        let is_first = session.pushed.is_none();
        if is_first && self.sessions.waiting.remove(&id) != Some(true) {
            if self.sessions.first_entries >= self.config.limits.first_entries {
                self.sessions.waiting.insert(id, false);
                return;
            }
            self.sessions.first_entries += self.state.count_on(name);
        }
        let (term, sent) = (self.group.status().term, &mut self.sessions.sent);
        let message = if is_first || !session.hello.features.contains(Delta::FEATURE) {
            sent.next_whole(&self.state, name).map(|it| ToNode::Desired { term, desired: Arc::new(it) })
        } else {
            sent.next_delta(&self.state, name).map(|it| ToNode::DesiredDelta { term, delta: Arc::new(it) })
        };
        if let Some(message) = message {
            session.pushed = Some(node.desired);
            self.outputs.nodes.push((id, message));
        }
    }
}

/// Returns a daemon's place in the queues of a new leader; the lowest goes first. Those are the daemons whose
/// hosts wait, and then those that have missed a change of their desired state, since it may be a failover.
fn rank(state: &State, hello: &Hello) -> (bool, bool) {
    (!hello.is_urgent, state.nodes().get(&hello.node).is_some_and(|node| hello.revision >= node.desired))
}
