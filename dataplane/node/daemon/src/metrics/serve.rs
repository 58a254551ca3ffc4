//! Metrics of a daemon without a control plane that are read when Prometheus asks.

use std::sync::Arc;

use basalt_telemetry::{Collector, Exposition};
use tokio::sync::watch;

use crate::metrics::caches;
use crate::metrics::device_meters::DeviceMeters;
use crate::metrics::io_families::IoFamilies;
use crate::metrics::process::ReactorTimes;

const NAMESPACE_FAMILIES: IoFamilies = IoFamilies {
    label: "nsid",
    operations: (
        "basalt_namespace_io_operations_total",
        "Requests of hosts that the device completed, successfully or not",
    ),
    errors: ("basalt_namespace_io_errors_total", "Requests of hosts that failed by the device's fault"),
    bytes: ("basalt_namespace_io_bytes_total", "Bytes that were read, written, unmapped or zeroed"),
    seconds: (
        "basalt_namespace_io_seconds",
        "Time that the device took for requests that succeeded, the network not included",
    ),
};

const BDEV_FAMILIES: IoFamilies = IoFamilies {
    label: "bdev",
    operations: (
        "basalt_bdev_io_operations_total",
        "Requests that the device completed, successfully or not",
    ),
    errors: ("basalt_bdev_io_errors_total", "Requests that failed by the device's fault"),
    bytes: ("basalt_bdev_io_bytes_total", "Bytes that were read, written, unmapped or zeroed"),
    seconds: ("basalt_bdev_io_seconds", "Time that the device took for requests that succeeded"),
};

/// Metrics that are read when Prometheus asks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meters {
    pub(crate) reactors: Arc<ReactorTimes>,
    /// Namespaces by their numbers.
    pub(crate) namespaces: Arc<DeviceMeters>,
    /// Devices that calls have created, by their names.
    pub(crate) bdevs: Arc<DeviceMeters>,
    pub(crate) caches: CacheMeters,
}

/// Caches by the numbers of their namespaces.
pub(crate) type CacheMeters = watch::Sender<Vec<(String, basalt_cache::Meter)>>;

impl Meters {
    pub(crate) fn collector(&self) -> Collector {
        let meters = self.clone();
        Arc::new(move |_| {
            let mut exposition = Exposition::default();
            meters.reactors.expose(&mut exposition);
            NAMESPACE_FAMILIES.show(&mut exposition, &meters.namespaces.all());
            BDEV_FAMILIES.show(&mut exposition, &meters.bdevs.all());
            super::zoned::expose(&[("nsid", &*meters.namespaces), ("bdev", &*meters.bdevs)], &mut exposition);
            let all = meters.caches.borrow();
            let running: Vec<_> =
                all.iter().filter_map(|(nsid, meter)| Some((&**nsid, meter.stats()?))).collect();
            caches::expose("nsid", &running, &mut exposition);
            Box::pin(async move { exposition })
        })
    }
}
