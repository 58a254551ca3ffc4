//! Many idle volumes of three replicas on three nodes: their creation, their CPU time, and a node's restart.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use basalt_model::VolumeState;

use super::cluster::{Cluster, Setup};
use crate::cpu_time::Meter;
use crate::lines::{self, Line, Part};

const VOLUME_BYTES: u64 = 4 << 20;
/// Time for the cluster to settle, and then for the measurement of its CPU time.
const IDLE: Duration = Duration::from_secs(10);

pub(super) fn run(folder: &Path, count: u32, json: bool) -> Result<()> {
    lines::measure(&[Part { name: "idle volumes", measure }], &(folder.to_owned(), count), "", json)
}

fn measure((folder, count): &(PathBuf, u32)) -> Result<Vec<Line>> {
    let mut cluster = Cluster::start(folder, Setup { nodes: 3, shares_one_core: false })?;
    let line = |name, bar, value, unit| {
        eprintln!("measured: {name}: {value:.1} {unit}");
        Line::below(name, bar, value, unit, format!("{count} volumes"))
    };
    let since = |name, bar, began: Instant| line(name, bar, began.elapsed().as_secs_f64(), "s");

    let began = Instant::now();
    cluster.create(&vec![VOLUME_BYTES; *count as usize], false)?;
    let made = since("creation until all are online", 90.0, began);

    std::thread::sleep(IDLE);
    let pids = cluster.daemon_pids();
    let meter = Meter::start(&pids)?;
    std::thread::sleep(IDLE);
    let percent = 100.0 * meter.elapsed()?.div_duration_f64(IDLE) / pids.len() as f64;
    let idle = line("share of a core for each daemon", 2.0, percent, "%");

    let began = Instant::now();
    cluster.nodes[0].kill();
    cluster.until(|volume| {
        let mut members = volume.replication.iter().flat_map(|replication| replication.members());
        matches!(volume.state, VolumeState::Degraded { .. })
            && members.all(|member| *member.node() != cluster.nodes[0].name)
    })?;
    let failover = since("SIGKILL of a daemon until all are served without it", 5.0, began);

    let began = Instant::now();
    cluster.nodes[0].start()?;
    cluster.until(|volume| volume.state == VolumeState::Online)?;
    Ok(vec![made, idle, failover, since("its start until all are in sync", 15.0, began)])
}
