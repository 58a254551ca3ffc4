//! A node for the tests of the agent: disks in memory, a target that is a list, and what survives the agent.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::{
    Agent, AgentConfig, AllowedHosts, Content, DesiredDisk, DesiredNode, DesiredPool, DesiredVolume,
    DiskBinding, DiskOpener, Export, ExportError, Exporter, Listener, Listeners, LocalFuture, NodeReport,
    OpenFailure, Ports, Problem, Provision, Reason, Reporter, StateStore, StoreError, Tombstone, Transport,
    VolumeHealth, Withdrawal,
};
use basalt_bdev::BlockDevice;
use basalt_desired::NvmeReport;
use basalt_lvol::id::{Epoch, Generation, PoolId, Revision, VolumeId};
use basalt_lvol::layout::DiskLayout;
use basalt_nvmf_target::ReservationStore;
use basalt_reactor::{DiskError, Handle, SocketError};

use crate::support::{CLUSTER, MIB, ram, volume_id};

/// Result of opening a path.
pub(crate) type Opened = Result<Arc<dyn BlockDevice>, DiskError>;

/// Disks, exports and the kept state of one node; survives its agents.
#[derive(Default)]
pub(crate) struct Node {
    pub(crate) disks: RefCell<BTreeMap<String, Opened>>,
    /// True if disks are NVMe disks, which open only while nobody holds them.
    pub(crate) exclusive: Cell<bool>,
    pub(crate) nvme: RefCell<BTreeMap<String, NvmeReport>>,
    /// True if other programs use the disks without claiming them.
    pub(crate) shared: Cell<bool>,
    /// Reason why no disk can change its driver.
    pub(crate) obstacle: RefCell<Option<Problem>>,
    pub(crate) exports: RefCell<BTreeMap<VolumeId, Export>>,
    /// Volumes whose hosts were told that they are deleted.
    pub(crate) given_up: RefCell<BTreeSet<VolumeId>>,
    /// Hosts that were refused last.
    pub(crate) refused: RefCell<BTreeMap<VolumeId, String>>,
    /// Hosts that share an identifier.
    pub(crate) clones: RefCell<BTreeMap<VolumeId, String>>,
    pub(crate) listeners: RefCell<BTreeSet<SocketAddr>>,
    pub(crate) address_in_use: Cell<bool>,
    pub(crate) kept: RefCell<Option<DesiredNode>>,
    pub(crate) store_full: Cell<bool>,
    /// The file system that disks lie on is full.
    pub(crate) disks_full: Cell<bool>,
    /// Bytes at the begin of a disk that have their place.
    pub(crate) allocated: Cell<u64>,
    /// Passes of the reconciler.
    pub(crate) passes: Cell<u32>,
    /// Reports of single volumes that the reconciler has built.
    pub(crate) visits: Cell<u32>,
    pub(crate) reports: RefCell<Vec<NodeReport>>,
    pub(crate) reservations: RefCell<Option<Arc<dyn ReservationStore>>>,
    /// Exporters beside the node's own.
    pub(crate) more_exporters: RefCell<Vec<Rc<dyn Exporter>>>,
    pub(crate) layers: RefCell<Vec<Rc<dyn basalt_agent::LayerBuilder>>>,
}

struct Port(Rc<Node>);

/// Exporter that serves nothing.
pub(crate) struct FullExporter;

impl Exporter for FullExporter {
    fn is_draining(&self, _: VolumeId) -> bool {
        false
    }

    fn export(&self, _: Export) -> Result<(), ExportError> {
        Err(ExportError::new(std::io::Error::other("no room")))
    }

    fn withdraw(&self, _: VolumeId, _: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        Box::pin(async { Ok(()) })
    }
}

/// Exporter whose hosts still write when a volume is withdrawn, or when they are cut off.
pub(crate) struct BusyExporter {
    /// Result of the withdrawal once `idle` is set.
    pub(crate) fails: bool,
    pub(crate) idle: Rc<Cell<bool>>,
    pub(crate) handle: Handle,
}

impl Exporter for BusyExporter {
    fn is_draining(&self, _: VolumeId) -> bool {
        !self.idle.get()
    }

    fn export(&self, _: Export) -> Result<(), ExportError> {
        Ok(())
    }

    fn withdraw(&self, _: VolumeId, _: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        let (fails, idle, handle) = (self.fails, Rc::clone(&self.idle), self.handle.clone());
        Box::pin(async move {
            while !idle.get() {
                handle.sleep(Duration::from_millis(1)).await;
            }
            if fails { Err(ExportError::new(std::io::Error::other("stuck"))) } else { Ok(()) }
        })
    }
}

impl DiskOpener for Port {
    fn check_vacant(&self, _: &str) -> LocalFuture<Result<(), Problem>> {
        let problem = self.0.shared.get().then(|| Problem::new(basalt_desired::Reason::DiskInUse, "shared"));
        Box::pin(async { problem.map_or(Ok(()), Err) })
    }

    fn open(&self, path: &str) -> LocalFuture<Result<Arc<dyn BlockDevice>, DiskError>> {
        let found = self.0.disks.borrow().get(path).cloned().unwrap_or(Err(DiskError::NotFound));
        Box::pin(async move { found })
    }

    fn open_as(
        &self,
        path: &str,
        order: &DiskBinding,
    ) -> LocalFuture<Result<Arc<dyn BlockDevice>, OpenFailure>> {
        if self.0.exclusive.get() && self.0.disks.borrow().contains_key(path) {
            if holders(&self.0, path) > 0 {
                return Box::pin(async { Err(OpenFailure::Disk(DiskError::InUse)) });
            }
            self.0.nvme.borrow_mut().entry(path.into()).or_default().driver = order.driver;
        }
        let opened = self.open(path);
        Box::pin(async { opened.await.map_err(OpenFailure::Disk) })
    }

    fn check(&self, _: &str, _: &DiskBinding) -> LocalFuture<Result<(), Problem>> {
        Box::pin(std::future::ready(self.0.obstacle.borrow().clone().map_or(Ok(()), Err)))
    }

    fn nvme(&self, path: &str) -> Option<NvmeReport> {
        self.0.nvme.borrow().get(path).cloned()
    }

    fn allocate(&self, _: &str, bytes: u64) -> LocalFuture<Result<(), DiskError>> {
        let full = self.0.disks_full.get();
        self.0.allocated.set(if full { 0 } else { bytes });
        Box::pin(async move { if full { Err(DiskError::NoSpace) } else { Ok(()) } })
    }
}

impl Exporter for Port {
    fn reconcile(&self, _: &DesiredNode) -> basalt_clock::Instant {
        self.0.passes.update(|passes| passes + 1);
        basalt_clock::Instant::FAR_FUTURE
    }

    fn is_draining(&self, _: VolumeId) -> bool {
        false
    }

    fn export(&self, export: Export) -> Result<(), ExportError> {
        self.0.exports.borrow_mut().insert(export.volume, export);
        Ok(())
    }

    fn withdraw(&self, volume: VolumeId, reason: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        if reason == Withdrawal::Deleted {
            self.0.given_up.borrow_mut().insert(volume);
        }
        self.0.exports.borrow_mut().remove(&volume);
        Box::pin(async { Ok(()) })
    }

    fn refused_host(&self, volume: VolumeId) -> Option<String> {
        self.0.visits.update(|visits| visits + 1);
        self.0.refused.borrow().get(&volume).cloned()
    }

    fn clones(&self, volume: VolumeId) -> Option<String> {
        self.0.clones.borrow().get(&volume).cloned()
    }

    fn keep_reservations(&self, store: Arc<dyn ReservationStore>) {
        *self.0.reservations.borrow_mut() = Some(store);
    }
}

impl Listeners for Port {
    fn listen(&self, bind: SocketAddr, advertise: SocketAddr) -> Result<SocketAddr, SocketError> {
        if self.0.address_in_use.get() {
            return Err(SocketError::AddressInUse);
        }
        self.0.listeners.borrow_mut().insert(bind);
        Ok(advertise)
    }

    fn unlisten(&self, bind: SocketAddr) {
        self.0.listeners.borrow_mut().remove(&bind);
    }
}

impl StateStore for Port {
    fn load(&self) -> LocalFuture<Result<Option<DesiredNode>, StoreError>> {
        let kept = self.0.kept.borrow().clone();
        Box::pin(async move { Ok(kept) })
    }

    fn save(&self, desired: &Arc<DesiredNode>) -> LocalFuture<Result<(), StoreError>> {
        if self.0.store_full.get() {
            return Box::pin(async { Err(StoreError::Io(std::io::ErrorKind::StorageFull.into())) });
        }
        *self.0.kept.borrow_mut() = Some(DesiredNode::clone(desired));
        Box::pin(async { Ok(()) })
    }
}

impl Reporter for Port {
    fn report(&self, report: &basalt_agent::KeyedReport) {
        self.0.reports.borrow_mut().push(report.whole());
    }
}

impl Node {
    pub(crate) fn with_disk(path: &str, bytes: u64) -> Rc<Self> {
        let node = Rc::new(Self::default());
        node.disks.borrow_mut().insert(path.into(), Ok(ram(bytes)));
        node
    }

    pub(crate) async fn start(self: &Rc<Self>, handle: &Handle) -> Agent {
        self.start_with(handle, AgentConfig::default()).await
    }

    pub(crate) async fn start_with(self: &Rc<Self>, handle: &Handle, config: AgentConfig) -> Agent {
        Agent::start(handle, config, self.ports()).await.unwrap()
    }

    /// Ports of a process that starts.
    pub(crate) fn ports(self: &Rc<Self>) -> Ports {
        // What was exported and opened ended with the process before.
        self.exports.borrow_mut().clear();
        let port = || Rc::new(Port(Rc::clone(self)));
        let mut exporters = self.more_exporters.borrow().clone();
        exporters.push(port());
        Ports {
            disks: port(),
            layers: self.layers.borrow().clone(),
            exporters,
            listeners: port(),
            store: port(),
            reporter: port(),
            transports: None,
        }
    }

    pub(crate) fn device(&self, volume: VolumeId) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.exports.borrow()[&volume].device)
    }
}

pub(crate) fn address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 4420))
}

pub(crate) fn desired(index: u64) -> DesiredNode {
    let disk = DesiredDisk { path: "/disk".into(), overwrite_foreign_data: false };
    DesiredNode {
        cluster: CLUSTER,
        node: "n1".into(),
        cores: None,
        revision: Revision { incarnation: 1, index },
        listeners: vec![Listener { transport: Transport::Tcp, bind: address(), advertise: address() }],
        pools: vec![DesiredPool {
            renewal: None,
            name: "pool".into(),
            id: None,
            layout: DiskLayout::default(),
            disks: vec![disk],
            extent_bytes: MIB,
            former: Vec::new(),
            checkpoint: 0,
            driver: Default::default(),
            cache: None,
            former_cache: Vec::new(),
            newer: None,
            refuses_renewal: false,
            may_shrink: false,
        }],
        volumes: Default::default(),
        tombstones: Vec::new(),
        trash: Vec::new(),
        reservations: None,
        unsafe_no_iommu: false,
        sockets: Vec::new(),
        allocate_by_chunk: true,
        log_checksums: true,
        foreign_pools: Default::default(),
        former_access: Default::default(),
    }
}

pub(crate) fn wanted(number: u8, size: u64) -> DesiredVolume {
    DesiredVolume {
        key: None,
        attached: basalt_agent::AttachedHosts::default(),
        replication: None,
        thin: false,
        policy: Default::default(),
        content: Content::Blank,
        id: volume_id(number),
        generation: Generation(1),
        epoch: Epoch { incarnation: 1, counter: 1 },
        name: format!("volume-{number}"),
        pool: "pool".into(),
        size,
        provision: Provision::Create,
        nqn: format!("nqn.2026-01.storage.basalt:volume:{number}"),
        expendable: false,
        in_backup: false,
        claim: None,
        provenance: None,
        nsid: 1,
        uuid: [number; 16],
        nguid: [number; 16],
        serial: format!("BSLT{number}"),
        serve: true,
        allowed_hosts: AllowedHosts::Any,
    }
}

pub(crate) fn tombstone(number: u8, generation: u64) -> Tombstone {
    Tombstone {
        cluster: CLUSTER,
        volume: volume_id(number),
        generation: Generation(generation),
        pool: "pool".into(),
        replica: None,
    }
}

/// The report once everything was tried.
pub(crate) async fn settled(handle: &Handle, agent: &Agent) -> NodeReport {
    for _ in 0..10_000 {
        handle.sleep(Duration::from_millis(1)).await;
        let report = agent.report();
        let current = agent.desired().map(|desired| desired.revision);
        if report.settled && Some(report.revision) == current {
            return report;
        }
    }
    panic!("never settled: {:?}", agent.report())
}

/// The report once it satisfies a condition.
pub(crate) async fn eventually(
    handle: &Handle,
    agent: &Agent,
    condition: impl Fn(&NodeReport) -> bool,
) -> NodeReport {
    for _ in 0..100_000 {
        handle.sleep(Duration::from_millis(1)).await;
        let report = agent.report();
        if condition(&report) {
            return report;
        }
    }
    panic!("never true: {:?}", agent.report())
}

pub(crate) fn problem_of(health: &VolumeHealth) -> &Problem {
    match health {
        VolumeHealth::Unavailable(problem) | VolumeHealth::Faulted(problem) => problem,
        VolumeHealth::Creating | VolumeHealth::Online => panic!("no problem: {health:?}"),
    }
}

/// A node on /disk that serves volume 1, and its pool.
pub(crate) async fn with_one_volume(handle: &Handle) -> (Rc<Node>, Agent, Option<PoolId>) {
    let node = Node::with_disk("/disk", 64 * MIB);
    let agent = node.start(handle).await;
    agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
    let id = settled(handle, &agent).await.pools[0].id;
    (node, agent, id)
}

/// The desired state of a pool that exists, on these disks.
pub(crate) fn on_disks(index: u64, id: Option<PoolId>, paths: &[&str]) -> DesiredNode {
    let disk = |path: &&str| DesiredDisk { path: (*path).to_owned(), overwrite_foreign_data: false };
    let mut desired = desired(index);
    desired.pools[0].id = id;
    desired.pools[0].disks = paths.iter().map(disk).collect();
    desired
}

/// Desired state of `on_disks`, with a volume that was there once.
pub(crate) fn with_volume(index: u64, id: Option<PoolId>, paths: &[&str]) -> DesiredNode {
    let known = DesiredVolume { provision: Provision::Expect, ..wanted(1, MIB) };
    DesiredNode { volumes: vec![known].into(), ..on_disks(index, id, paths) }
}

pub(crate) fn pool_reason(report: &NodeReport) -> Option<Reason> {
    report.pools[0].problem.as_ref().map(|problem| problem.reason)
}

pub(crate) fn health_of(report: &NodeReport, number: u8) -> VolumeHealth {
    report.volumes.iter().find(|volume| volume.id == volume_id(number)).unwrap().health.clone()
}

/// Holders of the disk besides the test.
pub(crate) fn holders(node: &Node, path: &str) -> usize {
    Arc::strong_count(node.disks.borrow()[path].as_ref().unwrap()) - 1
}
