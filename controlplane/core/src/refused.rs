//! Refused daemons, reported as a problem of the node that they claim to be.
//!
//! The list is only in the leader's memory. A refused daemon retries within seconds, so a new leader soon
//! learns of it. The problem itself is part of the node's replicated status, so that every client sees it.

use crate::api::{Hello, SessionRefusal};
use crate::member::Member;
use crate::pending::Topic;
use basalt_clock::{Instant, mark};
use basalt_model::{Body, InstanceId, NodeName, Problem, ProblemReason, ReportNode};
use basalt_raft::Disk;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time after its last refusal at which a daemon is forgotten. A running daemon retries every few seconds.
const FORGET_AFTER: Duration = Duration::from_secs(30);

/// The last daemon that was refused for a node.
#[derive(Debug)]
struct Refused {
    instance: InstanceId,
    refusal: SessionRefusal,
    /// Time of the first of the consecutive refusals.
    first: Instant,
    last: Instant,
    count: u64,
}

/// Refused daemons by node, for existing nodes only.
#[derive(Debug, Default)]
pub(crate) struct RefusedDaemons {
    by_node: BTreeMap<NodeName, Refused>,
    /// Time at which this member became the leader.
    leads_since: Option<Instant>,
}

impl<D: Disk> Member<D> {
    /// Records a refusal if it needs an administrator's attention.
    pub(crate) fn note_refused(&mut self, hello: &Hello, refusal: &SessionRefusal) {
        let matters = match refusal {
            SessionRefusal::OtherInstance { .. }
            | SessionRefusal::Duplicate { .. }
            | SessionRefusal::WrongCluster { .. }
            | SessionRefusal::Future { .. }
            | SessionRefusal::Version { .. } => true,
            SessionRefusal::NotLeader { .. }
            | SessionRefusal::NotBootstrapped
            | SessionRefusal::UnknownNode { .. }
            | SessionRefusal::Protocol
            | SessionRefusal::Silent
            | SessionRefusal::Overloaded => false,
        };
        if !matters || !self.state.nodes().contains_key(&hello.node) {
            return;
        }
        let now = self.now.monotonic;
        let again = self.sessions.refused.by_node.get_mut(&hello.node).filter(|seen| {
            seen.instance == hello.instance
                && std::mem::discriminant(&seen.refusal) == std::mem::discriminant(refusal)
        });
        match again {
            Some(seen) => {
                (seen.last, seen.count, seen.refusal) = (now, seen.count + 1, refusal.clone());
            }
            None => {
                mark!("daemon-refusal-noted");
                tracing::warn!(node = %hello.node, instance = %hello.instance, %refusal, "a daemon was refused");
                let seen = Refused {
                    instance: hello.instance,
                    refusal: refusal.clone(),
                    first: now,
                    last: now,
                    count: 1,
                };
                self.sessions.refused.by_node.insert(hello.node.clone(), seen);
            }
        }
        self.sessions.note(&hello.node);
    }

    /// Forgets the refusals of a daemon that has been admitted.
    pub(crate) fn note_admitted(&mut self, hello: &Hello) {
        let refused = &mut self.sessions.refused.by_node;
        if refused.get(&hello.node).is_some_and(|seen| seen.instance == hello.instance) {
            refused.remove(&hello.node);
        }
    }

    /// Returns the problem of a node whose daemon was refused. The message does not change from one refusal
    /// to the next.
    pub(crate) fn refused_problem(&self, node: &NodeName) -> Option<Problem> {
        let seen = self.sessions.refused.by_node.get(node)?;
        // A daemon that reconnects before its old session has timed out is not a duplicate.
        let grace = self.config.timing.node_timeout * 2;
        if matches!(seen.refusal, SessionRefusal::Duplicate { .. }) && seen.last.since(seen.first) < grace {
            return None;
        }
        let instance = seen.instance;
        let message = match &seen.refusal {
            SessionRefusal::OtherInstance { bound, .. } => format!(
                "a daemon with identity {instance} says that it is this node and was refused, because the node belongs to the one \
                 with identity {bound}: if its machine or data directory was replaced, run: kubectl basalt unbind-node {node}; else \
                 stop the second daemon"
            ),
            SessionRefusal::Duplicate { .. } => format!(
                "a second daemon with identity {instance} runs as this node and is refused, as if its data directory had been \
                 copied: stop it, and give it an empty data directory and a node of its own"
            ),
            SessionRefusal::WrongCluster { .. } => {
                "its daemon was refused, because the data directory belongs to another cluster: \
                 point the daemon at the control plane of that cluster, or give it an empty data directory"
                    .to_owned()
            }
            SessionRefusal::Future { .. } => {
                "its daemon was refused, because it has seen a later state than the cluster is in: the \
                 control plane was restored from an old copy; recover it, which begins a new incarnation"
                    .to_owned()
            }
            other => format!("its daemon was refused: {other}; update the older of the two"),
        };
        Some(Problem { reason: ProblemReason::DaemonRefused, message })
    }

    /// Forgets daemons that have stopped retrying, and updates the problem of nodes without a session.
    pub(crate) fn tick_refused(&mut self) {
        let now = self.now.monotonic;
        let since = *self.sessions.refused.leads_since.get_or_insert(now);
        let refused = &self.sessions.refused.by_node;
        let gone: Vec<NodeName> = refused
            .iter()
            .filter(|(node, seen)| {
                now.since(seen.last) >= FORGET_AFTER || !self.state.nodes().contains_key(*node)
            })
            .map(|(node, _)| node.clone())
            .collect();
        for node in gone {
            if let Some(seen) = self.sessions.refused.by_node.remove(&node) {
                tracing::info!(%node, refusals = seen.count, "the refused daemon has stopped retrying");
            }
            self.sessions.note(&node);
        }
        let mut reports = Vec::new();
        for node in self.state.nodes().values() {
            let (Some(instance), Some(boot)) = (node.binding, node.observed.boot) else { continue };
            if self.sessions.has(&node.name) {
                continue;
            }
            let problem = self.refused_problem(&node.name);
            // A new leader has seen no refusal yet, so it keeps the reported problem for one full period.
            if problem.is_none() && now.since(since) < FORGET_AFTER {
                continue;
            }
            let mut observed = node.observed.clone();
            set_problem(&mut observed.problems, problem);
            if observed != node.observed {
                let (node, volumes, trash) = (node.name.clone(), BTreeMap::new(), BTreeMap::new());
                let (observed, space) = (Some(observed), BTreeMap::new());
                reports.push(ReportNode {
                    node,
                    instance,
                    boot,
                    observed,
                    volumes,
                    trash,
                    space,
                    newer: BTreeMap::new(),
                });
            }
        }
        for report in reports {
            self.propose_own(Topic::Report(report.node.clone()), Body::ReportNode(report));
        }
    }
}

/// Replaces the refusal problem. It is listed first, since it explains the node's other problems.
pub(crate) fn set_problem(problems: &mut Vec<Problem>, problem: Option<Problem>) {
    problems.retain(|problem| problem.reason != ProblemReason::DaemonRefused);
    problems.splice(0..0, problem);
}
