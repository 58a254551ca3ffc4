//! Metrics of this node's copies of the volumes and snapshots that have checksums.

use basalt_desired::{IntegrityReport, NodeReport};
use basalt_telemetry::{Exposition, Family};

use super::detail::Detail;
use crate::metrics::values::metric_value;

/// Value of a family; no value, no sample.
type Value = fn(&IntegrityReport) -> Option<f64>;

const GAUGES: [(&str, &str, Value); 6] = [
    ("basalt_volume_bad_blocks", "Blocks of this copy that read as a media error", |copy| {
        Some(metric_value(copy.bad))
    }),
    ("basalt_volume_unverified_blocks", "Blocks of this copy without a trusted checksum", |copy| {
        copy.unverified.map(metric_value)
    }),
    ("basalt_volume_scrub_position_ratio", "Progress of the running scrub; absent while none runs", |copy| {
        copy.scrub_percent.map(|percent| f64::from(percent) / 100.0)
    }),
    ("basalt_volume_scrub_timestamp_seconds", "End of the last complete scrub, since 1970", |copy| {
        copy.scrubbed_at.map(metric_value)
    }),
    ("basalt_volume_scrub_repaired_blocks", "Blocks that the last complete scrub repaired", |copy| {
        Some(metric_value(copy.repaired))
    }),
    (
        "basalt_volume_scrub_conflict_blocks",
        "Blocks in which the last complete scrub could not tell which replica is right",
        |copy| Some(metric_value(copy.conflicts)),
    ),
];

const COUNTERS: [(&str, &str, Value); 2] = [
    ("basalt_volume_checksum_errors_total", "Blocks of this copy that have failed their checksums", |copy| {
        Some(metric_value(copy.found))
    }),
    (
        "basalt_volume_adopted_blocks_total",
        "Blocks of this copy that got a checksum without a write",
        |copy| Some(metric_value(copy.adopted)),
    ),
];

/// Writes out the copies by the ids of their volumes. All these series are details.
pub(super) fn expose(report: &NodeReport, detail: &Detail, exposition: &mut Exposition) {
    let copies: Vec<(String, &IntegrityReport)> = report
        .volumes
        .iter()
        .filter_map(|volume| Some((volume.id.to_string(), volume.integrity.as_ref()?)))
        .filter(|(id, _)| detail.covers(id))
        .collect();
    let show = |mut family: Family<'_>, value: Value| {
        for (id, copy) in &copies {
            if let Some(value) = value(copy) {
                family.sample(&[("volume_id", id.as_str())], value);
            }
        }
    };
    for (name, help, value) in GAUGES {
        show(exposition.family(name, help), value);
    }
    for (name, help, value) in COUNTERS {
        show(exposition.counter(name, help), value);
    }
}
