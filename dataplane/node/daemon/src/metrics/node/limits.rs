//! Metrics of the I/O limits.

use std::collections::BTreeMap;

use basalt_bdev::LimitCounts;
use basalt_lvol::id::VolumeId;
use basalt_telemetry::Exposition;

use super::detail::Detail;
use crate::metrics::values::metric_value;

/// Values of one family for a volume: the total, the reads and the writes.
type Values = fn(&LimitCounts) -> [Option<f64>; 3];

/// Family that `top` reads. A volume without details has only its total.
const THROTTLED: &str = "basalt_volume_throttled_requests_total";

const FAMILIES: [(&str, &str, Values); 4] = [
    ("basalt_volume_limit_iops", "Limit of requests per second", |counts| counts.rates.iops.map(limit)),
    ("basalt_volume_limit_bytes_per_second", "Limit of bandwidth", |counts| {
        counts.rates.bandwidth.map(limit)
    }),
    (THROTTLED, "Requests that waited for a limit", |counts| {
        by_direction(counts.throttled.map(metric_value))
    }),
    ("basalt_volume_throttled_seconds_total", "Time that requests waited for a limit", |counts| {
        by_direction(counts.waited.map(|time| time.as_secs_f64()))
    }),
];

/// Writes out the limits and counters of each volume.
pub(super) fn expose(
    volumes: &BTreeMap<VolumeId, LimitCounts>,
    detail: &Detail,
    exposition: &mut Exposition,
) {
    for (name, help, values) in FAMILIES {
        let mut family = if name.ends_with("_total") {
            exposition.counter(name, help)
        } else {
            exposition.family(name, help)
        };
        for (volume, counts) in volumes {
            let id = volume.to_string();
            let shown = if detail.covers(&id) {
                values(counts)
            } else if name == THROTTLED {
                [Some(metric_value(counts.throttled.iter().sum::<u64>())), None, None]
            } else {
                continue;
            };
            for (direction, value) in ["total", "read", "write"].into_iter().zip(shown) {
                if let Some(value) = value {
                    family.sample(&[("volume_id", id.as_str()), ("direction", direction)], value);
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
