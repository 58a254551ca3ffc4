//! Replacement of link keys that have expired, or have travelled in clear text (docs/internals/links.md).
//!
//! Reviews fill a queue, and each round takes a few entries from it. A volume with a target gets a new epoch,
//! so it waits until a takeover would find all of its in-sync replicas.
//!
//! A key from an old release opens no link, so its volume cannot serve, and its mirror takes healthy replicas
//! for dead. Such a volume gets a key as soon as the nodes of its in-sync replicas are heard or lost. Until
//! then its replicas and its in-sync set stay as they are.

use super::{Decision, Review, Step};
use crate::compose::new_key;
use crate::data::{Replica, Replication};
use crate::ids::{NodeName, VolumeId};
use crate::nodes::{Problem, ProblemReason};
use crate::state::State;
use basalt_clock::Random;
use std::collections::BTreeSet;
use std::time::Duration;

/// Interval of rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Most keys that one round replaces. Further ones wait for the next.
const KEYS_MAX: usize = 256;
/// Most serving volumes that get a new key in one round. Each has a takeover, which pauses its I/O.
const TAKEOVERS_MAX: usize = 16;

/// Queue of the volumes and snapshots whose keys are to be replaced.
#[derive(Debug, Default)]
pub(super) struct Rekeys {
    waiting: BTreeSet<VolumeId>,
    /// Time of the next round, in the leader's running time.
    due: Duration,
}

impl Rekeys {
    /// Queues a volume or snapshot that needs a new key, and removes one that does not.
    pub(super) fn note(&mut self, state: &State, id: VolumeId) {
        if to_rekey(state, id).is_some() {
            self.waiting.insert(id);
        } else {
            self.waiting.remove(&id);
        }
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        !self.waiting.is_empty() && self.due <= now
    }

    /// Runs a round if one is due, and returns at most `room` decisions. An entry stays queued until a review
    /// finds its new key, because a decision may be dropped or lost.
    pub(super) fn admit(
        &mut self,
        state: &State,
        responsive: &BTreeSet<NodeName>,
        now: Duration,
        room: usize,
        random: &mut dyn Random,
    ) -> Vec<Decision> {
        if !self.is_due(now) {
            return Vec::new();
        }
        self.due = now + INTERVAL;
        let mut takeovers = 0;
        let has_turn = |id: &VolumeId| {
            let Some(replication) = to_rekey(state, *id) else { return false };
            if replication.target.is_none() {
                return true;
            }
            if replication.is_keyless() {
                let is_known = |node: &NodeName| responsive.contains(node) || !state.nodes.is_live(node);
                return !replication.is_target_stale()
                    && replication.members().map(Replica::node).all(is_known);
            }
            let has_turn = takeovers < TAKEOVERS_MAX && is_calm(state, *id, replication, responsive);
            takeovers += usize::from(has_turn);
            has_turn
        };
        let chosen = self.waiting.iter().copied().filter(has_turn).take(room.min(KEYS_MAX));
        chosen.filter_map(|id| Decision::new(state, id, vec![Step::Rekey { key: new_key(random) }])).collect()
    }
}

impl Review<'_> {
    /// Reviews a volume without a key. A key comes with a new epoch for the same target, so a target that is
    /// out of sync must move first.
    pub(super) fn prepare_first_key(&mut self) {
        let successor = self.successors().next().filter(|_| self.replication.is_target_stale());
        if let Some(next) = successor {
            let cause = Problem::new(ProblemReason::ReplicaFailed, "the target's replica was out of sync");
            self.steps.push(Step::Target { replica: next.id, cause: Some(cause) });
        }
    }
}

fn to_rekey(state: &State, id: VolumeId) -> Option<&Replication> {
    state.data.replication(id).filter(|replication| replication.needs_link_key())
}

/// Returns true if the mirror serves with a stable set, and all in-sync replicas would hear of a new key.
fn is_calm(state: &State, id: VolumeId, replication: &Replication, responsive: &BTreeSet<NodeName>) -> bool {
    let Some(epoch) = state.volumes().get(&id).map(|volume| volume.epoch) else { return false };
    let is_available = |member: &Replica| member.is_online() && responsive.contains(member.node());
    replication.serves(epoch) && replication.is_set_stable(epoch) && replication.members().all(is_available)
}
