//! Metrics of the mirrors on this node.

use basalt_agent::{MirrorCounts, MirrorStats};
use basalt_telemetry::{Exposition, Family};

use super::detail::Detail;
use crate::metrics::values::metric_value;

/// Name, help and value of a family.
type Words = (&'static str, &'static str, fn(&MirrorStats) -> u64);

const GAUGES: [Words; 4] = [
    ("basalt_mirror_members", "In-sync replicas that have a session", |mirror| mirror.members),
    ("basalt_mirror_dirty_bytes", "Regions that are marked in the dirty-region log", |mirror| {
        mirror.dirty_bytes
    }),
    (
        "basalt_mirror_unequal_bytes",
        "Regions that have yet to be resynchronised between the in-sync replicas",
        |mirror| mirror.unequal_bytes,
    ),
    ("basalt_mirror_missed_bytes", "Regions that replicas outside the in-sync set lack", |mirror| {
        mirror.missed_bytes
    }),
];

const COUNTERS: [Words; 4] = [
    ("basalt_mirror_rebuilt_bytes_total", "Bytes that rebuilds have copied", |mirror| mirror.rebuilt_bytes),
    (
        "basalt_mirror_resynced_bytes_total",
        "Bytes that were compared to resynchronise the in-sync replicas",
        |mirror| mirror.resynced_bytes,
    ),
    ("basalt_mirror_repaired_reads_total", "Failed reads that another replica answered", |mirror| {
        mirror.repaired_reads
    }),
    (
        "basalt_mirror_member_failures_total",
        "Sessions with replicas that failed or missed a deadline",
        |mirror| mirror.member_failures,
    ),
];

/// Families that every mirror has: they show a failing replica and the progress of a rebuild. The others are
/// details.
const BRIEF: [&str; 3] = [
    "basalt_mirror_missed_bytes",
    "basalt_mirror_rebuilt_bytes_total",
    "basalt_mirror_member_failures_total",
];

/// Writes out the mirrors by the ids of their volumes.
pub(super) fn expose(mirrors: &[MirrorCounts], detail: &Detail, exposition: &mut Exposition) {
    let show = |mut family: Family<'_>, name: &'static str, value: fn(&MirrorStats) -> u64| {
        for mirror in mirrors {
            let id = mirror.volume.to_string();
            if BRIEF.contains(&name) || detail.covers(&id) {
                family.sample(&[("volume_id", &id)], metric_value(value(&mirror.stats)));
            }
        }
    };
    for (name, help, value) in GAUGES {
        show(exposition.family(name, help), name, value);
    }
    for (name, help, value) in COUNTERS {
        show(exposition.counter(name, help), name, value);
    }
}

#[cfg(test)]
mod tests {
    use basalt_lvol::id::VolumeId;

    use super::*;

    #[test]
    fn mirrors_are_shown_by_volume() {
        let volume = VolumeId(uuid::Uuid::from_u128(7));
        let stats = MirrorStats { members: 2, rebuilt_bytes: 4096, ..MirrorStats::default() };
        let mut exposition = Exposition::default();
        expose(&[MirrorCounts { volume, stats }], &Detail::All, &mut exposition);
        let shown = exposition.as_str();
        for (name, value) in [("members", 2), ("rebuilt_bytes_total", 4096), ("missed_bytes", 0)] {
            assert!(
                shown.contains(&format!("basalt_mirror_{name}{{volume_id=\"{volume}\"}} {value}\n")),
                "{shown}"
            );
        }
    }
}
