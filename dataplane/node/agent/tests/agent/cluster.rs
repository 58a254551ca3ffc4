//! Three nodes and a multipath host on a simulated network. The test is the control plane; set changes are
//! committed for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::nvme_tcp::{NvmeTcpExporter, NvmeTcpListeners};
use basalt_agent::{Agent, AgentConfig, Owner, Refused, Transports};
use basalt_desired::{
    DesiredNode, DesiredReplica, DesiredReplication, DesiredSocket, DesiredVolume, Listener, MirrorPhase,
    MirrorReport, ReplicaRole, Reservation, Tombstone, Transport, TrashedVolume, VolumeHealth, VolumeReport,
};
use basalt_dma::Buffer;
use basalt_ids::{PoolId, ReplicaId, SetVersion, VolumeId};
use basalt_lvol::VolumeStatus;
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::{ReadWrite, Status};
use basalt_nvmf_host::{Command, Data, HostOptions, IoCommand};
use basalt_nvmf_rdma::RdmaMeter;
use basalt_nvmf_rdma::fake::FakeProvider;
use basalt_nvmf_target::{Target, TargetOptions};
use basalt_nvmf_tcp::host::{AsyncMultipath, Multipath, MultipathOptions};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};
use basalt_nvmf_transport::{HostId, HostIdentity, Nqn};
use basalt_reactor::sim::{NodeId, World, WorldOptions};
use basalt_reactor::{Handle, Progress, Reactor, ReactorOptions};

use crate::guest::Socket;
use crate::node::{Node, desired, wanted};
use crate::support::{Bytes, MIB, volume_id};

/// Machine of the host, after those of the nodes.
pub(crate) const HOST: usize = 3;
pub(crate) const HOST_NQN: &str = "nqn.2026-01.example:host";

pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) machines: Vec<NodeId>,
    pub(crate) nodes: Vec<Rc<Node>>,
    daemons: BTreeMap<usize, (Agent, Arc<Target>)>,
    pub(crate) host: Option<AsyncMultipath>,
    reactors: BTreeMap<usize, Reactor>,
    /// Orders; the host uses the first. The slot of a replica is its node, and other volumes are on node 0.
    pub(crate) volumes: Vec<DesiredVolume>,
    pub(crate) tombstones: BTreeMap<usize, Tombstone>,
    pub(crate) trash: Vec<TrashedVolume>,
    pub(crate) reservations: BTreeMap<VolumeId, Reservation>,
    /// Pools that are ordered with the driver vfio, by node.
    pub(crate) vfio_pools: BTreeMap<usize, PoolId>,
    pub(crate) sockets: BTreeMap<usize, DesiredSocket>,
    pub(crate) listens_by_rdma: bool,
    /// Nodes that get no orders.
    pub(crate) unreached: BTreeSet<usize>,
    /// Socket and RDMA device of each daemon.
    pub(crate) listening: BTreeMap<usize, Socket>,
    pub(crate) rdma: BTreeMap<usize, (Arc<FakeProvider>, RdmaMeter)>,
    /// Polls of tasks, on all machines.
    pub(crate) polls: usize,
    config: AgentConfig,
    buffer_bytes: usize,
    revision: u64,
}

pub(crate) fn address(machine: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(machine).unwrap() + 1], 4420))
}

/// Portal of a node. It listens while a volume asks for iSCSI.
pub(crate) fn portal(node: usize) -> SocketAddr {
    SocketAddr::new(address(node).ip(), 3260)
}

pub(crate) fn replica(id: u32, node: u8, role: ReplicaRole) -> DesiredReplica {
    DesiredReplica {
        id: ReplicaId(id),
        node: format!("n{node}"),
        addresses: vec![address(node.into())],
        slot: node,
        role,
        rdma_addresses: vec![address(node.into())],
    }
}

/// Replicas on the first nodes, without a target.
pub(crate) fn replication(roles: &[ReplicaRole]) -> DesiredReplication {
    DesiredReplication {
        local: ReplicaId(1),
        target: None,
        set_version: SetVersion(1),
        replicas: (0..).zip(roles).map(|(node, role)| replica(u32::from(node) + 1, node, *role)).collect(),
        block_size: None,
        served_size: MIB,
        key: basalt_desired::LinkKey([9; 16]),
        authenticated: true,
        rebuild_bandwidth: None,
        snapshots_to_take: Vec::new(),
        snapshots: Vec::new(),
        write_through: false,
        has_replacement: false,
    }
}

impl Cluster {
    /// Running nodes, and an order for volume 1 without replicas that is not sent yet.
    pub(crate) fn new() -> Self {
        let nodes = (0..HOST).map(|_| Node::with_disk("/disk", 32 * MIB)).collect();
        Self::of(nodes, WorldOptions::default(), AgentConfig::default(), 32 << 20)
    }

    /// Same as `new`, with these nodes and settings.
    pub(crate) fn of(
        nodes: Vec<Rc<Node>>,
        world: WorldOptions,
        config: AgentConfig,
        buffer_bytes: usize,
    ) -> Self {
        let world = World::new(1, world);
        let mut cluster = Self {
            machines: (0..=HOST).map(|machine| world.add_node(address(machine).ip())).collect(),
            world,
            nodes,
            daemons: BTreeMap::new(),
            host: None,
            reactors: BTreeMap::new(),
            volumes: vec![DesiredVolume { thin: true, ..wanted(1, MIB) }],
            tombstones: BTreeMap::new(),
            trash: Vec::new(),
            reservations: BTreeMap::new(),
            vfio_pools: BTreeMap::new(),
            sockets: BTreeMap::new(),
            listens_by_rdma: false,
            unreached: BTreeSet::new(),
            listening: BTreeMap::new(),
            rdma: BTreeMap::new(),
            config,
            buffer_bytes,
            revision: 0,
            polls: 0,
        };
        cluster.boot(HOST);
        (0..HOST).for_each(|node| cluster.start(node));
        cluster
    }

    /// Creates the volume with so many replicas, serves it from node 0, and connects the host.
    pub(crate) fn serve(self, replicas: usize) -> Self {
        self.serve_as(replication(&vec![ReplicaRole::InSync; replicas]))
    }

    pub(crate) fn serve_as(mut self, order: DesiredReplication) -> Self {
        let replicas = order.replicas.len();
        self.volumes[0].replication = Some(order);
        self.send();
        self.until(|cluster| (0..replicas).all(|node| cluster.is_online(node, 1)));
        self.order().block_size = Some(512);
        self.move_to(0);
        self.connect();
        self
    }

    fn boot(&mut self, machine: usize) -> Handle {
        let options = ReactorOptions { buffer_bytes: self.buffer_bytes, ..ReactorOptions::default() };
        let reactor = Reactor::new(Box::new(self.world.driver(self.machines[machine])), &options);
        self.reactors.entry(machine).or_insert(reactor).handle()
    }

    pub(crate) fn start(&mut self, node: usize) {
        let (handle, target) = (self.boot(node), Target::new(TargetOptions::default()));
        let tcp = TcpTarget::start(&handle, Arc::clone(&target), TcpTargetOptions::default());
        let mut ports = self.nodes[node].ports();
        ports.exporters.push(Rc::new(NvmeTcpExporter::new(&handle, Arc::clone(&target))));
        ports.listeners = Rc::new(NvmeTcpListeners::new(Arc::clone(&target), tcp, Vec::new()));
        let (rdma, rdma_meter) = self.rdma.entry(node).insert_entry(Default::default()).get().clone();
        let sockets = Arc::new(self.listening.entry(node).insert_entry(Socket::default()).get().clone());
        ports.transports = Some(Transports {
            target: Arc::clone(&target),
            siblings: Vec::new(),
            rdma,
            rdma_meter,
            iscsi: Arc::default(),
            sockets,
        });
        // One node reaches its pool by messages, as on a machine with several reactors.
        let owner = if node == 1 { Owner::Remote(handle.remote()) } else { Owner::Local };
        let config = AgentConfig { owners: vec![owner], ..self.config.clone() };
        let agent = self.run(node, async move { Agent::start(&handle, config, ports).await });
        self.daemons.insert(node, (agent.unwrap(), target));
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.world.kill(self.machines[node]);
        self.daemons.remove(&node);
        self.reactors.remove(&node);
    }

    /// Cuts a node off from all machines, and for good from the control plane.
    pub(crate) fn isolate(&mut self, node: usize) {
        for other in (0..=HOST).filter(|other| *other != node) {
            self.world.partition(self.machines[node], self.machines[other]);
        }
        self.daemons.remove(&node);
    }

    /// Stops a node's reactor. Its connections stay open as long as that lives.
    pub(crate) fn freeze(&mut self, node: usize) -> Reactor {
        self.reactors.remove(&node).unwrap()
    }

    pub(crate) fn handle(&self, machine: usize) -> Handle {
        self.reactors[&machine].handle()
    }

    pub(crate) fn connect(&mut self) {
        let host = HostOptions::new(
            Nqn::new(&self.volumes[0].nqn).unwrap(),
            Nqn::new(HOST_NQN).unwrap(),
            HostId([1; 16]),
        );
        let options = MultipathOptions::new(host, (0..HOST).map(address).collect());
        self.host = Some(Multipath::new(&self.reactors[&HOST].handle(), options).into_async());
    }

    pub(crate) fn agent(&self, node: usize) -> Agent {
        self.daemons[&node].0.clone()
    }

    pub(crate) fn order(&mut self) -> &mut DesiredReplication {
        self.volumes[0].replication.as_mut().unwrap()
    }

    /// Sends the orders to all nodes that run.
    pub(crate) fn send(&mut self) {
        self.revision += 1;
        for (node, (agent, _)) in self.daemons.iter().filter(|(node, _)| !self.unreached.contains(node)) {
            let (agent, mut state) = (agent.clone(), self.desired(*node));
            if let Some(id) = self.vfio_pools.get(node) {
                (state.pools[0].id, state.pools[0].driver) = (Some(*id), basalt_desired::DiskDriver::Vfio);
            }
            drop(self.reactors[node].handle().spawn(async move {
                let applied = agent.apply(state).await;
                assert!(matches!(applied, Ok(()) | Err(Refused::NotKept(_))), "{applied:?}");
            }));
        }
    }

    pub(crate) fn desired(&self, node: usize) -> DesiredNode {
        let localize = |mut volume: DesiredVolume| {
            let Some(order) = &mut volume.replication else { return (node == 0).then_some(volume) };
            order.local = order.replicas.iter().find(|replica| usize::from(replica.slot) == node)?.id;
            Some(volume)
        };
        let live =
            self.volumes.iter().filter(|volume| self.trash.iter().all(|gone| gone.volume != volume.id));
        let transports = [Transport::Tcp].into_iter().chain(self.listens_by_rdma.then_some(Transport::Rdma));
        let iscsi = Listener { transport: Transport::Iscsi, bind: portal(node), advertise: portal(node) };
        DesiredNode {
            node: format!("n{node}"),
            listeners: transports
                .map(|transport| Listener { transport, bind: address(node), advertise: address(node) })
                .chain(self.volumes.iter().any(|volume| volume.policy.iscsi).then_some(iscsi))
                .collect(),
            sockets: self.sockets.get(&node).cloned().into_iter().collect(),
            volumes: live.cloned().filter_map(localize).collect(),
            tombstones: self.tombstones.get(&node).cloned().into_iter().collect(),
            trash: self.trash.clone(),
            reservations: Some(self.reservations.clone()),
            log_checksums: true,
            ..desired(self.revision)
        }
    }

    /// Makes a node the target at a new epoch, and waits until it serves.
    #[track_caller]
    pub(crate) fn move_to(&mut self, node: usize) {
        let replica = self.order().replicas.iter().find(|replica| usize::from(replica.slot) == node);
        self.order().target = Some(replica.unwrap().id);
        self.volumes[0].epoch.counter += 1;
        self.send();
        self.until(|cluster| cluster.phase(node) == Some(MirrorPhase::Serving));
    }

    /// Orders the rebuild of the replica at this place, and waits until it is in sync.
    #[track_caller]
    pub(crate) fn rebuild(&mut self, at: usize) {
        self.order().replicas[at].role = ReplicaRole::Rebuilding;
        self.send();
        self.until(|cluster| cluster.members()[at]);
    }

    /// For each replica, true if it is in sync.
    pub(crate) fn members(&self) -> Vec<bool> {
        let replicas = &self.volumes[0].replication.as_ref().unwrap().replicas;
        replicas.iter().map(|replica| replica.role.is_member()).collect()
    }

    pub(crate) fn report(&self, node: usize, number: u8) -> Option<VolumeReport> {
        self.daemons.get(&node)?.0.report().volumes.into_iter().find(|volume| volume.id == volume_id(number))
    }

    pub(crate) fn is_online(&self, node: usize, number: u8) -> bool {
        self.report(node, number).is_some_and(|report| report.health == VolumeHealth::Online)
    }

    /// Report of the mirror of the present epoch.
    pub(crate) fn mirror(&self, node: usize) -> Option<MirrorReport> {
        self.report(node, 1)?.replica?.mirror.filter(|mirror| mirror.epoch == self.volumes[0].epoch)
    }

    pub(crate) fn phase(&self, node: usize) -> Option<MirrorPhase> {
        self.mirror(node).map(|mirror| mirror.phase)
    }

    /// Hosts of the links to a node's replica.
    pub(crate) fn links(&self, node: usize) -> Vec<HostIdentity> {
        let replica = self.volumes[0].replication.as_ref().unwrap().replicas[node].id;
        let nqn = basalt_device_nvmf::replica_nqn(self.volumes[0].id, replica);
        self.daemons[&node].1.subsystem(nqn.as_str()).unwrap().hosts()
    }

    /// State and size of a node's path.
    pub(crate) fn path(&self, node: usize) -> Option<(AnaState, u64)> {
        let namespaces = self.daemons[&node].1.subsystem(&self.volumes[0].nqn)?.namespaces();
        Some((namespaces[0].ana(), namespaces[0].device().info().bytes()))
    }

    /// Runs all machines until a condition holds.
    #[track_caller]
    pub(crate) fn until(&mut self, condition: impl Fn(&Self) -> bool) {
        let end = self.world.now() + Duration::from_secs(60);
        for _ in 0..200_000 {
            let turns: Vec<_> = self.reactors.values_mut().map(Reactor::turn).collect();
            self.polls += turns.iter().map(|turn| turn.tasks).sum::<usize>();
            if turns.iter().any(|turn| turn.progress == Progress::Busy) || self.commit() {
                continue;
            }
            if condition(self) {
                return;
            }
            let next = turns.iter().filter_map(|turn| turn.next_timer).chain(self.world.next_event()).min();
            let Some(next) = next.filter(|next| *next < end) else { break };
            self.world.advance_to(next.max(self.world.now()));
        }
        let reports: Vec<_> = self.daemons.values().map(|(agent, _)| agent.report().volumes).collect();
        panic!("not true at {:?}: {reports:?}", self.world.now());
    }

    /// Commits what targets ask for; false if there is nothing.
    fn commit(&mut self) -> bool {
        let Some(volume) = self.volumes.first() else { return false };
        let before = (volume.clone(), self.reservations.clone());
        let request = (0..HOST).find_map(|node| self.mirror(node)?.request);
        if let Some(request) = request.filter(|request| request.from == self.order().set_version) {
            self.order().set_version.0 += 1;
            for replica in &mut self.order().replicas {
                if request.members.contains(&replica.id) {
                    replica.role = ReplicaRole::InSync;
                } else if replica.role.is_member() {
                    replica.role = ReplicaRole::OutOfSync;
                }
            }
        }
        let wishes = self.daemons.values().flat_map(|(agent, _)| agent.report().reservations);
        self.reservations.extend(wishes.map(|(volume, (_, wish))| (volume, wish)));
        let changed = before.0 != self.volumes[0] || before.1 != self.reservations;
        if changed {
            self.send();
        }
        changed
    }

    #[track_caller]
    pub(crate) fn run<T: 'static>(&mut self, machine: usize, work: impl Future<Output = T> + 'static) -> T {
        let mut task = self.reactors[&machine].handle().spawn(work);
        self.until(|_| task.is_done());
        task.take_output().unwrap()
    }

    /// Runs a long task of the host. Nothing is committed meanwhile, which saves a report at every step.
    pub(crate) fn run_load<T: 'static>(&mut self, work: impl Future<Output = T> + 'static) -> T {
        let (mut task, end) = (self.handle(HOST).spawn(work), self.world.now() + Duration::from_secs(3600));
        while !task.is_done() {
            let (mut is_busy, mut next) = (false, end);
            for turn in self.reactors.values_mut().map(Reactor::turn) {
                is_busy |= turn.progress == Progress::Busy;
                next = next.min(turn.next_timer.unwrap_or(end));
            }
            if !is_busy && !task.is_done() {
                next = next.min(self.world.next_event().unwrap_or(end));
                assert!(next < end, "the load hangs");
                self.world.advance_to(next.max(self.world.now()));
            }
        }
        task.take_output().unwrap()
    }

    pub(crate) fn pass(&mut self, seconds: u64) {
        let end = self.world.now() + Duration::from_secs(seconds);
        self.until(|cluster| cluster.world.now() >= end);
    }

    /// Runs a command of the host. Returns its data, or the status with which it failed.
    #[track_caller]
    pub(crate) fn command(&mut self, command: Command) -> Result<Vec<u8>, Status> {
        let host = self.host.clone().unwrap();
        let outcome = self.run(HOST, async move { host.run(command).await });
        let status = outcome.result.unwrap().status();
        if status.is_success() { Ok(outcome.payload.to_vec()) } else { Err(status.bare()) }
    }

    /// Fills a block of 512 bytes.
    #[track_caller]
    pub(crate) fn write(&mut self, block: u64, byte: u8) -> Result<(), Status> {
        let data = Data::ToController(Buffer::copy_of(&[byte; 512]).into());
        self.command(IoCommand::Write(one_block(block)).with(1, data)).map(drop)
    }

    #[track_caller]
    pub(crate) fn read(&mut self, block: u64) -> u8 {
        self.command(IoCommand::Read(one_block(block)).with(1, Data::ToHost(Buffer::zeroed(512)))).unwrap()[0]
    }

    /// First byte of a snapshot or of a volume that was never served, from a node's pool.
    pub(crate) fn stored(&mut self, node: usize, number: u8) -> Option<u8> {
        let VolumeStatus::Ready(_, device) = self.agent(node).pool("pool")?.volume(volume_id(number))? else {
            return None;
        };
        let bytes = Bytes::open(&self.reactors[&node].handle(), &*device);
        Some(self.run(node, async move { bytes.read(0, 4096).await.unwrap()[0] }))
    }
}

pub(crate) fn one_block(first_block: u64) -> ReadWrite {
    ReadWrite {
        first_block,
        block_count: 1,
        fua: false,
        limited_retry: false,
        deallocate: false,
        protection: 0,
    }
}
