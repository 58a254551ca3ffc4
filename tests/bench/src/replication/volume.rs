//! Thin volume with a node for each replica. This file gives the orders of the control plane; the first node
//! is the target.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_bdev::{BlockDevice, BlockSize};
use basalt_desired::{
    AllowedHosts, AttachedHosts, Content, DesiredDisk, DesiredNode, DesiredPool, DesiredReplica,
    DesiredReplication, DesiredVolume, EXTENT_BYTES_DEFAULT, HostSecret, Listener, MirrorPhase, MirrorReport,
    NodeReport, Provision, ReplicaReport, ReplicaRole, Transport, VolumeHealth,
};
use basalt_device_mem::{DelayDevice, Delays, RamDevice};
use basalt_ids::{ClusterId, Epoch, Generation, PoolLayout, ReplicaId, Revision, SetVersion, VolumeId};
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::{Load, LoadReport, Work};
use basalt_nvmf_tcp::host::{TcpHostOptions, blocking};
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_reactor::Polling;
use uuid::Uuid;

use super::node::Node;
use crate::pool::rig::Rig;

pub(crate) const NQN: &str = "nqn.2026-01.storage.basalt:bench-replication";
/// Bytes of a disk beyond its replica.
const POOL_SPARE_BYTES: u64 = 128 << 20;

/// Properties of a volume and its nodes.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) bytes: u64,
    /// Bytes from the start that hold data. The disks have no room for more.
    pub(crate) filled_bytes: u64,
    /// Time that a disk takes for a request.
    pub(crate) delay: Option<Duration>,
    /// Core to which all nodes are pinned.
    pub(crate) core: Option<usize>,
    pub(crate) polling: Polling,
    /// Memory of each pool for checksums; none for a volume without them.
    pub(crate) checksum_memory: Option<u64>,
}

impl Setup {
    /// Full volume on nodes that do not spin, so that all of their CPU time is work.
    pub(crate) fn new(bytes: u64) -> Self {
        let polling = Polling::Adaptive { spin: Duration::ZERO };
        Self { bytes, filled_bytes: bytes, delay: None, core: None, polling, checksum_memory: None }
    }

    fn ram_disk(&self) -> Result<Arc<dyn BlockDevice>> {
        let mut disk: Arc<dyn BlockDevice> = Arc::new(RamDevice::new(
            "ram",
            Uuid::nil(),
            BlockSize::B512,
            self.filled_bytes + POOL_SPARE_BYTES,
        )?);
        // Fresh memory stalls its first writer for milliseconds per huge page, which no disk does.
        Rig::new()?.fill(&*disk)?;
        if let Some(delay) = self.delay {
            disk = Arc::new(DelayDevice::new(disk, Delays { read: delay, write: delay, flush: delay }));
        }
        Ok(disk)
    }
}

pub(crate) struct Volume {
    nodes: Vec<Node>,
    /// Order of the replicas, one for each node. A single node does not get it.
    order: DesiredReplication,
    setup: Setup,
    revision: u64,
    attached: AttachedHosts,
}

impl Volume {
    /// Serves a volume and writes all of it. `delay` is the time that its disks take for a request.
    pub(super) fn filled(replicas: u8, bytes: u64, delay: Option<Duration>) -> Result<Self> {
        Self::with(replicas, Setup { delay, ..Setup::new(bytes) })
    }

    /// Serves a volume, and writes as much of it as `setup` says.
    pub(crate) fn with(replicas: u8, setup: Setup) -> Result<Self> {
        Self::on((0..replicas).map(|_| setup.ram_disk()).collect::<Result<_>>()?, setup)
    }

    /// The same with a replica on each of these disks.
    pub(crate) fn on(disks: Vec<Arc<dyn BlockDevice>>, setup: Setup) -> Result<Self> {
        let order = DesiredReplication {
            local: ReplicaId(1),
            target: None,
            set_version: SetVersion(1),
            replicas: Vec::new(),
            block_size: Some(512),
            served_size: setup.bytes,
            key: basalt_desired::LinkKey([1; 16]),
            authenticated: true,
            rebuild_bandwidth: None,
            snapshots_to_take: Vec::new(),
            snapshots: Vec::new(),
            write_through: false,
            has_replacement: false,
        };
        let mut volume =
            Self { nodes: Vec::new(), order, setup, revision: 1, attached: AttachedHosts::default() };
        for (id, disk) in (1..).zip(disks) {
            volume.add(ReplicaId(id), ReplicaRole::InSync, disk)?;
        }
        volume.create()?;
        if volume.nodes.len() > 1 {
            volume.order.target = Some(ReplicaId(1));
            volume.send()?;
            until(&volume.nodes[0], |report| {
                mirror(report).filter(|mirror| mirror.phase == MirrorPhase::Serving)
            })?;
        }
        volume.run(&Load {
            bytes: 128 << 10,
            region: Some(setup.filled_bytes),
            ..Load::new(1, Work::Fill)
        })?;
        if setup.checksum_memory.is_some() {
            until(&volume.nodes[0], |report| {
                report.volumes.first()?.integrity.as_ref()?.unverified.filter(|blocks| *blocks == 0)
            })?;
        }
        Ok(volume)
    }

    pub(super) fn run(&self, load: &Load) -> Result<LoadReport> {
        self.load(load, Digests::default())
    }

    pub(super) fn run_with_digests(&self, load: &Load) -> Result<LoadReport> {
        self.load(load, Digests { header: true, data: true })
    }

    /// Address of the target.
    pub(crate) fn address(&self) -> SocketAddr {
        self.order.replicas[0].addresses[0]
    }

    /// Admits hosts by their Secrets, and waits until the target has them.
    pub(super) fn admit(&mut self, secrets: BTreeMap<String, HostSecret>) -> Result<()> {
        let revision = Some(self.revision);
        self.attached = AttachedHosts { revision, secrets, ..AttachedHosts::default() };
        self.send()?;
        until(&self.nodes[0], |report| (report.volumes.first()?.attached_revision == revision).then_some(()))
    }

    /// Returns true if a replica misses its target, or the mirror a replica.
    pub(super) fn has_lost_lease(&self) -> Result<bool> {
        let reports = self.nodes.iter().map(Node::report).collect::<Result<Vec<_>>>()?;
        let mut replicas = reports.iter().filter_map(|report| report.volumes.first()?.replica.as_ref());
        Ok(replicas.any(ReplicaReport::is_urgent))
    }

    /// CPU time of all nodes.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        self.nodes.iter().map(Node::cpu_time).sum()
    }

    pub(super) fn rebuilt_bytes(&self) -> Result<u64> {
        self.nodes[0].rebuilt_bytes()
    }

    /// Takes the last replica out of the in-sync set.
    pub(super) fn drop_last(&mut self) -> Result<()> {
        self.last()?.role = ReplicaRole::Leaving;
        self.send()?;
        self.commit(ReplicaRole::OutOfSync)
    }

    /// Drops the last replica, and puts a blank one on a new node.
    pub(super) fn replace_last(&mut self) -> Result<()> {
        self.drop_last()?;
        let id = ReplicaId(self.last()?.id.0 + 1);
        self.order.replicas.pop();
        self.nodes.pop();
        self.add(id, ReplicaRole::OutOfSync, self.setup.ram_disk()?)?;
        self.create()
    }

    /// Orders the rebuild of the last replica, with a limit in bytes per second.
    pub(super) fn rebuild(&mut self, bandwidth: Option<u64>) -> Result<()> {
        self.order.rebuild_bandwidth = bandwidth;
        self.last()?.role = ReplicaRole::Rebuilding;
        self.send()
    }

    pub(super) fn await_rebuilt(&mut self) -> Result<()> {
        self.commit(ReplicaRole::InSync)
    }

    fn load(&self, load: &Load, digests: Digests) -> Result<LoadReport> {
        let host = HostOptions::new(Nqn::new(NQN)?, Nqn::new(&format!("{NQN}-host"))?, HostId([2; 16]));
        let options = TcpHostOptions { address: self.address(), host, digests };
        let report =
            blocking::load(&options, load, None, Polling::Adaptive { spin: Duration::ZERO }, |_| {})?;
        ensure!(report.failed == 0, "commands failed: {:?}", report.failures);
        Ok(report)
    }

    fn last(&mut self) -> Result<&mut DesiredReplica> {
        self.order.replicas.last_mut().context("no replica")
    }

    /// Waits for the mirror's request about the last replica, and commits it.
    fn commit(&mut self, role: ReplicaRole) -> Result<()> {
        let request = until(&self.nodes[0], |report| mirror(report)?.request)?;
        let members = self.nodes.len() - usize::from(!role.is_member());
        ensure!(request.members.len() == members, "a member has failed: {request:?}");
        self.last()?.role = role;
        self.order.set_version.0 += 1;
        self.send()?;
        let version = self.order.set_version;
        until(&self.nodes[0], |report| (mirror(report)?.stored_version == version).then_some(()))
    }

    fn add(&mut self, id: ReplicaId, role: ReplicaRole, disk: Arc<dyn BlockDevice>) -> Result<()> {
        let node = Node::start(disk, self.setup)?;
        node.apply(node_order(self.revision, Vec::new()))?;
        let addresses = vec![until(&node, |report| report.endpoints.first().copied())?];
        let slot = u8::try_from(self.nodes.len())?;
        self.order.replicas.push(DesiredReplica {
            id,
            node: format!("node-{id}"),
            addresses,
            slot,
            role,
            rdma_addresses: Vec::new(),
        });
        self.nodes.push(node);
        Ok(())
    }

    /// Sends the orders, and waits until all copies exist.
    fn create(&mut self) -> Result<()> {
        self.send()?;
        let online =
            |report: &NodeReport| (report.volumes.first()?.health == VolumeHealth::Online).then_some(());
        self.nodes.iter().try_for_each(|node| until(node, online))
    }

    fn send(&mut self) -> Result<()> {
        self.revision += 1;
        for (node, replica) in self.nodes.iter().zip(&self.order.replicas).rev() {
            let order = DesiredReplication { local: replica.id, ..self.order.clone() };
            let volume = volume_order(order.served_size, (self.nodes.len() > 1).then_some(order));
            let mut volume = DesiredVolume { attached: self.attached.clone(), ..volume };
            volume.policy.checksums = self.setup.checksum_memory.is_some();
            node.apply(node_order(self.revision, vec![volume]))?;
        }
        Ok(())
    }
}

fn mirror(report: &NodeReport) -> Option<MirrorReport> {
    report.volumes.first()?.replica.as_ref()?.mirror.clone()
}

/// Waits until a node's report has something.
fn until<T>(node: &Node, find: impl Fn(&NodeReport) -> Option<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        let report = node.report()?;
        if let Some(found) = find(&report) {
            return Ok(found);
        }
        ensure!(started.elapsed() < Duration::from_secs(60), "a node does not get on: {report:?}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn node_order(index: u64, volumes: Vec<DesiredVolume>) -> DesiredNode {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let pool = DesiredPool {
        renewal: None,
        name: "pool".to_owned(),
        id: None,
        layout: PoolLayout::default(),
        extent_bytes: EXTENT_BYTES_DEFAULT,
        disks: vec![DesiredDisk { path: "/ram".to_owned(), overwrite_foreign_data: true }],
        former: Vec::new(),
        checkpoint: 0,
        driver: Default::default(),
        cache: None,
        former_cache: Vec::new(),
        newer: None,
        refuses_renewal: false,
        may_shrink: false,
    };
    DesiredNode {
        cluster: ClusterId::from_random(1),
        node: "node".to_owned(),
        revision: Revision { incarnation: 1, index },
        cores: None,
        listeners: vec![Listener { transport: Transport::Tcp, bind: any_port, advertise: any_port }],
        pools: vec![pool],
        volumes: volumes.into(),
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

fn volume_order(size: u64, replication: Option<DesiredReplication>) -> DesiredVolume {
    let id = VolumeId::from_random(1);
    DesiredVolume {
        key: None,
        id,
        generation: Generation(1),
        epoch: Epoch { incarnation: 1, counter: 1 },
        name: "measured".to_owned(),
        pool: "pool".to_owned(),
        size,
        thin: true,
        policy: Default::default(),
        content: Content::Blank,
        provision: Provision::Create,
        nqn: NQN.to_owned(),
        expendable: false,
        in_backup: false,
        claim: None,
        provenance: None,
        nsid: 1,
        uuid: id.to_bytes(),
        nguid: id.to_bytes(),
        serial: "BSLTBENCH".to_owned(),
        serve: true,
        allowed_hosts: AllowedHosts::Any,
        attached: AttachedHosts::default(),
        replication,
    }
}
