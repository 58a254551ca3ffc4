//! Three real daemons with many volumes of three replicas: their cost while idle, a node's failure and
//! return, and a shortage of CPU time.

mod view;

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use basalt_model::{NodeName, Volume, VolumeState};
use basalt_nvmf_tcp::host::blocking::Session;

use crate::cpu_time::Meter;
use crate::lines::{self, Line, Part};
use crate::paused::Paused;
use crate::volume::cluster::{Cluster, Setup};
use crate::volume::network;
use view::View;

const NODES: u8 = 3;
const VOLUME_BYTES: u64 = 4 << 20;
/// Time for the cluster to finish earlier work before a measurement.
const SETTLING: Duration = Duration::from_secs(10);
/// A starved daemon runs for the first of these times, and is stopped for the second.
const STARVED_RUN: Duration = Duration::from_millis(10);
const STARVED_STOP: Duration = Duration::from_millis(290);

/// Options of the rig.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Volumes of three replicas
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(3..=10_000))]
    volumes: u16,
    /// Snapshots, spread evenly over the volumes
    #[arg(long, default_value_t = 5000)]
    snapshots: u16,
    /// Volumes that are added while the daemons are starved
    #[arg(long, default_value_t = 100)]
    added: u16,
    /// Seconds for which the idle daemons are measured; the starvation lasts at least as long
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=600))]
    window_seconds: u64,
    /// Folder for the disks' files
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    folder: PathBuf,
}

struct Rig {
    cluster: RefCell<Cluster>,
    volumes: usize,
    snapshots: usize,
    added: usize,
    window: Duration,
}

/// Runs the rig, and prints each bar with its verdict.
pub(crate) fn run(arguments: &Arguments, json: bool) -> Result<()> {
    network::within(NODES, || measure(arguments, json))
}

fn measure(arguments: &Arguments, json: bool) -> Result<()> {
    let setup = Setup { nodes: NODES, shares_one_core: false };
    let cluster = Cluster::start_for_cuts(&arguments.folder, setup)
        .with_context(|| format!("cannot start a cluster in {}", arguments.folder.display()))?;
    let rig = Rig {
        cluster: RefCell::new(cluster),
        volumes: arguments.volumes.into(),
        snapshots: arguments.snapshots.into(),
        added: arguments.added.into(),
        window: Duration::from_secs(arguments.window_seconds),
    };
    let parts = [
        Part { name: "creation", measure: create },
        Part { name: "idle", measure: idle },
        Part { name: "kill", measure: kill },
        Part { name: "stop", measure: stop },
        Part { name: "cut", measure: cut },
        Part { name: "starvation", measure: starvation },
    ];
    lines::measure(&parts, &rig, "", json)
}

fn create(rig: &Rig) -> Result<Vec<Line>> {
    let (cluster, began) = (rig.cluster.borrow(), Instant::now());
    let volumes = cluster.create(&vec![VOLUME_BYTES; rig.volumes], false)?;
    let line =
        since("creation: until all volumes are online", 90.0, began, format!("{} volumes", rig.volumes));
    for taken in (0..rig.snapshots).step_by(volumes.len()) {
        eprintln!("{taken} of {} snapshots", rig.snapshots);
        cluster.snapshot(&volumes[..volumes.len().min(rig.snapshots - taken)], &taken.to_string())?;
    }
    Ok(vec![line])
}

fn idle(rig: &Rig) -> Result<Vec<Line>> {
    let cluster = rig.cluster.borrow();
    thread::sleep(SETTLING);
    let pids = cluster.daemon_pids();
    let meters = pids.chunks(1).map(Meter::start).collect::<Result<Vec<_>>>()?;
    thread::sleep(rig.window);
    let (mut shares, mut series) = (Vec::new(), Vec::new());
    for meter in &meters {
        shares.push(100.0 * meter.elapsed()?.div_duration_f64(rig.window));
    }
    for node in &cluster.nodes {
        let (status, page) = basalt_http::get(node.metrics, "/metrics")?;
        ensure!(status == 200, "the metrics of {} have the status {status}", node.name);
        series.push(page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).count() as f64);
    }
    let worst = |name, bar, values: &[f64], unit| {
        Line::below(name, bar, values.iter().copied().fold(0.0, f64::max), unit, format!("{values:.1?}"))
    };
    Ok(vec![
        worst("idle: share of a core, of the busiest daemon", 1.0, &shares, "%"),
        worst("idle: series of the daemon that has the most", 20_000.0, &series, "series"),
    ])
}

fn kill(rig: &Rig) -> Result<Vec<Line>> {
    let mut cluster = rig.cluster.borrow_mut();
    let (mut view, node) = (View::open(&cluster)?, cluster.nodes[0].name.clone());
    let (detail, began) = (view.describe_targets(&node), Instant::now());
    cluster.nodes[0].kill();
    write_without(&cluster, &mut view, &node)?;
    let writable = since("kill: until the last volume is writable", 2.0, began, detail);
    let began = Instant::now();
    cluster.nodes[0].start()?;
    view.until(is_in_sync)?;
    Ok(vec![
        writable,
        since("kill: from the daemon's start until all are in sync", 10.0, began, String::new()),
    ])
}

fn stop(rig: &Rig) -> Result<Vec<Line>> {
    let cluster = rig.cluster.borrow();
    thread::sleep(SETTLING);
    // The first node has lost its targets by the kill.
    let (mut view, node) = (View::open(&cluster)?, &cluster.nodes[1].name);
    let (detail, began) = (view.describe_targets(node), Instant::now());
    let paused = Paused::new(cluster.daemon_pids()[1].try_into()?)?;
    write_without(&cluster, &mut view, node)?;
    let writable = since("stop: until the last volume is writable", 3.0, began, detail);
    let began = Instant::now();
    drop(paused);
    view.until(is_in_sync)?;
    Ok(vec![writable, since("stop: from SIGCONT until all are in sync", 10.0, began, String::new())])
}

fn cut(rig: &Rig) -> Result<Vec<Line>> {
    let cluster = rig.cluster.borrow();
    thread::sleep(SETTLING);
    let (mut view, node) = (View::open(&cluster)?, &cluster.nodes[2].name);
    let (detail, began) = (view.describe_targets(node), Instant::now());
    network::cut(2)?;
    write_without(&cluster, &mut view, node)?;
    let writable = since("cut: until the last volume is writable", 3.0, began, detail);
    let began = Instant::now();
    network::heal()?;
    view.until(is_in_sync)?;
    Ok(vec![writable, since("cut: from the link's return until all are in sync", 10.0, began, String::new())])
}

fn starvation(rig: &Rig) -> Result<Vec<Line>> {
    let cluster = rig.cluster.borrow();
    thread::sleep(SETTLING);
    let (mut view, pids, began) = (View::open(&cluster)?, cluster.daemon_pids(), Instant::now());
    thread::scope(|scope| {
        let (starving, ended) = mpsc::channel();
        let starver = scope.spawn(move || starve(&pids, &ended));
        cluster.request(rig.volumes, &vec![VOLUME_BYTES; rig.added], false)?;
        view.expect(rig.volumes + rig.added);
        view.until(|volume| volume.provisioned)?;
        view.follow(began + rig.window)?;
        drop(starving);
        starver.join().map_err(|_| anyhow!("the thread that stops the daemons has panicked"))?
    })?;
    let detail = format!("{} volumes added; {:.0} s", rig.added, began.elapsed().as_secs_f64());
    // Starved daemons report late.
    view.follow(Instant::now() + SETTLING)?;
    let none = |name, count: u64| Line::at_most(name, 0.0, count as f64, "", detail.clone());
    Ok(vec![
        none("starvation: unplanned epochs", view.upsets.epochs),
        none("starvation: dropped replicas", view.upsets.dropped_replicas),
    ])
}

/// Gives the processes a thirtieth of the time, until the channel closes.
fn starve(pids: &[u32], ended: &Receiver<()>) -> Result<()> {
    let paused = pids.iter().map(|&pid| Paused::new(pid.try_into()?)).collect::<Result<Vec<_>>>()?;
    while ended.recv_timeout(STARVED_STOP) == Err(RecvTimeoutError::Timeout) {
        let _turns = paused.iter().map(Paused::turn).collect::<Result<Vec<_>>>()?;
        thread::sleep(STARVED_RUN);
    }
    Ok(())
}

/// Waits until all volumes are served without a node, and writes to the last of them as a host. A host for
/// each volume would take the daemons' CPU time.
fn write_without(cluster: &Cluster, view: &mut View, node: &NodeName) -> Result<()> {
    let last = view.until(|volume| {
        let mut members = volume.replication.iter().flat_map(|replication| replication.members());
        matches!(volume.state, VolumeState::Degraded { .. }) && members.all(|member| member.node() != node)
    })?;
    let last = last.context("the volumes were degraded before the fault")?;
    let host = Session::connect(&cluster.subject(&last)?.options(false)?)?;
    host.write(1, 0, &[1; 4096]).with_context(|| format!("{} is served, and refuses a write", last.name))
}

fn is_in_sync(volume: &Volume) -> bool {
    volume.state == VolumeState::Online
}

fn since(name: &'static str, bar: f64, began: Instant, detail: String) -> Line {
    Line::below(name, bar, began.elapsed().as_secs_f64(), "s", detail)
}
