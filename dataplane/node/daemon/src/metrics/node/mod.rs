//! Metrics of a storage node: its volumes, replicas, mirrors, pools, disks and sockets.

mod detail;
mod integrity;
mod limits;
mod mirrors;
mod nvme;
mod pools;
mod report;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use basalt_agent::{KeyedReport, LayerBuilder, Metering, MirrorCounts, Place, PoolCounts};
use basalt_bdev::LimitCounts;
use basalt_lvol::id::VolumeId;
use basalt_nvmf_rdma::RdmaMeter;
use basalt_telemetry::{Collector, Exposition, Scrape};
use tokio::sync::watch;

use self::detail::Detail;
pub(crate) use self::report::{name_node, state_not_stored};
use super::device_meters::DeviceMeters;
use super::io_families::IoFamilies;
use super::process::{self, ReactorTimes, Sources};

const VOLUME_FAMILIES: IoFamilies = IoFamilies {
    label: "volume_id",
    operations: (
        "basalt_volume_io_operations_total",
        "Requests of hosts that the volume completed, successfully or not",
    ),
    errors: ("basalt_volume_io_errors_total", "Requests of hosts that failed by the volume's fault"),
    bytes: ("basalt_volume_io_bytes_total", "Bytes that were read, written, unmapped or zeroed"),
    seconds: (
        "basalt_volume_io_seconds",
        "Time that the volume took for requests that succeeded, the network not included",
    ),
};

const REPLICA_FAMILIES: IoFamilies = IoFamilies {
    label: "volume_id",
    operations: (
        "basalt_replica_io_operations_total",
        "Requests of the mirror that this node's replica completed, successfully or not",
    ),
    errors: ("basalt_replica_io_errors_total", "Requests of the mirror that failed by the replica's fault"),
    bytes: ("basalt_replica_io_bytes_total", "Bytes that were read, written, unmapped or zeroed"),
    seconds: (
        "basalt_replica_io_seconds",
        "Time that the replica took for requests that succeeded, the network not included",
    ),
};

const DISK_FAMILIES: IoFamilies = IoFamilies {
    label: "disk",
    operations: (
        "basalt_disk_io_operations_total",
        "Requests of a pool that the disk completed, successfully or not",
    ),
    errors: ("basalt_disk_io_errors_total", "Requests of a pool that failed by the disk's fault"),
    bytes: ("basalt_disk_io_bytes_total", "Bytes that were read, written, unmapped or zeroed"),
    seconds: ("basalt_disk_io_seconds", "Time that the disk took for requests that succeeded"),
};

const NODE_FAMILIES: IoFamilies = IoFamilies {
    label: "place",
    operations: (
        "basalt_daemon_io_operations_total",
        "Requests that all volumes, replicas or sockets of the node completed, successfully or not",
    ),
    errors: ("basalt_daemon_io_errors_total", "Requests that failed by the device's fault"),
    bytes: ("basalt_daemon_io_bytes_total", "Bytes that were read, written, unmapped or zeroed"),
    seconds: ("basalt_daemon_io_seconds", "Time of requests that succeeded"),
};

/// Sources of the metrics.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meters {
    /// Volumes by their ids. Those that are served are shown.
    volumes: Arc<DeviceMeters>,
    /// Replicas by the ids of their volumes. A node has at most one replica of a volume.
    replicas: Arc<DeviceMeters>,
    /// Disks by their paths. Those that are open or a pool's are shown.
    pub(crate) disks: Arc<DeviceMeters>,
    pub(crate) reactors: Arc<ReactorTimes>,
    pub(crate) pools: watch::Sender<Vec<PoolCounts>>,
    pub(crate) mirrors: watch::Sender<Vec<MirrorCounts>>,
    pub(crate) limits: watch::Sender<BTreeMap<VolumeId, LimitCounts>>,
    /// Sockets by the ids of their volumes, and their transports.
    pub(crate) sockets: Arc<DeviceMeters>,
    pub(crate) socket_transports: watch::Sender<BTreeMap<VolumeId, &'static str>>,
    pub(crate) rdma: RdmaMeter,
    pub(crate) iscsi: Arc<basalt_iscsi::Targets>,
    /// The agent's last report.
    pub(crate) reports: watch::Sender<Option<KeyedReport>>,
}

impl Meters {
    /// Builder of the layer that counts the requests of volumes and replicas.
    pub(crate) fn layer(&self) -> impl LayerBuilder + use<> {
        let (volumes, replicas) = (Arc::clone(&self.volumes), Arc::clone(&self.replicas));
        Metering(move |id: VolumeId, place| match place {
            Place::Volume => volumes.stats(id.to_string()),
            Place::Replica => replicas.stats(id.to_string()),
        })
    }

    /// Gathers the process's metrics once a second, and drops the counters of devices that are gone.
    pub(crate) async fn gather(self, sources: Sources) {
        process::describe();
        report::describe();
        let mut ticks = process::ticks();
        loop {
            ticks.tick().await;
            sources.gather().await;
            if let Some(report) = &*self.reports.borrow() {
                self.forget_gone(report);
            }
        }
    }

    /// Collector that writes out all other metrics at each scrape.
    pub(crate) fn collector(&self) -> Collector {
        let meters = self.clone();
        Arc::new(move |scrape: Scrape| {
            let exposition = meters.expose(&scrape);
            Box::pin(async move { exposition })
        })
    }

    fn expose(&self, scrape: &Scrape) -> Exposition {
        let detail = Detail::new(scrape, self.volume_count());
        let mut exposition = Exposition::default();
        detail.expose(&mut exposition);
        self.reactors.expose(&mut exposition);
        self.expose_devices(&detail, &mut exposition);
        pools::expose(&self.pools.borrow(), &detail, &mut exposition);
        mirrors::expose(&self.mirrors.borrow(), &detail, &mut exposition);
        limits::expose(&self.limits.borrow(), &detail, &mut exposition);
        // The reactor waits while the report is borrowed.
        let whole = self.reports.borrow().as_ref().map(KeyedReport::whole);
        if let Some(report) = &whole {
            report::expose(report, &mut exposition);
            super::caches::expose_states(report, &mut exposition);
            sockets::expose(&report.sockets, &self.socket_transports.borrow(), &mut exposition);
            nvme::expose(report, &mut exposition);
            integrity::expose(report, &detail, &mut exposition);
        }
        exposition
    }

    /// Number of the volumes that have a path, a replica or a socket on this node. A closed device counts
    /// until it is forgotten, so a failover does not change the number.
    fn volume_count(&self) -> usize {
        let devices =
            [&self.volumes, &self.replicas, &self.sockets].into_iter().flat_map(|meters| meters.all());
        devices.map(|(id, _)| id).collect::<BTreeSet<_>>().len()
    }

    fn expose_devices(&self, detail: &Detail, exposition: &mut Exposition) {
        let detailed = |meters: &DeviceMeters| {
            let mut devices = meters.open();
            devices.retain(|(id, _)| detail.covers(id));
            devices
        };
        VOLUME_FAMILIES.show_briefly(exposition, &self.volumes.open(), |id| detail.covers(id));
        REPLICA_FAMILIES.show(exposition, &detailed(&self.replicas));
        DISK_FAMILIES.show(exposition, &self.disks.all());
        super::zoned::expose(&[("disk", &*self.disks)], exposition);
        sockets::FAMILIES.show(exposition, &detailed(&self.sockets));
        let places = [("volume", &*self.volumes), ("replica", &*self.replicas), ("vhost", &*self.sockets)];
        NODE_FAMILIES.show_sums(exposition, &places);
    }

    /// Drops the counters of volumes and disks that are closed and not in the report.
    fn forget_gone(&self, report: &KeyedReport) {
        let is_reported = |id: &str| id.parse().is_ok_and(|id| report.volume(id).is_some());
        self.volumes.forget_closed(is_reported);
        self.replicas.forget_closed(is_reported);
        self.sockets.forget_closed(|_| false);
        let disks = report.node().pools.iter().flat_map(|pool| &pool.disks);
        let disks: BTreeSet<&str> = disks.map(|disk| disk.path.as_str()).collect();
        self.disks.forget_closed(|path| disks.contains(path));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use std::time::Duration;

    use basalt_agent::{Build, LayerRequest, NodeReport, VolumeHealth, VolumeReport};
    use basalt_bdev::{
        AsyncChannel, BlockCount, BlockDevice, BlockSize, IoError, LayeredDevice, Lba, MeteredKind,
    };
    use basalt_device_mem::{Fault, FaultyDevice, OperationKind, RamDevice};
    use basalt_dma::Buffer;
    use basalt_lvol::id::{Generation, VolumeId};
    use basalt_reactor::real::RealDriver;
    use basalt_reactor::{Handle, Reactor, ReactorOptions};
    use basalt_wait::Timeout;
    use uuid::Uuid;

    use super::report::tests::report;
    use super::*;

    /// A node whose volumes are served as long as they are in a list.
    struct Rig {
        handle: Handle,
        served: RefCell<BTreeMap<u128, Arc<dyn BlockDevice>>>,
        meters: Meters,
    }

    fn run(test: impl AsyncFnOnce(Rig) + 'static) {
        let driver = Box::new(RealDriver::new().unwrap());
        let mut reactor = Reactor::new(driver, &ReactorOptions::default());
        let handle = reactor.handle();
        let rig = Rig { handle: handle.clone(), served: RefCell::default(), meters: Meters::default() };
        let task = handle.spawn(async move { test(rig).await });
        let mut timeout = Timeout::new(Duration::from_secs(60));
        while !task.is_done() {
            reactor.turn();
            assert!(!timeout.has_expired(), "no progress");
        }
    }

    fn ram() -> RamDevice {
        RamDevice::new("ram", Uuid::nil(), BlockSize::B4096, 1 << 20).unwrap()
    }

    fn volume(id: u128) -> VolumeId {
        VolumeId(Uuid::from_u128(id))
    }

    impl Rig {
        fn metered(&self, id: u128, device: impl BlockDevice + 'static) -> Arc<dyn BlockDevice> {
            self.metered_at(Place::Volume, id, device)
        }

        fn metered_at(
            &self,
            place: Place,
            id: u128,
            device: impl BlockDevice + 'static,
        ) -> Arc<dyn BlockDevice> {
            let policy = &Default::default();
            let request = LayerRequest {
                key: None,
                volume: volume(id),
                place,
                is_replicated: true,
                policy,
                current: None,
            };
            let Build::Ready(layer) = self.meters.layer().build(&request) else { panic!("no meter") };
            Arc::new(LayeredDevice::new(Arc::new(device), layer))
        }

        fn export(&self, id: u128, device: impl BlockDevice + 'static) {
            let device = self.metered(id, device);
            self.served.borrow_mut().insert(id, device);
        }

        fn withdraw(&self, id: u128) {
            self.served.borrow_mut().remove(&id);
        }

        async fn write_one_block(&self, id: u128) -> Result<(), IoError> {
            let device = self.served.borrow()[&id].clone();
            let channel = AsyncChannel::new(&self.handle, device.open(&self.handle).unwrap());
            channel.write(Lba(0), BlockCount(1), Buffer::zeroed(4096), false).await.map(drop)
        }

        /// The value of one series; none if it is not there.
        fn value(&self, name: &str, id: u128, kind: &str) -> Option<u64> {
            let series = format!("{name}{{volume_id=\"{}\",kind=\"{kind}\"}} ", volume(id));
            let mut exposition = Exposition::default();
            self.meters.expose_devices(&Detail::All, &mut exposition);
            exposition.as_str().lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
        }

        fn report(&self, ids: &[u128]) {
            let report = |id: &u128| VolumeReport {
                integrity: None,
                id: volume(*id),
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
            };
            let volumes = ids.iter().map(report).collect();
            self.meters.forget_gone(&NodeReport { volumes, ..NodeReport::default() }.into());
        }
    }

    const OPERATIONS: &str = "basalt_volume_io_operations_total";

    #[test]
    fn a_volume_shows_every_kind_from_the_beginning_and_counts_apart() {
        run(async |rig| {
            rig.export(2, ram());
            rig.export(1, ram());
            for kind in MeteredKind::ALL {
                assert_eq!(rig.value(OPERATIONS, 1, kind.name()), Some(0));
                assert_eq!(rig.value("basalt_volume_io_errors_total", 1, kind.name()), Some(0));
            }
            rig.write_one_block(1).await.unwrap();
            assert_eq!(rig.value(OPERATIONS, 1, "write"), Some(1));
            assert_eq!(rig.value("basalt_volume_io_bytes_total", 1, "write"), Some(4096));
            assert_eq!(rig.value("basalt_volume_io_bytes_total", 1, "flush"), None);
            assert_eq!(rig.value("basalt_volume_io_seconds_count", 1, "write"), Some(1));
            assert_eq!(rig.value(OPERATIONS, 1, "read"), Some(0));
            assert_eq!(rig.value(OPERATIONS, 2, "write"), Some(0));
        });
    }

    #[test]
    fn a_replica_has_metrics_of_its_own_until_it_is_gone() {
        run(async |rig| {
            const REPLICA: &str = "basalt_replica_io_operations_total";
            rig.served.borrow_mut().insert(1, rig.metered_at(Place::Replica, 1, ram()));
            rig.write_one_block(1).await.unwrap();
            assert_eq!((rig.value(REPLICA, 1, "write"), rig.value(OPERATIONS, 1, "write")), (Some(1), None));
            rig.withdraw(1);
            rig.report(&[]);
            assert!(rig.meters.replicas.all().is_empty());
        });
    }

    #[test]
    fn errors_are_counted_and_have_no_latency() {
        run(async |rig| {
            let device = FaultyDevice::new(Arc::new(ram()));
            device.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
            rig.export(1, device);
            rig.write_one_block(1).await.unwrap_err();
            assert_eq!(rig.value(OPERATIONS, 1, "write"), Some(1));
            assert_eq!(rig.value("basalt_volume_io_errors_total", 1, "write"), Some(1));
            assert_eq!(rig.value("basalt_volume_io_bytes_total", 1, "write"), Some(0));
            assert_eq!(rig.value("basalt_volume_io_seconds_count", 1, "write"), Some(0));
        });
    }

    #[test]
    fn counters_survive_another_export() {
        run(async |rig| {
            rig.export(1, ram());
            rig.write_one_block(1).await.unwrap();
            rig.withdraw(1);
            rig.report(&[1]);
            assert_eq!(rig.value(OPERATIONS, 1, "write"), None, "what is not served is not shown");
            rig.export(1, ram());
            rig.write_one_block(1).await.unwrap();
            assert_eq!(rig.value(OPERATIONS, 1, "write"), Some(2));
        });
    }

    #[test]
    fn a_deleted_volume_is_forgotten_and_a_served_one_never() {
        run(async |rig| {
            rig.export(1, ram());
            rig.export(2, ram());
            rig.withdraw(1);
            rig.report(&[]);
            assert_eq!(rig.value(OPERATIONS, 1, "write"), None);
            assert_eq!(rig.value(OPERATIONS, 2, "write"), Some(0), "absence ends no service");
            assert_eq!(rig.meters.volumes.all().len(), 1);
        });
    }

    #[test]
    fn the_sums_of_the_node_do_not_fall_when_a_volume_is_deleted() {
        run(async |rig| {
            for id in [1, 2] {
                rig.export(id, ram());
                rig.write_one_block(id).await.unwrap();
            }
            rig.withdraw(1);
            for _ in 0..2 {
                let page = rig.meters.expose(&Scrape::new(""));
                for line in [
                    r#"basalt_daemon_io_bytes_total{place="volume",kind="write"} 8192"#,
                    r#"basalt_daemon_io_seconds_bucket{place="volume",kind="write",le="+Inf"} 2"#,
                    r#"basalt_daemon_io_operations_total{place="replica",kind="write"} 0"#,
                ] {
                    assert!(page.as_str().lines().any(|shown| shown == line), "{line} is missing");
                }
                rig.report(&[2]);
                assert_eq!(rig.meters.volume_count(), 1);
            }
        });
    }

    #[test]
    fn a_meter_that_nobody_holds_is_not_shown() {
        run(async |rig| {
            drop(rig.metered(1, ram()));
            assert_eq!(rig.value(OPERATIONS, 1, "write"), None);
            rig.report(&[]);
            assert!(rig.meters.volumes.all().is_empty());
        });
    }

    #[test]
    fn disks_are_shown_while_they_are_open_or_a_pool_has_them() {
        let meters = Meters::default();
        let open = |path: &str| meters.disks.metered(path.to_owned(), Arc::new(ram()));
        let shown = |path: &str| {
            let mut exposition = Exposition::default();
            meters.expose_devices(&Detail::All, &mut exposition);
            exposition.as_str().contains(&format!("disk=\"{path}\""))
        };
        let report = report(&[("fast", &["/dev/a"])]).into();
        let (a, b) = (open("/dev/a"), open("/dev/b"));
        meters.forget_gone(&report);
        assert!(shown("/dev/a") && shown("/dev/b"), "both are open");
        drop((a, b));
        meters.forget_gone(&report);
        assert!(shown("/dev/a") && !shown("/dev/b"));
        meters.forget_gone(&KeyedReport::default());
        assert!(!shown("/dev/a"));
    }
}
