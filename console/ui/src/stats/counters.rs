//! Counters of one daemon, from the Prometheus text format. docs/reference/metrics.md describes the metrics.

use std::collections::{BTreeMap, HashMap};

use basalt_model::VolumeId;

use super::{Io, NodeRates, Reactor};

/// One answer of a daemon.
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// Name of the node; `None` if the answer lacks the daemon's state.
    pub(super) node: Option<String>,
    volumes: HashMap<VolumeId, Io>,
    disks: BTreeMap<String, Io>,
    /// Pool of each disk.
    pools: BTreeMap<String, String>,
    reactors: BTreeMap<u32, Reactor>,
}

impl Counters {
    /// Parses an answer, and skips the lines that it does not know.
    pub(super) fn parse(text: &str) -> Self {
        let mut counters = Self::default();
        for line in text.lines() {
            counters.add(line);
        }
        counters
    }

    /// Returns the rates since an earlier answer, and adds those of the active volumes to `volumes`. A series
    /// without an earlier value has no rate yet.
    pub(super) fn rates(
        &self,
        earlier: &Self,
        seconds: f64,
        volumes: &mut HashMap<VolumeId, Io>,
    ) -> NodeRates {
        // A counter that has fallen began again at 0, with its daemon.
        let rate = |now: f64, then: f64| (if now < then { now } else { now - then }) / seconds;
        let io = |now: &Io, then: &Io| Io {
            read: now.read.combine(then.read, rate),
            write: now.write.combine(then.write, rate),
            errors: rate(now.errors, then.errors),
            throttled: rate(now.throttled, then.throttled),
        };
        let mut rates = NodeRates::default();
        for (id, now) in &self.volumes {
            if let Some(then) = earlier.volumes.get(id).filter(|then| *then != now) {
                rates.io += io(now, then);
                *volumes.entry(*id).or_default() += io(now, then);
            }
        }
        for (disk, now) in &self.disks {
            if let Some((then, pool)) = earlier.disks.get(disk).zip(self.pools.get(disk)) {
                *rates.pools.entry(pool.clone()).or_default() += io(now, then);
            }
        }
        for (index, now) in &self.reactors {
            let Some(then) = earlier.reactors.get(index) else { continue };
            let reactor = Reactor {
                busy: rate(now.busy, then.busy).min(1.0),
                turns: rate(now.turns, then.turns),
                sleeps: rate(now.sleeps, then.sleeps),
                wakeups: rate(now.wakeups, then.wakeups),
                ring_depth: now.ring_depth,
            };
            rates.reactors.insert(*index, reactor);
        }
        rates
    }

    fn add(&mut self, line: &str) -> Option<()> {
        let (name, rest) = line.strip_prefix("basalt")?.strip_prefix('_')?.split_once('{')?;
        // Buckets are most of the answer.
        if name.ends_with("_bucket") {
            return None;
        }
        let (labels, value) = rest.rsplit_once("} ")?;
        let value = value.parse::<f64>().ok().filter(|value| value.is_finite() && *value >= 0.0)?;
        let label = |name: &str| label(labels, name);
        if let Some(metric) = name.strip_prefix("volume_io_") {
            set(
                self.volumes.entry(label("volume_id")?.parse().ok()?).or_default(),
                metric,
                label("kind")?,
                value,
            );
        } else if let Some(metric) = name.strip_prefix("disk_io_") {
            set(self.disks.entry(label("disk")?.to_owned()).or_default(), metric, label("kind")?, value);
        } else if let Some(metric) = name.strip_prefix("reactor_") {
            let reactor = self.reactors.entry(label("reactor")?.parse().ok()?).or_default();
            match metric {
                "busy_seconds_total" => reactor.busy = value,
                "turns_total" => reactor.turns = value,
                "sleeps_total" => reactor.sleeps = value,
                "wakeups_total" => reactor.wakeups = value,
                "ring_depth" => reactor.ring_depth = value,
                _ => {}
            }
        } else if name == "volume_throttled_requests_total" {
            self.volumes.entry(label("volume_id")?.parse().ok()?).or_default().throttled += value;
        } else if name == "disk_online" {
            self.pools.insert(label("disk")?.to_owned(), label("pool")?.to_owned());
        } else if name == "daemon_node_info" {
            self.node = Some(label("node")?.to_owned());
        }
        Some(())
    }
}

fn set(io: &mut Io, metric: &str, kind: &str, value: f64) {
    let flow = match (metric, kind) {
        ("errors_total", _) => return io.errors += value,
        (_, "read") => &mut io.read,
        (_, "write") => &mut io.write,
        _ => return,
    };
    match metric {
        "operations_total" => flow.operations = value,
        "bytes_total" => flow.bytes = value,
        "seconds_sum" => flow.seconds = value,
        "seconds_count" => flow.timed = value,
        _ => {}
    }
}

/// Returns the value of a label in `a="1",b="2"`, with its backslash escapes.
fn label<'a>(mut labels: &'a str, wanted: &str) -> Option<&'a str> {
    loop {
        let (name, rest) = labels.split_once("=\"")?;
        let mut is_escaped = false;
        let end = rest.bytes().position(|byte| {
            let ends = byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            ends
        })?;
        if name.trim_start_matches(',') == wanted {
            return Some(&rest[..end]);
        }
        labels = &rest[end + 1..];
    }
}

#[cfg(test)]
mod tests {
    use basalt_telemetry::Exposition;

    use super::*;

    /// Returns the answer of a daemon that has done `count` reads of 4 KiB and 1 ms each.
    fn answer(count: f64) -> Counters {
        let (id, disk) = (VolumeId::from_random(1).to_string(), "/a\",kind=\"write\"} 1\\");
        let read = [("volume_id", &*id), ("kind", "read")];
        let mut text = Exposition::default();
        text.family("basalt_daemon_node_info", "").sample(&[("node", "n1")], 1.0);
        text.counter("basalt_volume_io_operations_total", "")
            .sample(&read, count)
            .sample(&[("volume_id", &id), ("kind", "flush")], count)
            .sample(&[("volume_id", &VolumeId::from_random(2).to_string()), ("kind", "read")], 7.0);
        text.counter("basalt_volume_io_bytes_total", "").sample(&read, count * 4096.0);
        text.counter("basalt_volume_throttled_requests_total", "")
            .sample(&[("volume_id", &id), ("direction", "read")], count / 2.0)
            .sample(&[("volume_id", &id), ("direction", "write")], count / 4.0);
        text.histogram("basalt_volume_io_seconds", "").sample(&read, [(1.0, count)], count, count / 1024.0);
        text.counter("basalt_disk_io_operations_total", "")
            .sample(&[("disk", disk), ("kind", "read")], count);
        text.family("basalt_disk_online", "").sample(&[("pool", "fast"), ("disk", disk)], 1.0);
        text.counter("basalt_reactor_busy_seconds_total", "").sample(&[("reactor", "0")], count / 200.0);
        Counters::parse(&format!("{}basalt_x{{\nbasalt_disk_io_y{{disk=\"}} NaN\n", text.as_str()))
    }

    #[test]
    fn rates_are_the_differences_of_two_answers() {
        let mut volumes = HashMap::new();
        let rates = answer(300.0).rates(&answer(100.0), 2.0, &mut volumes);
        assert_eq!(answer(0.0).node.as_deref(), Some("n1"));
        let io = rates.io.both();
        assert_eq!((io.operations, io.bytes, io.latency()), (100.0, 409_600.0, Some(1.0 / 1024.0)));
        assert_eq!(
            volumes,
            HashMap::from([(VolumeId::from_random(1), rates.io)]),
            "the idle one has no entry"
        );
        assert_eq!((rates.pools["fast"].read.operations, rates.pools["fast"].write.operations), (100.0, 0.0));
        assert_eq!(rates.busy(), Some(0.5));
        assert_eq!(rates.io.throttled, 75.0);
    }

    #[test]
    fn a_restart_and_a_new_series_make_no_spike() {
        let rate =
            |now: &Counters, then: &Counters| now.rates(then, 2.0, &mut HashMap::new()).io.read.operations;
        assert_eq!(rate(&answer(10.0), &answer(1e9)), 5.0);
        assert_eq!(rate(&answer(1e9), &Counters::default()), 0.0);
    }
}
