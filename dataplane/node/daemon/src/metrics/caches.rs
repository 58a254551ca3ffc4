//! Metrics of caches.

use basalt_cache::Stats;
use basalt_desired::{CacheState, NodeReport};
use basalt_telemetry::Exposition;

use crate::metrics::values::metric_value;

/// Name, help and value of a family.
type Words = (&'static str, &'static str, fn(&Stats) -> u64);

const FAMILIES: [Words; 8] = [
    ("basalt_cache_capacity_bytes", "Size of the cache", |stats| stats.capacity_bytes),
    ("basalt_cache_used_bytes", "Cached data, clean or dirty", |stats| stats.used_bytes),
    ("basalt_cache_dirty_bytes", "Data that the slow disks do not have yet", |stats| stats.dirty_bytes),
    ("basalt_cache_dirty_limit_bytes", "Most dirty data", |stats| stats.dirty_limit_bytes),
    ("basalt_cache_read_hits_total", "Reads that needed no slow disk", |stats| stats.read_hits),
    ("basalt_cache_read_misses_total", "Reads that needed a slow disk", |stats| stats.read_misses),
    ("basalt_cache_cleaned_bytes_total", "Dirty data that reached the slow disks", |stats| {
        stats.cleaned_bytes
    }),
    (
        "basalt_cache_corrupt_blocks_total",
        "Reads of 4 KiB from a fast disk that failed their checksum",
        |stats| stats.corrupt_lines,
    ),
];

const STATES: [(CacheState, &str); 4] = [
    (CacheState::Online, "online"),
    (CacheState::Draining, "draining"),
    (CacheState::Offline, "offline"),
    (CacheState::Lost, "lost"),
];

/// Writes out the figures of running caches, with their names as the value of `label`.
pub(super) fn expose(label: &'static str, caches: &[(&str, Stats)], exposition: &mut Exposition) {
    for (name, help, value) in FAMILIES {
        let mut family = if name.ends_with("_total") {
            exposition.counter(name, help)
        } else {
            exposition.family(name, help)
        };
        for (cache, stats) in caches {
            family.sample(&[(label, cache)], metric_value(value(stats)));
        }
    }
}

/// Writes out the states of the pools' caches.
pub(super) fn expose_states(report: &NodeReport, exposition: &mut Exposition) {
    let mut family = exposition.family("basalt_cache_state", "1 for the state that the cache is in");
    for (pool, cache) in report.pools.iter().filter_map(|pool| Some((&pool.name, pool.cache.as_ref()?))) {
        for (state, name) in STATES {
            family.sample(&[("pool", pool), ("state", name)], f64::from(u8::from(cache.state == state)));
        }
    }
}
