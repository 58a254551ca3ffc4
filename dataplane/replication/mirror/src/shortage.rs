//! Rules for replicas whose pools are full (docs/internals/replication-protocol.md, "Full pools").
//!
//! A replica that refuses a write for lack of space is dropped, so that the host sees nothing. Pools may fill
//! together, so a drop needs enough replicas that stay. Without them the write waits, and then fails.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::DesiredReplication;
use basalt_ids::ReplicaId;

/// Time from a volume's first refused write in which its writes wait for room. A node reports a full pool
/// within a second, and the control plane then places a replacement.
const ROOM_WAIT: Duration = Duration::from_secs(10);

/// State that only refused writes use, so its lock is not on the path of other requests.
#[derive(Default)]
pub(crate) struct Shortage(Mutex<State>);

#[derive(Default)]
struct State {
    has_replacement: bool,
    /// Distinct sets of the replicas that hold a snapshot.
    holders: BTreeSet<BTreeSet<ReplicaId>>,
    /// First and last refusal of the latest series.
    refusals: Option<(Instant, Instant)>,
}

impl Shortage {
    /// Takes the rules from a desired state.
    pub(crate) fn update(&self, desired: &DesiredReplication) {
        let mut state = self.state();
        state.has_replacement = desired.has_replacement;
        state.holders = desired.snapshots.iter().map(|(_, holders)| holders.clone()).collect();
    }

    /// True if the `full` replicas may be dropped while these others stay in sync.
    pub(crate) fn allows_drop(
        &self,
        full: &BTreeSet<ReplicaId>,
        staying: &BTreeSet<ReplicaId>,
        min_in_sync: u32,
    ) -> bool {
        let state = self.state();
        let keeps_holder = |holders: &BTreeSet<_>| holders.is_disjoint(full) || !holders.is_disjoint(staying);
        staying.len() >= min_in_sync.max(if state.has_replacement { 1 } else { 2 }) as usize
            && state.holders.iter().all(keeps_holder)
    }

    /// Notes a refused write, and returns true if it may wait for room. The wait is shared by all writes: a
    /// host with many queued ones would otherwise need hours to reach the trims that make room.
    pub(crate) fn may_wait(&self, now: Instant) -> bool {
        let mut state = self.state();
        let series = state.refusals.filter(|(_, last)| now < *last + ROOM_WAIT);
        let first = series.map_or(now, |(first, _)| first);
        state.refusals = Some((first, now));
        now < first + ROOM_WAIT
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
