//! Replicas on a node that is judged to be down (docs/internals/replication-protocol.md, "Nodes that are
//! down").
//!
//! The verdict only shortens a deadline. The replica is then dropped like any other that is late, so a wrong
//! verdict costs a rebuild and never a write.

use std::rc::Rc;
use std::time::Duration;

use basalt_ids::ReplicaId;
use basalt_replica_wire::Call;

use super::session::OpenSession;
use super::{Coordinator, unless};

/// Time in which a replica can still disprove the verdict on its node.
const GRACE: Duration = Duration::from_millis(100);
/// Number of ticks in which that time is counted.
const GRACE_TICKS: u32 = 4;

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

    /// Sleeps while a replica can disprove a verdict. A pause of this process counts as one tick, because the
    /// answer may be waiting here.
    pub(super) async fn grace(&self) {
        for _ in 0..GRACE_TICKS {
            self.handle.sleep(GRACE / GRACE_TICKS).await;
        }
    }

    /// Ends a session unless its replica answers a call that needs no disk.
    async fn probe(self: Rc<Self>, session: Rc<OpenSession>) {
        let answer = unless(self.grace(), session.try_call(Call::Lease)).await;
        if answer.is_none() && self.is_down(session.replica) {
            self.shared.fail_unless_last(&session.peer, "the replica's node is down");
        }
    }
}
