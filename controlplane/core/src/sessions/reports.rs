//! Reports of a daemon, from their arrival until they are merged into its session.
//!
//! A whole report is as long as its node's list of entries, and a new leader gets one from every daemon at
//! once. So a report waits for the session's reconcile, which has a budget, and heartbeats overtake it.

use super::{Phase, Sessions};
use crate::api::{SessionId, SessionRefusal};
use crate::member::Member;
use basalt_model::{Report, State, VolumeId};
use basalt_raft::Disk;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Most reports of a session that wait. With one more, all are merged at once.
const UNREAD_MAX: usize = 16;

impl<D: Disk> Member<D> {
    pub(super) fn report(&mut self, id: SessionId, report: Report) {
        let Some(session) = self.sessions.sessions.get_mut(&id) else { return };
        session.last_heard = self.now.monotonic;
        match (session.phase, report.full) {
            (Phase::Binding, _) | (Phase::Welcomed, false) => {
                return self.refuse(id, SessionRefusal::Protocol);
            }
            (Phase::Welcomed | Phase::Synced, _) => session.phase = Phase::Synced,
        }
        session.unread.push(report);
        self.sessions.dirty.insert(id);
        if session.unread.len() > UNREAD_MAX {
            self.sessions.merge_unread(&self.state, id);
        }
    }
}

impl Sessions {
    /// Merges the reports that wait into their session.
    pub(super) fn merge_unread(&mut self, state: &State, id: SessionId) {
        let unread = self.sessions.get_mut(&id).map(|session| std::mem::take(&mut session.unread));
        unread.into_iter().flatten().for_each(|report| self.merge(state, id, report));
    }

    fn merge(&mut self, state: &State, id: SessionId, mut report: Report) {
        self.expected.remove(&id);
        self.list(state, id, &mut report);
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let node = &session.hello.node;
        if session.reported.replace(report.revision).is_none() {
            session.differing.extend(state.ids_on(node));
        }
        if report.full {
            let gone = session.volumes.extract_if(.., |id, _| !report.volumes.contains_key(id));
            session.differing.extend(gone.map(|(id, _)| id));
            let unmeasured = session.space.extract_if(.., |id, _| !report.space.contains_key(id));
            session.differing.extend(unmeasured.map(|(id, _)| id));
            session.deleted.clear();
            session.reservations.clear();
            session.trash.clear();
        }
        for id in report.gone {
            session.volumes.remove(&id);
            session.space.remove(&id);
            session.deleted.remove(&id);
            session.reservations.remove(&id);
            session.trash.remove(&id);
            session.differing.insert(id);
        }
        if report.observed.is_some() {
            session.observed = report.observed;
        }
        for (id, seen) in report.volumes {
            if session.volumes.get(&id).is_none_or(|before| **before != seen) {
                session.volumes.insert(id, Arc::new(seen));
                session.differing.insert(id);
            }
        }
        for (id, space) in report.space {
            if session.space.insert(id, space) != Some(space) {
                session.differing.insert(id);
            }
        }
        session.reservations.extend(report.reservations);
        let ordered: BTreeSet<VolumeId> = state.tombstones_on(node).map(|order| order.volume).collect();
        session.deleted.extend(report.deleted);
        session.deleted.retain(|id, _| ordered.contains(id));
        let trash = state.trash().entries();
        session.trash.extend(report.trash);
        session.trash.retain(|id, _| trash.contains_key(id));
        session.newer = report.newer;
        session.newer.retain(|id, _| state.has_replica(node, *id) || trash.contains_key(id));
    }
}
