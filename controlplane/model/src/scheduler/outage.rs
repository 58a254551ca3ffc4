//! Outages: the loss of many nodes at once, such as a zone
//! (docs/decisions/0290-replacements-in-an-outage.md).
//!
//! Such nodes usually come back together, and copying all their data would overload the others. So their
//! replicas are replaced later than usual. Failovers, and rebuilds of replicas that return, never wait.

use super::Review;
use super::repair::Goal;
use super::timers::Condition;
use crate::data::{Need, Replica};
use crate::ids::{NodeName, Timestamp};
use crate::nodes::{Liveness, Problem, ProblemReason};
use crate::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Divisor of the number of nodes that gives the most that may be lost without an outage.
const LOST_NODES_DIVISOR: usize = 10;
/// Number of lost nodes that is no outage in a cluster of any size.
const LOST_NODES_TOLERATED: usize = 2;
/// Absence after which a replica is replaced in spite of an outage.
const WAIT_MAX: Duration = Duration::from_hours(24);

/// State of the last outage that this leader has seen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Outage {
    #[default]
    Never,
    Ongoing,
    /// The outage ended at this running time. Replicas that are still away get their usual time from then on,
    /// because the nodes of a zone return one by one.
    Ended(Duration),
}

/// Detector of outages.
#[derive(Debug, Default)]
pub(super) struct OutageWatch {
    /// Nodes whose daemons are lost, and that no person has abandoned.
    lost: BTreeSet<NodeName>,
    /// Time for which nodes were lost already when this term began.
    lost_before: BTreeMap<NodeName, Duration>,
    outage: Outage,
}

impl OutageWatch {
    /// Counts the time for which nodes are lost at the start of a term. It comes from the wall clocks of two
    /// leaders. A wrong clock only ends the wait early, and never before `replaceAfter` in this term.
    pub(super) fn resume(&mut self, state: &State, wall: Timestamp) {
        for node in state.nodes().values() {
            if let Liveness::Lost { since } = node.liveness {
                let absence = Duration::from_millis(wall.0.saturating_sub(since.0));
                self.lost_before.insert(node.name.clone(), absence);
            }
        }
    }

    /// Records the state of a node that has changed or was removed.
    pub(super) fn note(&mut self, state: &State, name: &NodeName) {
        match state.nodes.get(name) {
            Some(node) if matches!(node.liveness, Liveness::Lost { .. }) && !node.abandoned => {
                self.lost.insert(name.clone())
            }
            _ => {
                self.lost_before.remove(name);
                self.lost.remove(name)
            }
        };
    }

    /// Begins or ends an outage. At its end, returns the nodes that are still lost: their volumes need a
    /// review.
    pub(super) fn update(&mut self, state: &State, now: Duration) -> impl Iterator<Item = &NodeName> {
        // Nodes whose replicas were all replaced do not count, or single failures would add up to an outage.
        let lost = self.lost.iter().filter(|node| state.ids_on(node).next().is_some()).count();
        let is_ongoing = lost > (state.nodes().len() / LOST_NODES_DIVISOR).max(LOST_NODES_TOLERATED);
        let ends = !is_ongoing && self.outage == Outage::Ongoing;
        if is_ongoing {
            self.outage = Outage::Ongoing;
        } else if ends {
            self.outage = Outage::Ended(now);
        }
        ends.then_some(&self.lost).into_iter().flatten()
    }
}

impl Review<'_> {
    /// Returns true if an outage keeps a replica from being replaced.
    ///
    /// A last copy does not wait. Nor does a set that has a further replica already: a drain or a repair that
    /// has begun can end only with full redundancy.
    pub(super) fn outage_delays(&mut self, replica: &Replica, goal: &Goal<'_>) -> bool {
        let (set, nodes) = (self.replication, &self.state.nodes);
        let applies = self.outages.outage != Outage::Never
            && replica.internal.provisioned
            && !replica.is_lost()
            && !nodes.is_live(replica.node())
            && !nodes.is_drained(&replica.placement)
            && set.replicas.len() <= goal.count
            && set.suffices(Need::Redundancy(2), |_| true);
        let (timers, timeout) = (&mut self.notes.timers, Duration::from_millis(goal.replace_after.0));
        let waited = || self.outages.lost_before.get(replica.node()).copied().unwrap_or_default();
        applies
            && !matches!(self.outages.outage, Outage::Ended(at) if timers.reached(at.saturating_add(timeout)))
            && !timers.lasted(Condition::Unusable(replica.id), WAIT_MAX.saturating_sub(waited()))
    }

    /// Returns the problem of a set with a replica that only an outage keeps from being replaced.
    ///
    /// Each change of the problem rewrites the status of a large part of all volumes. So it names no figure
    /// that changes, and it stays when a new leader restarts the timers.
    pub(super) fn delayed_replacement(&mut self, goal: &Goal<'_>) -> Option<Problem> {
        let (set, timeout) = (self.replication, Duration::from_millis(goal.replace_after.0));
        let is_reported =
            set.misplaced.as_ref().is_some_and(|problem| problem.reason == ProblemReason::ReplacementDelayed);
        let is_delayed = set.replicas.iter().any(|replica| {
            self.outage_delays(replica, goal)
                && (is_reported || self.notes.timers.lasted(Condition::Unusable(replica.id), timeout))
        });
        is_delayed.then(|| {
            let message = format!(
                "more than a tenth of the nodes were lost at once, so their replicas are replaced only \
                 after {} hours: bring the nodes back, or drain or abandon them",
                WAIT_MAX.as_secs() / 3_600
            );
            Problem::new(ProblemReason::ReplacementDelayed, message)
        })
    }
}
