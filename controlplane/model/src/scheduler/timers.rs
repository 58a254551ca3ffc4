//! Timers of one volume or snapshot, which measure how long a condition has held.
//!
//! There is no start or cancel call. A review calls [`Timers::lasted`] for each condition that it finds true.
//! The timer starts at the first such call, and is dropped by the first review that does not make the call.

use crate::ids::{Epoch, NodeName};
use basalt_ids::ReplicaId;
use std::time::Duration;

/// Condition whose duration is measured. One that names an epoch starts again with each new epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Condition {
    /// The replica is offline or otherwise unusable.
    Unusable(ReplicaId),
    /// The replica is online, and its rebuilds fail.
    Failing(ReplicaId),
    /// The replica's rebuild is admitted, and reports a failure.
    Stalled(ReplicaId),
    /// The volume has no target.
    NoTarget,
    /// The target has not finished its takeover.
    Fencing(Epoch),
    /// The takeover is late, and its node has served at most this number of other volumes meanwhile.
    Stagnant(Epoch, usize),
    /// The takeover waits for a silent in-sync replica.
    Awaiting(Epoch),
    /// The target serves.
    Serving(Epoch),
    /// The mirror has ended, and asks for a new epoch.
    Ended(Epoch),
    /// The target requests a lease from no standby.
    Silent(Epoch),
    /// The target appears cut off from its standbys, and wants to drop them.
    Isolated(Epoch),
    /// The target's node is lost to the control plane.
    Lost(Epoch),
    /// The named host reaches a standby, but not the target.
    HostCutOff(Epoch, String),
    /// The epoch was issued because a host could not reach the previous target.
    MovedForHost(Epoch),
    /// The replica is in a nearly full pool.
    PoolNearFull(ReplicaId),
    /// The volume follows its pod to this node, which has no replica.
    NoLocalReplica(NodeName),
    /// The volume follows its pod to this node, whose replica could be the target.
    TargetAwayFromPod(NodeName),
    /// The volume shares its node with another one of its spread group, and could move to this node.
    Crowded(NodeName),
    /// Back-off after this number of failed searches for a pool.
    Search(u32),
}

/// Start times of the conditions that hold, in the leader's running time.
#[derive(Debug, Default)]
pub(super) struct Timers {
    now: Duration,
    /// Conditions that held at the previous review, with their start times.
    previous: Vec<(Condition, Duration)>,
    current: Vec<(Condition, Duration)>,
    wakeup: Option<Duration>,
}

impl Timers {
    /// Begins a review.
    pub(super) fn begin(&mut self, now: Duration) {
        *self = Self { now, previous: std::mem::take(&mut self.current), ..Self::default() };
    }

    /// Records that a condition holds, and returns true if it has held for `length`. If not, schedules a
    /// review for that time.
    pub(super) fn lasted(&mut self, condition: Condition, length: Duration) -> bool {
        let known = self.previous.iter().find(|(other, _)| *other == condition);
        let since = known.map_or(self.now, |(_, since)| *since);
        self.current.push((condition, since));
        self.reached(since.saturating_add(length))
    }

    /// Returns true if the condition held at the previous review.
    pub(super) fn held(&self, condition: &Condition) -> bool {
        self.previous.iter().any(|(other, _)| other == condition)
    }

    /// Returns true if the leader's running time has reached `time`. If not, schedules a review for that
    /// time.
    pub(super) fn reached(&mut self, time: Duration) -> bool {
        if time > self.now {
            self.wakeup = Some(self.wakeup.map_or(time, |wakeup| wakeup.min(time)));
        }
        time <= self.now
    }

    /// Schedules another review after `delay`.
    pub(super) fn wake_in(&mut self, delay: Duration) {
        self.reached(self.now + delay);
    }

    /// Returns the time of the next review, if one is scheduled.
    pub(super) fn wakeup(&self) -> Option<Duration> {
        self.wakeup
    }

    /// Returns true if no timer runs and no review is scheduled.
    pub(super) fn is_idle(&self) -> bool {
        self.current.is_empty() && self.wakeup.is_none()
    }
}

/// Exponential back-off: `first`, doubled for each failure, up to `most`.
pub(super) fn back_off(first: Duration, failures: u32, most: Duration) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(failures)).min(most)
}
