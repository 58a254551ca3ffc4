//! Report of a pool's cache.

use std::time::Duration;

use basalt_cache::{Cache, State, Stats};
use basalt_clock::Instant;
use basalt_desired::{CacheMode, CacheReport, CacheState, DesiredPool, Problem, Reason};

use super::PoolCache;

/// Interval at which the figures change. Each change is a write of the control plane.
const INTERVAL: Duration = Duration::from_secs(30);

/// Figures of the last report.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    at: Instant,
    state: CacheState,
    stats: Stats,
    hit_percent: Option<u8>,
    cleaned_bytes_per_second: u64,
}

impl PoolCache {
    /// Report of the cache, if there is one or should be. `failure` is the problem of the pool's last job.
    pub(in crate::pools) fn report(
        &self,
        now: Instant,
        wanted: &DesiredPool,
        failure: Option<&Problem>,
    ) -> Option<CacheReport> {
        let mode = self.applied.borrow().as_ref().map(|applied| applied.mode);
        let Some(stats) = self.stats().filter(|_| self.state() == Some(State::Online)) else {
            return self.report_absent(wanted, failure);
        };
        let drains = mode.is_none() || (mode != Some(CacheMode::WriteBack) && stats.dirty_bytes > 0);
        let state = if drains { CacheState::Draining } else { CacheState::Online };
        // Nobody must take a dirty cache for a clean one.
        let hides_dirt = |last: Sample| last.stats.dirty_bytes == 0 && stats.dirty_bytes > 0;
        let sample = match self.sample.get() {
            Some(last) if now < last.at + INTERVAL && last.state == state && !hides_dirt(last) => last,
            Some(last) => last.next(now, state, stats),
            None => Sample { at: now, state, stats, hit_percent: None, cleaned_bytes_per_second: 0 },
        };
        self.sample.set(Some(sample));
        Some(CacheReport {
            state,
            mode: mode.unwrap_or(CacheMode::PassThrough),
            capacity: sample.stats.capacity_bytes,
            used: sample.stats.used_bytes,
            dirty: sample.stats.dirty_bytes,
            hit_percent: sample.hit_percent,
            cleaned_bytes_per_second: sample.cleaned_bytes_per_second,
            problem: self.corruption(),
        })
    }

    /// Problem of a running cache whose disks have returned corrupt data.
    fn corruption(&self) -> Option<Problem> {
        let disks = self.running.borrow().as_ref()?.corrupting_disks();
        (!disks.is_empty()).then(|| {
            let mut message = format!(
                "the cache has read corrupt data from {}; what was clean comes from the slow disks instead: list another disk in \
                 spec.pools[].cache",
                disks.join(", ")
            );
            if self.running.borrow().as_ref().is_some_and(Cache::has_lost_lines) {
                message = format!("{message}; {}", Cache::LOST_LINES);
            }
            Problem::new(Reason::DiskCorrupts, message)
        })
    }

    fn report_absent(&self, wanted: &DesiredPool, failure: Option<&Problem>) -> Option<CacheReport> {
        let failure =
            failure.filter(|problem| matches!(problem.reason, Reason::CacheLost | Reason::CacheOffline));
        let dropped = || Some(self.dropped.borrow().as_ref()?.1.clone());
        let problem = self.loss().or_else(|| failure.cloned()).or_else(dropped)?;
        Some(CacheReport {
            state: if problem.reason == Reason::CacheLost { CacheState::Lost } else { CacheState::Offline },
            mode: wanted.cache.as_ref().map_or(CacheMode::PassThrough, |cache| cache.mode),
            capacity: 0,
            used: 0,
            dirty: 0,
            hit_percent: None,
            cleaned_bytes_per_second: 0,
            problem: Some(problem),
        })
    }
}

impl Sample {
    fn next(self, at: Instant, state: CacheState, stats: Stats) -> Self {
        let (hits, misses) =
            (stats.read_hits - self.stats.read_hits, stats.read_misses - self.stats.read_misses);
        let hit_percent = (100 * hits).checked_div(hits + misses).and_then(|percent| percent.try_into().ok());
        let cleaned_bytes_per_second =
            (stats.cleaned_bytes - self.stats.cleaned_bytes) / (at - self.at).as_secs().max(1);
        Self { at, state, stats, hit_percent: hit_percent.or(self.hit_percent), cleaned_bytes_per_second }
    }
}
