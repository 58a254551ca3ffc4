//! Drives the leader's pacing of measurements (docs/internals/measurements.md).

use crate::member::Member;
use crate::pending::Topic;
use basalt_model::{NodeName, ReportNode};
use basalt_raft::Disk;

impl<D: Disk> Member<D> {
    /// Marks the session of the node whose turn it is to commit measurements.
    pub(crate) fn tick_measurements(&mut self) {
        if let Some(node) = self.sessions.pacer.next_turn(&self.state, self.now.monotonic) {
            self.sessions.note(&node);
        }
    }

    /// Returns a node's news without the measurements that have to wait.
    pub(crate) fn paced(&mut self, node: &NodeName, news: Option<ReportNode>) -> Option<ReportNode> {
        // No report is proposed beside one in flight, so the node's turn would be wasted.
        if news.is_some() && self.proposals.has(&Topic::Report(node.clone())) {
            return news;
        }
        self.sessions.pacer.admit(&self.state, self.now.monotonic, node, news)
    }
}
