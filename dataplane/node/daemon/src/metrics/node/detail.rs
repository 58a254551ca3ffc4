//! Choice of the volumes that have all their series in a scrape (docs/reference/metrics.md).
//!
//! A replicated volume has over 200 series on each of its nodes. A node with few volumes shows them all. A
//! larger node shows at most 19 for a volume without a socket, and the others, its details, only on request.

use std::collections::BTreeSet;

use basalt_telemetry::{Exposition, Scrape};

/// Most volumes of a node that shows all details unasked. With five snapshots each, they have about 18,000
/// series.
const DETAILED_VOLUMES_MAX: usize = 64;

/// Volumes whose details are shown.
#[derive(Debug)]
pub(super) enum Detail {
    All,
    /// Ids of the volumes that the scrape asked for.
    Only(BTreeSet<String>),
}

impl Detail {
    /// Chooses for a node with `volume_count` volumes. Each query parameter `detail` is `all` or an id. An
    /// unknown id is no error, because Prometheus sends the same query to every node.
    pub(super) fn new(scrape: &Scrape, volume_count: usize) -> Self {
        let asked: BTreeSet<String> = scrape.values("detail").map(str::to_owned).collect();
        if volume_count <= DETAILED_VOLUMES_MAX || asked.contains("all") {
            Self::All
        } else {
            Self::Only(asked)
        }
    }

    /// Returns true if the details of the volume with this id are shown.
    pub(super) fn covers(&self, id: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(ids) => ids.contains(id),
        }
    }

    /// Writes out whether details are left out, so that an alert can tell when a node has grown too large.
    pub(super) fn expose(&self, exposition: &mut Exposition) {
        exposition
            .family(
                "basalt_daemon_details_omitted",
                "1 if the node has too many volumes to show all their series",
            )
            .sample(&[], f64::from(u8::from(matches!(self, Self::Only(_)))));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use basalt_agent::{
        MirrorCounts, MirrorStats, NodeReport, PoolCounts, SpaceCounts, SpaceReport, VolumeHealth,
        VolumeReport,
    };
    use basalt_bdev::{IoStats, LimitCounts, Rates};
    use basalt_desired::IntegrityReport;
    use basalt_lvol::id::{Generation, VolumeId};
    use basalt_lvol::{ChecksumStats, PoolUsage, ScrubStatus};
    use uuid::Uuid;

    use super::super::Meters;
    use super::super::report::tests::report;
    use super::*;

    /// Series of a volume of [`Node`] with its five snapshots: its I/O, its replica's I/O, its mirror, its
    /// space, the checksums of six copies, and its limits.
    const ALL_SERIES: usize = 107 + 107 + 8 + (2 + 5) + 6 * 8 + 10;

    /// A node in the worst case: it has a replica and the mirror of every volume, and scrubs every copy. Each
    /// volume has five snapshots and all limits.
    struct Node {
        meters: Meters,
        _open: Vec<Arc<IoStats>>,
    }

    /// Returns the id of a volume for `copy` 0, and else that of one of its snapshots.
    fn id(volume: usize, copy: usize) -> VolumeId {
        VolumeId(Uuid::from_u64_pair(volume as u64 + 1, copy as u64))
    }

    fn scrubbed(id: VolumeId) -> VolumeReport {
        let integrity = IntegrityReport {
            unverified: Some(0),
            scrub_percent: Some(1),
            scrubbed_at: Some(1),
            ..IntegrityReport::default()
        };
        VolumeReport {
            integrity: Some(integrity),
            id,
            generation: Generation::default(),
            health: VolumeHealth::Online,
            size: 0,
            allocated: 0,
            shortfall: None,
            refused_host: None,
            attached_revision: None,
            replica: None,
            paths: Vec::new(),
            portals: Vec::new(),
        }
    }

    impl Node {
        fn new(volume_count: usize) -> Self {
            let (meters, disks) = (Meters::default(), ["/dev/a", "/dev/b"]);
            let mut open = disks.map(|disk| meters.disks.stats(disk.to_owned())).to_vec();
            let (mut mirrors, mut space, mut volumes) = (Vec::new(), Vec::new(), Vec::new());
            let rates = Rates { iops: [1; 3], bandwidth: [1; 3], ..Rates::default() };
            let limited = LimitCounts { rates, throttled: [2, 3], ..LimitCounts::default() };
            meters.limits.send_replace((0..volume_count).map(|number| (id(number, 0), limited)).collect());
            for number in 0..volume_count {
                let volume = id(number, 0);
                open.push(meters.volumes.stats(volume.to_string()));
                open.push(meters.replicas.stats(volume.to_string()));
                mirrors.push(MirrorCounts { volume, stats: MirrorStats::default() });
                for copy in 0..=5 {
                    volumes.push(scrubbed(id(number, copy)));
                    space.push(SpaceCounts {
                        id: id(number, copy),
                        snapshot_of: (copy > 0).then_some(volume),
                        space: SpaceReport { charged: 1, exclusive: 1, reserved: 1 },
                    });
                }
            }
            meters.mirrors.send_replace(mirrors);
            meters.reports.send_replace(Some(NodeReport { volumes, ..report(&[("fast", &disks)]) }.into()));
            meters.pools.send_replace(vec![PoolCounts {
                name: "fast".into(),
                usage: PoolUsage::default(),
                space: space.into(),
                scrub: ScrubStatus::default(),
                scrubbed: None,
                cache: None,
                checksums: ChecksumStats::default(),
                checksum_memory: 0,
                disks: disks.map(|disk| Some(disk.to_owned())).to_vec(),
            }]);
            Self { meters, _open: open }
        }

        fn page(&self, query: &str) -> String {
            self.meters.expose(&Scrape::new(query)).as_str().to_owned()
        }
    }

    fn series_of_volumes(page: &str) -> usize {
        page.lines().filter(|line| line.contains("volume_id=")).count()
    }

    #[test]
    fn a_thousand_volumes_with_five_thousand_snapshots_have_at_most_20_000_series() {
        // Room for the series of the reactors and of the global recorder, which this node lacks.
        const PROCESS_SERIES: usize = 300;
        let page = Node::new(1_000).page("");
        let series = page.lines().filter(|line| !line.starts_with('#')).count();
        assert!(series + PROCESS_SERIES <= 20_000, "{series} series");
        assert_eq!(series_of_volumes(&page), 19_000);
    }

    #[test]
    fn a_small_node_shows_all_details_unasked() {
        let page = Node::new(DETAILED_VOLUMES_MAX).page("");
        assert_eq!(series_of_volumes(&page), DETAILED_VOLUMES_MAX * ALL_SERIES);
        assert!(page.contains("\nbasalt_daemon_details_omitted 0\n"));
    }

    #[test]
    fn a_large_node_keeps_the_series_that_top_and_the_alerts_read() {
        let (page, volume) = (Node::new(DETAILED_VOLUMES_MAX + 1).page(""), id(0, 0));
        for name in ["operations_total", "errors_total", "bytes_total", "seconds_sum", "seconds_count"] {
            for kind in ["read", "write"] {
                let line = format!("basalt_volume_io_{name}{{volume_id=\"{volume}\",kind=\"{kind}\"}} 0\n");
                assert!(page.contains(&line), "{line} is missing");
            }
        }
        assert!(page.contains(&format!("basalt_mirror_rebuilt_bytes_total{{volume_id=\"{volume}\"}} 0\n")));
        let labels = format!("volume_id=\"{volume}\",direction=\"total\"");
        assert!(page.contains(&format!("basalt_volume_throttled_requests_total{{{labels}}} 5\n")));
        assert!(page.contains("# TYPE basalt_volume_io_seconds summary\n"));
        assert!(page.contains("\nbasalt_daemon_details_omitted 1\n"));
    }

    #[test]
    fn a_large_node_shows_details_on_request() {
        let count = DETAILED_VOLUMES_MAX + 1;
        let node = Node::new(count);
        assert_eq!(series_of_volumes(&node.page("detail=all")), count * ALL_SERIES);
        assert_eq!(series_of_volumes(&node.page("detail=&detail=nonsense")), count * 19);
        let page = node.page(&format!("detail={}&detail={}", id(3, 0), id(count, 0)));
        // The checksums of a snapshot go by its own id.
        assert_eq!(series_of_volumes(&page), (count - 1) * 19 + ALL_SERIES - 5 * 8);
        assert!(page.contains(&format!("basalt_volume_io_seconds_bucket{{volume_id=\"{}\"", id(3, 0))));
        assert!(page.contains("# TYPE basalt_volume_io_seconds histogram\n"));
    }
}
