//! Watch for targets on other nodes that ask for no lease (docs/internals/replication-protocol.md, "Slow
//! nodes").
//!
//! A report of a silent target makes the control plane move it. So the last part of the silence is counted in
//! short ticks, and a pause of this process counts as one tick: the target's calls may be waiting here.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use basalt_clock::Instant;

const TICK: Duration = Duration::from_millis(25);
const TICKS: u32 = 20;
/// Last part of a silence, which is counted in ticks.
const COUNTED: Duration = TICK.saturating_mul(TICKS);

/// Clock by which this process confirms a silence.
#[derive(Default)]
pub(super) struct SilenceClock {
    /// Times of the last ticks, the oldest first.
    ticks: RefCell<VecDeque<Instant>>,
    /// True while a task makes ticks.
    pub(super) is_running: Cell<bool>,
}

impl SilenceClock {
    /// Notes a tick.
    pub(super) fn tick(&self, now: Instant) {
        let mut ticks = self.ticks.borrow_mut();
        ticks.push_back(now);
        if ticks.len() > TICKS as usize + 1 {
            ticks.pop_front();
        }
    }

    /// True if this process has watched a target long enough, whose lease has run out at `from`.
    pub(super) fn confirms(&self, from: Instant) -> bool {
        let ticks = self.ticks.borrow();
        ticks.len() > TICKS as usize && from <= ticks[0] + COUNTED
    }

    /// Returns the time of the next tick. `from` is the first end of a lease that is not confirmed.
    pub(super) fn next_tick(now: Instant, from: Instant) -> Instant {
        (now + TICK + COUNTED).max(from) - COUNTED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time at which the end of a lease at 1.5 s is confirmed, if each tick is this late.
    fn confirmed_after(delay: Duration) -> Duration {
        let (clock, mut now) = (SilenceClock::default(), Instant::ORIGIN);
        let from = now + Duration::from_millis(1500);
        while !clock.confirms(from) {
            now = SilenceClock::next_tick(now, from) + delay;
            clock.tick(now);
        }
        now.since(Instant::ORIGIN)
    }

    #[test]
    fn a_silence_is_confirmed_with_the_end_of_the_lease_unless_this_process_is_starved() {
        assert_eq!(confirmed_after(Duration::ZERO), Duration::from_millis(1500));
        assert_eq!(confirmed_after(Duration::from_millis(275)), Duration::from_millis(7275));
    }
}
