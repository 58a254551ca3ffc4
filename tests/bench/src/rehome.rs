//! Cost of a node's death to the leader of a large cluster: failover, the wait for the node, replacement and
//! rebuild of all its replicas.
//!
//! The leader is the real state machine with default settings, alone in its group and on a disk that keeps
//! nothing. Time is simulated. The daemons are played on the same thread, and count towards the result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use basalt_clock::Instant;
use basalt_core::{
    ClientRequest, Config, Hello, Limits, Member, NODE_PROTOCOL, NodeMessage, Now, Reply, ReplyTo, Role,
    SessionId, Start, Timing, ToNode,
};
use basalt_desired::{DesiredNode, DesiredVolume, MirrorPhase, MirrorReport, ReplicaReport, SetRequest};
use basalt_model::{
    AllowedHosts, AnaState, BootId, Bytes, ClusterId, Cores, FeatureLevel, InstanceId, Listener, MemberId,
    Mutation, NodeName, NodeObserved, NodeSpec, PathObserved, PoolHealth, PoolId, PoolObserved, PoolSpec,
    ReplicaRole, Report, Revision, Selector, State, Timestamp, Transport, Volume, VolumeHealth,
    VolumeObserved, VolumeSpec, VolumeState,
};
use basalt_raft::{Disk, DiskError, DiskFile};

use crate::pool::large::memory_mib;
use crate::pool::rig::processor_time;

/// Nodes among which the replicas of a volume are placed.
const RACK: u32 = 50;
/// Volumes that are asked for in one tick.
const BURST: u32 = 500;
/// NQN of the host of every volume.
pub(crate) const HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:5f0c1a52-7a41-4c0e-9d55-0b6f3c2e8a17";

/// Result of the measurement.
#[derive(Debug)]
pub(crate) struct Rehomed {
    /// CPU time from the death until all volumes of the node have three replicas elsewhere.
    pub(crate) cpu: Duration,
    /// Peak memory of the process in MiB, the writing of raft snapshots included.
    pub(crate) peak_mib: f64,
}

/// Builds a cluster whose volumes have three replicas, and lets one node die. Needs at least four nodes.
pub(crate) fn measure(nodes: u32, volumes: u32) -> Result<Rehomed> {
    let mut cluster = Cluster::start(nodes)?;
    let online = |volume: &Volume| volume.state == VolumeState::Online;
    for number in 0..volumes {
        let rack = u64::from(number) * u64::from(nodes) / u64::from(volumes) / u64::from(RACK);
        cluster.ask(create_volume(number, rack)?)?;
        if (number + 1) % BURST == 0 {
            cluster.tick()?;
        }
    }
    cluster.run_until(|state| {
        state.volumes().len() == volumes as usize && state.volumes().values().all(online)
    })?;
    let victim = node_name(0)?;
    let affected: Vec<_> = cluster.leader.state().ids_on(&victim).collect();
    ensure!(!affected.is_empty(), "the node has no volume");
    let before = processor_time()?;
    cluster.kill(SessionId(0))?;
    cluster.run_until(|state| {
        state.ids_on(&victim).next().is_none()
            && affected.iter().all(|id| state.volumes().get(id).is_some_and(online))
    })?;
    Ok(Rehomed { cpu: processor_time()? - before, peak_mib: memory_mib("VmHWM:")? })
}

struct Cluster {
    leader: Member<NullDisk>,
    now: Now,
    daemons: BTreeMap<SessionId, NodeName>,
    dead: Option<NodeName>,
    requests: u64,
}

impl Cluster {
    fn start(nodes: u32) -> Result<Self> {
        let member = basalt_model::Member {
            id: MemberId::new(1).context("no member id")?,
            disk: None,
            replaces: None,
            peer_address: "leader:1".to_owned(),
            api_address: "leader:2".to_owned(),
            supports: FeatureLevel::SUPPORTED,
            version: String::new(),
        };
        let config = Config {
            member,
            start: Start::Bootstrap { cluster: ClusterId::from_random(1), others: Vec::new() },
            initial_level: FeatureLevel::SUPPORTED,
            peers: Vec::new(),
            timing: Timing::default(),
            limits: Limits::default(),
        };
        let now = Now { monotonic: Instant::ORIGIN, wall: Timestamp(0) };
        let leader = Member::open(config, NullDisk, now, 1)?;
        let mut cluster = Self { leader, now, daemons: BTreeMap::new(), dead: None, requests: 0 };
        cluster.tick()?;
        ensure!(cluster.leader.status().role == Role::Leader, "the only member does not lead");
        (0..nodes).try_for_each(|number| cluster.ask(put_node(number)?))?;
        cluster.tick()?;
        for number in 0..nodes {
            let hello = Hello {
                cluster: None,
                node: node_name(number)?,
                instance: InstanceId::from_random(number.into()),
                boot: BootId::from_random(1),
                version_min: NODE_PROTOCOL.0,
                version_max: NODE_PROTOCOL.1,
                features: BTreeSet::new(),
                revision: Revision(0),
                is_urgent: false,
            };
            cluster.daemons.insert(SessionId(number.into()), hello.node.clone());
            cluster.leader.node_message(SessionId(number.into()), NodeMessage::Hello(hello));
        }
        cluster.run_until(|state| state.nodes().values().all(|node| node.liveness.is_live()))?;
        Ok(cluster)
    }

    fn ask(&mut self, mutation: Mutation) -> Result<()> {
        self.requests += 1;
        let id = self.requests.to_string().parse()?;
        self.leader.request(ClientRequest::Mutate { id, mutation }, ReplyTo(self.requests));
        Ok(())
    }

    /// Ends a daemon. The nodes that share a volume with it notice that.
    fn kill(&mut self, session: SessionId) -> Result<()> {
        self.leader.node_closed(session);
        self.dead = self.daemons.remove(&session);
        let state = self.leader.state();
        let shared = self.dead.iter().flat_map(|dead| state.volumes_on(dead)).flat_map(Volume::placements);
        let peers: BTreeSet<_> = shared.map(|placement| &placement.node).collect();
        let peers = self.daemons.iter().filter(|(_, node)| peers.contains(node));
        let orders: Vec<_> =
            peers.filter_map(|(session, node)| Some((*session, state.desired(node)?))).collect();
        orders.iter().try_for_each(|(session, desired)| self.answer(*session, desired))
    }

    fn run_until(&mut self, done: impl Fn(&State) -> bool) -> Result<()> {
        let deadline = self.now.monotonic + Duration::from_secs(1_800);
        while !done(self.leader.state()) {
            ensure!(self.now.monotonic < deadline, "the cluster has not settled in 30 simulated minutes");
            self.tick()?;
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<()> {
        let Timing { tick, node_heartbeat, .. } = Timing::default();
        self.now.monotonic += tick;
        self.leader.tick(self.now);
        if u128::from(self.now.monotonic.as_nanos()).is_multiple_of(node_heartbeat.as_nanos()) {
            self.daemons
                .keys()
                .for_each(|session| self.leader.node_message(*session, NodeMessage::Heartbeat));
        }
        let outputs = self.leader.take_outputs()?;
        if let Some(job) = self.leader.begin_snapshot()? {
            self.leader.finish_snapshot(job.run()?)?;
        }
        if let Some((_, reply)) = outputs.replies.iter().find(|(_, reply)| matches!(reply, Reply::Failed(_)))
        {
            bail!("a request failed: {reply:?}");
        }
        let mut newest: BTreeMap<SessionId, Arc<DesiredNode>> = BTreeMap::new();
        for (session, message) in outputs.nodes {
            match message {
                ToNode::Desired { desired, .. } => drop(newest.insert(session, desired)),
                ToNode::DesiredDelta { .. } => bail!("a daemon that takes no deltas was sent one"),
                ToNode::Refused(refusal) => bail!("a daemon was refused: {refusal}"),
                ToNode::Welcome(_) | ToNode::DataKeys { .. } | ToNode::HeartbeatAck { .. } => {}
            }
        }
        newest.into_iter().try_for_each(|(session, desired)| self.answer(session, &desired))
    }

    /// Reports that a daemon has done everything.
    fn answer(&mut self, session: SessionId, desired: &DesiredNode) -> Result<()> {
        let pool = PoolObserved {
            id: Some(PoolId::from_random(session.0.into())),
            health: PoolHealth::Online,
            capacity: Bytes(1 << 50),
            allocation_unit: Volume::SIZE_UNIT,
            ..PoolObserved::default()
        };
        let path = PathObserved {
            node: desired.node.parse()?,
            address: desired.listeners[0].advertise,
            ana: AnaState::Optimized,
        };
        let observe = |order: &DesiredVolume| VolumeObserved {
            health: VolumeHealth::Online,
            size: Bytes(order.size),
            generation: order.generation.0,
            allocated: Some(Bytes(order.size)),
            paths: vec![path.clone()],
            replica: replica_report(order, |node| {
                self.dead.as_ref().is_some_and(|dead| dead.as_str() == node)
            })
            .map(Into::into),
            ..VolumeObserved::default()
        };
        let report = Report {
            revision: basalt_model::Revision(desired.revision.index),
            space: Default::default(),
            newer: Default::default(),
            full: true,
            gone: Vec::new(),
            observed: Some(NodeObserved {
                pools: [("pool".parse()?, pool)].into(),
                ..NodeObserved::default()
            }),
            volumes: desired.volumes.iter().map(|order| (order.id, observe(order))).collect(),
            deleted: desired.tombstones.iter().map(|order| (order.volume, order.generation.0)).collect(),
            reservations: BTreeMap::new(),
            trash: BTreeMap::new(),
        };
        self.leader.node_message(session, NodeMessage::Report(report));
        Ok(())
    }
}

/// Report of a replica. Its mirror drops the dead nodes, and ends each rebuild and snapshot at once.
pub(crate) fn replica_report(order: &DesiredVolume, is_dead: impl Fn(&str) -> bool) -> Option<ReplicaReport> {
    let all = order.replication.as_ref()?;
    let target = all.replicas.iter().find(|replica| Some(replica.id) == all.target);
    let mirror = || {
        let counts = |role| matches!(role, ReplicaRole::InSync | ReplicaRole::Rebuilding);
        let wanted = all.replicas.iter().filter(|replica| counts(replica.role) && !is_dead(&replica.node));
        let members: BTreeSet<_> = wanted.map(|replica| replica.id).collect();
        let differs =
            all.replicas.iter().any(|replica| replica.role.is_member() != members.contains(&replica.id));
        let taken = all.snapshots_to_take.iter().filter(|_| !differs);
        let snapshots = taken.map(|id| (*id, members.clone())).collect();
        MirrorReport {
            epoch: order.epoch,
            phase: MirrorPhase::Serving,
            stored_version: all.set_version,
            request: differs.then_some(SetRequest { from: all.set_version, members }),
            rebuilds: BTreeMap::new(),
            failures: BTreeMap::new(),
            snapshots,
            awaited: Default::default(),
        }
    };
    Some(ReplicaReport {
        id: all.local,
        block_size: Some(4096),
        silent_target: target.filter(|target| is_dead(&target.node)).map(|_| order.epoch),
        stored: None,
        hosts: if order.content.is_snapshot() { BTreeSet::new() } else { [HOST.to_owned()].into() },
        copied_percent: None,
        mirror: (all.target == Some(all.local)).then(mirror),
        write_through: false,
        silent_hosts: Default::default(),
    })
}

fn node_name(number: u32) -> Result<NodeName> {
    Ok(format!("storage-{number:04}").parse()?)
}

fn put_node(number: u32) -> Result<Mutation> {
    let labels = [("rack".to_owned(), (number / RACK).to_string())].into();
    let spec = node_spec("192.0.2.1:4420".parse()?, "/dev/nvme0n1", labels)?;
    Ok(Mutation::PutNode { name: node_name(number)?, uid: None, spec })
}

/// Spec of a node with one reactor, and one disk in a pool named `pool`.
pub(crate) fn node_spec(
    address: SocketAddr,
    disk: &str,
    labels: BTreeMap<String, String>,
) -> Result<NodeSpec> {
    let pool = PoolSpec { disks: vec![disk.parse()?], labels, ..PoolSpec::default() };
    Ok(NodeSpec {
        listeners: vec![Listener { transport: Transport::Tcp, bind: address, advertise: address }],
        address: address.ip(),
        pools: [("pool".parse()?, pool)].into(),
        cores: Cores::Count(1),
        unschedulable: false,
        unsafe_no_iommu: false,
    })
}

fn create_volume(number: u32, rack: u64) -> Result<Mutation> {
    let spec = VolumeSpec {
        size: Bytes(u64::from(1 + number % 17) << 30),
        replicas: 3,
        replica_policy: Default::default(),
        thin: true,
        allowed_hosts: AllowedHosts([HOST.parse()?].into()),
        selector: Selector { labels: [("rack".to_owned(), rack.to_string())].into(), ..Selector::default() },
        reclaim: Default::default(),
        source: None,
        ..VolumeSpec::default().with_checksums(Some(false))
    };
    let uid = format!("{number:036}");
    Ok(Mutation::CreateVolume {
        name: format!("pvc-{uid}").parse()?,
        uid: Some(uid.parse()?),
        adopt: None,
        spec,
    })
}

/// Empty directory that keeps nothing, and each of its files.
struct NullDisk;

impl Disk for NullDisk {
    type File = Self;

    fn list(&self) -> Result<Vec<String>, DiskError> {
        Ok(Vec::new())
    }

    fn create(&mut self, _: &str) -> Result<Self, DiskError> {
        Ok(Self)
    }

    fn open(&mut self, _: &str) -> Result<Self, DiskError> {
        Ok(Self)
    }

    fn rename(&mut self, _: &str, _: &str) -> Result<(), DiskError> {
        Ok(())
    }

    fn remove(&mut self, _: &str) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}

impl DiskFile for NullDisk {
    fn length(&self) -> Result<u64, DiskError> {
        Ok(0)
    }

    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_at(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn truncate(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volumes_of_a_dead_node_get_new_homes() {
        assert!(measure(6, 40).unwrap().peak_mib > 0.0);
        assert!(
            measure(3, 1).unwrap_err().to_string().contains("has not settled"),
            "no node is left for a third replica"
        );
    }
}
