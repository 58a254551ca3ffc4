//! Spin time: how long an idle reactor keeps polling before it sleeps.
//!
//! The time grows while sleeps are short, since spinning would have avoided them. That reasoning fails on a
//! shared core: the thread whose answer the reactor waits for runs only once the reactor sleeps. So a reactor
//! that has spun in vain yields its core. If another thread takes it, spinning pauses, with exponential
//! back-off.

use std::time::Duration;

use basalt_clock::Instant;

/// Initial spin time after a short sleep.
const SPIN_FIRST: Duration = Duration::from_micros(10);
/// Longest yield in which no other thread has run.
const YIELD_ALONE_MAX: Duration = Duration::from_micros(5);
/// First and longest pause. A yield may cost another thread's whole time slice, so it must become rare.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time after the end of a pause at which the back-off begins anew.
const CALM: Duration = Duration::from_millis(50);

pub(crate) struct Spin {
    time: Duration,
    pause: Duration,
    paused_until: Instant,
}

impl Spin {
    pub(crate) fn new() -> Self {
        Self { time: Duration::ZERO, pause: Duration::ZERO, paused_until: Instant::ORIGIN }
    }

    pub(crate) fn time(&self) -> Duration {
        self.time
    }

    /// True if the reactor should yield before it sleeps: it has spun for the whole `limit`.
    pub(crate) fn should_probe(&self, limit: Duration) -> bool {
        self.time == limit && !limit.is_zero()
    }

    /// Notes a yield from `began` until `now`.
    pub(crate) fn probed(&mut self, began: Instant, now: Instant) {
        if now - began > YIELD_ALONE_MAX {
            let is_repeated = began < self.paused_until + CALM;
            self.pause = (self.pause * 2 * is_repeated.into()).clamp(PAUSE_FIRST, PAUSE_MAX);
            self.paused_until = now + self.pause;
        }
    }

    /// Notes a sleep. Spinning for `limit` would have avoided a short one, but not a long one.
    pub(crate) fn slept(&mut self, limit: Duration, began: Instant, slept: Duration) {
        self.time = if began < self.paused_until {
            Duration::ZERO
        } else if slept < limit {
            (self.time * 2).max(SPIN_FIRST).min(limit)
        } else {
            Some(self.time / 2).filter(|half| *half >= SPIN_FIRST).unwrap_or_default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_micros(50);

    #[test]
    fn spinning_grows_with_short_sleeps_and_ends_with_long_ones() {
        let mut spin = Spin::new();
        let seen = [1, 1, 1, 1, 49, 50, 1000, 1000, 3].map(|slept| {
            spin.slept(LIMIT, Instant::ORIGIN, Duration::from_micros(slept));
            spin.time().as_micros()
        });
        assert_eq!(seen, [10, 20, 40, 50, 50, 25, 12, 0, 10]);
        spin.slept(Duration::ZERO, Instant::ORIGIN, Duration::ZERO);
        assert!(spin.time().is_zero() && !spin.should_probe(Duration::ZERO));
    }

    #[test]
    fn spinning_pauses_only_while_the_core_is_shared() {
        let (mut spin, mut now, work) = (Spin::new(), Instant::ORIGIN, Duration::from_micros(20));
        let mut spins = |yield_time: Duration| {
            let has_spun = |_: &u32| {
                if spin.should_probe(LIMIT) {
                    spin.probed(now, now + yield_time);
                }
                spin.slept(LIMIT, now, work);
                now += work + spin.time();
                !spin.time().is_zero()
            };
            (0..100_000).filter(has_spun).count()
        };
        assert!(spins(work) < 100);
        assert!(spins(Duration::from_micros(1)) >= 50_000);
    }
}
