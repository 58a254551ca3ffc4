//! Replicas on a node that is judged to be down (docs/internals/replication-protocol.md, "Nodes that are
//! down").
//!
//! The verdict only shortens a deadline. The replica is then dropped like any other that is late, so a wrong
//! verdict costs a rebuild and never a write.

use std::rc::Rc;
use std::time::Duration;

use basalt_ids::ReplicaId;
use basalt_replica_wire::Call;

use super::Coordinator;
use super::session::OpenSession;

/// Time in which a replica can still disprove the verdict on its node.
pub(super) const VERDICT_GRACE: Duration = Duration::from_millis(100);

impl Coordinator {
    /// Probes each replica that has a session and whose node is down.
    pub(crate) fn apply_verdicts(self: &Rc<Self>) {
        let sessions: Vec<_> = self.state.borrow().sessions.values().cloned().collect();
        for session in sessions.into_iter().filter(|session| self.is_down(session.replica)) {
            self.spawn(|this| this.probe(session));
        }
    }

    /// True while the node of a replica is judged to be down. A node that still grants leases is only slow.
    pub(super) fn is_down(&self, replica: ReplicaId) -> bool {
        self.setup.dialer.is_down(replica) && !self.setup.dialer.is_slow(replica)
    }

    /// Ends a session unless its replica answers a call that needs no disk.
    async fn probe(self: Rc<Self>, session: Rc<OpenSession>) {
        let answer = self.handle.timeout(VERDICT_GRACE, session.try_call(Call::Lease)).await;
        if answer.is_none() && self.is_down(session.replica) {
            self.shared.fail_unless_last(&session.peer, "the replica's node is down");
        }
    }
}
