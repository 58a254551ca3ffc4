//! Listed ids of a session: the replicas of its node that the daemon has reported about. A session keeps
//! reports about no others, which bounds its memory. An id leaves with the command that removes its replica.

use super::Sessions;
use crate::api::SessionId;
use basalt_model::{Change, Report, State, VolumeId};

impl Sessions {
    /// Lists the ids of a report, and drops its entries about replicas that the node does not have.
    pub(super) fn list(&mut self, state: &State, session_id: SessionId, report: &mut Report) {
        let Some(session) = self.sessions.get(&session_id) else { return };
        let mut lists = |id: VolumeId| {
            let is_ours = state.has_replica(&session.hello.node, id);
            if is_ours {
                self.reporters.insert((id, session_id));
            }
            is_ours
        };
        // An id that the session or this report has a volume for is listed already.
        report.volumes.retain(|id, _| session.volumes.contains_key(id) || lists(*id));
        report.space.retain(|id, _| report.volumes.contains_key(id) || lists(*id));
        report.reservations.retain(|id, _| lists(*id));
    }

    /// Drops the reports about the replicas that a command has removed. They would be stale if a replica
    /// returned, or if its volume were restored.
    pub(super) fn unlist(&mut self, state: &State, changes: &[Change]) {
        for change in changes {
            let (id, is_removed) = match change {
                Change::Volume(id) | Change::Snapshot(id) => (*id, false),
                Change::VolumeRemoved(id, _) | Change::SnapshotRemoved(id, _) => (*id, true),
                _ => continue,
            };
            let pairs = self.reporters.range((id, SessionId(0))..=(id, SessionId(u64::MAX)));
            let reporters: Vec<SessionId> = pairs.map(|(_, session_id)| *session_id).collect();
            for session_id in reporters {
                let Some(session) = self.sessions.get_mut(&session_id) else { continue };
                if is_removed || !state.has_replica(&session.hello.node, id) {
                    self.reporters.remove(&(id, session_id));
                    session.deferred.remove(&id);
                    session.volumes.remove(&id);
                    session.space.remove(&id);
                    session.reservations.remove(&id);
                }
            }
        }
    }
}
