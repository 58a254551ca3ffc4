//! `basaltd serve`: one daemon alone, without a control plane: for a benchmark, a test, or another vendor's
//! host.

mod caches;
mod disks;
mod growth;
mod host_files;
mod iscsi;
mod listeners;
mod local_users;
mod lun_file;
mod registry;
mod reservation_files;
mod resident;
mod rpc;
mod targets;
mod vhost;
mod xdp;

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use basalt_nvmf_rdma::RdmaMeter;
use basalt_nvmf_target::{AllowedHosts, Hosts, ReservationStore, SubsystemConfig, Target};
use basalt_nvmf_transport::{Endpoint, Nqn, TransportKind};
use basalt_reactor::real::SocketEngine;
use basalt_reactor::{ReactorOptions, Remote};
use basalt_telemetry::{Exporter, ExporterConfig, Readiness};

use self::disks::{Disk, Disks};
use self::growth::Growth;
use self::host_files::HostFiles;
use self::listeners::Listeners;
use self::local_users::LocalUsers;
use self::lun_file::LunFile;
use self::reservation_files::ReservationFiles;
use self::targets::Targets;
use self::targets::exports::Exports;
use self::targets::iscsi::Iscsi;
use self::targets::nvmf::Nvmf;
use self::targets::vhost::Vhost;
use crate::disks::nvme::NvmeDisks;
use crate::disks::spec::DeviceSpec;
use crate::metrics::clones::CloneLog;
use crate::metrics::process::{self, Sources};
use crate::metrics::serve::Meters;
use crate::reactors::cores::CoreList;
use crate::reactors::polling::PollingChoice;
use crate::reactors::{self, Reactors, Start};
use crate::signals::StopSignals;

/// Flags with which `--listen` and `--nqn` are optional.
const INSTEAD_OF_NVMF: [&str; 7] =
    ["sockets", "scsi_socket", "nvme_sockets", "portals", "iqn", "rpc_socket", "json"];

/// Flags of `basaltd serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Cores that run reactors, as a list such as 0 or 0,2-3
    #[arg(long, env = "BASALT_CORES", value_name = "LIST", default_value = "0")]
    cores: CoreList,
    /// Address to listen on for hosts, over TCP or RDMA; repeat for more. Port 0 takes a free one and prints
    /// it
    #[arg(
        long,
        env = "BASALT_LISTEN",
        value_name = "[rdma://]IP:PORT",
        value_delimiter = ',',
        required_unless_present_any = INSTEAD_OF_NVMF,
        requires = "nqn"
    )]
    listen: Vec<Endpoint>,
    /// Address that discovery tells hosts, one for each --listen; without it, hosts of a daemon that
    /// listens on all addresses are told the one that they have reached
    #[arg(
        long,
        env = "BASALT_ADVERTISE",
        value_name = "IP:PORT",
        value_delimiter = ',',
        requires = "listen"
    )]
    advertise: Vec<SocketAddr>,
    /// NQN of the subsystem
    #[arg(required_unless_present_any = INSTEAD_OF_NVMF)]
    #[arg(long, env = "BASALT_NQN", value_parser = nqn)]
    nqn: Option<Nqn>,
    /// A namespace: ram,size=256MiB or null or file,path=PATH[,size=1GiB] or nvme,pci=ADDRESS[,nsid=1];
    /// repeat for more. A file can have cache=PATH[,cache-mode=write-back]
    #[arg(long = "device", value_name = "KIND[,KEY=VALUE...]")]
    #[arg(required_unless_present_any = ["lun_file", "rpc_socket", "json"])]
    devices: Vec<DeviceSpec>,
    /// Unix socket at which a virtual machine gets a device by vhost-user-blk; one for each --device, in the
    /// same order
    #[arg(long = "vhost", value_name = "SOCKET")]
    sockets: Vec<PathBuf>,
    /// Unix socket at which a virtual machine gets all devices by vhost-user-scsi, the first as LUN 0
    #[arg(long = "vhost-scsi", value_name = "SOCKET")]
    scsi_socket: Option<PathBuf>,
    /// File with more disks for --vhost-scsi, a line for each, as in `5 file,path=PATH`. SIGHUP reads it
    /// again, and plugs and unplugs
    #[arg(long, value_name = "FILE", requires = "scsi_socket")]
    lun_file: Option<PathBuf>,
    /// Unix socket at which a virtual machine gets a device as an NVMe controller, by vfio-user; one for each
    /// --device, in the same order
    #[arg(long = "vfio-user", value_name = "SOCKET")]
    nvme_sockets: Vec<PathBuf>,
    /// Folder for the sockets of vhost controllers that JSON-RPC creates, like SPDK's -S
    #[arg(long, value_name = "DIR", default_value = ".")]
    vhost_dir: PathBuf,
    /// How reactors spend their idle time
    #[arg(long, env = "BASALT_POLLING", value_enum, default_value = "adaptive")]
    polling: PollingChoice,
    /// Kernel interface for TCP: epoll, io-uring, io-uring-sqpoll or io-uring-napi
    #[arg(long, env = SocketEngine::VARIABLE, value_name = "ENGINE", default_value_t)]
    socket_engine: SocketEngine,
    /// Experimental: serve the TCP listeners on this network interface from user space, by AF_XDP. Their
    /// packets bypass the firewall; repeat for more
    #[arg(long, env = "BASALT_XDP", value_name = "INTERFACE", value_delimiter = ',', requires = "listen")]
    xdp: Vec<String>,
    /// Do not pin reactors to their cores
    #[arg(long)]
    no_pin: bool,
    /// A host that may connect; repeat for more. On loopback any name will do if none is given
    #[arg(long = "allow-host", value_name = "NQN", value_parser = nqn, conflicts_with = "allow_any_host")]
    allowed: Vec<Nqn>,
    /// File with the NQN and the DH-HMAC-CHAP secrets of a host that may connect once it has authenticated;
    /// repeat for more. SIGHUP reads the files again
    #[arg(long, value_name = "FILE", requires = "listen", conflicts_with = "allow_any_host")]
    dhchap: Vec<PathBuf>,
    /// File with the NQN and the pre-shared key of a host that may connect, and only with TLS; repeat for
    /// more. SIGHUP reads the files again
    #[arg(long, value_name = "FILE", requires = "listen", conflicts_with = "allow_any_host")]
    tls_psk: Vec<PathBuf>,
    /// Address of /metrics, /healthz and /readyz; port 0 takes a free one and logs it
    #[arg(long, env = "BASALT_METRICS_LISTEN", value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    metrics_listen: SocketAddr,
    /// Let every host connect, and every iSCSI initiator log in
    #[arg(long)]
    allow_any_host: bool,
    /// Let other users of this machine connect over loopback without a secret. Otherwise only root and the
    /// daemon's user may
    #[arg(long)]
    allow_other_users: bool,
    /// Durability of the writes of NVMe-oF hosts and iSCSI initiators
    #[arg(long, env = "BASALT_WRITE_CACHE", value_enum, ignore_case = true, default_value = "WriteThrough")]
    write_cache: WriteCache,
    /// Folder for the reservations that hosts ask to persist through a power loss. Without it
    /// they end with the daemon. Caches need it too
    #[arg(long, env = "BASALT_STATE", value_name = "DIR")]
    state: Option<PathBuf>,
    #[command(flatten)]
    iscsi: iscsi::Options,
    #[command(flatten)]
    rpc: rpc::Options,
}

/// Durability of a write that has completed. The values are those of a Volume's `writeCache`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
enum WriteCache {
    /// Each write is durable when it completes
    WriteThrough,
    /// A power failure loses the writes that were not flushed, and hosts are not told
    Unsafe,
}

fn nqn(text: &str) -> Result<Nqn, basalt_nvmf_transport::NqnError> {
    Nqn::new(text)
}

impl Options {
    /// Hosts that may connect. Remote hosts must be allowed explicitly.
    fn allowed_hosts(&self, files: &HostFiles) -> anyhow::Result<AllowedHosts> {
        if !self.allowed.is_empty() || files.hosts().next().is_some() {
            return Ok(self.allowed.iter().chain(files.hosts()).cloned().collect());
        }
        let is_local =
            |listen: &&Endpoint| listen.transport == TransportKind::Tcp && listen.address.ip().is_loopback();
        if let Some(listen) = self.listen.iter().find(|listen| !is_local(listen)) {
            anyhow::ensure!(
                self.allow_any_host,
                "{listen} is not a loopback address of TCP: name the hosts that may connect with \
                 --allow-host NQN, or say --allow-any-host"
            );
        }
        Ok(AllowedHosts::Any)
    }

    /// Users who may connect to the loopback listeners of NVMe, and to those of iSCSI.
    fn local_users(&self, files: &HostFiles) -> anyhow::Result<[LocalUsers; 2]> {
        let has_secret = |host| files.hosts().any(|known| known == host);
        let authenticates =
            [files.hosts().next().is_some() && self.allowed.iter().all(has_secret), !self.iscsi.lacks_chap()];
        let is_asked = self.allow_other_users || self.allow_any_host;
        let [nvme, iscsi] =
            authenticates.map(|it| if it || is_asked { LocalUsers::All } else { LocalUsers::Own });
        let mut over_tcp = self.listen.iter().filter(|listen| listen.transport == TransportKind::Tcp);
        over_tcp.try_for_each(|listen| nvme.probe(listen.address))?;
        self.iscsi.portals.iter().try_for_each(|portal| iscsi.probe(*portal))?;
        Ok([nvme, iscsi])
    }

    /// Name from which the identities of devices follow: the NQN, or else the IQN, or else the first socket.
    fn name(&self) -> anyhow::Result<String> {
        if let Some(nqn) = &self.nqn {
            return Ok(nqn.to_string());
        }
        if let Some(iqn) = &self.iscsi.iqn {
            return Ok(iqn.to_string());
        }
        let mut sockets = self.scsi_socket.iter().chain(&self.sockets).chain(&self.nvme_sockets);
        let first = sockets.next().or(self.rpc.rpc_socket.as_ref()).or(self.rpc.json.as_ref());
        vhost::name(first.context("nothing to serve at")?)
    }

    /// Opener of devices. It claims the folder of reservations.
    fn opener(&self, meters: &Meters) -> anyhow::Result<Disks> {
        let open = |folder: &PathBuf| -> anyhow::Result<(_, Arc<dyn ReservationStore>)> {
            Ok((folder.clone(), Arc::new(ReservationFiles::open(folder)?)))
        };
        Ok(Disks {
            name: self.name()?,
            nvme: Arc::new(NvmeDisks::new(self.cores.cores().len())),
            meters: Arc::clone(&meters.namespaces),
            bdevs: Arc::clone(&meters.bdevs),
            caches: meters.caches.clone(),
            state: self.state.as_ref().map(open).transpose()?,
        })
    }

    fn writes_through(&self) -> bool {
        self.write_cache == WriteCache::WriteThrough
    }

    fn reactor_options(&self) -> ReactorOptions {
        let polling = self.polling.decide(self.cores.cores().len());
        ReactorOptions { polling, socket_engine: self.socket_engine, ..ReactorOptions::default() }
    }
}

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    vhost::check(options)?;
    let addresses = listeners::addresses(&options.listen, &options.advertise)?;
    let host_files = HostFiles::read(&options.dhchap, &options.tls_psk)?;
    let (allowed, meters) = (options.allowed_hosts(&host_files)?, Meters::default());
    let [nvme_users, iscsi_users] = options.local_users(&host_files)?;
    let (access, opener) = (iscsi_access(options)?, options.opener(&meters)?);
    let target = nvme_target(options, &opener, allowed.clone())?;
    let shards = xdp::attach(options)?;
    let start = Start { cores: &options.cores, pin: !options.no_pin, options: options.reactor_options() };
    start.keep_management_off();
    let readiness = Readiness::new();
    let gate = readiness.gate("serving", "devices and listeners are being opened");
    let exporter = ExporterConfig {
        listen: options.metrics_listen,
        process: "basaltd",
        version: env!("CARGO_PKG_VERSION"),
    };
    let exporter = Exporter::start_with(&exporter, readiness, meters.collector())?;
    tracing::info!(metrics = %exporter.address(), "basaltd starts");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the management thread")?;
    host_files.apply(&runtime, &target, options.nqn.as_ref())?;
    let (tell, told) = std::sync::mpsc::sync_channel(1);
    // The receiver waits below.
    let reactors = Reactors::start(start, &target, move |_, siblings| drop(tell.send(siblings)))?;
    let (siblings, remotes) =
        (told.recv().context("the reactor ended while it started")?, reactors.remotes());
    let (disks, rdma) = (open_disks(options, &opener, &target, &remotes[0])?, RdmaMeter::default());
    let mut listeners = Listeners::start(&remotes[0], siblings, Arc::clone(&target), rdma.clone())?;
    let bound = addresses.into_iter().map(|address| listeners.acquire(address, nvme_users));
    let (bound, controls) = (bound.collect::<anyhow::Result<Vec<_>>>()?, listeners.controls().to_vec());
    xdp::start(shards, &controls)?;
    let entered = runtime.enter();
    let devices = registry::Devices::new(&opener, &remotes[0], &target, &disks);
    let mut targets = Targets::new(
        Nvmf::new(Arc::clone(&target), listeners, options.writes_through())?,
        Iscsi::new(&remotes, options.writes_through()),
        Vhost::new(std::path::absolute(&options.vhost_dir)?, &options.cores, &remotes),
        Exports::new(opener.state.as_ref().map(|(_, store)| Arc::clone(store))),
    );
    let exports = disks.iter().map(|disk| targets.exports.adopt(&devices, disk));
    let exports = exports.collect::<Result<Vec<_>, _>>()?;
    if let Some(nqn) = &options.nqn {
        targets.nvmf.adopt(nqn, allowed, &exports, &bound)?;
    }
    let lun_file = vhost::listen(options, &exports, &opener, &mut targets.vhost)?;
    let portals = options.iscsi.listen(access, iscsi_users, &exports, &mut targets.iscsi)?;
    // A device that no flag serves is free for calls.
    drop(exports);
    let iscsi = Some(Arc::clone(&targets.iscsi.targets));
    let service = options.rpc.start(registry::Registry::new(devices, targets))?;
    drop(entered);
    gate.open();
    meters.reactors.set(remotes.clone());
    let files = disks.iter().filter_map(|disk| disk.file.clone()).collect();
    runtime.spawn(Growth::new(files, remotes[0].clone(), Arc::clone(&target)).watch());
    let sources = Sources { reactors: remotes, controls, rdma, target, iscsi, clones: CloneLog::default() };
    let outcome = runtime.block_on(serve(options, reactors, bound, portals, sources, service, lun_file));
    // A reactor that is stuck must not keep the process.
    runtime.shutdown_background();
    opener.nvme.shut_down();
    outcome
}

/// Returns the rules for initiators, with a warning if they undo those for NVMe hosts.
fn iscsi_access(options: &Options) -> anyhow::Result<basalt_iscsi::Access> {
    if options.iscsi.lacks_chap() && !(options.dhchap.is_empty() && options.tls_psk.is_empty()) {
        tracing::warn!(
            "NVMe hosts must authenticate, but iSCSI serves the same disks without a secret: add --chap"
        );
    }
    options.iscsi.access(options.allow_any_host)
}

/// Opens the devices of the command line, and adds their namespaces.
fn open_disks(
    options: &Options,
    opener: &Disks,
    target: &Target,
    reactor: &Remote,
) -> anyhow::Result<Vec<Disk>> {
    let subsystem = options.nqn.as_ref().map(|nqn| (target, nqn));
    options
        .devices
        .iter()
        .zip(1..)
        .map(|(spec, number)| opener.open(reactor, spec, number, subsystem))
        .collect()
}

async fn serve(
    options: &Options,
    reactors: Reactors,
    bound: Vec<Endpoint>,
    portals: Vec<SocketAddr>,
    sources: Sources,
    service: rpc::Service,
    lun_file: Option<LunFile>,
) -> anyhow::Result<()> {
    let mut stop = StopSignals::install()?;
    process::describe();
    tokio::spawn(async move {
        let mut ticks = process::ticks();
        loop {
            ticks.tick().await;
            sources.gather().await;
        }
    });
    if let Some(lun_file) = lun_file {
        tokio::spawn(lun_file.follow()?);
    }
    for (bound, nqn) in bound.iter().zip(options.nqn.iter().cycle()) {
        tracing::info!(address = %bound, %nqn, "serving");
    }
    announce(&bound, &options.listen, &portals)?;
    reactors.run_until(stop.wait()).await;
    service.stop().await;
    let joined = tokio::task::spawn_blocking(move || reactors.join());
    match tokio::time::timeout(STOP_TIMEOUT, joined).await {
        Ok(Ok(true)) => Ok(()),
        Ok(Ok(false) | Err(_)) => anyhow::bail!("a reactor had panicked; see the log"),
        Err(_) => anyhow::bail!("a reactor did not stop within {} s", STOP_TIMEOUT.as_secs()),
    }
}

/// A reactor that takes longer to stop is stuck in a system call.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints the line that scripts wait for, after the ports that were chosen automatically.
fn announce(bound: &[Endpoint], asked: &[Endpoint], portals: &[SocketAddr]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    for (bound, _) in bound.iter().zip(asked).filter(|(_, asked)| asked.address.port() == 0) {
        writeln!(out, "listening {bound}")?;
    }
    for portal in portals {
        writeln!(out, "listening iscsi://{portal}")?;
    }
    writeln!(out, "ready")?;
    out.flush().context("cannot write to standard output")
}

/// The NVMe target. It has a subsystem if there is an NQN.
fn nvme_target(options: &Options, opener: &Disks, allowed: AllowedHosts) -> anyhow::Result<Arc<Target>> {
    let target = reactors::target();
    if let Some(nqn) = &options.nqn {
        let config = SubsystemConfig::new(nqn.clone(), &disks::serial(nqn.as_str()), disks::MODEL);
        target.add_subsystem(config, AllowedHosts::default())?;
        target.set_hosts(nqn, Hosts { write_through: options.writes_through(), ..allowed.into() })?;
    }
    if let Some((_, store)) = &opener.state {
        target.keep_reservations(Arc::clone(store));
    }
    Ok(target)
}
