//! World of the scenario: both planes on one time line. Orders and reports pass between them at the instant
//! at which they arise.

use super::access::Access;
use super::administrator::Administrator;
use super::audit::Audit;
use super::commitment::check_commitment;
use super::encryption::KeyService;
use super::everything::Objects;
use super::excuses::Damage;
use super::faults::Faults;
use super::hosts::{Hosts, REGION_BYTES};
use super::rot::Rotten;
use super::users::Users;
use super::volume::{Meters, Roles, Volume};
use crate::cluster::body::{AgentBody, Link};
use crate::control::{self, NodeBody, Shape, node_name, pool_name};
use crate::data::fleet::{Fleet, MachineId};
use crate::data::node::Node;
use crate::data::nvme::NvmeTarget;
use crate::data::volume::HostVolume;
use crate::data::world::PORT;
use crate::holding::Shared;
use crate::run::{Tally, Violation};
use crate::{event, trace};
use basalt_agent::{Metering, Place};
use basalt_clock::{Instant, Random, SeededRandom, fault};
use basalt_model::{
    AllocationUnit, CacheSpec, FeatureLevel, Listener, NodeSpec, PoolLayout, State, Transport, VolumeName,
    VolumeState,
};
use basalt_reactor::Handle;
use basalt_reactor::sim::{Chance, DriftingClock, NodeId, WorldOptions};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Path of each node's first disk.
const DISK: &str = "/dev/simulated";

/// Size of each node's disk.
pub(super) const DISK_BYTES: u64 = 24 << 20;

/// Tick of the control plane: long, because idle ticks are much of a run's cost.
const TICK: Duration = Duration::from_millis(80);

pub(super) struct World {
    pub(super) random: SeededRandom,
    pub(super) control: control::World,
    /// Newest state that a member of the control plane has applied.
    pub(super) state: State,
    pub(super) fleet: Fleet,
    pub(super) nodes: Vec<Node>,
    /// Block size of each node's disk.
    pub(super) blocks: Vec<u32>,
    /// Paths of the disks that each node's pool lists.
    pub(super) disks: Vec<Vec<String>>,
    pub(super) layout: PoolLayout,
    /// Cache of each node's pool.
    pub(super) cache: Option<CacheSpec>,
    pub(super) links: Vec<Rc<Link>>,
    /// Machines of the multipath host and of the direct one.
    pub(super) host_machines: [MachineId; 2],
    /// Volumes in use. Episodes aim at the last one.
    pub(super) volumes: Vec<Volume>,
    pub(super) users: Users,
    /// `None` in a world whose users ask the control plane themselves.
    pub(super) objects: Option<Objects>,
    pub(super) administrator: Administrator,
    pub(super) access: Access,
    /// `None` in a world whose volumes are not encrypted.
    pub(super) key_service: Option<KeyService>,
    /// True if new volumes get checksums.
    pub(super) has_checksums: bool,
    /// Pages that this episode has damaged; `None` outside the scenario `rot`.
    pub(super) rotten: Option<Vec<Rotten>>,
    pub(super) faults: Faults,
    pub(super) damage: Damage,
    pub(super) audits: Vec<Audit>,
    /// Time of the hosts' next single requests; `None` while hosts begin nothing by themselves.
    pub(super) next_requests: Option<Instant>,
    /// Hot spot at which most bursts of this episode begin.
    pub(super) spot: u64,
    /// Marks at which time stops, with the times that they were reached before.
    pub(super) breakpoints: Vec<(&'static str, u64)>,
    pub(super) host_handles: [Handle; 2],
    /// Number of disks that were put in after the first ones.
    blank_disks: u32,
    /// Second of simulated time, and the revisions that the control plane has made in it.
    pace: (u64, u64),
    meters: Meters,
    began: Instant,
}

impl World {
    /// Starts a cluster without volumes.
    pub(super) fn new(random: SeededRandom, level: FeatureLevel) -> Self {
        Self::with_nodes(random, level, &[3, 3, 4, 4, 4, 5, 6, 7])
    }

    /// Like [`Self::new`], with one of these numbers of nodes.
    pub(super) fn with_nodes(mut random: SeededRandom, level: FeatureLevel, counts: &[usize]) -> Self {
        let mut options = WorldOptions::default();
        options.network.connect_timeout = Duration::from_secs(5);
        // A slow disk is a fault here: checkers must know why a member was dropped.
        options.disk.stall = Chance::NEVER;
        let mut fleet = Fleet::new(options, &mut random);
        let meters = Meters::default();
        let (count, large_of_four) = (pick(&mut random, counts), pick(&mut random, &[0, 1, 3, 3, 4]));
        let blocks = block_sizes(count, large_of_four, &mut random);
        let nodes: Vec<Node> = (0..count)
            .map(|number| new_node(number, &mut fleet, &meters, blocks[number], &mut random))
            .collect();
        let links: Vec<Rc<Link>> = nodes.iter().map(|_| Rc::default()).collect();
        let body = |(number, link)| {
            Box::new(AgentBody::new(node_name(number), Rc::clone(link), random.fork())) as Box<dyn NodeBody>
        };
        let bodies = links.iter().enumerate().map(body).collect();
        let shape =
            Shape { members: pick(&mut random, &[1, 1, 3]), clients: 0, volume_names: 0, node_names: 0 };
        let mut control = control::build(shape, bodies, &mut random);
        control.admin.insists = false;
        control.tick = TICK;
        control.admin.timing.tick = TICK;
        for process in control.processes.values_mut() {
            (process.config.timing.tick, process.config.initial_level) = (TICK, level);
        }
        let began = fleet.world.now();
        control.scheduler.advance_to(began);
        control::begin(&mut control);
        let host_machines = [fleet.add(), fleet.add()];
        let mut world = Self {
            host_handles: host_machines.map(|machine| fleet.start(machine)),
            faults: Faults::new(&mut random),
            random,
            control,
            state: State::new(),
            fleet,
            nodes,
            blocks,
            disks: vec![vec![DISK.to_owned()]; count],
            layout: PoolLayout::default(),
            cache: None,
            links,
            host_machines,
            volumes: Vec::new(),
            users: Users::default(),
            objects: None,
            administrator: Administrator::default(),
            access: Access::default(),
            key_service: None,
            has_checksums: false,
            rotten: None,
            damage: Damage::default(),
            audits: Vec::new(),
            next_requests: None,
            spot: 0,
            breakpoints: Vec::new(),
            blank_disks: 0,
            pace: (0, 0),
            meters,
            began,
        };
        world.control.put_nodes((0..count).map(|node| world.node_spec(node)).collect());
        (0..count).for_each(|node| world.start_node(node));
        world
    }

    pub(super) fn now(&self) -> Instant {
        self.fleet.world.now()
    }

    /// Machine of a node in the simulated network.
    pub(super) fn machine(&self, node: usize) -> NodeId {
        self.fleet.node(self.nodes[node].machine)
    }

    /// Volume at which episodes aim.
    pub(super) fn subject(&self) -> &Volume {
        self.volumes.last().expect("episodes begin once a volume is in use")
    }

    /// True if a node has a working session with the control plane.
    pub(super) fn is_heard(&self, node: usize) -> bool {
        self.control.daemons[node].session.is_some_and(|session| session.welcomed && !session.stalled)
    }

    /// True if three replicas have room without any one node.
    pub(super) fn has_spare_node(&self) -> bool {
        let block_bytes = self.volumes.iter().map(|volume| volume.hosts.block_bytes.get()).max();
        let fits = |node: &usize| Some(self.blocks[*node].into()) >= block_bytes;
        self.living().into_iter().filter(fits).count() > 3
    }

    /// Requests of hosts and users so far.
    pub(super) fn requests(&self) -> u64 {
        self.control.tally.operations
            + self.volumes.iter().map(|volume| volume.hosts.volume.made.get()).sum::<u64>()
    }

    pub(super) fn pass(&mut self, time: Duration) -> Result<(), Violation> {
        self.wait(time, |_| false).map(drop)
    }

    /// Lets time pass until `done` holds, for `limit` at most. Returns false at the limit.
    pub(super) fn wait(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> Result<bool, Violation> {
        let end = self.now() + limit;
        while !done(self) {
            if self.now() >= end {
                return Ok(false);
            }
            self.step(end)?;
        }
        Ok(true)
    }

    /// Starts a burst of requests of both hosts on a few hot spots.
    pub(super) fn burst(&mut self, index: usize) {
        let (volume, spot) = (&self.volumes[index], self.spot + pick(&mut self.random, &[0, 0, 0, 0, 2, 5]));
        for node in [None, Some(volume.roles.target)] {
            volume.hosts.burst(node, pick(&mut self.random, &[1, 2, 3]), self.random.within(2..8), spot);
        }
        self.wake_hosts();
    }

    pub(super) fn wake_hosts(&mut self) {
        self.host_machines.into_iter().for_each(|machine| self.fleet.poke(machine));
    }

    pub(super) fn finish(self) -> Tally {
        event!("world {:016x}", self.fleet.world.digest());
        let simulated = self.now() - self.began;
        Tally { simulated, ..control::finish(self.control) }
    }

    /// Lets time pass until the planes have something for each other, or until `end`.
    fn step(&mut self, end: Instant) -> Result<(), Violation> {
        let keys = self.key_service.as_ref().map(|service| service.next_poll);
        let pass = self.objects.as_ref().and_then(|objects| objects.next_pass);
        let due = [self.control.scheduler.next_at(), self.faults.next_end(), self.next_requests, keys, pass];
        let until = due.into_iter().flatten().fold(end, Instant::min).max(self.now());
        let (nodes, breakpoints) = (&self.nodes, &self.breakpoints);
        let (damage, volumes, world) = (&mut self.damage, &mut self.volumes, self.fleet.world.clone());
        self.fleet.run_while(until, || {
            damage.observe_refusals(nodes, world.now());
            damage.observe_space(nodes, world.now());
            volumes.iter_mut().for_each(|volume| volume.observe_frozen(world.now()));
            !is_hit(breakpoints) && !nodes.iter().any(|node| node.memory.reported.get())
        })?;
        trace::set_now(self.now());
        self.observe_damage();
        self.check_alarms()?;
        self.judge_errors()?;
        self.finish_audits()?;
        self.control.run_until(self.now())?;
        self.follow_state()?;
        for node in 0..self.nodes.len() {
            if self.nodes[node].memory.reported.take() {
                self.follow_report(node);
            }
            self.links[node].hand_over(&self.nodes[node], &mut self.fleet);
        }
        self.serve_keys()?;
        self.run_operator();
        self.end_due_faults();
        if self.next_requests.is_some_and(|next| next <= self.now()) {
            self.single_requests();
        }
        self.volumes.iter().find_map(|volume| volume.hosts.volume.violation.take()).map_or(Ok(()), Err)
    }

    /// Makes a request on each connection, so that a path that serves when it must not is noticed.
    fn single_requests(&mut self) {
        self.next_requests = Some(self.now() + Duration::from_millis(self.random.within(50..1_200)));
        for volume in &self.volumes {
            volume.hosts.connect();
            for node in (0..self.nodes.len()).map(Some).chain([None]) {
                volume.hosts.burst(node, 1, 1, self.random.below(1 << 16));
            }
        }
        self.wake_hosts();
        if self.random.chance(1, 4) {
            self.audit_members();
        }
    }

    fn follow_state(&mut self) -> Result<(), Violation> {
        let running = self.control.processes.values().filter_map(|process| process.running.as_ref());
        let newest = running.map(|running| running.member.state()).max_by_key(|state| state.revision());
        let Some(newest) = newest.filter(|state| state.revision() > self.state.revision()) else {
            return Ok(());
        };
        let before = std::mem::replace(&mut self.state, newest.clone());
        if before.incarnation() == self.state.incarnation() {
            check_commitment(&before, &self.state)?;
            self.check_pace(self.state.revision().0 - before.revision().0)?;
        }
        self.wake_operator();
        self.use_new_volume();
        self.follow_snapshots();
        self.follow_backups();
        self.follow_fillers();
        self.administrator.follow_trash(&self.state);
        (0..self.volumes.len()).for_each(|index| self.follow_roles(index, &before));
        Ok(())
    }

    /// Ends a run whose control plane repeats a decision for ever. Commits take almost no simulated time, so
    /// no deadline would be reached.
    fn check_pace(&mut self, revisions: u64) -> Result<(), Violation> {
        const REVISIONS_MAX: u64 = 10_000;
        let second = self.now().as_nanos() / 1_000_000_000;
        self.pace = (second, revisions + if self.pace.0 == second { self.pace.1 } else { 0 });
        match self.pace.1 > REVISIONS_MAX {
            true => Err(control::invariants::broken(
                "the control plane comes to rest",
                format!("{} revisions in a second", self.pace.1),
            )),
            false => Ok(()),
        }
    }

    fn follow_roles(&mut self, index: usize, before: &State) {
        let known = &self.volumes[index];
        let Some(volume) = self.state.volumes().get(&known.id) else { return };
        // Without a target the last committed set stands, whatever a recovered control plane believes.
        if known.roles.version.is_some() && volume.replication.as_ref().is_none_or(|all| all.target.is_none())
        {
            return;
        }
        let roles = Roles::new(volume.epoch, &volume.placement, volume.replication.as_ref());
        let cause = volume.replication.as_ref().and_then(|all| all.last_move.as_ref());
        let cause = cause.filter(|_| roles.epoch != known.roles.epoch).map(|cause| cause.reason.as_str());
        let is_chosen = matches!(cause, Some("LossAccepted" | "ReplicaLost"));
        let is_accepted = is_chosen && self.damage.accepted.contains(&volume.name);
        if is_accepted && known.roles.members().iter().eq(&self.faults.lost) {
            known.accept_loss(volume.replication.as_ref().and_then(|all| all.target));
        }
        if is_chosen {
            self.administrator.note_losers(before, volume);
        }
        if !is_accepted && roles.epoch.incarnation == known.roles.epoch.incarnation {
            known.check_deletions(
                before,
                &self.state,
                &self.nodes,
                &self.damage,
                self.faults.lost,
                &self.control.oracle,
            );
        }
        let is_too_small = roles.members().len() < volume.spec.policy().in_sync_min() as usize;
        let below_since = &known.hosts.below_minimum_since;
        below_since.set(below_since.get().or(Some(self.now())).filter(|_| is_too_small));
        if roles == known.roles {
            return;
        }
        known.hosts.set_paths(&self.paths(&roles));
        self.volumes[index].note_departures(before, &roles);
        self.volumes[index].note_floors(before, &roles);
        self.volumes[index].committed(roles, is_chosen);
        self.wake_hosts();
        self.audit_members();
        if self.next_requests.is_some() {
            self.burst(index);
        }
    }

    fn follow_report(&mut self, node: usize) {
        let Some(mut report) = self.nodes[node].report() else { return };
        self.note_wraps(node);
        self.add_wear(node, &mut report);
        // Only a pool that users have filled needs the space of its trash.
        let was_filled = self.damage.full.contains(&node);
        let purged = report.trash.iter().filter(|entry| entry.purged && was_filled);
        self.administrator.taken_from_trash.extend(purged.map(|entry| (entry.id, node)));
        for copy in &report.volumes {
            let Some(index) = self.volumes.iter().position(|volume| volume.id == copy.id) else { continue };
            let Some(mirror) = copy.replica.as_ref().and_then(|replica| replica.mirror.as_ref()) else {
                continue;
            };
            let volume = &mut self.volumes[index];
            let served = volume.served;
            if !volume.reported(node, mirror, &self.state) || self.next_requests.is_none() {
                continue;
            }
            if volume.served > served {
                self.single_requests();
            }
            if self.random.chance(1, 2) {
                self.burst(index);
            }
        }
        self.links[node].report.replace(Some(report));
        self.control.send_report(node);
    }

    /// Gives hosts a volume that is served already, and whose content began as `base`.
    pub(super) fn use_volume(&mut self, name: VolumeName, base: Option<Shared>) {
        self.users.awaited = Some((name, base));
        self.use_new_volume();
        self.follow_roles(self.volumes.len() - 1, &self.state.clone());
        self.nodes.iter().for_each(|node| node.memory.reported.set(true));
    }

    /// Gives hosts the volume that a user has asked for, once it is served.
    fn use_new_volume(&mut self) {
        let Some((name, base)) = &self.users.awaited else { return };
        let Some(volume) = self.state.volume_named(name) else { return };
        if !matches!(volume.state, VolumeState::Online | VolumeState::Degraded { .. }) {
            return;
        }
        let nqn = volume.identity.nqn.clone();
        let new = || HostVolume::new(self.users.names, nqn, base.clone(), Rc::default(), self.random.fork());
        let known = self.users.returning.take().unwrap_or_else(new);
        let target = Roles::new(volume.epoch, &volume.placement, None).target;
        let hosts = Hosts::new(known, self.host_handles.clone(), self.address(target));
        self.volumes.push(Volume::new(volume.id, name.clone(), hosts, Rc::clone(&self.meters)));
        self.users.awaited = None;
    }

    pub(super) fn paths(&self, roles: &Roles) -> BTreeMap<usize, SocketAddr> {
        roles.replicas.keys().map(|node| (*node, self.address(*node))).collect()
    }

    pub(super) fn address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.fleet.world.address(self.machine(node)), PORT)
    }

    /// Puts a blank disk into a node, and returns its path.
    pub(super) fn blank_disk(&mut self, node: usize, bytes: u64) -> String {
        self.blank_disks += 1;
        let path = format!("{DISK}-{}", self.blank_disks);
        self.fleet.world.create_disk(self.machine(node), &path, bytes);
        self.fleet.world.set_block_bytes(self.machine(node), path.as_ref(), self.blocks[node]);
        path
    }

    pub(super) fn node_spec(&self, node: usize) -> NodeSpec {
        let (mut spec, address) = (control::client::node_spec(&pool_name(), PORT, 0), self.address(node));
        for pool in spec.pools.values_mut() {
            (pool.allocation_unit, pool.layout) = (AllocationUnit::MIN, self.layout);
            pool.disks = self.disks[node].iter().map(|path| path.parse().expect("a valid path")).collect();
            pool.cache.clone_from(&self.cache);
        }
        let listeners = vec![Listener { transport: Transport::Tcp, bind: address, advertise: address }];
        NodeSpec { address: address.ip(), listeners, ..spec }
    }
}

/// Returns true if one of these marks was reached again.
pub(super) fn is_hit(breakpoints: &[(&'static str, u64)]) -> bool {
    breakpoints.iter().any(|(mark, before)| fault::times_reached(mark) > *before)
}

/// Draws one of some choices.
pub(super) fn pick<T: Clone>(random: &mut SeededRandom, choices: &[T]) -> T {
    choices[usize::try_from(random.below(choices.len() as u64)).unwrap_or(0)].clone()
}

/// Draws the block sizes of the nodes. Of four disks, `large_of_four` have 4096 bytes.
fn block_sizes(count: usize, large_of_four: u64, random: &mut SeededRandom) -> Vec<u32> {
    let mut blocks: Vec<u32> =
        (0..count).map(|_| if random.chance(large_of_four, 4) { 4096 } else { 512 }).collect();
    // A single copy begins on node 0, and needs room for three replicas.
    if blocks.iter().filter(|bytes| **bytes == 4096).count() < 3 {
        blocks[0] = 512;
    }
    blocks
}

/// Makes a node that is off.
fn new_node(
    number: usize,
    fleet: &mut Fleet,
    meters: &Meters,
    block_bytes: u32,
    random: &mut SeededRandom,
) -> Node {
    let mut node = Node::new(number, fleet.add(), Rc::new(NvmeTarget));
    let machine = fleet.node(node.machine);
    fleet.world.create_disk(machine, DISK, DISK_BYTES);
    fleet.world.set_block_bytes(machine, DISK.as_ref(), block_bytes);
    fleet.world.set_clock(machine, DriftingClock::random(random));
    node.reactors = pick(random, &[1, 1, 2]);
    node.config.retry_max = Duration::from_secs(2);
    node.config.mirror.region_bytes_min = REGION_BYTES;
    node.config.mirror.segment_bytes = REGION_BYTES / pick(random, &[1, 2]);
    // With a deadline shorter than a lease, only the lease keeps a successor waiting.
    node.config.mirror.deadline = Duration::from_millis(pick(random, &[500, 3_000]));
    node.config.mirror.idle = Duration::from_millis(pick(random, &[20, 300, 2_000]));
    event!("node {number}: {} reactors, blocks of {block_bytes}, {:?}", node.reactors, node.config.mirror);
    let meters = Rc::clone(meters);
    node.layers = vec![Rc::new(Metering(move |id, place| match place {
        Place::Volume => Arc::clone(meters.borrow_mut().entry((id, number)).or_default()),
        Place::Replica => Arc::default(),
    }))];
    node
}
