//! Sweep: the leader slowly compares what it has sent and heard with the state. A change that was not marked
//! would otherwise leave a daemon with an old entry, or the state with an old report, until the session ends.

use crate::member::Member;
use basalt_clock::Instant;
use basalt_model::VolumeId;
use basalt_raft::Disk;
use std::time::Duration;

/// Most volumes and snapshots that are compared in one tick; the next tick continues.
const IDS_MAX: usize = 16;
/// Pause before each round.
const PAUSE: Duration = Duration::from_secs(60);

/// Progress of the sweep.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Start of the present or next round; `None` until its pause has begun.
    start: Option<Instant>,
    /// Id that was compared last in this round.
    last: Option<VolumeId>,
}

impl<D: Disk> Member<D> {
    /// Compares the next few volumes and snapshots, and repairs and counts what was missed.
    pub(super) fn sweep(&mut self) {
        let (sessions, now) = (&mut self.sessions, self.now.monotonic);
        if now < *sessions.sweep.start.get_or_insert(now + PAUSE) {
            return;
        }
        for _ in 0..IDS_MAX {
            let Some(id) = sessions.sent.id_after(&self.state, sessions.sweep.last) else {
                sessions.sweep = Sweep::default();
                return;
            };
            sessions.sweep.last = Some(id);
            let mut missed = sessions.repair_differing(&self.state, id);
            for name in sessions.sent.missed_on(&self.state, id) {
                // The daemon gets a whole state again. It accepts one with the revision that it has.
                sessions.sent.forget(&name);
                if let Some(session) = sessions.of_node(&name) {
                    session.pushed = None;
                }
                sessions.note(&name);
                missed.push(name);
            }
            debug_assert!(missed.is_empty(), "a change of {id} was missed on {missed:?}");
            for node in missed {
                tracing::warn!(%node, %id, "a change was missed and is repaired now; please report this bug");
                self.outputs.missed_changes += 1;
            }
        }
    }
}
