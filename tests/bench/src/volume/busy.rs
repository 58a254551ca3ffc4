//! Many volumes of three replicas on three nodes, each with a host that overwrites 4 KiB at depth 1.

use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use basalt_nvmf_tcp::host::{Load, TcpHostOptions, Work, blocking};
use basalt_reactor::Polling;

use super::cluster::{Cluster, Setup};
use crate::cpu_time::Meter;
use crate::subject::LOAD_CORE;

const VOLUME_BYTES: u64 = 4 << 20;
/// Time for the hosts to connect before the measurement: a base, and a share for each.
const RAMP: Duration = Duration::from_secs(2);
const RAMP_PER_HOST: Duration = Duration::from_millis(20);
/// Shortest measurement. A host reports its progress only five times a second.
const DURATION_MIN: Duration = Duration::from_secs(2);

pub(super) fn run(folder: &Path, count: u32, duration: Duration, json: bool) -> Result<()> {
    let cluster = Cluster::start(folder, Setup { nodes: 3, shares_one_core: true })?;
    let mut hosts = Vec::new();
    for volume in cluster.create(&vec![VOLUME_BYTES; count as usize], false)? {
        let subject = cluster.subject(&volume)?;
        subject.load(&Load { bytes: 128 << 10, depth: 16, ..Load::new(1, Work::Fill) }, false, || Ok(0))?;
        hosts.push(subject.options(false)?);
    }
    let (pids, start) = (cluster.daemon_pids(), Instant::now() + RAMP + RAMP_PER_HOST * count);
    let window = start..start + duration.max(DURATION_MIN);
    let (iops, cores) = thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(|| overwrite(host, &window))).collect();
        thread::sleep(until(window.start));
        let (meter, began) = (Meter::start(&pids)?, Instant::now());
        thread::sleep(until(window.end));
        let cores = meter.elapsed()?.div_duration_f64(began.elapsed());
        let rates =
            threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a host panicked"))?);
        anyhow::Ok((rates.sum::<Result<f64>>()?, cores))
    })?;
    let cpu_us = cores * 1e6 / iops;
    if json {
        println!(
            "{:#}",
            serde_json::json!({ "volumes": count, "iops": iops, "cpu_us": cpu_us, "cores": cores })
        );
    } else {
        println!(
            "{count} volumes: {iops:.0} IOPS; daemons: {cpu_us:.1} us of CPU per command, {cores:.2} cores"
        );
    }
    Ok(())
}

/// Runs a host that sleeps between its commands. Returns its IOPS within the window.
fn overwrite(host: &TcpHostOptions, window: &Range<Instant>) -> Result<f64> {
    let load =
        Load { depth: 1, ..Load::new(1, Work::Random { read_percent: 0, duration: until(window.end) }) };
    let (polling, mut samples) = (Polling::Adaptive { spin: Duration::ZERO }, Vec::new());
    let report = blocking::load(host, &load, Some(LOAD_CORE), polling, |progress| {
        samples.push((Instant::now(), progress.done));
    })?;
    ensure!(report.failed == 0, "{} of the commands failed", report.failed);
    samples.retain(|(at, _)| window.contains(at));
    let [(began, first @ 1..), .., (ended, last)] = samples[..] else {
        bail!("a host had not begun in time; try fewer volumes");
    };
    Ok((last - first) as f64 / (ended - began).as_secs_f64())
}

fn until(moment: Instant) -> Duration {
    moment.saturating_duration_since(Instant::now())
}
