//! Token buckets of one volume, by the generic cell rate algorithm.
//!
//! Only the version orders memory. A draw that races with a change may mix old and new rates, and its
//! throttle discards it on seeing the new version.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use basalt_clock::{Instant, planted};

use super::order::WriteOrder;

/// Capacity of a bucket without a burst. A reactor that wakes later than this loses tokens.
const CAPACITY_MIN: Duration = Duration::from_millis(50);
/// Batches in one second of a rate. It bounds the wake-ups, and the writes to a bucket.
const BATCHES_PER_SECOND: u64 = 4000;
/// Largest draw from buckets that keep half of [`CAPACITY_MIN`], in requests and in time.
const AHEAD_REQUESTS: u64 = 16;
const AHEAD: Duration = Duration::from_millis(16);
/// Spare credit of all lanes together, in microseconds of the rate: 1 % of 10 s.
const SPARE_US_MAX: u64 = 100_000;
/// Largest turn that a lane gets to match another's request, by unit.
const TURN_MAX: [u64; 2] = [8, 1 << 20];
/// Time for which a bucket remembers a request after it was due.
const TURN_MEMORY: Duration = Duration::from_millis(100);

/// Limits of a volume. Each array has the total, the reads and the writes; 0 is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rates {
    /// Requests per second.
    pub iops: [u64; 3],
    /// Bytes per second.
    pub bandwidth: [u64; 3],
    /// Seconds of each rate that an idle volume saves up.
    pub burst_seconds: u32,
}

/// Limits and counters of a [`Limiter`]. Each array has the reads and the writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LimitCounts {
    /// Limits in force.
    pub rates: Rates,
    /// Requests that have waited.
    pub throttled: [u64; 2],
    /// Sum of their waits.
    pub waited: [Duration; 2],
}

/// Lock-free token buckets of one volume, and the order of its waiting writes. The default has no limits.
#[derive(Debug, Default)]
pub struct Limiter {
    version: Version,
    pub(super) order: WriteOrder,
    /// Time before which no write is admitted.
    held_until_ns: AtomicU64,
    burst_seconds: AtomicU32,
    /// Buckets for requests and for bytes, each in the order of [`Rates`].
    buckets: [[Bucket; 3]; 2],
    /// Credit that lanes have drawn for requests yet to come, by unit.
    spare_us: [AtomicU64; 2],
    throttled: [AtomicU64; 2],
    waited_us: [AtomicU64; 2],
}

/// Number of changes. Every request loads it, so it has a cache line of its own.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Version(AtomicU64);

#[derive(Debug, Default)]
struct Bucket {
    /// Tokens per second; 0 for no limit.
    rate: AtomicU64,
    /// Time at which the bucket is full again. It is in debt while that is more than its capacity ahead.
    full_at_ns: AtomicU64,
    /// Largest request that has met debt, and the time at which it is forgotten. A race only missizes a turn.
    turn: AtomicU64,
    turn_until_ns: AtomicU64,
}

/// A lane's demand for tokens of one unit.
pub(super) struct Demand<'a> {
    /// Cost of its next request, and the part that its credit lacks.
    pub(super) request: u64,
    pub(super) lacking: u64,
    /// Returns the tokens that all of its waiting requests lack.
    pub(super) backlog: &'a dyn Fn() -> u64,
    /// Its share of the spare credit, which a draw replaces.
    pub(super) spare_us: &'a mut u64,
}

impl Limiter {
    /// Sets the limits, and returns true if they have changed. Buckets keep the time that they have saved,
    /// and that of a new limit starts full. Only one thread may set limits.
    pub fn set(&self, now: Instant, rates: Rates) -> bool {
        if rates == self.rates() || (planted!("limit-change-ignored") && self.version() > 0) {
            return false;
        }
        let former_capacity = self.capacity();
        self.burst_seconds.store(rates.burst_seconds, Relaxed);
        for (bucket, rate) in self.buckets.iter().flatten().zip(rates.iops.into_iter().chain(rates.bandwidth))
        {
            let used = Instant::from_nanos(bucket.full_at_ns.load(Relaxed)).since(now);
            bucket.turn_until_ns.store(0, Relaxed);
            let is_new = bucket.rate.swap(rate, Relaxed) == 0;
            let saved = if is_new { Duration::MAX } else { former_capacity.saturating_sub(used) };
            bucket.full_at_ns.store((now + self.capacity().saturating_sub(saved)).as_nanos(), Relaxed);
        }
        self.version.0.fetch_add(1, Release);
        true
    }

    /// Current limits and counters.
    #[must_use]
    pub fn counts(&self) -> LimitCounts {
        LimitCounts {
            rates: self.rates(),
            throttled: self.throttled.each_ref().map(|count| count.load(Relaxed)),
            waited: self.waited_us.each_ref().map(|sum| Duration::from_micros(sum.load(Relaxed))),
        }
    }

    /// Admits no write before `until`. The new version voids the credit that throttles have.
    pub(super) fn hold_writes(&self, until: Instant) {
        self.held_until_ns.store(until.as_nanos(), Relaxed);
        if !planted!("limit-hold-leaves-credit") {
            self.version.0.fetch_add(1, Release);
        }
    }

    pub(super) fn resume_writes(&self) {
        self.held_until_ns.store(0, Relaxed);
    }

    pub(super) fn holds_writes(&self, now: Instant) -> bool {
        now.as_nanos() < self.held_until_ns.load(Relaxed)
    }

    #[inline]
    pub(super) fn version(&self) -> u64 {
        self.version.0.load(Acquire)
    }

    /// Draws at least the lacking tokens, from the total and from the lane's own bucket. Returns their number
    /// and the time from which they may be spent.
    pub(super) fn draw(&self, now: Instant, lane: usize, unit: usize, demand: Demand<'_>) -> (u64, Instant) {
        let Demand { request, lacking, backlog, spare_us } = demand;
        let held_us = std::mem::take(spare_us);
        let buckets = [0, 1 + lane].map(|index| &self.buckets[unit][index]);
        let rated = buckets.map(|bucket| (bucket, bucket.rate.load(Relaxed)));
        let limited = rated.into_iter().filter(|(_, rate)| *rate > 0);
        let Some(lowest) = limited.clone().map(|(_, rate)| rate).min() else {
            self.return_spare(unit, held_us);
            return (u64::MAX, now);
        };
        let (capacity, mut tokens) = (self.capacity(), lacking.max(lowest / BATCHES_PER_SECOND));
        let turn = limited.clone().map(|(bucket, _)| bucket.turn(now)).fold(0, Ord::max);
        let ample = (now + capacity.saturating_sub(CAPACITY_MIN / 2 + AHEAD)).as_nanos();
        let wanted = if turn > request {
            tokens = tokens.max(backlog().min(turn));
            turn
        } else if limited.clone().all(|(bucket, _)| bucket.full_at_ns.load(Relaxed) <= ample) {
            (AHEAD_REQUESTS * request).min(tokens_in(AHEAD.subsec_micros().into(), lowest))
        } else {
            0
        };
        if wanted > tokens {
            let wanted_us = (wanted - tokens).saturating_mul(1_000_000).div_ceil(lowest);
            *spare_us = self.renew_spare(unit, held_us, wanted_us);
            tokens = wanted.min(tokens + tokens_in(*spare_us, lowest));
        } else {
            self.return_spare(unit, held_us);
        }
        let mut latest = now;
        for (bucket, rate) in limited {
            let due = bucket.take(now, tokens, rate) - capacity;
            bucket.remember(now, due, request.min(TURN_MAX[unit]));
            latest = latest.max(due);
        }
        (tokens, latest)
    }

    /// Replaces a lane's share by up to half of the spare credit that the others have left, since a lane that
    /// goes idle keeps its share. A share that stays the same costs no write.
    fn renew_spare(&self, unit: usize, held_us: u64, wanted_us: u64) -> u64 {
        let share = |taken: u64| wanted_us.min((SPARE_US_MAX - (taken - held_us)) / 2);
        let renewed = |taken: u64| (share(taken) != held_us).then(|| taken - held_us + share(taken));
        let (Ok(taken) | Err(taken)) = self.spare_us[unit].fetch_update(Relaxed, Relaxed, renewed);
        share(taken)
    }

    pub(super) fn return_spare(&self, unit: usize, spare_us: u64) {
        if spare_us > 0 {
            self.spare_us[unit].fetch_sub(spare_us, Relaxed);
        }
    }

    pub(super) fn count_wait(&self, lane: usize, time: Duration) {
        self.throttled[lane].fetch_add(1, Relaxed);
        self.waited_us[lane].fetch_add(u64::try_from(time.as_micros()).unwrap_or(0), Relaxed);
    }

    pub(super) fn rates(&self) -> Rates {
        let [iops, bandwidth] =
            self.buckets.each_ref().map(|unit| unit.each_ref().map(|bucket| bucket.rate.load(Relaxed)));
        Rates { iops, bandwidth, burst_seconds: self.burst_seconds.load(Relaxed) }
    }

    fn capacity(&self) -> Duration {
        CAPACITY_MIN + Duration::from_secs(self.burst_seconds.load(Relaxed).into())
    }
}

fn tokens_in(micros: u64, rate: u64) -> u64 {
    rate.saturating_mul(micros) / 1_000_000
}

impl Bucket {
    fn turn(&self, now: Instant) -> u64 {
        if now.as_nanos() < self.turn_until_ns.load(Relaxed) { self.turn.load(Relaxed) } else { 0 }
    }

    fn remember(&self, now: Instant, due: Instant, request: u64) {
        if due > now && request >= self.turn(now) {
            self.turn.store(request, Relaxed);
            self.turn_until_ns.store((due + TURN_MEMORY).as_nanos(), Relaxed);
        }
    }

    /// Takes tokens, and returns the time at which the bucket would have been full without that.
    fn take(&self, now: Instant, tokens: u64, rate: u64) -> Instant {
        let refill_ns = tokens.saturating_mul(1_000_000_000) / rate;
        let floor = if planted!("limit-idle-saves-unbounded") { 0 } else { now.as_nanos() };
        let later = |full_at: u64| Some(full_at.max(floor).saturating_add(refill_ns));
        let (Ok(before) | Err(before)) = self.full_at_ns.fetch_update(Relaxed, Relaxed, later);
        Instant::from_nanos(before)
    }
}
