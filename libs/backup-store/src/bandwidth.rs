//! Bandwidth limit by virtual scheduling: each slice of a transfer reserves its time on one shared line.

use std::num::NonZeroU64;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A slice lasts 20 ms, so a small request never waits long behind a pack.
const SLICES_PER_SECOND: u64 = 50;
const SLICE_BYTES_MAX: usize = 1 << 20;
/// Unused time that may be made up for. It covers late timers and the gaps between requests.
const BURST: Duration = Duration::from_millis(100);

/// Limit on the bytes per second that some targets send and receive together.
#[derive(Debug)]
pub struct Bandwidth(Mutex<Line>);

#[derive(Debug)]
struct Line {
    rate: Option<NonZeroU64>,
    /// End of the last reservation.
    free_at: Instant,
}

impl Bandwidth {
    /// Makes a limit. `None` is unlimited.
    #[must_use]
    pub fn new(rate: Option<NonZeroU64>) -> Self {
        Self(Mutex::new(Line { rate, free_at: Instant::now() }))
    }

    /// Changes the limit, also for requests in flight.
    pub fn set(&self, rate: Option<NonZeroU64>) {
        self.line().rate = rate;
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.line().rate.is_some()
    }

    /// Waits for the turn of the first slice of `bytes`, and returns its length.
    pub(crate) async fn slice(&self, bytes: usize) -> usize {
        let now = Instant::now();
        let (granted, due) = self.line().reserve(bytes, now);
        if due > now {
            tokio::time::sleep_until(due).await;
        }
        granted
    }

    /// Waits for the turns of all of `bytes`.
    pub(crate) async fn take(&self, mut bytes: usize) {
        while bytes > 0 {
            bytes -= self.slice(bytes).await;
        }
    }

    fn line(&self) -> MutexGuard<'_, Line> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Line {
    fn reserve(&mut self, bytes: usize, now: Instant) -> (usize, Instant) {
        let bytes = bytes.min(SLICE_BYTES_MAX);
        let Some(rate) = self.rate else { return (bytes, now) };
        let bytes = bytes.min(usize::try_from(rate.get().div_ceil(SLICES_PER_SECOND)).unwrap_or(usize::MAX));
        let begin = self.free_at.max(now.checked_sub(BURST).unwrap_or(now));
        self.free_at = begin + Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate);
        (bytes, self.free_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_timers_cost_nothing_and_idle_time_is_not_saved_up() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut line = Line { rate: NonZeroU64::new(1_000_000), free_at: start };
        for slice in 1..=500 {
            let late = line.free_at + ms(30);
            assert_eq!(line.reserve(usize::MAX, late), (20_000, start + ms(20 * slice)));
        }
        let later = start + ms(3_600_000);
        assert_eq!(line.reserve(1000, later), (1000, later - BURST + ms(1)));
    }
}
