//! Metrics of this node's pools: their use, their reclaimable space, and the scrub of their metadata.

use basalt_agent::PoolCounts;
use basalt_telemetry::Exposition;

use crate::metrics::caches;
use crate::metrics::values::{count, metric_value};

/// Name, help and value of a family; no value, no sample.
type Words = (&'static str, &'static str, fn(&PoolCounts) -> Option<f64>);

const GAUGES: [Words; 20] = [
    ("basalt_pool_compaction_pending", "1 while compaction runs, is due or is paused", |pool| {
        Some(f64::from(u8::from(pool.usage.compaction.is_pending)))
    }),
    ("basalt_pool_checksum_bytes", "Space of the table of checksums; not counted as used", |pool| {
        Some(metric_value(pool.usage.checksums))
    }),
    ("basalt_pool_checksum_memory_bytes", "Memory that holds checksums", |pool| {
        Some(metric_value(pool.checksums.memory))
    }),
    ("basalt_pool_checksum_open_regions", "Regions whose checksums a crash would leave in doubt", |pool| {
        Some(metric_value(pool.checksums.open_regions))
    }),
    (
        "basalt_pool_provisioned_bytes",
        "Total size of the volumes in the pool, without snapshots and deleted volumes",
        |pool| Some(metric_value(pool.usage.provisioned)),
    ),
    ("basalt_pool_volumes", "Volumes in the pool, without snapshots and deleted volumes", |pool| {
        Some(count(pool.usage.volumes))
    }),
    ("basalt_pool_snapshots", "Snapshots in the pool", |pool| Some(count(pool.usage.snapshots))),
    (
        "basalt_pool_deleted_volumes",
        "Deleted volumes and snapshots whose data is still in the trash and can be restored",
        |pool| Some(count(pool.usage.deleted)),
    ),
    (
        "basalt_pool_reclaimable_bytes",
        "Space that only deleted volumes hold: it counts as free, and is reclaimed on demand",
        |pool| Some(metric_value(pool.usage.reclaimable)),
    ),
    ("basalt_pool_free_stretches", "Separate runs of free space, a measure of fragmentation", |pool| {
        Some(count(pool.usage.free_runs))
    }),
    (
        "basalt_pool_withheld_bytes",
        "Space that is not allocated because it may be a damaged volume's; counted as used",
        |pool| Some(metric_value(pool.usage.withheld)),
    ),
    ("basalt_pool_metadata_capacity_bytes", "Bytes for metadata, used or free", |pool| {
        Some(metric_value(pool.usage.metadata_capacity))
    }),
    ("basalt_pool_metadata_used_bytes", "Bytes of metadata", |pool| {
        Some(metric_value(pool.usage.metadata_used))
    }),
    ("basalt_pool_journal_capacity_bytes", "Bytes of one journal", |pool| {
        Some(metric_value(pool.usage.journal_capacity))
    }),
    (
        "basalt_pool_journal_used_bytes",
        "Bytes of the journal that were written since the last checkpoint",
        |pool| Some(metric_value(pool.usage.journal_used)),
    ),
    ("basalt_pool_full", "1 if the pool allocates no more space for writes", |pool| {
        Some(f64::from(u8::from(pool.usage.is_full())))
    }),
    ("basalt_pool_scrub_running", "1 while the pool's metadata is scrubbed", |pool| {
        Some(f64::from(u8::from(pool.scrub.progress.is_some())))
    }),
    (
        "basalt_pool_scrub_progress_ratio",
        "Share of the metadata that the running scrub has read; absent while none runs",
        |pool| pool.scrub.progress.map(|(done, total)| metric_value(done) / metric_value(total.max(1))),
    ),
    (
        "basalt_pool_scrub_age_seconds",
        "Time since the last complete scrub of the pool; absent before the first one",
        |pool| pool.scrubbed.map(|age| age.as_secs_f64()),
    ),
    (
        "basalt_pool_scrub_open_findings",
        "Errors that the last scrub found and could not repair; the daemon's log describes them",
        |pool| Some(count(pool.scrub.open.len())),
    ),
];

const COUNTERS: [Words; 9] = [
    ("basalt_pool_compaction_moved_bytes_total", "Data that compaction has moved", |pool| {
        Some(metric_value(pool.usage.compaction.moved))
    }),
    ("basalt_pool_compaction_freed_bytes_total", "Space that compaction has freed", |pool| {
        Some(metric_value(pool.usage.compaction.freed))
    }),
    ("basalt_pool_checksum_loads_total", "Reads of checksums that were not in memory", |pool| {
        Some(metric_value(pool.checksums.loads))
    }),
    (
        "basalt_pool_journal_groups_total",
        "Groups of changes that were committed over the pool's life",
        |pool| Some(metric_value(pool.usage.journal_groups)),
    ),
    ("basalt_pool_checkpoints_total", "Checkpoints that were written over the pool's life", |pool| {
        Some(metric_value(pool.usage.checkpoints))
    }),
    (
        "basalt_pool_scrub_runs_total",
        "Complete scrubs of the pool's metadata since the daemon started",
        |pool| Some(metric_value(pool.scrub.runs)),
    ),
    ("basalt_pool_scrub_read_bytes_total", "Bytes of metadata that scrubs have read", |pool| {
        Some(metric_value(pool.scrub.bytes))
    }),
    ("basalt_pool_scrub_findings_total", "Errors that scrubs have found", |pool| {
        Some(metric_value(pool.scrub.findings))
    }),
    (
        "basalt_pool_scrub_repairs_total",
        "Errors that scrubs have repaired from memory or from the other copy",
        |pool| Some(metric_value(pool.scrub.repaired)),
    ),
];

/// Writes out the pools by name.
pub(super) fn expose(pools: &[PoolCounts], exposition: &mut Exposition) {
    let cached: Vec<_> = pools.iter().filter_map(|pool| Some((&*pool.name, pool.cache?))).collect();
    caches::expose("pool", &cached, exposition);
    let mut errors = exposition
        .counter("basalt_disk_checksum_errors_total", "Blocks of the disk that have failed their checksums");
    for pool in pools {
        for (index, disk) in pool.disks.iter().enumerate() {
            let Some(disk) = disk else { continue };
            let blocks = pool.checksums.mismatches.get(index).copied().unwrap_or(0);
            errors.sample(&[("pool", &pool.name), ("disk", disk)], metric_value(blocks));
        }
    }
    for (name, help, value) in GAUGES {
        let mut family = exposition.family(name, help);
        for pool in pools {
            if let Some(value) = value(pool) {
                family.sample(&[("pool", &pool.name)], value);
            }
        }
    }
    for (name, help, value) in COUNTERS {
        let mut family = exposition.counter(name, help);
        for pool in pools {
            if let Some(value) = value(pool) {
                family.sample(&[("pool", &pool.name)], value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use basalt_lvol::{ChecksumStats, PoolUsage, ScrubStatus};

    use super::*;

    #[test]
    fn scrubs_are_shown() {
        let counts = PoolCounts {
            name: "fast".into(),
            usage: PoolUsage { withheld: 7, ..PoolUsage::default() },
            scrub: ScrubStatus {
                runs: 3,
                findings: 5,
                repaired: 4,
                progress: Some((1, 4)),
                ..ScrubStatus::default()
            },
            scrubbed: Some(Duration::from_secs(90)),
            cache: None,
            checksums: ChecksumStats { mismatches: vec![0, 2], ..ChecksumStats::default() },
            disks: vec![None, Some("/b".into())],
        };
        let text = |pools: &[PoolCounts]| {
            let mut exposition = Exposition::default();
            expose(pools, &mut exposition);
            exposition.as_str().to_owned()
        };
        let shown = text(std::slice::from_ref(&counts));
        for line in [
            "basalt_disk_checksum_errors_total{pool=\"fast\",disk=\"/b\"} 2",
            "basalt_pool_withheld_bytes{pool=\"fast\"} 7",
            "basalt_pool_scrub_runs_total{pool=\"fast\"} 3",
            "basalt_pool_scrub_findings_total{pool=\"fast\"} 5",
            "basalt_pool_scrub_repairs_total{pool=\"fast\"} 4",
            "basalt_pool_scrub_progress_ratio{pool=\"fast\"} 0.25",
            "basalt_pool_scrub_age_seconds{pool=\"fast\"} 90",
        ] {
            assert!(shown.lines().any(|of| of == line), "{line} is not in {shown}");
        }
        let fresh = PoolCounts { scrub: ScrubStatus::default(), scrubbed: None, ..counts };
        let shown = text(&[fresh]);
        assert!(!shown.contains("scrub_age_seconds{") && !shown.contains("progress_ratio{"), "{shown}");
        assert!(shown.contains("basalt_pool_scrub_running{pool=\"fast\"} 0"), "{shown}");
    }
}
