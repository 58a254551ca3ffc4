//! Samples of processes, objects and space, which a thread takes throughout the load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, ensure};
use basalt_e2e::pods::{BASALT, Pods};
use basalt_kube::Nodes;

use crate::chart::Lines;
use crate::level::{self, Trend};
use crate::{backups, database, now};

const INTERVAL: Duration = Duration::from_secs(10);
/// Length from which a series is also judged as a whole, so that leaks by faults show.
const LONG_SECONDS: f64 = 1800.0;
/// Rises that are no growth: of memory, and of all counts.
const NOISE_MIB: f64 = 4.0;
const NOISE_COUNT: f64 = 2.0;
const OBJECTS: [&str; 6] = [
    "/api/v1/namespaces/basalt/pods",
    "/api/v1/namespaces/basalt/configmaps",
    "/apis/storage.k8s.io/v1/volumeattachments",
    "/apis/basalt.storage/v1alpha1/volumes",
    "/apis/basalt.storage/v1alpha1/snapshots",
    "/apis/basalt.storage/v1alpha1/backups",
];

/// All samples of a run.
#[derive(Default)]
pub(crate) struct Samples {
    /// Series that must be level.
    pub(crate) gauges: Lines,
    /// Space in MiB.
    pub(crate) space: Lines,
    /// Number of transactions that were acknowledged before a Backup existed, by its name.
    pub(crate) backed_up: BTreeMap<String, usize>,
    /// Time at which each object was first seen ready, by API path and name.
    ready: BTreeMap<(&'static str, String), f64>,
    /// Number of transactions before the last list of Backups.
    acknowledged: usize,
}

impl Samples {
    /// Takes samples until the sender of `stop` is dropped. No Backup may be older than `acknowledged`
    /// transactions.
    pub(crate) fn collect(pods: &Pods, acknowledged: usize, stop: &Receiver<()>) -> Self {
        let mut samples = Self { acknowledged, ..Self::default() };
        loop {
            if let Err(error) = samples.sample(pods) {
                eprintln!("a sample is incomplete: {error:#}");
            }
            if stop.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return samples;
            }
        }
    }

    /// Returns the number of `snapshots` or `backups` that became ready after a time.
    pub(crate) fn ready_since(&self, kind: &str, since: f64) -> usize {
        let wanted = format!("{BASALT}/{kind}");
        self.ready.iter().filter(|((path, _), time)| *path == wanted && **time >= since).count()
    }

    /// Checks that no gauge grows after `calm`. Adds those with too few samples to `unjudged`, and returns
    /// `None` if that is all of them.
    pub(crate) fn check_level(&self, calm: f64, unjudged: &mut Vec<String>) -> Result<Option<()>> {
        let (mut growing, mut short, mut steady) = (Vec::new(), Vec::new(), 0);
        for (name, points) in &self.gauges {
            let noise = if name.ends_with("memory_mib") { NOISE_MIB } else { NOISE_COUNT };
            let late = &points[points.partition_point(|point| point.0 < calm)..];
            let whole = if level::seconds(points) >= LONG_SECONDS { &points[..] } else { &points[..0] };
            for part in [late, whole].into_iter().filter(|part| !part.is_empty()) {
                match level::trend(part, noise) {
                    Trend::Level => steady += 1,
                    Trend::Growing(medians) => {
                        growing.push(format!("{name}: {medians:.0?} in {:.0} s", level::seconds(part)))
                    }
                    Trend::TooShort => short.push(name.as_str()),
                }
            }
        }
        println!("{steady} series are level");
        if steady == 0 {
            unjudged.push("levelness, which needs over three minutes without faults".to_owned());
        } else if !short.is_empty() {
            unjudged.push(format!("levelness of {}", short.join(", ")));
        }
        ensure!(growing.is_empty(), "the medians rise from third to third: {growing:#?}");
        Ok((steady > 0).then_some(()))
    }

    fn sample(&mut self, pods: &Pods) -> Result<()> {
        let time = now();
        let add = |lines: &mut Lines, name: &str, value: f64| {
            lines.entry(name.to_owned()).or_default().push((time, value))
        };
        for node in Nodes::NAMES {
            for (name, value) in gauges(pods, node) {
                if name.ends_with("basalt_pool_used_bytes") {
                    add(&mut self.space, &format!("pool of {node}"), value / 1_048_576.0);
                } else {
                    add(&mut self.gauges, &name, value);
                }
            }
        }
        let acknowledged = database::acknowledged(pods)?;
        for path in OBJECTS {
            let objects = pods.list(path)?;
            add(&mut self.gauges, path, objects.len() as f64);
            for object in objects {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                if path.ends_with("/backups") {
                    self.backed_up.entry(name.to_owned()).or_insert(self.acknowledged);
                }
                if object["status"]["phase"] == "Ready" {
                    self.ready.entry((path, name.to_owned())).or_insert(time);
                }
            }
        }
        self.acknowledged = acknowledged;
        add(&mut self.space, "backups", backups::stored_mib(pods)? as f64);
        add(&mut self.space, "volume", database::mib(&database::status(pods)?["used"])? as f64);
        Ok(())
    }
}

/// Returns the gauges of a node's processes, each named `NODE PROCESS GAUGE`. A dead node has none.
pub(crate) fn gauges(pods: &Pods, node: &str) -> Vec<(String, f64)> {
    let text = pods.nodes().run(node, &["sh", "-c", include_str!("gauges.sh")]).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.rsplit_once(' '));
    pairs.filter_map(|(name, value)| Some((format!("{node} {name}"), value.parse::<f64>().ok()?))).collect()
}

/// Returns the processes that have a gauge.
pub(crate) fn processes(pods: &Pods, gauge: &str) -> BTreeSet<String> {
    let all = Nodes::NAMES.into_iter().flat_map(|node| gauges(pods, node));
    all.filter_map(|(name, _)| name.strip_suffix(gauge).map(str::to_owned)).collect()
}
