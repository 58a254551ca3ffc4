//! Scenario `cluster`: both planes in one world. Members drive production agents, and hosts use the volumes
//! that clients have created.

pub(crate) mod body;
mod reserver;

use crate::control::{self, Shape, World as Control, node_name, pool_name};
use crate::data::verify_all;
use crate::data::world::{Later, World as Data};
use crate::event;
use crate::run::{Seed, Tally, Violation};
use basalt_clock::{Random, SeededRandom};
use basalt_lvol::id as lvol;
use basalt_model::{
    AllowedHosts, Bytes, Cores, DiskPath, HostNqn, Mutation, NodeSpec, PoolSpec, ReclaimPolicy, Selector,
    SnapshotName, VolumeChange, VolumeName, VolumeSpec, VolumeState,
};
use body::{AgentBody, Link};
use reserver::Reserver;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Operations of clients while faults strike.
const OPERATIONS: u64 = 900;

/// Requests of hosts while faults strike.
const REQUESTS: u64 = 1_500;

/// Faults that must have struck before the end.
const FAULTS: u64 = 24;

/// Volumes that hosts use.
const VOLUMES: usize = 4;

/// Volume that one host reserves and another must be denied.
const RESERVED: &str = "reserved";

/// Time limit of the phase with faults.
const TURMOIL_MAX: Duration = Duration::from_secs(400);

/// How long the cluster may take to recover after the last fault.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// Both halves of the cluster.
struct Cluster {
    control: Control,
    data: Data,
    links: Vec<Rc<Link>>,
    /// Hosts of the volume that is reserved, once it is in service.
    reserver: Option<Rc<Reserver>>,
}

/// Runs the scenario.
///
/// # Errors
/// The first violation.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let mut random = SeededRandom::new(seed.0 ^ 0xc105_7e12);
    let mut cluster = Cluster::new(&mut random);
    cluster.begin();
    cluster.turmoil(&mut random)?;
    cluster.calm()?;
    verify_all(&mut cluster.data)?;
    control::verify(&mut cluster.control)?;
    let mut tally = control::finish(cluster.control);
    let data = cluster.data.finish();
    tally.operations += data.operations;
    for (kind, count) in data.faults {
        tally.fault(kind, count);
    }
    Ok(tally)
}

impl Cluster {
    fn new(random: &mut SeededRandom) -> Self {
        let nodes = 2;
        let mut data = Data::new(nodes, 1, random.fork());
        data.scripted = false;
        let links: Vec<Rc<Link>> = (0..nodes).map(|_| Rc::default()).collect();
        let body = |(number, link): (usize, &Rc<Link>)| {
            let seed = SeededRandom::new(seed_of(number));
            Box::new(AgentBody::new(node_name(number), Rc::clone(link), seed)) as Box<dyn control::NodeBody>
        };
        let bodies = links.iter().enumerate().map(body).collect();
        let shape = Shape { members: 3, clients: 3, volume_names: 4, node_names: 2 };
        Self { control: control::build(shape, bodies, random), data, links, reserver: None }
    }

    fn begin(&mut self) {
        for number in 0..self.data.nodes.len() {
            self.data.start_node(number);
        }
        self.data.start_hosts(0);
        let specs = (0..self.data.nodes.len()).map(|number| node_spec(&self.data, number)).collect();
        self.control.put_nodes(specs);
        let names = (0..VOLUMES).map(|number| format!("used-{number}"));
        for (number, name) in names.chain([RESERVED.to_owned()]).enumerate() {
            self.control.admin.queue.push_back(Mutation::CreateVolume {
                name: VolumeName::new(name).expect("a valid name"),
                uid: Some(control::uid(3)),
                adopt: None,
                spec: VolumeSpec {
                    size: Bytes((1 + number as u64) << 20),
                    replicas: 1,
                    replica_policy: Default::default(),
                    thin: false,
                    allowed_hosts: AllowedHosts(BTreeSet::from([HostNqn::new("*").expect("a valid name")])),
                    selector: Selector::default(),
                    reclaim: ReclaimPolicy::Delete,
                    source: None,
                    ..VolumeSpec::default().with_checksums(Some(false))
                },
            });
        }
        self.control.admin.queue.extend(a_life_of_snapshots());
        control::begin(&mut self.control);
    }

    fn turmoil(&mut self, random: &mut SeededRandom) -> Result<(), Violation> {
        self.control.budget = OPERATIONS;
        self.data.budget.set(REQUESTS);
        control::faults_begin(&mut self.control);
        let end = self.control.now() + TURMOIL_MAX;
        let faults =
            |cluster: &Self| cluster.control.tally.faults_total() + cluster.data.tally.faults_total();
        while (self.control.budget > 0 || self.data.budget.get() > 0 || faults(self) < FAULTS)
            && self.control.now() < end
        {
            let length = Duration::from_micros(500 + random.below(20_000));
            self.beat(length)?;
            if random.chance(1, 60) {
                self.strike(random);
            }
        }
        Ok(())
    }

    /// Injects a fault: a node loses power, is killed, or is cut off from the hosts.
    fn strike(&mut self, random: &mut SeededRandom) {
        let number = usize::try_from(random.below(self.data.nodes.len() as u64)).unwrap_or(0);
        let off = Duration::from_millis(random.within(5..4_000));
        match random.below(4) {
            kind @ 0..3 => {
                self.data.tally.fault(if kind == 0 { "kill" } else { "power failure" }, 1);
                self.data.node_dies(number, kind != 0);
                self.links[number].report.replace(None);
                self.control.daemon_dies(number, off);
                self.data.later(off, Later::StartNode(number));
            }
            _ => self.data.block(number),
        }
    }

    /// Lets time pass on both sides.
    fn beat(&mut self, length: Duration) -> Result<(), Violation> {
        self.control.run_until(self.control.now() + length)?;
        self.exchange();
        self.data.beat(length)?;
        if let Some(violation) = self.reserver.as_ref().and_then(|reserver| reserver.violation.take()) {
            return Err(violation);
        }
        self.exchange();
        self.use_volumes();
        Ok(())
    }

    /// Delivers desired states to the agents, and their reports back.
    fn exchange(&mut self) {
        for (number, link) in self.links.iter().enumerate() {
            let node = &self.data.nodes[number];
            *link.report.borrow_mut() = node.report();
            link.hand_over(node, &mut self.data.fleet);
        }
    }

    /// Hosts begin to use the volumes that are in service and meant for them.
    fn use_volumes(&mut self) {
        let Some(leader) = self.control.leader() else { return };
        let Some(state) = self.control.state_of(leader) else { return };
        let online = state.volumes().values().filter(|volume| volume.state == VolumeState::Online);
        let reserved = online.clone().find(|volume| volume.name.as_str() == RESERVED);
        let reserved = reserved.map(|volume| (volume.placement.node.clone(), volume.identity.nqn.clone()));
        let ready = online.filter(|volume| volume.name.as_str().starts_with("used-"));
        let ready: Vec<_> = ready
            .map(|volume| {
                (lvol::VolumeId(volume.id.0), volume.placement.node.clone(), volume.identity.nqn.clone())
            })
            .collect();
        for (id, node, nqn) in ready {
            if self.data.volumes.iter().all(|used| used.id != id)
                && let Some(number) = (0..self.data.nodes.len()).find(|number| node_name(*number) == node)
            {
                event!("volume {id} is in service on node {number}");
                self.data.use_volume(id, number, nqn);
            }
        }
        if let Some((node, nqn)) = reserved.filter(|_| self.reserver.is_none())
            && let Some(number) = (0..self.data.nodes.len()).find(|number| node_name(*number) == node)
        {
            let reserver = Rc::<Reserver>::default();
            self.reserver = Some(Rc::clone(&reserver));
            let address = self.data.scripts[number].desired.listeners[0].bind;
            self.data.spawn_on_hosts(move |handle| reserver.run(handle, address, nqn));
        }
    }

    /// Stops all faults, and waits until the cluster has recovered.
    fn calm(&mut self) -> Result<(), Violation> {
        control::faults_end(&mut self.control);
        self.data.fleet.world.heal_all();
        for number in 0..self.data.nodes.len() {
            self.data.later(Duration::ZERO, Later::StartNode(number));
        }
        let end = self.control.now() + RECOVERY_MAX;
        loop {
            // Stop again each time, for the hosts of a volume that has only just come online.
            self.data.volumes.iter().for_each(|used| used.hosts.stop.set(true));
            self.reserver.iter().for_each(|reserver| reserver.stop.set(true));
            self.beat(Duration::from_millis(20))?;
            let waits = match self.data.volumes.iter().find(|used| used.hosts.hosts.get() > 0) {
                Some(used) => Some(format!("hosts of volume {} do not end", used.hosts.number)),
                None if self.data.volumes.len() < VOLUMES => {
                    Some("not all volumes are in service".to_owned())
                }
                None if !self.reserver.as_ref().is_some_and(|reserver| reserver.ended.get()) => {
                    Some("the hosts that reserve a volume do not end".to_owned())
                }
                None => control::unsettled(&self.control),
            };
            match waits {
                None => return Ok(()),
                Some(detail) if self.control.now() > end => {
                    return Err(Violation::Stuck { waited: RECOVERY_MAX, detail });
                }
                Some(_) => {}
            }
        }
    }
}

/// Specification of a node with its listener and one pool on all its disks.
pub(crate) fn node_spec(data: &Data, number: usize) -> NodeSpec {
    let listener = data.scripts[number].desired.listeners[0];
    let path = |path: &String| DiskPath::new(path.clone()).expect("a valid path");
    let disks = data.disks[number].iter().map(path).collect();
    NodeSpec {
        address: listener.bind.ip(),
        listeners: vec![listener],
        pools: BTreeMap::from([(pool_name(), PoolSpec { disks, ..PoolSpec::default() })]),
        cores: Cores::Count(1),
        unschedulable: false,
        unsafe_no_iommu: false,
    }
}

/// Returns a sequence of mutations: a thin volume that grows, a snapshot of it, a thin and a thick restore,
/// and the snapshot's deletion. Each runs as soon as it can, while nodes and members crash. No host uses
/// these volumes. The test is that they come online despite every crash, and that no step is executed twice.
fn a_life_of_snapshots() -> Vec<Mutation> {
    let thin: VolumeName = "thin".parse().expect("a valid name");
    let snapshot: SnapshotName = "snapshot".parse().expect("a valid name");
    let uid = || Some(control::uid(3));
    let spec = |mib: u64, source: Option<SnapshotName>| VolumeSpec {
        size: Bytes(mib << 20),
        replicas: 1,
        replica_policy: Default::default(),
        thin: true,
        allowed_hosts: AllowedHosts::default(),
        selector: Selector::default(),
        reclaim: ReclaimPolicy::Delete,
        source,
        ..VolumeSpec::default().with_checksums(Some(false))
    };
    let create =
        |name: VolumeName, spec: VolumeSpec| Mutation::CreateVolume { name, uid: uid(), adopt: None, spec };
    let larger = VolumeChange { size: Some(Bytes(3 << 20)), ..VolumeChange::default() };
    vec![
        create(thin.clone(), spec(2, None)),
        Mutation::CreateSnapshot { name: snapshot.clone(), uid: uid(), volume: thin.clone(), adopt: None },
        Mutation::UpdateVolume { name: thin, uid: uid(), change: larger },
        create("restored".parse().expect("a valid name"), spec(4, Some(snapshot.clone()))),
        create(
            "copied".parse().expect("a valid name"),
            VolumeSpec { thin: false, ..spec(3, Some(snapshot.clone())) },
        ),
        Mutation::DeleteSnapshot { name: snapshot, uid: uid() },
    ]
}

fn seed_of(number: usize) -> u64 {
    0x1000 + number as u64
}
