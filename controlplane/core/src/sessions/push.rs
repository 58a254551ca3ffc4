//! Messages that the leader pushes to a daemon: the welcome, data keys and desired states.

use super::Phase;
use crate::api::{SessionId, ToNode, Welcome};
use crate::member::Member;
use basalt_desired::Delta;
use basalt_model::NodeName;
use basalt_raft::Disk;
use std::sync::Arc;

impl<D: Disk> Member<D> {
    pub(super) fn welcome(&mut self, id: SessionId) {
        let (Some(cluster), Some(session)) = (self.state.cluster(), self.sessions.sessions.get_mut(&id))
        else {
            return;
        };
        session.phase = Phase::Welcomed;
        let welcome = Welcome {
            cluster,
            version: session.version,
            term: self.group.status().term,
            heartbeat: self.config.timing.node_heartbeat,
            timeout: self.config.timing.node_timeout,
        };
        self.outputs.nodes.push((id, ToNode::Welcome(welcome)));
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

    /// Renews the budget for first desired states, and spends it on the sessions that wait. Daemons that have
    /// missed a change go first, since it may be a failover. The wait does not count as a node's absence.
    pub(super) fn admit_waiting(&mut self) {
        self.sessions.first_entries = 0;
        let mut waiting = Vec::new();
        for id in &self.sessions.waiting {
            let Some(hello) = self.sessions.sessions.get(id).map(|session| &session.hello) else { continue };
            self.sessions.absent.remove(&hello.node);
            let node = self.state.nodes().get(&hello.node);
            let is_current = node.is_some_and(|node| hello.revision >= node.desired);
            waiting.push((is_current, *id));
        }
        waiting.sort_unstable();
        for (_, id) in waiting {
            if self.sessions.first_entries < self.config.limits.first_entries {
                self.reconcile_session(id);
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
        if is_first {
            if self.sessions.first_entries >= self.config.limits.first_entries {
                self.sessions.waiting.insert(id);
                return;
            }
            self.sessions.waiting.remove(&id);
            self.sessions.first_entries += self.state.ids_on(name).count();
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
