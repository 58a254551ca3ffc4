//! Recent events, for watchers that reconnect.

use crate::api::{Event, EventKind};
use basalt_model::{Change, Revision, State};
use std::collections::VecDeque;
use std::sync::Arc;

/// Events that are kept in any cluster, and further ones for each of its objects.
const EVENTS_MIN: usize = 256;
const EVENTS_PER_OBJECT: usize = 8;

/// Bounded buffer of the most recent events. Each holds a whole object, so a small cluster keeps few: a new
/// list costs it less than a long replay.
#[derive(Debug)]
pub(crate) struct History {
    events: VecDeque<Event>,
    limit: usize,
    /// The history is complete after this revision.
    complete_after: Revision,
}

impl History {
    /// An empty history that begins after `revision`.
    pub(crate) fn new(revision: Revision, limit: usize) -> Self {
        Self { events: VecDeque::new(), limit, complete_after: revision }
    }

    /// Clears the history after the state has jumped to `revision`.
    pub(crate) fn restart(&mut self, revision: Revision) {
        self.events.clear();
        self.complete_after = revision;
    }

    /// The first revision from which a watch can go on.
    pub(crate) fn oldest(&self) -> Revision {
        self.complete_after
    }

    /// The events after `from`; `None` when some of them were forgotten.
    pub(crate) fn since(&self, from: Revision) -> Option<Vec<Event>> {
        if from < self.complete_after {
            return None;
        }
        let start = self.events.partition_point(|event| event.revision <= from);
        Some(self.events.range(start..).cloned().collect())
    }

    /// Records the changes of a command, and returns their events.
    pub(crate) fn record(&mut self, state: &State, revision: Revision, changes: &[Change]) -> Vec<Event> {
        let mut events: Vec<Event> = Vec::new();
        for change in changes {
            let Some(kind) = kind_of(state, change) else { continue };
            let event = Event { revision, kind };
            if events.last() != Some(&event) {
                events.push(event);
            }
        }
        self.events.extend(events.iter().cloned());
        let objects = state.nodes().len() + state.volumes().len() + state.snapshots().len();
        while self.events.len() > self.limit.min(EVENTS_MIN + EVENTS_PER_OBJECT * objects) {
            // Whole revisions only: a watch resumes between revisions.
            let Some(gone) = self.events.pop_front() else { break };
            self.complete_after = gone.revision;
            while self.events.front().is_some_and(|event| event.revision == gone.revision) {
                self.events.pop_front();
            }
        }
        events
    }
}

fn kind_of(state: &State, change: &Change) -> Option<EventKind> {
    Some(match change {
        Change::Cluster | Change::Member(_) | Change::MemberRemoved(_) => EventKind::Cluster,
        Change::Node(name) => EventKind::Node(Arc::new(state.nodes().get(name)?.clone())),
        Change::NodeRemoved(name) => EventKind::NodeRemoved(name.clone()),
        Change::Desired(_) | Change::Trash(_) | Change::Key(_) | Change::Cordon(_) | Change::Balance => {
            return None;
        }
        Change::Volume(id) => EventKind::Volume(state.volumes().shared(id)?),
        Change::Snapshot(id) => EventKind::Snapshot(state.snapshots().shared(id)?),
        Change::SnapshotRemoved(id, name) => EventKind::SnapshotRemoved { id: *id, name: name.clone() },
        Change::VolumeRemoved(id, name) => EventKind::VolumeRemoved { id: *id, name: name.clone() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_cluster_keeps_few_events() {
        let (state, mut history) = (State::new(), History::new(Revision(0), 8_192));
        for revision in 1..=1_000 {
            history.record(&state, Revision(revision), &[Change::Cluster]);
        }
        assert_eq!(history.since(history.oldest()).map(|events| events.len()), Some(EVENTS_MIN));
        assert!(history.since(Revision(1)).is_none());
    }
}
