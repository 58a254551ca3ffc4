//! Dirty set of a session: the entries whose report may differ from the state. An id joins when its report or
//! its record changes, and leaves only when both are equal. So a lost proposal is repeated.

use super::{Session, Sessions};
use crate::api::SessionId;
use basalt_clock::mark;
use basalt_model::{Change, NodeName, State, VolumeId};
use std::sync::Arc;

impl Session {
    /// Returns true if the state lacks the report or the space of a replica.
    fn differs(&self, state: &State, id: VolumeId) -> bool {
        let node = &self.hello.node;
        state.last_report(node, id) != self.volumes.get(&id).map(Arc::as_ref)
            || self.space.get(&id).is_some_and(|space| state.last_space(node, id) != Some(*space))
    }
}

impl Sessions {
    /// Notes the volumes and snapshots that a command has changed, in the sessions of their nodes.
    pub(super) fn note_differing(&mut self, state: &State, changes: &[Change]) {
        for change in changes {
            let (Change::Volume(id) | Change::Snapshot(id)) = change else { continue };
            for name in nodes_of(state, *id) {
                if let Some(session) = self.of_node(name).filter(|session| session.reported.is_some()) {
                    session.differing.insert(*id);
                }
            }
        }
    }

    /// Adds an id to the sessions in which its report differs from the state's. Returns the nodes whose
    /// sessions lacked it, which only a bug causes.
    pub(super) fn repair_differing(&mut self, state: &State, id: VolumeId) -> Vec<NodeName> {
        let mut missed = Vec::new();
        for name in nodes_of(state, id) {
            if let Some(session) = self.of_node(name).filter(|session| session.reported.is_some())
                && !session.deferred.contains(&id)
                && session.differs(state, id)
                && session.differing.insert(id)
            {
                self.note(name);
                missed.push(name.clone());
            }
        }
        missed
    }

    /// Drops the ids whose report equals the state's. Deferred ids return if they have changed, or if the
    /// pacer asks for them.
    pub(super) fn narrow_differing(&mut self, state: &State, id: SessionId) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let mut differing = std::mem::take(&mut session.differing);
        if self.pacer.wants_deferred(state, &session.hello.node) {
            differing.append(&mut session.deferred);
        }
        differing.retain(|id| {
            mark!("report-entry-compared");
            session.deferred.remove(id);
            if let Some((own, known)) =
                session.volumes.get_mut(id).zip(state.shared_report(&session.hello.node, *id))
                && own == known
            {
                // The leader would otherwise hold each report twice.
                own.clone_from(known);
            }
            session.differs(state, *id)
        });
        debug_assert!(
            state.ids_on(&session.hello.node).all(|id| differing.contains(&id)
                || session.deferred.contains(&id)
                || !session.differs(state, id)),
            "a difference in the report of {} was missed",
            session.hello.node
        );
        session.differing = differing;
    }
}

/// Returns the nodes with a replica of a volume or snapshot.
fn nodes_of(state: &State, id: VolumeId) -> impl Iterator<Item = &NodeName> {
    let of_volume = state.volumes().get(&id).into_iter().flat_map(|it| it.placements());
    let of_snapshot = state.snapshots().get(&id).into_iter().flat_map(|it| it.placements());
    of_volume.chain(of_snapshot).map(|placement| &placement.node)
}
