//! Spin time: how long an idle reactor keeps polling before it sleeps.
//!
//! The time grows while sleeps are short, since spinning would have avoided them. The wait for the answer of
//! a disk or a replica has a time of its own, with a higher limit.
//!
//! Spinning is harmful on a shared core. So a spinning reactor yields regularly, and adds the time that other
//! threads take from it to a leaky bucket. When that overflows, it is emptied and spinning pauses, with
//! exponential back-off.

use std::time::Duration;

use basalt_clock::Instant;

/// Initial spin time after a short sleep.
const SPIN_FIRST: Duration = Duration::from_micros(10);
/// Limit of the spin time for an answer, in limits of that for new work.
const ANSWER_FACTOR: u32 = 5;
/// Time of spinning between two yields.
const YIELD_INTERVAL: Duration = Duration::from_micros(50);
/// Longest yield in which no other thread has run.
const YIELD_ALONE_MAX: Duration = Duration::from_micros(5);
/// Longest idle turn that was not preempted. A yield need not give the core to another cgroup, so other pods
/// show only in this way.
const TURN_ALONE_MAX: Duration = Duration::from_micros(200);
/// Lost time that is forgiven at each yield that nobody takes: interrupts and kernel workers need some.
const LOST_LEAK: Duration = Duration::from_micros(10);
/// Lost time above which spinning pauses.
const LOST_TOLERATED: Duration = Duration::from_micros(200);
/// Yields that nobody takes after which the back-off ends. They span several time slices of a rival.
const CALM_YIELDS: u32 = 200;
/// First and longest pause. A yield may cost another thread's whole time slice, so it must become rare.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Event for which an idle reactor waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// New work, which may never come.
    Work,
    /// Answer to a request in flight.
    Answer,
}

pub(crate) struct Spin {
    limit: Duration,
    /// One for each [`Awaited`].
    times: [Duration; 2],
    /// Start of the previous turn, if that was spent spinning.
    polled_at: Option<Instant>,
    since_yield: Duration,
    lost: Duration,
    /// Yields that nobody has taken since the last pause.
    calm_yields: u32,
    pause: Duration,
    paused_until: Instant,
}

impl Spin {
    /// `limit` is the longest spin time for new work.
    pub(crate) fn new(limit: Duration) -> Self {
        Self {
            limit,
            times: [Duration::ZERO; 2],
            polled_at: None,
            since_yield: Duration::ZERO,
            lost: Duration::ZERO,
            calm_yields: 0,
            pause: Duration::ZERO,
            paused_until: Instant::ORIGIN,
        }
    }

    pub(crate) fn time(&self, awaited: Awaited) -> Duration {
        self.times[awaited as usize]
    }

    /// Notes a turn. True if the reactor should yield now.
    pub(crate) fn turned(&mut self, began: Instant, is_spinning: bool) -> bool {
        if let Some(earlier) = std::mem::replace(&mut self.polled_at, is_spinning.then_some(began)) {
            match began - earlier {
                took if took > TURN_ALONE_MAX => self.lose(took, began),
                took => self.since_yield += took,
            }
        }
        is_spinning && self.since_yield >= YIELD_INTERVAL
    }

    /// Notes a yield from `began` until `now`.
    pub(crate) fn yielded(&mut self, began: Instant, now: Instant) {
        (self.polled_at, self.since_yield) = (Some(now), Duration::ZERO);
        if now - began > YIELD_ALONE_MAX {
            return self.lose(now - began, now);
        }
        self.lost = self.lost.saturating_sub(LOST_LEAK);
        self.calm_yields = self.calm_yields.saturating_add(1);
        if self.calm_yields >= CALM_YIELDS {
            self.pause = Duration::ZERO;
        }
    }

    /// Notes a sleep. Spinning up to the limit would have avoided a short one, but not a long one.
    pub(crate) fn slept(&mut self, awaited: Awaited, began: Instant, slept: Duration) {
        let time = &mut self.times[awaited as usize];
        let (waited, limit) = match awaited {
            Awaited::Work => (slept, self.limit),
            // A disk that is a little slower than the limit must not cost a whole spin for each request.
            Awaited::Answer => (*time + slept, self.limit * ANSWER_FACTOR),
        };
        *time = if began < self.paused_until {
            Duration::ZERO
        } else if waited < limit {
            (*time * 2).max(SPIN_FIRST).min(limit)
        } else {
            Some(*time / 2).filter(|half| *half >= SPIN_FIRST).unwrap_or_default()
        };
    }

    fn lose(&mut self, time: Duration, now: Instant) {
        self.lost += time;
        if self.lost > LOST_TOLERATED {
            (self.lost, self.calm_yields) = (Duration::ZERO, 0);
            self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
            self.paused_until = now + self.pause;
            self.times = [Duration::ZERO; 2];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_micros(50);
    const TURN: Duration = Duration::from_micros(10);
    const WAITS: u32 = 20_000;

    /// Other users of the core. Each takes it for some microseconds, at every nth yield or turn.
    #[derive(Clone, Copy)]
    enum Rival {
        None,
        AtYield(u32, u64),
        Preempting(u32, u64),
    }

    struct Core {
        spin: Spin,
        now: Instant,
    }

    impl Core {
        fn new(limit: Duration) -> Self {
            Self { spin: Spin::new(limit), now: Instant::ORIGIN }
        }

        /// Waits many times for an event that takes `micros`. Returns the percentage of the waits that ended
        /// in a sleep, and that of their time which was spent spinning.
        fn wait(&mut self, awaited: Awaited, micros: u32, rival: Rival) -> (u32, u32) {
            let Self { spin, now } = self;
            let taken =
                |count: u32, nth, time| Duration::from_micros(time) * count.is_multiple_of(nth).into();
            let (mut sleeps, mut turns, mut yields) = (0, 0, 0);
            for _ in 0..WAITS {
                let (start, due) = (*now, *now + Duration::from_micros(micros.into()));
                while *now < due.min(start + spin.time(awaited)) {
                    let began = *now;
                    if spin.turned(began, true) {
                        yields += 1;
                        if let Rival::AtYield(nth, time) = rival {
                            *now += taken(yields, nth, time);
                        }
                        spin.yielded(began, *now);
                    }
                    turns += 1;
                    *now += TURN;
                    if let Rival::Preempting(nth, time) = rival {
                        *now += taken(turns, nth, time);
                    }
                }
                spin.turned(*now, false);
                if *now < due {
                    spin.slept(awaited, *now, due - *now);
                    (*now, sleeps) = (due, sleeps + 1);
                }
            }
            (100 * sleeps / WAITS, 100 * turns * TURN.subsec_micros() / (WAITS * micros))
        }
    }

    #[test]
    fn spinning_grows_with_short_sleeps_and_ends_with_long_ones() {
        let mut spin = Spin::new(LIMIT);
        let seen = [1, 1, 1, 1, 49, 50, 1000, 1000, 3].map(|slept| {
            spin.slept(Awaited::Work, Instant::ORIGIN, Duration::from_micros(slept));
            spin.time(Awaited::Work).as_micros()
        });
        assert_eq!(seen, [10, 20, 40, 50, 50, 25, 12, 0, 10]);
    }

    #[test]
    fn long_spins_are_only_for_answers_that_are_due_soon() {
        let mut core = Core::new(LIMIT);
        assert_eq!(core.wait(Awaited::Answer, 200, Rival::None), (0, 99));
        assert_eq!(core.wait(Awaited::Work, 200, Rival::None), (100, 0));
        assert_eq!(core.wait(Awaited::Answer, 300, Rival::None), (100, 0));
        assert_eq!(Core::new(Duration::ZERO).wait(Awaited::Answer, 20, Rival::None), (100, 0));
    }

    #[test]
    fn spinning_pauses_only_while_the_core_is_shared() {
        for rival in [Rival::AtYield(1, 20), Rival::AtYield(10, 3000), Rival::Preempting(300, 3000)] {
            let mut core = Core::new(LIMIT);
            assert!(core.wait(Awaited::Answer, 100, rival).1 <= 2);
            assert!(core.wait(Awaited::Answer, 100, Rival::None).0 <= 50);
        }
        let kernel_worker = Rival::AtYield(4, 20);
        assert_eq!(Core::new(LIMIT).wait(Awaited::Answer, 100, kernel_worker).0, 0);
    }

    #[test]
    fn interrupts_do_not_prolong_the_pause_after_one_preemption() {
        let mut core = Core::new(LIMIT);
        core.spin.lose(Duration::from_millis(3), core.now);
        assert_eq!(core.wait(Awaited::Answer, 100, Rival::AtYield(4, 20)).0, 0);
    }
}
