//! Prometheus families of the requests to devices.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{IoSnapshot, IoStats, MeteredKind};
use basalt_telemetry::Exposition;

use crate::metrics::device_meters::DeviceMeters;
use crate::metrics::values::metric_value;

/// Bounds of the latency buckets are these powers of two of nanoseconds: from 8 us to 9 s. At powers of two
/// the counts are exact.
const BUCKET_EXPONENTS: std::ops::RangeInclusive<u32> = 13..=33;

/// Name and help of a family.
type Words = (&'static str, &'static str);

/// The families of one kind of device.
pub(crate) struct IoFamilies {
    /// The label that tells the devices apart.
    pub(crate) label: &'static str,
    pub(crate) operations: Words,
    pub(crate) errors: Words,
    pub(crate) bytes: Words,
    pub(crate) seconds: Words,
}

impl IoFamilies {
    /// Writes out all series of these devices.
    pub(crate) fn show(&self, exposition: &mut Exposition, devices: &[(String, Arc<IoStats>)]) {
        self.show_briefly(exposition, devices, |_| true);
    }

    /// Writes out the counters of these devices, and the mean latency of their reads and writes. A device for
    /// whose name `is_detailed` holds has all its series.
    pub(crate) fn show_briefly(
        &self,
        exposition: &mut Exposition,
        devices: &[(String, Arc<IoStats>)],
        is_detailed: impl Fn(&str) -> bool,
    ) {
        let mut samples = Vec::new();
        for (name, stats) in devices {
            for kind in MeteredKind::ALL {
                samples.push(Sample::new((self.label, name), kind, &stats.snapshot(kind), is_detailed(name)));
            }
        }
        self.write(exposition, &samples);
    }

    /// Writes out all series of each group of devices, as if the group were one device.
    pub(crate) fn show_sums(&self, exposition: &mut Exposition, groups: &[(&str, &DeviceMeters)]) {
        let mut samples = Vec::new();
        for &(name, devices) in groups {
            for (kind, sum) in devices.sums().0 {
                samples.push(Sample::new((self.label, name), kind, &sum, true));
            }
        }
        self.write(exposition, &samples);
    }

    fn write(&self, exposition: &mut Exposition, samples: &[Sample<'_>]) {
        let mut counter = |(name, help), value: fn(&Sample<'_>) -> Option<u64>| {
            let mut family = exposition.counter(name, help);
            for sample in samples {
                if let Some(value) = value(sample) {
                    family.sample(&sample.labels, metric_value(value));
                }
            }
        };
        counter(self.operations, |sample| Some(sample.operations));
        counter(self.errors, |sample| Some(sample.errors));
        counter(self.bytes, |sample| sample.bytes);
        // In the text format, a family that has only sums and counts is a summary.
        let (name, help) = self.seconds;
        let is_summary = !samples.is_empty() && samples.iter().all(|sample| sample.buckets.is_none());
        let mut latencies =
            if is_summary { exposition.summary(name, help) } else { exposition.histogram(name, help) };
        for sample in samples {
            let count = metric_value(sample.succeeded);
            if let Some(buckets) = &sample.buckets {
                latencies.sample(&sample.labels, buckets.iter().copied(), count, sample.seconds);
            } else if matches!(sample.kind, MeteredKind::Read | MeteredKind::Write) {
                latencies.totals(&sample.labels, count, sample.seconds);
            }
        }
    }
}

/// One kind of request of one device, as it is shown.
struct Sample<'a> {
    labels: [(&'static str, &'a str); 2],
    kind: MeteredKind,
    operations: u64,
    /// Absent for a flush, which has no range, and for the trims of a device that is shown briefly.
    bytes: Option<u64>,
    errors: u64,
    succeeded: u64,
    seconds: f64,
    /// Absent for a device that is shown briefly.
    buckets: Option<Vec<(f64, f64)>>,
}

impl<'a> Sample<'a> {
    fn new(device: (&'static str, &'a str), kind: MeteredKind, seen: &IoSnapshot, is_detailed: bool) -> Self {
        let bounds = BUCKET_EXPONENTS.map(|exponent| Duration::from_nanos(1 << exponent));
        let below = |bound: Duration| (bound.as_secs_f64(), metric_value(seen.latency.count_below(bound)));
        let has_bytes = match kind {
            MeteredKind::Read | MeteredKind::Write => true,
            MeteredKind::Trim => is_detailed,
            MeteredKind::Flush => false,
        };
        Self {
            labels: [device, ("kind", kind.name())],
            kind,
            operations: seen.operations(),
            bytes: has_bytes.then_some(seen.bytes),
            errors: seen.errors,
            succeeded: seen.latency.count(),
            seconds: seen.latency.sum().as_secs_f64(),
            buckets: is_detailed.then(|| bounds.map(below).collect()),
        }
    }
}
