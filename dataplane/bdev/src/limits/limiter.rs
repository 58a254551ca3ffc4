//! Token buckets of one volume, by the generic cell rate algorithm.
//!
//! Only the version orders memory. A draw that races with a change may mix old and new rates, and its
//! throttle discards it on seeing the new version.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use basalt_clock::{Instant, planted};

/// Capacity of a bucket without a burst. A reactor that wakes later than this loses tokens.
const CAPACITY_MIN: Duration = Duration::from_millis(50);
/// Batches in one second of a rate. It bounds the wake-ups, and the writes to a bucket.
const BATCHES_PER_SECOND: u64 = 4000;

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

/// Lock-free token buckets of one volume. The default has no limits.
#[derive(Debug, Default)]
pub struct Limiter {
    version: Version,
    burst_seconds: AtomicU32,
    /// Buckets for requests and for bytes, each in the order of [`Rates`].
    buckets: [[Bucket; 3]; 2],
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

    #[inline]
    pub(super) fn version(&self) -> u64 {
        self.version.0.load(Acquire)
    }

    /// Draws at least `tokens` of a unit, from the total and from the lane's own bucket. Returns their number
    /// and the time from which they may be spent.
    pub(super) fn draw(&self, now: Instant, lane: usize, unit: usize, tokens: u64) -> (u64, Instant) {
        let buckets = [0, 1 + lane].map(|index| &self.buckets[unit][index]);
        let rated = buckets.map(|bucket| (bucket, bucket.rate.load(Relaxed)));
        let limited = rated.into_iter().filter(|(_, rate)| *rate > 0);
        let Some(lowest) = limited.clone().map(|(_, rate)| rate).min() else { return (u64::MAX, now) };
        let tokens = tokens.max(lowest / BATCHES_PER_SECOND);
        let full_at = limited.map(|(bucket, rate)| bucket.take(now, tokens, rate)).fold(now, Ord::max);
        (tokens, full_at - self.capacity())
    }

    pub(super) fn count_wait(&self, lane: usize, time: Duration) {
        self.throttled[lane].fetch_add(1, Relaxed);
        self.waited_us[lane].fetch_add(u64::try_from(time.as_micros()).unwrap_or(0), Relaxed);
    }

    fn rates(&self) -> Rates {
        let [iops, bandwidth] =
            self.buckets.each_ref().map(|unit| unit.each_ref().map(|bucket| bucket.rate.load(Relaxed)));
        Rates { iops, bandwidth, burst_seconds: self.burst_seconds.load(Relaxed) }
    }

    fn capacity(&self) -> Duration {
        CAPACITY_MIN + Duration::from_secs(self.burst_seconds.load(Relaxed).into())
    }
}

impl Bucket {
    /// Takes tokens, and returns the time at which the bucket would have been full without that.
    fn take(&self, now: Instant, tokens: u64, rate: u64) -> Instant {
        let refill_ns = tokens.saturating_mul(1_000_000_000) / rate;
        let floor = if planted!("limit-idle-saves-unbounded") { 0 } else { now.as_nanos() };
        let later = |full_at: u64| Some(full_at.max(floor).saturating_add(refill_ns));
        let (Ok(before) | Err(before)) = self.full_at_ns.fetch_update(Relaxed, Relaxed, later);
        Instant::from_nanos(before)
    }
}
