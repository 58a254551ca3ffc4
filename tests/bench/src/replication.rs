//! `basalt-bench replication`: cost of replicas, rebuilds and failovers.

mod node;
mod volume;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_nvmf_tcp::host::{Load, Work};

use crate::lines::{Line, Part};
use crate::local::output;
use crate::ratio::{in_pairs, median};
use volume::Volume;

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
    Part { name: "rebuild-full", measure: full_rebuild },
    Part { name: "rebuild-throttled", measure: throttled_rebuild },
];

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

fn write_cpu(effort: &Effort) -> Result<Vec<Line>> {
    let volumes = [Volume::filled(3, None)?, Volume::filled(1, None)?];
    let pairs = in_pairs(effort.pairs, |_, side| {
        let before = volumes[side].cpu_time()?;
        let commands = volumes[side].run(&effort.writes(32))?.commands;
        Ok((volumes[side].cpu_time()? - before).as_nanos() as f64 / commands as f64)
    })?;
    Ok(vec![Line::of_costs("write-cpu: ns per 4 KiB at depth 32, 3 replicas to 1", 3.5, &pairs)?])
}

fn write_latency(effort: &Effort) -> Result<Vec<Line>> {
    let volumes = [Volume::filled(3, Some(DEVICE_DELAY))?, Volume::filled(1, Some(DEVICE_DELAY))?];
    let pairs = in_pairs(effort.pairs, |_, side| {
        Ok(volumes[side].run(&effort.writes(1))?.latency.mean().as_micros() as f64)
    })?;
    Ok(vec![Line::of_costs(
        "write-latency: us at depth 1 on devices of 100 us, 3 replicas to 1",
        1.8,
        &pairs,
    )?])
}

fn full_rebuild(effort: &Effort) -> Result<Vec<Line>> {
    let (mut volume, plain) = (Volume::filled(2, None)?, Volume::filled(1, None)?);
    let pairs = in_pairs(effort.pairs, |_, side| {
        let (bytes, took) = if side == 0 {
            volume.replace_last()?;
            let started = Instant::now();
            volume.rebuild(None)?;
            volume.await_rebuilt()?;
            (Volume::BYTES, started.elapsed())
        } else {
            // Without a pattern, which would cost the host more than a copy does.
            let report = plain.run_with_digests(&Load { bytes: 128 << 10, ..effort.writes(8) })?;
            (report.bytes, report.elapsed)
        };
        Ok((bytes >> 20) as f64 / took.as_secs_f64())
    })?;
    Ok(vec![Line::of_pairs("rebuild-full: MiB/s to those of our host with digests", 0.6, &pairs)?])
}

fn throttled_rebuild(effort: &Effort) -> Result<Vec<Line>> {
    let mut volume = Volume::filled(3, Some(DEVICE_DELAY))?;
    let pairs = in_pairs(effort.pairs, |_, side| {
        if side == 0 {
            volume.replace_last()?;
            volume.rebuild(Some(THROTTLE))?;
        }
        let latency = volume.run(&effort.writes(4))?.latency;
        if side == 0 {
            ensure!(volume.request()?.is_none(), "the rebuild ended before the load; lower --seconds");
            volume.rebuild(None)?;
            volume.await_rebuilt()?;
        }
        Ok(latency.quantile(990).as_micros() as f64)
    })?;
    Ok(vec![Line::of_costs("rebuild-throttled: p99 of writes in us, at 32 MiB/s to without", 1.5, &pairs)?])
}
