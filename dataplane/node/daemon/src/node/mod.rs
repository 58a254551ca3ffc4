//! `basaltd node`: the daemon of a storage node in a cluster.
//!
//! The agent runs on the first reactor. A session with the control plane's leader (`session`) runs on the
//! management threads. The two exchange desired states and reports through watch channels (`follow`), so
//! neither waits for the other. `ports` gives the agent this machine's disks and the data directory
//! (`store`).

mod calls;
pub(crate) mod config;
mod convert;
mod follow;
mod inventory;
mod members;
mod memory;
mod ports;
mod session;
mod store;
mod vhost;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;
use basalt_agent::nvme_tcp::{NvmeTcpExporter, NvmeTcpListeners};
use basalt_agent::{Agent, AgentConfig, DesiredNode, KeyedReport, Owner, Ports, Transports};
use basalt_identity::{Credentials, Identity, Role, Security};
use basalt_nvmf_target::Target;
use basalt_nvmf_tcp::{TcpTarget, TcpTargetControl, TcpTargetOptions};
use basalt_reactor::{Handle, ReactorOptions};
use basalt_telemetry::{Exporter, ExporterConfig, Readiness};
use tokio::sync::{mpsc, oneshot, watch};

use self::calls::Calls;
use self::config::{Config, SecurityConfig};
use self::ports::{MachineDisks, ManagementStore, ReportSender};
use self::session::{SessionConfig, SessionEnds, SessionState};
use self::store::{DesiredFile, IdentityFile};
use self::vhost::SocketFolder;
use crate::disks::blank;
use crate::disks::monitor::DiskMonitor;
use crate::disks::nvme::NvmeDisks;
use crate::metrics::clones::CloneLog;
use crate::metrics::node::{Meters, name_node};
use crate::metrics::process::Sources;
use crate::reactors::cores::CoresInUse;
use crate::reactors::{self, Reactors, Start};
use crate::signals::StopSignals;

/// Interval of the checks whether certificates have changed.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(30);
/// Threads for the session, the store and metrics; reactors have their own.
const MANAGEMENT_THREADS: usize = 2;
/// Timeout of the flush of all pools at shutdown.
const PREPARE_MAX: Duration = Duration::from_secs(5);
/// Longest wait for the successors of this node's mirrors to be named. The report that asks for them must not
/// end with the process.
const HANDOVER_MAX: Duration = Duration::from_millis(500);
/// Timeout of the last step of a shutdown, which stores the checksums of the last writes.
const FINISH_MAX: Duration = Duration::from_secs(2);

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(mut config: Config) -> anyhow::Result<()> {
    basalt_identity::install_provider();
    let security = security(&config)?;
    let identity = IdentityFile::open(&config.data_dir)?;
    if config.sizes_checksum_memory && identity.is_sized() {
        let cores = basalt_reactor::usable_cores().context("cannot list the usable cores")?;
        config.agent.checksum_budget = memory::checksum_budget(Path::new("/"), cores.len());
    }
    let pin = config
        .pinning
        .decide(config.cores.as_ref(), identity.cores())
        .context("cannot list the usable cores")?;
    let cores = cores(&config, &identity, pin)?;
    let polling = config.polling.decide(cores.cores().cores().len());
    let options =
        ReactorOptions { polling, socket_engine: config.socket_engine, ..ReactorOptions::default() };
    let start = Start { cores: cores.cores(), pin, options };
    start.keep_management_off();
    let readiness = Readiness::new();
    let exporter_config = ExporterConfig {
        listen: config.metrics_listen,
        process: "basaltd",
        version: env!("CARGO_PKG_VERSION"),
    };
    let meters = Meters::default();
    let exporter = Exporter::start_with(&exporter_config, readiness.clone(), meters.collector())?;
    name_node(&config.node);
    tracing::info!(node = config.node, pin, metrics = %exporter.address(), "basaltd starts");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(MANAGEMENT_THREADS)
        .thread_name("management")
        .enable_all()
        .build()
        .context("cannot start the management threads")?;
    let outcome = runtime.block_on(serve(&config, &cores, start, security, identity, &readiness, meters));
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}

/// Cores of the command line, which must exist. Without them, those that the control plane wanted last, as
/// far as they exist.
fn cores(config: &Config, identity: &IdentityFile, pin: bool) -> anyhow::Result<CoresInUse> {
    if let Some(cores) = &config.cores {
        return Ok(CoresInUse::named(cores.clone()));
    }
    let cores = CoresInUse::wanted(identity.cores(), pin).context("cannot list the usable cores")?;
    if let Some(problem) = cores.problem(identity.cores()) {
        tracing::warn!(reason = %problem.reason, "{}", problem.message);
    }
    Ok(cores)
}

fn security(config: &Config) -> anyhow::Result<Security> {
    match &config.security {
        SecurityConfig::Tls(files) => {
            let credentials = Credentials::load(files)?;
            let identity = credentials.identity();
            anyhow::ensure!(
                identity.role() == Role::Node && identity.name() == config.node,
                "the certificate {} belongs to {identity}; node {} needs one for basalt://{}/node/{}",
                files.certificate.display(),
                config.node,
                identity.cluster(),
                config.node
            );
            Ok(Security::Tls(credentials))
        }
        SecurityConfig::Plaintext { cluster } => {
            Ok(Security::Plaintext(Identity::new(cluster.clone(), Role::Node, config.node.clone())?))
        }
    }
}

async fn serve(
    config: &Config,
    cores: &CoresInUse,
    start: Start<'_>,
    security: Security,
    identity: IdentityFile,
    readiness: &Readiness,
    meters: Meters,
) -> anyhow::Result<()> {
    let mut stop = StopSignals::install()?;
    if let Security::Tls(credentials) = &security {
        tokio::spawn(Arc::clone(credentials).follow_files(CERTIFICATE_INTERVAL));
    }
    let file = DesiredFile::new(&config.data_dir);
    let stored = file.load_for(&config.node)?;
    let (desired, desired_changes) = watch::channel(stored);
    let desired_states = desired.subscribe();
    tokio::spawn(follow::claims(desired.subscribe()));
    let (keys, key_changes) = watch::channel(Vec::new());
    let (reports, report_changes) = (meters.reports.clone(), meters.reports.subscribe());
    let target = reactors::target();
    let settings = config.agent.clone();
    let (end, to_end) = oneshot::channel();
    let (finish, to_finish) = oneshot::channel();
    let monitor = Arc::<DiskMonitor>::default();
    tokio::spawn(Arc::clone(&monitor).run());
    let (inventory, questions) = mpsc::channel(1);
    let nvme = Arc::new(NvmeDisks::new(start.cores.cores().len()));
    let ends = AgentEnds {
        nvme: Arc::clone(&nvme),
        questions,
        monitor,
        file,
        desired: desired_changes,
        keys: key_changes,
        reports,
        meters: meters.clone(),
        settings,
        vhost_dir: config.vhost_dir.clone().unwrap_or_else(|| config.data_dir.join("vhost")),
        backup_folder: config.backup_folder.clone(),
        to_end,
        to_finish,
    };
    let (reactors, started) = start_reactors(start, &target, ends)?;
    let (controls, calls) =
        started.await.context("the reactor ended while it started")?.context("the agent did not start")?;
    let (state, states) = watch::channel(SessionState::Disconnected("not connected yet".to_owned()));
    let session = SessionConfig {
        node_name: config.node.clone(),
        endpoints: members::follow(config.control.clone(), config.control_file.clone()),
        security,
        boot_id: boot_id()?,
        cores: cores.clone(),
    };
    let blank_disks =
        blank::watch(config.disk_dir.clone()).context("cannot start the scan for blank disks")?;
    let report = report_changes.clone();
    let ends = SessionEnds { desired, keys, blank_disks, report, state, inventory, calls };
    tokio::spawn(session::run(session, identity, ends));
    meters.reactors.set(reactors.remotes());
    let sources = Sources {
        iscsi: Some(Arc::clone(&meters.iscsi)),
        reactors: reactors.remotes(),
        controls,
        rdma: meters.rdma.clone(),
        target,
        clones: CloneLog::default(),
    };
    tokio::spawn(meters.gather(sources));
    tokio::spawn(follow::readiness(readiness.clone(), states, report_changes));
    reactors.run_until(stop.wait()).await;
    shut_down(end, finish, desired_states).await;
    // Joining waits for each reactor's last turn; its disks are closed then.
    let sound = tokio::task::spawn_blocking(move || reactors.join()).await?;
    tokio::task::spawn_blocking(move || nvme.shut_down()).await?;
    anyhow::ensure!(sound, "a reactor had panicked; see the log");
    Ok(())
}

/// Stops the agent, waits for the successors of its mirrors, and then ends the remaining writes.
async fn shut_down(
    end: oneshot::Sender<oneshot::Sender<()>>,
    finish: oneshot::Sender<oneshot::Sender<()>>,
    desired_states: watch::Receiver<Option<DesiredNode>>,
) {
    let (prepared, is_prepared) = oneshot::channel();
    if end.send(prepared).is_ok() && tokio::time::timeout(PREPARE_MAX, is_prepared).await.is_err() {
        tracing::warn!("the disks are too slow: unflushed writes may be lost if the machine stops");
    }
    if tokio::time::timeout(HANDOVER_MAX, follow::handover(desired_states)).await.is_err() {
        // That is usual for a lone replica, and for the last node of a cluster that is being stopped.
        tracing::info!("some volumes have no other target yet: their hosts wait");
    }
    let (finished, is_finished) = oneshot::channel();
    if finish.send(finished).is_ok() && tokio::time::timeout(FINISH_MAX, is_finished).await.is_err() {
        tracing::warn!("the disks are too slow: the last writes are unverified after the next start");
    }
}

type Started = oneshot::Receiver<Result<(Vec<TcpTargetControl>, Arc<Calls>), basalt_agent::StoreError>>;

/// Ends of the agent's channels to the rest of the daemon.
struct AgentEnds {
    nvme: Arc<NvmeDisks>,
    questions: mpsc::Receiver<inventory::Question>,
    monitor: Arc<DiskMonitor>,
    file: DesiredFile,
    desired: watch::Receiver<Option<DesiredNode>>,
    keys: watch::Receiver<Vec<basalt_desired::DataKey>>,
    reports: watch::Sender<Option<KeyedReport>>,
    meters: Meters,
    settings: AgentConfig,
    vhost_dir: PathBuf,
    backup_folder: Option<PathBuf>,
    /// Shutdown request, with the channel for its confirmation.
    to_end: oneshot::Receiver<oneshot::Sender<()>>,
    /// Request for the last step of the shutdown, likewise.
    to_finish: oneshot::Receiver<oneshot::Sender<()>>,
}

/// Starts one reactor per core, with the agent on the first; the receiver gets the targets' controls, in the
/// order of the reactors, and the handlers of node calls.
fn start_reactors(
    start: Start<'_>,
    target: &Arc<Target>,
    ends: AgentEnds,
) -> anyhow::Result<(Reactors, Started)> {
    let management = tokio::runtime::Handle::current();
    let (tell, started) = oneshot::channel();
    let served = Arc::clone(target);
    let set_up = move |handle: &Handle, siblings: Vec<TcpTargetControl>| {
        let handle = handle.clone();
        let task = handle.clone().spawn(async move {
            let listener = TcpTarget::start(&handle, Arc::clone(&served), TcpTargetOptions::default());
            let mut controls = vec![listener.control()];
            controls.extend(siblings.iter().cloned());
            let disks = Arc::clone(&ends.meters.disks);
            let disks = MachineDisks::new(handle.clone(), disks, ends.monitor, ends.nvme, management.clone());
            let transports = Transports {
                target: Arc::clone(&served),
                siblings: siblings.iter().map(|sibling| sibling.remote().clone()).collect(),
                rdma: basalt_nvmf_rdma::system(),
                rdma_meter: ends.meters.rdma.clone(),
                iscsi: Arc::clone(&ends.meters.iscsi),
                sockets: Arc::new(SocketFolder {
                    folder: ends.vhost_dir,
                    meters: Arc::clone(&ends.meters.sockets),
                }),
            };
            let mut settings = ends.settings;
            settings.owners.extend(transports.siblings.iter().cloned().map(Owner::Remote));
            let stored = ends.desired.borrow().clone();
            let ports = Ports {
                disks: Rc::new(disks.clone()),
                layers: vec![Rc::new(ends.meters.layer())],
                exporters: vec![Rc::new(NvmeTcpExporter::new(&handle, Arc::clone(&served)))],
                listeners: Rc::new(NvmeTcpListeners::new(served, listener, siblings)),
                store: Rc::new(ManagementStore::new(ends.file, stored, management.clone())),
                reporter: Rc::new(ReportSender::new(ends.reports)),
                transports: Some(transports),
            };
            let agent = match Agent::start(&handle, settings, ports).await {
                Ok(agent) => agent,
                Err(error) => return drop(tell.send(Err(error))),
            };
            if tell.send(Ok((controls, Calls::start(&handle, &agent, ends.backup_folder)))).is_err() {
                return;
            }
            drop(handle.spawn(follow::counts(handle.clone(), agent.clone(), ends.meters)));
            drop(handle.spawn(inventory::answer(agent.clone(), ends.questions)));
            drop(handle.spawn(disks.release_unwanted(agent.clone())));
            drop(handle.spawn(follow::end(agent.clone(), ends.to_end)));
            drop(handle.spawn(follow::finish(agent.clone(), ends.to_finish)));
            drop(handle.spawn(follow::keys(agent.clone(), ends.keys)));
            follow::desired(&handle, &agent, ends.desired).await;
        });
        drop(task);
    };
    Ok((Reactors::start(start, target, set_up)?, started))
}

/// Boot id of the machine. A new one means that the disks' volatile caches are gone.
fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}
