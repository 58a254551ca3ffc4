//! `basalt-figures`: measures a development cluster of its own, for docs/reference/performance.md.
//! `cargo xtask bench cluster`, `bench volume --kubernetes`, `bench pods` and `bench upgrade` run it.
#![allow(clippy::print_stdout, reason = "prints its results")]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use basalt_client::Client;
use basalt_e2e::cluster::Cluster;
use basalt_e2e::fabric::{Fabric, Fault, LinkFault, Network, Writers};
use basalt_e2e::pods::{Pods, TestClaim, Writer, releases};
use basalt_model::{Cores, Listener, Mutation, NodeName, NodeSpec, Transport};
use rustix::process::{Pid, Signal, kill_process};

/// Clients that change objects at the same time.
const WORKERS: u16 = 64;
const COMMANDS_FOR: Duration = Duration::from_secs(10);
const LEADER_KILLS: usize = 5;
const SINGLE_VOLUMES: usize = 5;
const MANY_VOLUMES: usize = 100;
const DEADLINE: Duration = Duration::from_secs(180);
/// Longest pause of a replicated volume during an upgrade.
const UPGRADE_PAUSE_MAX: Duration = Duration::from_secs(2);

fn main() -> Result<()> {
    basalt_identity::install_provider();
    if std::env::args().nth(1).as_deref() == Some("failovers") {
        return failovers(std::env::args().nth(2).context("no number of rounds")?.parse()?);
    }
    let dir = tempfile::tempdir()?;
    let state = dir.path().join("cluster");
    if std::env::args().nth(1).as_deref() == Some("pods") {
        return pod_figures(&state);
    }
    if std::env::args().nth(1).as_deref() == Some("upgrade") {
        return upgrade_figures(&state);
    }
    if std::env::args().nth(1).as_deref() == Some("volumes") {
        let count = std::env::args().nth(2).context("no number of volumes")?.parse()?;
        return many_volumes(&Cluster::up(&state)?, count, "  thin: true\n");
    }
    let started = Instant::now();
    let cluster = Cluster::up(&state)?;
    show("`xtask up` of a new cluster, programs built, until its volume is verified", started.elapsed());
    cluster.down()?;
    let started = Instant::now();
    let again = Cluster::up(&state)?;
    show("`xtask up` on existing state", started.elapsed());
    kubernetes_figures(&again)?;
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(control_plane_figures(&again))?;
    drop(again);
    Ok(())
}

fn show(what: &str, took: Duration) {
    println!("| {what} | {:.2} s |", took.as_secs_f64());
}

fn pod_figures(state: &Path) -> Result<()> {
    let started = Instant::now();
    let pods = Pods::up(state, &[])?;
    show("`xtask up --pods` of a new cluster, programs built, until its pod has verified", started.elapsed());
    let mut times = Vec::new();
    for index in 0..10 {
        let started = Instant::now();
        let claim = TestClaim { class: "basalt", ..TestClaim::new(&format!("single-{index}")) };
        let writer = Writer::start(&pods, &claim, &["node-2"])?;
        times.push(started.elapsed());
        writer.stop()?;
    }
    show(
        "claim of the chart's class and pod applied until the pod has written (median of 10)",
        median(times),
    );
    let started = Instant::now();
    pods.bind_claims(50)?;
    show("50 claims in one `kubectl apply` until all are `Bound`", started.elapsed());
    Ok(())
}

fn upgrade_figures(state: &Path) -> Result<()> {
    let pods = Pods::up(state, &releases::UP_FLAGS)?;
    let all = releases::round_trip(&pods).inspect_err(|_| eprintln!("{}", pods.diagnosis()))?;
    for pauses in &all {
        show(&format!("{}: longest pause with three replicas", pauses.rollout), pauses.replicated);
        show(&format!("{}: longest pause with one replica", pauses.rollout), pauses.single);
    }
    let is_brief = all.iter().all(|pauses| pauses.replicated <= UPGRADE_PAUSE_MAX);
    anyhow::ensure!(is_brief, "a replicated volume paused for longer than {UPGRADE_PAUSE_MAX:?}");
    Ok(())
}

/// Prints how long hosts wait when their target fails or moves: a line of kind and seconds for each time.
fn failovers(rounds: u32) -> Result<()> {
    let network = Network::enter()?;
    let dir = tempfile::tempdir()?;
    let (fabric, name) = (Fabric::up(network, dir.path())?, "measured");
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 3)?)?;
    for _ in 0..rounds {
        for (kind, fault) in
            [("kill", Fault::Kill), ("pause", Fault::Pause), ("cut", Fault::Link(LinkFault::Cut))]
        {
            let waited = fabric.outage(name, &mut writers, fault, fabric.target(name)?)?;
            println!("{kind} {}", waited.as_secs_f64());
        }
        fabric.cluster.basalt(&["volume", "move", name])?;
        println!("move {}", writers.go_on()?.as_secs_f64());
    }
    writers.stop().map(drop)
}

fn kubernetes_figures(cluster: &Cluster) -> Result<()> {
    let mut times = Vec::new();
    for index in 0..SINGLE_VOLUMES {
        let name = format!("single-{index}");
        let started = Instant::now();
        cluster.apply(&volume(&name))?;
        cluster.wait("volumes", &name, DEADLINE, "online", |object| object["status"]["phase"] == "Online")?;
        times.push(started.elapsed());
    }
    show(
        "`kubectl apply` of one Volume until `Online` (median of 5, kubectl's own time included)",
        median(times),
    );
    many_volumes(cluster, MANY_VOLUMES, "  replicas: 1\n")
}

/// Creates and deletes volumes whose specifications end with these lines.
fn many_volumes(cluster: &Cluster, count: usize, lines: &str) -> Result<()> {
    let manifest: String =
        (0..count).map(|index| volume(&format!("many-{index}")) + lines + "---\n").collect();
    let started = Instant::now();
    cluster.apply(&manifest)?;
    let applied = started.elapsed();
    wait_for_many(cluster, count, "Online")?;
    show(&format!("{count} Volumes in one `kubectl apply`: until kubectl returns"), applied);
    show(&format!("{count} Volumes in one `kubectl apply`: until all are `Online`"), started.elapsed());
    let started = Instant::now();
    // With --wait kubectl checks one object after the other, five times a second, and the figure would be
    // kubectl's.
    let output = cluster.kubectl(&["delete", "--wait=false", "--filename=-"], &manifest)?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    wait_for_many(cluster, 0, "")?;
    show(
        &format!("`kubectl delete --wait=false` of the {count} Volumes until all are gone"),
        started.elapsed(),
    );
    Ok(())
}

fn volume(name: &str) -> String {
    format!(
        "apiVersion: basalt.storage/v1alpha1\nkind: Volume\nmetadata:\n  name: {name}\n\
         spec:\n  size: 4Mi\n  allowedHosts: [\"*\"]\n  reclaimPolicy: Delete\n"
    )
}

/// Waits until `count` of the volumes are in a phase that ends with `phase`.
fn wait_for_many(cluster: &Cluster, count: usize, phase: &str) -> Result<()> {
    let started = Instant::now();
    loop {
        let query = "--output=jsonpath={range .items[*]}{.metadata.name} {.status.phase}{\"\\n\"}{end}";
        let asked = Instant::now();
        let output = cluster.kubectl(&["get", "volumes.basalt.storage", query], "")?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&output.stdout);
        let there = text.lines().filter(|line| line.starts_with("many-") && line.ends_with(phase)).count();
        if there == count {
            return Ok(());
        }
        anyhow::ensure!(started.elapsed() < DEADLINE, "{there} volumes are there, not {count} ({phase})");
        // A long list takes CPU time from the cluster.
        std::thread::sleep(asked.elapsed().max(Duration::from_millis(100)));
    }
}

async fn control_plane_figures(cluster: &Cluster) -> Result<()> {
    let client = cluster.client()?;
    let done = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let workers: Vec<_> = (0..WORKERS)
        .map(|worker| {
            let (client, done) = (client.clone(), Arc::clone(&done));
            tokio::spawn(async move {
                let mut unschedulable = false;
                while started.elapsed() < COMMANDS_FOR {
                    unschedulable = !unschedulable;
                    change(&client, worker, unschedulable).await?;
                    done.fetch_add(1, Ordering::Relaxed);
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for worker in workers {
        worker.await??;
    }
    let rate = done.load(Ordering::Relaxed) / COMMANDS_FOR.as_secs();
    println!("| commands per second, three members, {WORKERS} clients at once, durable | {rate} |");

    let mut gaps = Vec::new();
    for _ in 0..LEADER_KILLS {
        let leader = client.cluster_status().await?.leader.context("no leader")?;
        let pid = cluster.pid(&format!("control-{leader}"))?.and_then(Pid::from_raw).context("no process")?;
        kill_process(pid, Signal::KILL)?;
        let started = Instant::now();
        change(&client, 0, gaps.len() % 2 == 0).await?;
        gaps.push(started.elapsed());
        // The killed member comes back before the next one goes.
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    show("SIGKILL of the leader until the next command is committed (median of 5)", median(gaps));
    for worker in 0..WORKERS {
        client.change_once(&Mutation::DeleteNode { name: name(worker)?, uid: None }).await?;
    }
    Ok(())
}

/// Runs one command: closes a node without a daemon to new volumes, or opens it.
async fn change(client: &Client, worker: u16, unschedulable: bool) -> Result<()> {
    let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let listen = SocketAddr::new(address, 10_000 + worker);
    let spec = NodeSpec {
        address,
        listeners: vec![Listener { transport: Transport::Tcp, bind: listen, advertise: listen }],
        pools: std::collections::BTreeMap::new(),
        cores: Cores::Count(1),
        unschedulable,
        unsafe_no_iommu: false,
    };
    client.change_once(&Mutation::PutNode { name: name(worker)?, uid: None, spec }).await?;
    Ok(())
}

fn name(worker: u16) -> Result<NodeName> {
    Ok(NodeName::new(format!("figures-{worker}"))?)
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}
