//! A real API server, the operator and the CSI controller, over real members with hollow daemons.

mod apiserver;
mod provisioner;

use std::cell::{Cell, RefCell};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::members::CLUSTER;
use super::members::daemon::Daemon;
use super::members::group::Group;
use super::members::report::HollowNode;
use crate::daemon::program;
use crate::lines::{self, Line, Part};
use crate::peers::Process;
use crate::pool::large::memory_mib_of;
use crate::scale::prometheus::{label, series};
use crate::spdk::{self, free_address, start_listening};
use apiserver::{Apiserver, Writes};
use provisioner::{count_volumes, provision};

/// Time without a write after which the operator counts as done.
const QUIET: Duration = Duration::from_secs(10);
/// Longest wait for such a time. The writes of an operator that never rests are then counted as they are.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(120);
const WAIT_LIMIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Volumes that are created between two lines of progress.
const BATCH: u32 = 1000;
/// Repetitions of a request, of which the slowest is judged.
const REQUESTS: usize = 5;
/// Memory that the chart requests for the operator, and for the CSI controller.
const REQUEST_MIB: f64 = 128.0;
/// Further memory of the operator for each volume (docs/guide/production.md, "Sizing a node").
const OPERATOR_KIB_PER_VOLUME: f64 = 40.0;

/// Options of the rig.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Hollow daemons
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(3..=500))]
    nodes: u32,
    /// Volumes of three replicas that exist before the measurements
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(..=100_000))]
    volumes: u32,
    /// Volumes whose creation is measured
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    added: u32,
    /// Seconds for which the idle cluster is measured; the operator visits each object every 300
    #[arg(long, default_value_t = 330)]
    window_seconds: u32,
    /// Folder for the data and logs of all processes
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    folder: PathBuf,
}

/// Running processes, in the order in which they end.
struct Rig<'a> {
    arguments: &'a Arguments,
    csi: Process,
    operator: RefCell<Option<Process>>,
    /// Peak memory of the operator that was killed.
    killed_operator_mib: Cell<f64>,
    _daemons: Vec<Daemon>,
    _zone_is_silent: watch::Sender<bool>,
    /// Socket that all nodes advertise. It serves nothing.
    listener: TcpListener,
    runtime: Runtime,
    group: Group,
    apiserver: Apiserver,
    folder: TempDir,
}

/// Runs the rig, and prints each bar with its verdict.
pub(crate) fn run(arguments: &Arguments, json: bool) -> Result<()> {
    let rig = Rig::start(arguments)?;
    let parts = [
        Part { name: "creation", measure: creation },
        Part { name: "idle", measure: idle },
        Part { name: "restart", measure: restart },
        Part { name: "status", measure: status },
        Part { name: "page", measure: page },
        Part { name: "listing", measure: listing },
        Part { name: "memory", measure: memory },
    ];
    lines::measure(&parts, &rig, "", json)
}

fn creation(rig: &Rig<'_>) -> Result<Vec<Line>> {
    let (volumes, added, socket) =
        (rig.arguments.volumes, rig.arguments.added, csi_socket(rig.folder.path()));
    for first in (0..volumes).step_by(BATCH as usize) {
        eprintln!("{first} of {volumes} volumes");
        rig.runtime.block_on(provision(&socket, first..volumes.min(first + BATCH)))?;
    }
    let (before, began) = (rig.settled_writes()?, Instant::now());
    rig.runtime.block_on(provision(&socket, volumes..volumes + added))?;
    let (seconds, detail) = (began.elapsed().as_secs_f64(), format!("{added} beside {volumes}"));
    let writes = rig.settled_writes()?.since(&before);
    let each = writes.total() / f64::from(added);
    Ok(vec![
        Line::below("creation: until the added volumes are ready", 60.0, seconds, "s", detail),
        Line::at_most("creation: writes to Kubernetes for each", 6.0, each, "", writes.to_string()),
    ])
}

fn idle(rig: &Rig<'_>) -> Result<Vec<Line>> {
    let before = rig.apiserver.writes()?;
    thread::sleep(Duration::from_secs(rig.arguments.window_seconds.into()));
    let writes = rig.apiserver.writes()?.since(&before);
    Ok(vec![Line::at_most("idle: writes to Kubernetes", 0.0, writes.total(), "", writes.to_string())])
}

fn restart(rig: &Rig<'_>) -> Result<Vec<Line>> {
    let before = rig.apiserver.writes()?;
    let (metrics, volumes) = (rig.start_operator()?, f64::from(rig.all_volumes()));
    until("the operator has reconciled all volumes", || {
        let (_, page) = basalt_http::get(metrics, "/metrics")?;
        let counts = series(&page, "basalt_operator_reconciles_total");
        let is_done = |labels: &str| label(labels, "kind") == "volume" && label(labels, "result") == "ok";
        let done: f64 = counts.filter(|it| is_done(it.0)).map(|it| it.1).sum();
        ensure!(done >= volumes, "{done} of {volumes}");
        Ok(())
    })?;
    let writes = rig.settled_writes()?.since(&before);
    Ok(vec![Line::at_most("restart: writes to Kubernetes", 0.0, writes.total(), "", writes.to_string())])
}

fn status(rig: &Rig<'_>) -> Result<Vec<Line>> {
    slowest("status: time of `kubectl basalt status`", || {
        let output = rig.plugin("status")?.output().context("cannot run kubectl-basalt")?;
        ensure!(output.status.success(), "status has failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
}

fn page(rig: &Rig<'_>) -> Result<Vec<Line>> {
    let (address, token, mut command) = (free_address()?, rig.folder.path().join("token"), rig.plugin("ui")?);
    command.arg(format!("--port={}", address.port())).arg("--token-file").arg(&token);
    let watches = rig.apiserver.watches_of_volumes()?;
    let _server = start_listening(&mut command, &rig.folder.path().join("page.log"), address)?;
    let path = format!("/{}/", fs::read_to_string(token)?);
    let overview = || -> Result<()> {
        let (status, body) = basalt_http::get(address, &path)?;
        ensure!(status == 200, "the page has the status {status}");
        ensure!(!body.contains("<title>Connecting"), "the page is connecting");
        Ok(())
    };
    until("the page shows the cluster", overview)?;
    // The objects of Kubernetes arrive apart from the control plane's state. A watch follows its list.
    until("the page has listed the Volumes", || {
        ensure!(rig.apiserver.watches_of_volumes()? > watches, "the page has no watch of them");
        Ok(())
    })?;
    slowest("page: time of the overview", overview)
}

/// Measures the list that the attacher reads each minute. The bar is the attacher's timeout.
fn listing(rig: &Rig<'_>) -> Result<Vec<Line>> {
    let began = Instant::now();
    let count = rig.runtime.block_on(count_volumes(&csi_socket(rig.folder.path())))?;
    ensure!(count == rig.all_volumes() as usize, "the CSI controller lists {count} volumes");
    let (seconds, detail) = (began.elapsed().as_secs_f64(), format!("{count} volumes"));
    Ok(vec![Line::below("listing: time of all pages of `ListVolumes`", 60.0, seconds, "s", detail)])
}

fn memory(rig: &Rig<'_>) -> Result<Vec<Line>> {
    let (before, after) = (rig.killed_operator_mib.get(), rig.operator_mib()?);
    let bar = (REQUEST_MIB + f64::from(rig.all_volumes()) * OPERATOR_KIB_PER_VOLUME / 1024.0).round();
    let detail = format!("{before:.0} before its restart, {after:.0} after it");
    Ok(vec![
        Line::below("memory: peak of the operator", bar, before.max(after), "MiB", detail),
        Line::below(
            "memory: peak of the CSI controller",
            REQUEST_MIB,
            peak_mib(&rig.csi)?,
            "MiB",
            String::new(),
        ),
    ])
}

impl<'a> Rig<'a> {
    /// Starts all processes, and waits until the nodes are online.
    fn start(arguments: &'a Arguments) -> Result<Self> {
        let folder = tempfile::tempdir_in(&arguments.folder)
            .with_context(|| format!("cannot make a folder in {}", arguments.folder.display()))?;
        let apiserver = Apiserver::start(&folder.path().join("kube"))?;
        let (group, runtime) = (Group::start(&program("basalt-control")?, folder.path())?, Runtime::new()?);
        let zone_is_silent = watch::Sender::new(false);
        let daemons = (0..arguments.nodes).map(|number| {
            let (_context, node) = (runtime.enter(), HollowNode::new(number, 0));
            Daemon::spawn(node_name(number), node, group.endpoints(), zone_is_silent.subscribe())
        });
        let daemons = daemons.collect();
        let (mut command, socket) = (Command::new(program("basalt-csi")?), csi_socket(folder.path()));
        command
            .args(["controller", "--endpoint"])
            .arg(&socket)
            .arg("--kubeconfig")
            .arg(apiserver.kubeconfig());
        let rig = Self {
            arguments,
            csi: spdk::start_target(&mut command, &socket)?,
            operator: RefCell::new(None),
            killed_operator_mib: Cell::new(0.0),
            _daemons: daemons,
            _zone_is_silent: zone_is_silent,
            listener: TcpListener::bind("127.0.0.1:0")?,
            runtime,
            group,
            apiserver,
            folder,
        };
        rig.start_operator()?;
        rig.add_nodes()?;
        Ok(rig)
    }

    /// Kills the operator if it runs, and starts one. Returns the address of its metrics.
    fn start_operator(&self) -> Result<SocketAddr> {
        self.killed_operator_mib.set(self.operator_mib()?);
        drop(self.operator.take());
        let (mut command, metrics) = (Command::new(program("basalt-operator")?), free_address()?);
        // Without its namespace the sealing key is not stored, and each start would rewrite every status.
        self.connect(&mut command).arg(format!("--metrics-listen={metrics}")).arg("--key-namespace=default");
        let process = start_listening(&mut command, &self.folder.path().join("operator.log"), metrics)?;
        *self.operator.borrow_mut() = Some(process);
        Ok(metrics)
    }

    /// Returns the peak memory of the running operator; 0 without one.
    fn operator_mib(&self) -> Result<f64> {
        self.operator.borrow().as_ref().map_or(Ok(0.0), peak_mib)
    }

    fn all_volumes(&self) -> u32 {
        self.arguments.volumes + self.arguments.added
    }

    fn add_nodes(&self) -> Result<()> {
        let spec = json!({
            "address": "127.0.0.1",
            "listeners": [{ "name": "tcp", "bind": self.listener.local_addr()?.to_string() }],
            "pools": [{ "name": "pool", "disks": ["/dev/hollow"] }],
        });
        let nodes = (0..self.arguments.nodes).map(|number| {
            json!({
                "apiVersion": "basalt.storage/v1alpha1",
                "kind": "StorageNode",
                "metadata": { "name": node_name(number) },
                "spec": spec,
            })
        });
        let manifest = self.folder.path().join("nodes.json");
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": Vec::from_iter(nodes) });
        fs::write(&manifest, list.to_string())?;
        self.apiserver.kubectl(&["create", &format!("--filename={}", manifest.display())])?;
        until("all nodes are online", || {
            let phases = ["get", "storagenodes.basalt.storage", "--output=jsonpath={.items[*].status.phase}"];
            let phases = self.apiserver.kubectl(&phases)?;
            let online = phases.split(' ').filter(|phase| *phase == "Online").count();
            ensure!(online == self.arguments.nodes as usize, "the phases are {phases:?}");
            Ok(())
        })
    }

    /// Returns a command of `kubectl basalt` that reads none of the user's files.
    fn plugin(&self, word: &str) -> Result<Command> {
        let (mut command, config) =
            (Command::new(program("kubectl-basalt")?), self.folder.path().join("cli.toml"));
        fs::write(&config, "")?;
        self.connect(command.arg(word)).arg("--config").arg(config);
        Ok(command)
    }

    /// Adds the flags by which the operator and the plugin reach the members and the API server.
    fn connect<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.arg(format!("--control={}", self.group.endpoints().join(",")));
        command.args(["--insecure-plaintext", "--cluster-name", CLUSTER, "--kubeconfig"]);
        command.arg(self.apiserver.kubeconfig())
    }

    /// Returns the writes since the start, once they have ceased.
    fn settled_writes(&self) -> Result<Writes> {
        let (mut before, began) = (self.apiserver.writes()?, Instant::now());
        loop {
            thread::sleep(QUIET);
            let now = self.apiserver.writes()?;
            if now == before {
                return Ok(now);
            }
            if began.elapsed() > QUIET_WAIT_MAX {
                eprintln!("the writes have not ceased after {QUIET_WAIT_MAX:?}, so their count is not exact");
                return Ok(now);
            }
            before = now;
        }
    }
}

fn node_name(number: u32) -> String {
    format!("node-{number:04}")
}

fn peak_mib(process: &Process) -> Result<f64> {
    memory_mib_of(&process.0.id().to_string(), "VmHWM:")
}

fn csi_socket(folder: &Path) -> PathBuf {
    folder.join("csi.sock")
}

fn slowest(name: &'static str, request: impl Fn() -> Result<()>) -> Result<Vec<Line>> {
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        let began = Instant::now();
        request()?;
        times.push(began.elapsed().as_secs_f64());
    }
    Ok(vec![Line::below(name, 2.0, times.iter().copied().fold(0.0, f64::max), "s", format!("{times:.2?}"))])
}

/// Repeats a check until it passes. Checks load the measured processes, so they are rare.
fn until(goal: &str, check: impl Fn() -> Result<()>) -> Result<()> {
    eprintln!("waiting until {goal}");
    let began = Instant::now();
    while let Err(error) = check() {
        ensure!(began.elapsed() < WAIT_LIMIT, "waited for {WAIT_LIMIT:?} until {goal}: {error:#}");
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
