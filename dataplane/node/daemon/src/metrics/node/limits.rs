//! Metrics of the I/O limits.

use std::collections::BTreeMap;

use basalt_bdev::LimitCounts;
use basalt_lvol::id::VolumeId;
use basalt_telemetry::Exposition;

use crate::metrics::values::metric_value;

/// Values of one family for a volume: the total, the reads and the writes.
type Values = fn(&LimitCounts) -> [Option<f64>; 3];

const FAMILIES: [(&str, &str, Values); 4] = [
    ("basalt_volume_limit_iops", "Limit of requests per second", |counts| counts.rates.iops.map(limit)),
    ("basalt_volume_limit_bytes_per_second", "Limit of bandwidth", |counts| {
        counts.rates.bandwidth.map(limit)
    }),
    ("basalt_volume_throttled_requests_total", "Requests that waited for a limit", |counts| {
        by_direction(counts.throttled.map(metric_value))
    }),
    ("basalt_volume_throttled_seconds_total", "Time that requests waited for a limit", |counts| {
        by_direction(counts.waited.map(|time| time.as_secs_f64()))
    }),
];

/// Writes out the limits and counters of each volume.
pub(super) fn expose(volumes: &BTreeMap<VolumeId, LimitCounts>, exposition: &mut Exposition) {
    for (name, help, values) in FAMILIES {
        let mut family = if name.ends_with("_total") {
            exposition.counter(name, help)
        } else {
            exposition.family(name, help)
        };
        for (volume, counts) in volumes {
            for (direction, value) in ["total", "read", "write"].into_iter().zip(values(counts)) {
                if let Some(value) = value {
                    family.sample(&[("volume_id", &volume.to_string()), ("direction", direction)], value);
                }
            }
        }
    }
}

fn limit(rate: u64) -> Option<f64> {
    (rate > 0).then(|| metric_value(rate))
}

fn by_direction([reads, writes]: [f64; 2]) -> [Option<f64>; 3] {
    [None, Some(reads), Some(writes)]
}
