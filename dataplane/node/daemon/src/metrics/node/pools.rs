//! Metrics of this node's pools: their use, the space of their volumes, and the scrub of their metadata.

use std::collections::BTreeMap;

use basalt_agent::PoolCounts;
use basalt_telemetry::Exposition;

use super::detail::Detail;
use crate::metrics::caches;
use crate::metrics::values::{count, metric_value};

/// Name, help and value of a family; no value, no sample.
type Words = (&'static str, &'static str, fn(&PoolCounts) -> Option<f64>);

const GAUGES: [Words; 25] = [
    ("basalt_pool_reserved_bytes", "Free space that is held for the overwrites of thick volumes", |pool| {
        Some(metric_value(pool.usage.reserved))
    }),
    ("basalt_pool_reserve_missing_bytes", "Reserved space that the pool does not have", |pool| {
        Some(metric_value(pool.usage.reserve_missing))
    }),
    ("basalt_pool_loose_bytes", "Free chunks in extents that are in use; counted as free", |pool| {
        Some(metric_value(pool.usage.loose))
    }),
    (
        "basalt_pool_metadata_borrowed_bytes",
        "Space for data that metadata has taken; counted as used",
        |pool| Some(metric_value(pool.usage.metadata_borrowed)),
    ),
    ("basalt_pool_compaction_pending", "1 while compaction runs, is due or is paused", |pool| {
        Some(f64::from(u8::from(pool.usage.compaction.is_pending)))
    }),
    ("basalt_pool_checksum_bytes", "Space of the table of checksums; not counted as used", |pool| {
        Some(metric_value(pool.usage.checksums))
    }),
    ("basalt_pool_checksum_memory_bytes", "Memory that holds checksums", |pool| {
        Some(metric_value(pool.checksums.memory))
    }),
    ("basalt_pool_checksum_memory_limit_bytes", "Most memory that may hold checksums", |pool| {
        Some(metric_value(pool.checksum_memory))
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

const COUNTERS: [Words; 10] = [
    (
        "basalt_pool_expended_snapshots_total",
        "Idle bases of backups that the pool has deleted because it needed their space",
        |pool| Some(metric_value(pool.usage.expendable_dropped)),
    ),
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
pub(super) fn expose(pools: &[PoolCounts], detail: &Detail, exposition: &mut Exposition) {
    let cached: Vec<_> = pools.iter().filter_map(|pool| Some((&*pool.name, pool.cache?))).collect();
    caches::expose("pool", &cached, exposition);
    expose_space(pools, detail, exposition);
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

/// Writes out the space of volumes and snapshots. A deleted volume has a series while its snapshots stay.
/// The reserve of a volume and the space of each snapshot are details.
fn expose_space(pools: &[PoolCounts], detail: &Detail, exposition: &mut Exposition) {
    let all = || pools.iter().flat_map(|pool| pool.space.iter().map(|counts| (&*pool.name, counts)));
    let mut sums = BTreeMap::<_, u64>::new();
    for (pool, counts) in all() {
        *sums.entry((pool, counts.snapshot_of.unwrap_or(counts.id))).or_default() += counts.space.charged;
    }
    let mut family = exposition.family(
        "basalt_volume_space_bytes",
        "Space that the volume takes in the pool with its snapshots; shared data counts once",
    );
    for ((pool, volume), bytes) in sums {
        family.sample(&[("pool", pool), ("volume_id", &volume.to_string())], metric_value(bytes));
    }
    let mut family = exposition
        .family("basalt_volume_reserved_bytes", "Free space that the pool holds for the volume's overwrites");
    for (pool, counts) in all().filter(|(_, counts)| counts.snapshot_of.is_none()) {
        let id = counts.id.to_string();
        if detail.covers(&id) {
            family.sample(&[("pool", pool), ("volume_id", &id)], metric_value(counts.space.reserved));
        }
    }
    let mut family = exposition
        .family("basalt_snapshot_exclusive_bytes", "Space that the deletion of the snapshot would free");
    for (pool, counts) in all() {
        let Some(volume) = counts.snapshot_of else { continue };
        let (volume, snapshot) = (volume.to_string(), counts.id.to_string());
        let labels = [("pool", pool), ("volume_id", &volume), ("snapshot_id", &snapshot)];
        if detail.covers(&volume) {
            family.sample(&labels, metric_value(counts.space.exclusive));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use basalt_agent::{SpaceCounts, SpaceReport};
    use basalt_lvol::id::VolumeId;
    use basalt_lvol::{ChecksumStats, PoolUsage, ScrubStatus};

    use super::*;

    #[test]
    fn scrubs_and_space_are_shown() {
        let id = |number| VolumeId::from_bytes([number; 16]);
        let space = |number, snapshot_of, charged, exclusive, reserved| SpaceCounts {
            id: id(number),
            snapshot_of,
            space: SpaceReport { charged, exclusive, reserved },
        };
        let counts = PoolCounts {
            checksum_memory: 256 << 20,
            space: [space(1, None, 100, 30, 70), space(2, Some(id(1)), 20, 10, 0)].into(),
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
            expose(pools, &Detail::All, &mut exposition);
            exposition.as_str().to_owned()
        };
        let shown = text(std::slice::from_ref(&counts));
        for line in [
            "basalt_disk_checksum_errors_total{pool=\"fast\",disk=\"/b\"} 2",
            "basalt_pool_checksum_memory_limit_bytes{pool=\"fast\"} 268435456",
            "basalt_pool_withheld_bytes{pool=\"fast\"} 7",
            &format!("basalt_volume_space_bytes{{pool=\"fast\",volume_id=\"{}\"}} 120", id(1)),
            &format!("basalt_volume_reserved_bytes{{pool=\"fast\",volume_id=\"{}\"}} 70", id(1)),
            &format!(
                "basalt_snapshot_exclusive_bytes{{pool=\"fast\",volume_id=\"{}\",snapshot_id=\"{}\"}} 10",
                id(1),
                id(2)
            ),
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
