//! Targets, and the work that a host gives them.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_bdev::BlockSize;
use basalt_device_mem::RamDevice;
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_auth::psk::TlsKeys;
use basalt_nvmf_host::{HostOptions, HostTransport};
use basalt_nvmf_rdma::{RdmaMeter, RdmaTarget};
use basalt_nvmf_target::{
    AllowedHosts, ListenerAddress, NamespaceIdentity, Nsid, SubsystemConfig, Target, TargetOptions,
};
use basalt_nvmf_tcp::host::blocking::load;
use basalt_nvmf_tcp::host::{Load, TcpHostOptions, Work as LoadWork};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetControl, TcpTargetOptions};
use basalt_nvmf_transport::{HostId, Nqn, TransportKind};
use basalt_reactor::real::SocketEngine;
use basalt_reactor::{Polling, ReactorOptions, ReactorThread, Remote, start};
use serde::Serialize;
use uuid::Uuid;

pub(crate) const TARGET_CORE: usize = 0;
pub(crate) const LOAD_CORE: usize = 1;
pub(crate) const SUBSYSTEM: &str = "nqn.2026-01.storage.basalt:bench";
pub(crate) const HOST: &str = "nqn.2026-01.storage.basalt:bench-host";
pub(crate) const HOST_ID: [u8; 16] = [5; 16];
/// Bytes of the random working set.
pub(crate) const REGION: u64 = 256 << 20;

/// Kind of load.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Work {
    /// Bytes of a command.
    pub(crate) bytes: u32,
    /// Outstanding commands per queue.
    pub(crate) depth: u16,
    /// Queues, each with its own connection.
    pub(crate) queues: u16,
    read_percent: u8,
    digests: bool,
}

impl Work {
    pub(crate) const fn of(bytes: u32, depth: u16, queues: u16, read_percent: u8) -> Self {
        Self { bytes, depth, queues, read_percent, digests: false }
    }

    /// Returns the same load with digests.
    pub(crate) const fn digested(self) -> Self {
        Self { digests: true, ..self }
    }

    /// Loads of all rows.
    pub(crate) const ALL: &[Self] = &[
        Self::of(4096, 128, 1, 100),
        Self::of(4096, 128, 1, 0),
        Self::of(4096, 32, 4, 100),
        Self::of(4096, 32, 4, 0),
        Self::of(4096, 1, 1, 100),
        Self::of(4096, 1, 1, 0),
        Self::of(131_072, 16, 1, 100),
        Self::of(131_072, 16, 1, 0),
        Self::of(4096, 128, 1, 100).digested(),
        Self::of(4096, 128, 1, 0).digested(),
    ];

    pub(crate) fn load(&self, duration: Duration) -> Load {
        let Self { bytes, depth, queues, read_percent, .. } = *self;
        Load {
            bytes,
            depth,
            queues,
            region: Some(REGION),
            ..Load::new(1, LoadWork::Random { read_percent, duration })
        }
    }

    pub(crate) fn has_digests(&self) -> bool {
        self.digests
    }

    pub(crate) fn reads(&self) -> bool {
        self.read_percent == 100
    }

    /// Returns true for small commands at full depth on one queue.
    pub(crate) fn is_deep(&self) -> bool {
        self.bytes == 4096 && self.depth == 128 && self.queues == 1 && !self.digests
    }

    /// Bar for the commands per second, compared with those of SPDK's target.
    pub(crate) fn bar_to_other(&self) -> Option<f64> {
        let small = self.bytes == 4096;
        match (small, self.depth, self.queues, self.reads()) {
            _ if self.digests => None,
            (true, 128, 1, true) => Some(1.4),
            (true, 32, 4, true) => Some(1.8),
            (true, 128, 1, false) | (true, 32, 4, false) => Some(1.25),
            (false, 16, 1, true) => Some(1.15),
            (false, 16, 1, false) => Some(1.0),
            _ => None,
        }
    }

    /// Bar for the mean latency, compared with that of SPDK's target.
    pub(crate) fn latency_bar_to_other(&self) -> Option<f64> {
        (self.depth == 1 && !self.digests).then_some(if self.reads() { 0.8 } else { 1.0 })
    }

    /// Name of the row.
    pub(crate) fn name(&self) -> String {
        format!(
            "{} KiB {} QD{} x{}{}",
            self.bytes / 1024,
            if self.reads() { "read" } else { "write" },
            self.depth,
            self.queues,
            if self.digests { " digests" } else { "" }
        )
    }
}

/// Figures of one run.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Figures {
    /// Commands, or exchanges, per second.
    pub(crate) per_second: f64,
    pub(crate) mib_per_second: f64,
    pub(crate) mean_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    /// Busy time of the target's thread per command; 0 where it is unknown.
    pub(crate) busy_ns: f64,
}

/// Target that is measured.
#[derive(Debug)]
pub(crate) struct Subject {
    address: SocketAddr,
    subsystem: Nqn,
    reactor: Option<Remote>,
    transport: HostTransport,
    tls: Option<Arc<TlsKeys>>,
}

impl Subject {
    /// Target at any address; `reactor` reports its busy time.
    pub(crate) fn new(address: SocketAddr, subsystem: Nqn, reactor: Option<Remote>) -> Self {
        Self { address, subsystem, reactor, transport: HostTransport::Tcp, tls: None }
    }

    /// The same target at a listener of another transport.
    pub(crate) fn over(&self, transport: HostTransport, address: SocketAddr) -> Self {
        Self { transport, ..Self::new(address, self.subsystem.clone(), self.reactor.clone()) }
    }

    /// The same target, reached with TLS.
    pub(crate) fn with_tls(self, keys: &Arc<TlsKeys>) -> Self {
        Self { tls: Some(Arc::clone(keys)), ..self }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn options(&self, digests: bool) -> Result<TcpHostOptions> {
        let host = HostOptions::new(self.subsystem.clone(), Nqn::new(HOST)?, HostId(HOST_ID));
        let host = HostOptions { transport: self.transport.clone(), tls: self.tls.clone(), ..host };
        let digests = Digests { header: digests, data: digests };
        Ok(TcpHostOptions { address: self.address, host, digests })
    }

    /// Writes the whole working set: memory that was never written is one page of zeroes, which no read has
    /// to fetch.
    pub(crate) fn fill(&self) -> Result<()> {
        let fill = Load { bytes: 131_072, depth: 16, region: Some(REGION), ..Load::new(1, LoadWork::Fill) };
        let report = load(&self.options(false)?, &fill, Some(LOAD_CORE), Polling::Busy, |_| {})?;
        ensure!(report.failed == 0, "{} of the first writes failed", report.failed);
        Ok(())
    }

    /// Loads the target for `duration`.
    pub(crate) fn run(&self, work: &Work, duration: Duration) -> Result<Figures> {
        let busy = || self.reactor.as_ref().map_or(0, |reactor| reactor.stats().busy_ns);
        self.load(&work.load(duration), work.digests, || Ok(busy()))
            .with_context(|| format!("{} against {}", work.name(), self.address))
    }

    /// Runs any load. `busy_ns` reads a counter of the target's busy time.
    pub(crate) fn load(
        &self,
        run: &Load,
        digests: bool,
        busy_ns: impl Fn() -> Result<u64>,
    ) -> Result<Figures> {
        let before = busy_ns()?;
        let report = load(&self.options(digests)?, run, Some(LOAD_CORE), Polling::Busy, |_| {})?;
        let busy = busy_ns()?.saturating_sub(before);
        ensure!(report.failed == 0, "{} of the commands failed", report.failed);
        let per_second = report.commands as f64 / report.elapsed.as_secs_f64();
        let us = |per_mille| report.latency.quantile(per_mille).as_secs_f64() * 1e6;
        Ok(Figures {
            per_second,
            mib_per_second: per_second * f64::from(run.bytes) / f64::from(1 << 20),
            mean_us: report.latency.mean().as_secs_f64() * 1e6,
            p50_us: us(500),
            p99_us: us(990),
            p999_us: us(999),
            busy_ns: busy as f64 / report.commands.max(1) as f64,
        })
    }
}

/// Our target on its core, over a device in memory.
#[derive(Debug)]
pub(crate) struct Served {
    reactor: ReactorThread,
    target: Arc<Target>,
    control: TcpTargetControl,
    address: SocketAddr,
    subsystem: Nqn,
}

impl Served {
    /// Starts the target.
    pub(crate) fn start() -> Result<Self> {
        Self::with(TcpTargetOptions::default(), Polling::Busy)
    }

    /// Starts a target that sleeps when it has no work.
    pub(crate) fn adaptive() -> Result<Self> {
        Self::with(TcpTargetOptions::default(), Polling::default())
    }

    /// Starts a target that never spins, so that all its CPU time is work.
    pub(crate) fn on(socket_engine: SocketEngine) -> Result<Self> {
        let polling = Polling::Adaptive { spin: Duration::ZERO };
        Self::with_reactor(
            TcpTargetOptions::default(),
            ReactorOptions { polling, socket_engine, ..ReactorOptions::default() },
        )
    }

    /// Starts a target whose timeout for Connect is longer than any measurement.
    pub(crate) fn patient() -> Result<Self> {
        let tcp =
            TcpTargetOptions { connect_timeout: Duration::from_secs(3600), ..TcpTargetOptions::default() };
        Self::with(tcp, Polling::Busy)
    }

    fn with(tcp: TcpTargetOptions, polling: Polling) -> Result<Self> {
        Self::with_reactor(tcp, ReactorOptions { polling, ..ReactorOptions::default() })
    }

    fn with_reactor(tcp: TcpTargetOptions, options: ReactorOptions) -> Result<Self> {
        let reactor = start("target", Some(TARGET_CORE), options, |_| {})?;
        let nqn = Nqn::new(SUBSYSTEM)?;
        let target = Target::new(TargetOptions { io_queues_max: 256, ..TargetOptions::default() });
        let config = SubsystemConfig::new(nqn.clone(), "BSLT0001", "Basalt volume");
        target.add_subsystem(config, AllowedHosts::Any)?;
        let device = Arc::new(RamDevice::new("ram", Uuid::nil(), BlockSize::B4096, REGION)?);
        let identity = NamespaceIdentity { uuid: [1; 16], nguid: [1; 16] };
        target.add_namespace(&nqn, Nsid(1), identity, device, AnaState::Optimized)?;
        let control = TcpTarget::start_on(reactor.remote(), Arc::clone(&target), tcp)?;
        let address = control.listen(ListenerAddress::new(SocketAddr::from(([127, 0, 0, 1], 0))))?;
        let served = Self { reactor, target, control, address, subsystem: nqn };
        served.subject().fill()?;
        Ok(served)
    }

    /// Listens by RDMA too, as long as the reactor runs. Returns the bound address.
    pub(crate) fn listen_by_rdma(&self, address: SocketAddr) -> Result<SocketAddr> {
        let (target, (tell, bound)) = (Arc::clone(&self.target), mpsc::sync_channel(1));
        self.reactor.remote().post(move |handle| {
            let rdma =
                RdmaTarget::start(handle, &[], target, basalt_nvmf_rdma::system(), RdmaMeter::default());
            handle.spawn(async move {
                tell.send(rdma.listen(ListenerAddress::new(address).over(TransportKind::Rdma))).ok();
                std::future::pending::<()>().await;
            });
        })?;
        Ok(bound.recv()??)
    }

    /// Makes the host use TLS, and returns the target as it reaches it.
    pub(crate) fn require_tls(&self, keys: &Arc<TlsKeys>) -> Result<Subject> {
        self.target.set_tls_keys(&self.subsystem, &Nqn::new(HOST)?, TlsKeys::clone(keys))?;
        Ok(self.subject().with_tls(keys))
    }

    /// Address of the listener.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Number of open connections.
    pub(crate) fn connections(&self) -> Result<usize> {
        Ok(self.control.stats()?.connections)
    }

    /// Returns the target as a subject of measurements.
    pub(crate) fn subject(&self) -> Subject {
        Subject::new(self.address, self.subsystem.clone(), Some(self.reactor.remote().clone()))
    }
}
