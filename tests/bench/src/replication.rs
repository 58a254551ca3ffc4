//! `basalt-bench replication`: cost of replicas, rebuilds and failovers.

mod logins;
mod node;
mod relay;
pub(crate) mod volume;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use basalt_nvmf_tcp::host::{Load, Work};
use basalt_reactor::Polling;

use crate::lines::{Line, Part};
use crate::local::output;
use crate::ratio::{in_pairs, median};
use relay::{Cost, Relay};
use volume::{Setup, Volume};

/// Effort for each line.
pub(crate) struct Effort {
    pub(crate) pairs: u32,
    pub(crate) duration: Duration,
    /// Folder of the product's programs.
    pub(crate) programs: PathBuf,
}

pub(crate) const PARTS: &[Part<Effort>] = &[
    // First: it measures the peak memory of this process.
    Part { name: "control-plane", measure: control_plane },
    Part { name: "failover", measure: failovers },
    Part { name: "write-cpu", measure: write_cpu },
    Part { name: "write-latency", measure: write_latency },
    Part { name: "shared-core", measure: shared_core },
    Part { name: "absence", measure: absence },
    Part { name: "rebuild-full", measure: full_rebuild },
    Part { name: "rebuild-throttled", measure: throttled_rebuild },
    Part { name: "logins", measure: logins::storm },
];

/// Size of a volume: far more than the caches hold.
const BYTES: u64 = 256 << 20;
/// Size of the volume whose rebuild is throttled.
const SMALL_BYTES: u64 = 2 * THROTTLE;
/// Time that a slow device takes for a request.
const DEVICE_DELAY: Duration = Duration::from_micros(100);
/// Bytes per second of the throttled rebuild.
const THROTTLE: u64 = 32 << 20;

impl Effort {
    fn writes(&self, depth: u16) -> Load {
        Load { depth, ..Load::new(1, Work::Random { read_percent: 0, duration: self.duration }) }
    }
}

fn control_plane(_: &Effort) -> Result<Vec<Line>> {
    let rehomed = crate::rehome::measure(1000, 100_000)?;
    let detail = || "1,000 nodes, 100,000 volumes".to_owned();
    Ok(vec![
        Line::below(
            "control-plane: CPU time to re-home a dead node's volumes",
            30.0,
            rehomed.cpu.as_secs_f64(),
            "s",
            detail(),
        ),
        Line::below("control-plane: peak memory of the leader", 2048.0, rehomed.peak_mib, "MiB", detail()),
    ])
}

/// Longest waits of hosts. With fewer than 100 rounds the longest one is the 99th percentile.
fn failovers(effort: &Effort) -> Result<Vec<Line>> {
    let mut figures = Command::new(effort.programs.join("basalt-figures"));
    let said = output(
        figures.args(["failovers", &effort.pairs.to_string()]).env("BASALT_PROGRAMS", &effort.programs),
    )?;
    let line = |(kind, name, bar): (&str, _, _)| {
        let waits: Vec<f64> =
            said.lines().filter_map(|line| line.strip_prefix(kind)?.trim().parse().ok()).collect();
        let detail =
            format!("longest of {}; median {:.2}", waits.len(), median(&waits).context("no failover")?);
        Ok(Line::below(name, bar, waits.into_iter().fold(0.0, f64::max), "s", detail))
    };
    let kinds = [
        ("kill", "failover: SIGKILL of the target until I/O goes on", 3.0),
        ("move", "failover: planned move", 0.5),
        ("pause", "failover: SIGSTOP of the target", 10.0),
        ("cut", "failover: the target's link is cut", 10.0),
    ];
    kinds.into_iter().map(line).collect()
}

/// Two readings: all that runs on this machine, and the storage nodes alone. Each names the same ratio of a
/// bare relay.
fn write_cpu(effort: &Effort) -> Result<Vec<Line>> {
    const DEPTH: u16 = 32;
    let volumes = [Volume::filled(3, BYTES, None)?, Volume::filled(1, BYTES, None)?];
    let bytes = usize::try_from(BYTES)?;
    let relays = [Relay::new(3, bytes)?, Relay::new(1, bytes)?];
    let pairs = in_pairs(effort.pairs, |_, side| {
        let (nodes, all) = (volumes[side].cpu_time()?, process_time()?);
        let writes = volumes[side].run(&effort.writes(DEPTH))?.commands;
        let cost = Cost::per_write(volumes[side].cpu_time()? - nodes, process_time()? - all, writes);
        Ok([cost, relays[side].run(DEPTH.into(), effort.duration)?])
    })?;
    let line = |name, of: fn(Cost) -> f64| -> Result<Line> {
        let [ours, bare] = [0, 1].map(|nth| {
            let pairs: Vec<_> = pairs.iter().map(|(three, one)| (of(three[nth]), of(one[nth]))).collect();
            Line::of_costs(name, 3.5, &pairs)
        });
        let (ours, bare) = (ours?, bare?);
        Ok(Line { detail: format!("{}; bare relay {:.2} {}", ours.detail, bare.value, bare.detail), ..ours })
    };
    Ok(vec![
        line("write-cpu: ns of host and nodes, 4 KiB, depth 32, 3 replicas to 1", |cost| cost.all)?,
        line("write-cpu: ns of the nodes alone", |cost| cost.nodes)?,
    ])
}

/// CPU time of all threads, those that have ended too: fields 14 and 15 of proc_pid_stat(5).
fn process_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit_once(')').context("no name in /proc/self/stat")?.1.split_whitespace();
    let ticks = fields.skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(Duration::from_secs(ticks) / u32::try_from(rustix::param::clock_ticks_per_second())?)
}

fn write_latency(effort: &Effort) -> Result<Vec<Line>> {
    let volumes =
        [Volume::filled(3, BYTES, Some(DEVICE_DELAY))?, Volume::filled(1, BYTES, Some(DEVICE_DELAY))?];
    let pairs = latencies(effort, &volumes)?;
    Ok(vec![Line::of_costs(
        "write-latency: us at depth 1 on devices of 100 us, 3 replicas to 1",
        1.8,
        &pairs,
    )?])
}

/// Three nodes on one core: a reactor that spins there delays the peers that it waits for.
fn shared_core(effort: &Effort) -> Result<Vec<Line>> {
    let sleeping = Setup { core: Some(0), ..Setup::new(SMALL_BYTES) };
    let volumes =
        [Volume::with(3, Setup { polling: Polling::default(), ..sleeping })?, Volume::with(3, sleeping)?];
    let name = "shared-core: us at depth 1, 3 replicas, default polling to none";
    Ok(vec![Line::of_costs(name, 1.1, &latencies(effort, &volumes)?)?])
}

/// Pairs of the mean latencies of two volumes at depth 1, in microseconds.
fn latencies(effort: &Effort, volumes: &[Volume; 2]) -> Result<Vec<(f64, f64)>> {
    in_pairs(effort.pairs, |_, side| {
        Ok(volumes[side].run(&effort.writes(1))?.latency.mean().as_micros() as f64)
    })
}

/// The replica leaves right after the volume was filled, when all of its data still counts as unflushed.
fn absence(effort: &Effort) -> Result<Vec<Line>> {
    let line = |(name, bytes)| {
        let mut volume = Volume::with(2, Setup { bytes, ..Setup::new(1 << 30) })?;
        volume.drop_last()?;
        let missed = volume.run(&Load { region: Some(1 << 30), ..effort.writes(1) })?.bytes;
        volume.rebuild(None)?;
        volume.await_rebuilt()?;
        let copied = volume.rebuilt_bytes()?;
        let detail = format!("{} to {} KiB", copied >> 10, missed >> 10);
        Ok(Line::below(name, 20.0, copied as f64 / missed as f64, "ratio", detail))
    };
    let sizes = [
        ("absence: bytes copied to bytes missed, volume of 1 GiB", 1 << 30),
        ("absence: bytes copied to bytes missed, volume of 1 TiB", 1 << 40),
    ];
    sizes.into_iter().map(line).collect()
}

/// Two readings of a raw copy: with the digests that a rebuild has, and without.
fn full_rebuild(effort: &Effort) -> Result<Vec<Line>> {
    let (mut volume, plain) = (Volume::filled(2, BYTES, None)?, Volume::filled(1, BYTES, None)?);
    let speed = |bytes: u64, took: Duration| (bytes >> 20) as f64 / took.as_secs_f64();
    let pairs = in_pairs(effort.pairs, |_, side| {
        if side == 1 {
            // Without a pattern, which would cost the host more than a copy does.
            let load = Load { bytes: 128 << 10, ..effort.writes(8) };
            let reports = [plain.run_with_digests(&load)?, plain.run(&load)?];
            return Ok(reports.map(|report| speed(report.bytes, report.elapsed)));
        }
        volume.replace_last()?;
        let started = Instant::now();
        volume.rebuild(None)?;
        volume.await_rebuilt()?;
        Ok([speed(BYTES, started.elapsed()); 2])
    })?;
    let line = |name, nth: usize| {
        Line::of_pairs(name, 0.6, &pairs.iter().map(|(ours, raw)| (ours[nth], raw[nth])).collect::<Vec<_>>())
    };
    Ok(vec![
        line("rebuild-full: MiB/s to those of our host with digests", 0)?,
        line("rebuild-full: MiB/s to those of our host without digests", 1)?,
    ])
}

/// The load lasts for a whole rebuild: its writes meet checkpoints, and both the copied and the uncopied
/// part.
fn throttled_rebuild(effort: &Effort) -> Result<Vec<Line>> {
    let mut volume = Volume::filled(3, SMALL_BYTES, Some(DEVICE_DELAY))?;
    let mut speeds = Vec::new();
    let duration = Duration::from_secs(SMALL_BYTES / THROTTLE);
    let load = Load { work: Work::Random { read_percent: 0, duration }, ..effort.writes(4) };
    let pairs = in_pairs(effort.pairs, |_, side| {
        if side == 0 {
            volume.replace_last()?;
            volume.rebuild(Some(THROTTLE))?;
        }
        let started = Instant::now();
        let latency = volume.run(&load)?.latency;
        if side == 0 {
            volume.await_rebuilt()?;
            speeds.push((SMALL_BYTES >> 20) as f64 / started.elapsed().as_secs_f64());
        }
        Ok(latency.quantile(990).as_micros() as f64)
    })?;
    let line = Line::of_costs("rebuild-throttled: p99 of writes in us, at 32 MiB/s to without", 1.5, &pairs)?;
    let speed = median(&speeds).context("no rebuild")?;
    Ok(vec![Line { detail: format!("{}; rebuilt {speed:.1} MiB/s", line.detail), ..line }])
}
