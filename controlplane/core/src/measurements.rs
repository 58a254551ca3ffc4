//! Drives the leader's pacing of measurements (docs/internals/measurements.md).

use crate::member::Member;
use basalt_raft::Disk;

impl<D: Disk> Member<D> {
    /// Marks the session of the node whose turn it is to commit measurements.
    pub(crate) fn tick_measurements(&mut self) {
        if let Some(node) = self.sessions.pacer.next_turn(&self.state, self.now.monotonic) {
            self.sessions.note(&node);
        }
    }
}
