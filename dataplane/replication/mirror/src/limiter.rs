//! Throttles of background copies.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::Handle;

use crate::latency_guard::{Foreground, LatencyGuard};
use crate::span::SEGMENT_BYTES_MAX;

/// Least bandwidth in bytes per second. A lower limit counts as this one, so that a raised limit takes effect
/// soon.
const BANDWIDTH_MIN: u64 = 64 << 10;
/// Burst allowance of a bucket, so that late timers cost no bandwidth.
const BURST: Duration = Duration::from_millis(10);
/// Interval at which the latency guard is asked.
const GUARD_INTERVAL: Duration = Duration::from_millis(20);
/// Longest pause after a segment, as a multiple of the segment's time.
const PAUSE_FACTOR_MAX: u32 = 32;
/// Minimum rebuild rate of a node under any load: a full segment starts at least this often. With timers and
/// checkpoints that is 32 MiB/s, or 9 hours per TiB.
const SEGMENT_INTERVAL_MAX: Duration = Duration::from_micros(3500);

/// Throttle that the rebuilds of all mirrors of a node share.
#[derive(Debug)]
pub struct RebuildLimiter {
    bandwidth: Cell<Option<u64>>,
    bucket: Bucket,
    pub(crate) guard: Arc<LatencyGuard>,
    assessed_at: Cell<Instant>,
    pause_factor: Cell<u32>,
}

impl RebuildLimiter {
    /// Limiter of `bandwidth` bytes per second. With `None` only the latency of hosts' requests slows
    /// rebuilds.
    #[must_use]
    pub fn new(bandwidth: Option<u64>) -> Self {
        Self {
            bandwidth: Cell::new(bandwidth),
            bucket: Bucket::new(),
            guard: Arc::default(),
            assessed_at: Cell::new(Instant::ORIGIN),
            pause_factor: Cell::new(0),
        }
    }

    /// Changes the limit, also for rebuilds under way.
    pub fn set_bandwidth(&self, bandwidth: Option<u64>) {
        self.bandwidth.set(bandwidth);
    }

    /// Waits until the node may copy `bytes` more.
    pub async fn pace(&self, handle: &Handle, bytes: u64) {
        self.bucket.pace(handle, bytes, self.bandwidth.get()).await;
    }

    /// Longest time for which host latency may delay a pass after a segment of `bytes`. The passes of a node
    /// share the minimum rate.
    pub(crate) fn interval_max(&self, bytes: u64) -> Duration {
        SEGMENT_INTERVAL_MAX.mul_f64(bytes as f64 / SEGMENT_BYTES_MAX as f64) * self.guard.passes()
    }

    /// Pause after a segment, as a multiple of its time. Zero lets copies run pipelined.
    pub(crate) fn pause_factor(&self, now: Instant) -> u32 {
        if now - self.assessed_at.get() >= GUARD_INTERVAL {
            self.assessed_at.set(now);
            self.pause_factor.update(|factor| match self.guard.assess() {
                Foreground::Idle => factor / 2,
                Foreground::Unaffected => (factor * 3 / 4).max(1),
                Foreground::Slowed => (factor * 2).clamp(1, PAUSE_FACTOR_MAX),
            });
        }
        self.pause_factor.get()
    }
}

/// Token bucket, stored as the time at which its debt is paid off. Callers are served in order of arrival.
#[derive(Debug)]
pub(crate) struct Bucket(Cell<Instant>);

impl Bucket {
    pub(crate) fn new() -> Self {
        Self(Cell::new(Instant::ORIGIN))
    }

    /// Waits until `bytes` more are within `bandwidth` bytes per second.
    pub(crate) async fn pace(&self, handle: &Handle, bytes: u64, bandwidth: Option<u64>) {
        let Some(bandwidth) = bandwidth else { return };
        let start = self.0.get().max(handle.now() - BURST);
        self.0.set(
            start + Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / bandwidth.max(BANDWIDTH_MIN)),
        );
        handle.sleep_until(start).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_follow_the_latency_of_hosts() {
        let limiter = RebuildLimiter::new(None);
        let (guard, mut now) = (&limiter.guard, Instant::ORIGIN);
        assert!(guard.probe(now).is_none(), "nothing is measured without a rebuild");
        let _pass = guard.begin_pass();
        let mut settled = |disturbed_micros: Option<u64>| {
            for _ in 0..20 {
                if let Some(micros) = disturbed_micros {
                    guard.record(guard.probe(now).unwrap(), now + Duration::from_micros(100));
                    let _copy = guard.begin_copy();
                    guard.record(guard.probe(now).unwrap(), now + Duration::from_micros(micros));
                }
                now += GUARD_INTERVAL;
                limiter.pause_factor(now);
            }
            limiter.pause_factor(now)
        };
        assert_eq!([settled(Some(200)), settled(Some(110)), settled(None)], [PAUSE_FACTOR_MAX, 1, 0]);
    }
}
