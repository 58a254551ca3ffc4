//! Exponential back-off for reconciliations and for watches of the apiserver.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use kube_runtime::utils::{self as watch, ResetTimerBackoff};

/// Longest delay before the first retry.
const FIRST: Duration = Duration::from_millis(500);
/// Longest delay before any retry.
const LONGEST: Duration = Duration::from_secs(30);
/// Longest delay before a watch is restarted.
const WATCH_LONGEST: Duration = Duration::from_secs(5);
/// Time for which a watch must run before its back-off starts again.
const WATCH_HOLDS: Duration = Duration::from_secs(120);

/// Back-off of each object that waits for a retry, so it is bounded by the number of objects.
#[derive(Debug, Default)]
pub struct Backoff {
    delays: Mutex<BTreeMap<String, ExponentialBackoff>>,
}

impl Backoff {
    /// Counts one more try for `name`, and returns the delay before it.
    pub fn next_delay(&self, name: &str) -> Duration {
        self.lock().entry(name.to_owned()).or_insert_with(delays).next().unwrap_or(LONGEST)
    }

    /// Forgets the failed tries of `name`.
    pub fn reset(&self, name: &str) {
        self.lock().remove(name);
    }

    /// Returns the names of all objects that wait.
    #[must_use]
    pub fn waiting(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, ExponentialBackoff>> {
        self.delays.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Delays before a watch of the apiserver is restarted. They stay short: after a definition (CRD) was
/// missing, its objects are seen within [`WATCH_LONGEST`].
#[derive(Debug)]
pub(crate) struct WatchPauses(ExponentialBackoff);

impl WatchPauses {
    /// Returns delays that grow until the watch has run for [`WATCH_HOLDS`].
    pub(crate) fn new() -> ResetTimerBackoff<Self> {
        ResetTimerBackoff::new(Self(delays()), WATCH_HOLDS)
    }
}

impl Iterator for WatchPauses {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        self.0.next().map(|delay| delay.min(WATCH_LONGEST))
    }
}

impl watch::Backoff for WatchPauses {
    fn reset(&mut self) {
        self.0 = delays();
    }
}

/// Starts an endless sequence of delays, each between half and all of a bound that doubles. The jitter of
/// `backon` adds up to as much again, so it is given half of the bounds.
fn delays() -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(FIRST / 2)
        .with_max_delay(LONGEST / 2)
        .with_jitter()
        .without_max_times()
        .build()
}

/// Random number from 0 to 1. A version 4 UUID is random but for its version and variant bits, which are in
/// the upper halves.
pub(crate) fn random_fraction() -> f64 {
    let bytes = uuid::Uuid::new_v4().into_bytes();
    f64::from(u32::from_be_bytes([bytes[12], bytes[13], bytes[14], bytes[15]])) / f64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_up_to_a_bound_and_are_spread() {
        for (tries, bound) in [(0, FIRST), (3, FIRST * 8), (60, LONGEST)] {
            let samples: Vec<_> = (0..64).map(|_| delays().nth(tries).unwrap()).collect();
            assert!(samples.iter().all(|delay| (bound / 2..=bound).contains(delay)), "{samples:?}");
            assert!(samples.iter().any(|delay| *delay != samples[0]), "{samples:?}");
        }
    }

    #[test]
    fn one_object_does_not_slow_another() {
        let backoff = Backoff::default();
        for _ in 0..4 {
            backoff.next_delay("a");
        }
        assert!(backoff.next_delay("b") <= FIRST);
        assert_eq!(backoff.waiting(), ["a", "b"]);
        backoff.reset("a");
        assert!(backoff.next_delay("a") <= FIRST);
    }
}
