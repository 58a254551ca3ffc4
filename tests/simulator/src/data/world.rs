//! World of the data plane: storage nodes with the production agent, hosts with the production host library,
//! and faults.

use crate::blocks::WriteId;
use crate::data::fleet::{Fleet, MachineId};
use crate::data::node::{Node, Target};
use crate::data::nvme::{NvmeConnector, NvmeTarget};
use crate::data::script::{POOL, Script};
use crate::data::snapshots::Snapshot;
use crate::data::trash::{Trashed, predates_return};
use crate::data::volume::{Connector, HostVolume, host};
use crate::event;
use crate::holding::Shared;
use crate::run::{Tally, Violation};
use crate::trace;
use basalt_agent::{DesiredVolume, NodeReport, Refused, VolumeHealth, VolumeReport};
use basalt_bdev::{BlockDevice as _, DeviceState};
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_lvol::VolumeStatus;
use basalt_lvol::id::{Epoch, VolumeId};
use basalt_nvme_wire::pdu::Digests;
use basalt_reactor::Handle;
use basalt_reactor::sim::{Chance, WorldOptions};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// Port on which every node serves.
pub const PORT: u16 = 4420;

/// Time after which an abandoned write has no effect any more.
const GHOST_LIFE: Duration = Duration::from_secs(60);

/// Volume with the hosts that use it.
#[derive(Debug)]
pub struct Used {
    /// Identity.
    pub id: VolumeId,
    /// Node that holds it.
    pub node: usize,
    /// Machine of its hosts.
    pub machine: MachineId,
    /// Knowledge of its hosts.
    pub hosts: Rc<HostVolume>,
    /// Number of hosts.
    pub count: u32,
    /// Requests that each host keeps in flight.
    pub depth: u32,
    /// True if it is to be deleted once its hosts have ended.
    pub going: bool,
    /// True once it was seen in service; reset when it goes to the trash.
    pub seen: bool,
    /// Size in bytes in the last report.
    pub bytes: u64,
}

impl Used {
    /// Returns true if it was restored from the snapshot of this oracle.
    pub fn is_of(&self, holding: &Shared) -> bool {
        self.hosts.base.as_ref().is_some_and(|base| Rc::ptr_eq(base, holding))
    }
}

/// World of the data plane.
pub struct World {
    /// Machines.
    pub fleet: Fleet,
    /// Storage nodes.
    pub nodes: Vec<Node>,
    /// Desired states of the nodes.
    pub scripts: Vec<Script>,
    /// Paths of each node's disks.
    pub disks: Vec<Vec<String>>,
    /// Machines of hosts.
    pub host_machines: Vec<MachineId>,
    host_handles: Vec<Option<Handle>>,
    /// Volumes in use.
    pub volumes: Vec<Used>,
    /// Snapshots that were ordered and are not to be deleted yet.
    pub snapshots: Vec<Snapshot>,
    /// Volumes and snapshots in the trash.
    pub trash: Vec<Trashed>,
    /// Requests that hosts may still make.
    pub budget: Rc<Cell<u64>>,
    /// Source of all choices.
    pub random: SeededRandom,
    /// Work that was done.
    pub tally: Tally,
    /// Events to come.
    pub agenda: Vec<(Instant, Later)>,
    /// True while the script supplies the desired states.
    pub scripted: bool,
    /// First violation of the trash.
    pub(crate) trash_violation: Option<Violation>,
    /// Index of the revision that last ordered each object out of the trash.
    pub(crate) returns: BTreeMap<VolumeId, u64>,
    /// Volumes that a node was told to expect and that never existed.
    pub phantoms: BTreeSet<VolumeId>,
    /// True for each node whose disks may fail reads now.
    pub reads_fail: Vec<bool>,
    /// True for each node whose disks have failed reads since its start. Its reports of damage then do not
    /// prove a loss.
    pub unreadable: Vec<bool>,
    /// Number of flushes that each node's disks had failed at its last start.
    failed_flushes: Vec<u64>,
    /// Source of choices about disks that come and go, apart from all others: runs without such disks stay
    /// the same.
    pub disk_random: SeededRandom,
    numbers: u64,
    /// Time at which the world began.
    pub began: Instant,
}

/// Event at a chosen time.
#[derive(Debug)]
pub enum Later {
    /// Start of a node's process.
    StartNode(usize),
    /// Start of a host machine's process.
    StartHosts(usize),
    /// End of all blocks between machines.
    Heal,
    /// A disk works again.
    DiskWorks(usize),
    /// A snapshot is ordered on a node.
    TakeSnapshot(usize),
    /// A disk of a node is taken away, and the node ends.
    DiskAway(usize),
    /// All disks of a node are back, and the node ends once more, as it opens them only at its start.
    DiskBack(usize),
    /// A disk is added to the pool in a node's desired state.
    NameDisk(usize, String),
    /// The cache of a node's pool is changed.
    SetCache(usize, Option<basalt_desired::DesiredCache>),
    /// A node can persist its desired state again.
    StoreWorks(usize),
    /// A volume is listed in a node's desired state again.
    Remember(usize, Box<DesiredVolume>),
    /// A volume gets this epoch, if it has a lower one.
    Raise(usize, VolumeId, Epoch),
    /// A volume is omitted from a node's desired state.
    Forget(usize, VolumeId),
    /// Abandoned writes have no effect any more.
    GiveUp(Rc<HostVolume>, Vec<WriteId>),
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("fleet", &self.fleet).finish_non_exhaustive()
    }
}

impl World {
    /// Makes a world with these numbers of nodes and host machines, all off.
    pub fn new(nodes: usize, host_machines: usize, mut random: SeededRandom) -> Self {
        let mut options = WorldOptions::default();
        options.disk.stall = Chance { numerator: 1, denominator: 300 };
        options.network.connect_timeout = Duration::from_secs(5);
        let mut fleet = Fleet::new(options, &mut random);
        let target: Rc<dyn Target> = Rc::new(NvmeTarget);
        let (mut all, mut scripts, mut disks) = (Vec::new(), Vec::new(), Vec::new());
        for number in 0..nodes {
            let machine = fleet.add();
            let paths: Vec<String> =
                (0..1 + random.below(3)).map(|disk| format!("/dev/disk{disk}")).collect();
            for path in &paths {
                let length = (12 + 4 * random.below(7)) << 20;
                fleet.world.create_disk(fleet.node(machine), path, length);
            }
            let listener = SocketAddr::new(fleet.world.address(fleet.node(machine)), PORT);
            scripts.push(Script::new(listener, &paths, random.fork()));
            disks.push(paths);
            let mut node = Node::new(number, machine, Rc::clone(&target));
            node.reactors = 1 + number % 2;
            all.push(node);
        }
        let host_machines: Vec<MachineId> = (0..host_machines).map(|_| fleet.add()).collect();
        let began = fleet.world.now();
        Self {
            fleet,
            nodes: all,
            scripts,
            disks,
            host_handles: vec![None; host_machines.len()],
            host_machines,
            volumes: Vec::new(),
            snapshots: Vec::new(),
            trash: Vec::new(),
            budget: Rc::default(),
            random,
            tally: Tally::default(),
            agenda: Vec::new(),
            scripted: true,
            trash_violation: None,
            returns: BTreeMap::new(),
            phantoms: BTreeSet::new(),
            reads_fail: vec![false; nodes],
            unreadable: vec![false; nodes],
            failed_flushes: vec![0; nodes],
            disk_random: SeededRandom::new(0),
            numbers: 0,
            began,
        }
    }

    /// Present time.
    pub fn now(&self) -> Instant {
        self.fleet.world.now()
    }

    /// Schedules an event after a while.
    pub fn later(&mut self, after: Duration, what: Later) {
        self.agenda.push((self.now() + after, what));
    }

    /// Starts a node's process, unless its machine runs one.
    pub fn start_node(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if !self.fleet.runs(node.machine) {
            self.fleet.power_on(node.machine);
            node.start(&mut self.fleet);
            self.unreadable[number] = self.reads_fail[number];
            self.failed_flushes[number] = self.count_failed_flushes(number);
            event!("node {number} starts");
        }
    }

    /// Starts the process of a host machine, and all its hosts.
    pub fn start_hosts(&mut self, number: usize) {
        let machine = self.host_machines[number];
        if self.fleet.runs(machine) {
            return;
        }
        self.host_handles[number] = Some(self.fleet.start(machine));
        event!("host machine {number} starts");
        for at in 0..self.volumes.len() {
            if self.volumes[at].machine == machine {
                self.start_hosts_of(at);
            }
        }
    }

    fn handle_of(&self, machine: MachineId) -> Option<Handle> {
        let number = self.host_machines.iter().position(|host| *host == machine)?;
        self.host_handles[number].clone()
    }

    /// Makes a connector from a host to a volume.
    pub fn connector(&mut self, node: usize, host: u32) -> Rc<dyn Connector> {
        let digest = self.random.below(4);
        let address = self.fleet.world.address(self.fleet.node(self.nodes[node].machine));
        let mut host_id = [7; 16];
        host_id[..4].copy_from_slice(&host.to_le_bytes());
        Rc::new(NvmeConnector {
            address: SocketAddr::new(address, PORT),
            host: format!("nqn.2026-01.sim:host:{host}"),
            host_id,
            digests: Digests { header: digest & 1 != 0, data: digest & 2 != 0 },
        })
    }

    pub(crate) fn start_hosts_of(&mut self, at: usize) {
        let used = &self.volumes[at];
        let (machine, node, count, depth) = (used.machine, used.node, used.count, used.depth);
        let hosts = Rc::clone(&used.hosts);
        let Some(handle) = self.handle_of(machine) else { return };
        hosts.hosts.set(0);
        for number in 0..count {
            let connector = self.connector(node, number + 10 * u32::try_from(at).unwrap_or(0));
            drop(handle.spawn(host(handle.clone(), Rc::clone(&hosts), connector, depth)));
        }
        self.fleet.poke(machine);
    }

    /// Runs a future on the first host machine, which must be on.
    pub fn spawn_on_hosts<F: Future<Output = ()> + 'static>(&mut self, work: impl FnOnce(Handle) -> F) {
        if let Some(handle) = self.host_handles.first().cloned().flatten() {
            drop(handle.spawn(work(handle.clone())));
            self.fleet.poke(self.host_machines[0]);
        }
    }

    /// Lets hosts use a volume that exists or will exist.
    pub fn use_volume(&mut self, id: VolumeId, node: usize, nqn: String) -> &Used {
        let count = 1 + self.random.below(2);
        self.add_volume(id, node, nqn, (None, u32::try_from(count).unwrap_or(1)))
    }

    /// Adds a volume with its number of hosts and, if it is restored, the content that it begins with.
    pub fn add_volume(
        &mut self,
        id: VolumeId,
        node: usize,
        nqn: String,
        (base, count): (Option<Shared>, u32),
    ) -> &Used {
        self.numbers += 1;
        let chosen = self.random.below(self.host_machines.len() as u64);
        let machine = self.host_machines[usize::try_from(chosen).unwrap_or(0)];
        let depth = u32::try_from(1 + self.random.below(6)).unwrap_or(1);
        let (budget, random) = (Rc::clone(&self.budget), self.random.fork());
        let hosts = HostVolume::new(self.numbers, nqn, base, budget, random);
        let (going, seen, bytes) = (false, false, 0);
        self.volumes.push(Used { id, node, machine, hosts, count, depth, going, seen, bytes });
        self.start_hosts_of(self.volumes.len() - 1);
        &self.volumes[self.volumes.len() - 1]
    }

    /// Ends a node's process: by SIGKILL, or with its power.
    pub fn node_dies(&mut self, number: usize, power: bool) {
        let machine = self.nodes[number].machine;
        if !self.fleet.runs(machine) {
            return;
        }
        let stopped = self.stopped_by_failed_flush(number);
        match power {
            true => self.fleet.power_fail(machine),
            false => self.fleet.kill(machine),
        }
        self.nodes[number].ended();
        event!("node {number} {}", if power { "loses its power" } else { "is killed" });
        let deleted = self.trash.iter().filter_map(Trashed::used);
        for used in self.volumes.iter().chain(deleted).filter(|used| used.node == number) {
            match power {
                true => used.hosts.target_crashed(),
                false if stopped.contains(&used.id) => used.hosts.stopped_target_killed(),
                false => used.hosts.target_killed(),
            }
        }
    }

    fn count_failed_flushes(&self, number: usize) -> u64 {
        let node = self.fleet.node(self.nodes[number].machine);
        self.disks[number].iter().map(|path| self.fleet.world.disk_failures(node, path.as_ref()).syncs).sum()
    }

    /// Lists the volumes that a node's pool has stopped, if one of its disks has failed a flush in this run.
    fn stopped_by_failed_flush(&self, number: usize) -> Vec<VolumeId> {
        let has_cause = self.count_failed_flushes(number) > self.failed_flushes[number];
        let pool = self.nodes[number].agent().filter(|_| has_cause).and_then(|agent| agent.pool(POOL));
        let is_stopped = |id: &VolumeId| match pool.as_ref().and_then(|pool| pool.volume(*id)) {
            Some(VolumeStatus::Ready(_, device)) => device.info().state() == DeviceState::Removed,
            _ => false,
        };
        self.volumes
            .iter()
            .filter(|used| used.node == number)
            .map(|used| used.id)
            .filter(is_stopped)
            .collect()
    }

    /// Ends the process of a host machine.
    pub fn hosts_die(&mut self, number: usize) {
        let machine = self.host_machines[number];
        if !self.fleet.runs(machine) {
            return;
        }
        self.fleet.kill(machine);
        self.host_handles[number] = None;
        event!("host machine {number} is killed");
        let ghosts: Vec<_> = self
            .volumes
            .iter()
            .filter(|used| used.machine == machine)
            .filter_map(|used| {
                let mut oracle = used.hosts.oracle.borrow_mut();
                Some((Rc::clone(&used.hosts), oracle.as_mut()?.abandoned()))
            })
            .collect();
        for (hosts, writes) in ghosts {
            self.later(GHOST_LIFE, Later::GiveUp(hosts, writes));
        }
    }

    /// Lets time pass and handles orders, reports and the events that are due.
    ///
    /// # Errors
    /// Violation of a rule.
    pub fn beat(&mut self, length: Duration) -> Result<(), Violation> {
        let until = self.now() + length;
        self.fleet.run_until(until)?;
        trace::set_now(until);
        let due: Vec<usize> = (0..self.agenda.len()).rev().filter(|at| self.agenda[*at].0 <= until).collect();
        for at in due {
            let (_, what) = self.agenda.swap_remove(at);
            self.happens(what);
        }
        if self.scripted {
            for number in 0..self.nodes.len() {
                self.orders(number);
            }
        }
        self.look()
    }

    fn happens(&mut self, what: Later) {
        match what {
            Later::StartNode(number) => self.start_node(number),
            Later::StartHosts(number) => self.start_hosts(number),
            Later::Heal => {
                event!("all blocks end");
                self.fleet.world.heal_all();
            }
            Later::DiskWorks(number) => {
                self.reads_fail[number] = false;
                let node = self.fleet.node(self.nodes[number].machine);
                for path in &self.disks[number] {
                    self.fleet.world.set_disk_faults(
                        node,
                        path.as_ref(),
                        basalt_reactor::sim::DiskFaults::default(),
                    );
                }
            }
            Later::TakeSnapshot(number) => self.take_snapshot(number),
            Later::DiskAway(number) => self.take_disk(number),
            Later::DiskBack(number) => self.bring_disks(number),
            Later::SetCache(number, cache) => self.scripts[number].set_cache(cache),
            Later::NameDisk(number, path) => {
                event!("node {number} is told of {path}");
                self.scripts[number].name_disk(path);
            }
            Later::StoreWorks(number) => self.nodes[number].saves_fail(false),
            Later::Remember(number, volume) => {
                let script = &mut self.scripts[number];
                script.desired.tombstones.retain(|tombstone| tombstone.volume != volume.id);
                script.remember(*volume);
            }
            Later::Raise(number, id, epoch) => {
                match self.scripts[number].desired.volumes.iter().find(|volume| volume.id == id) {
                    Some(volume) if volume.epoch < epoch => drop(self.scripts[number].set_epoch(id, epoch)),
                    Some(_) => {}
                    // The desired state omits the volume at the moment.
                    None if self.volumes.iter().any(|used| used.id == id) => {
                        self.later(Duration::from_millis(300), Later::Raise(number, id, epoch));
                    }
                    None => {}
                }
            }
            Later::Forget(number, id) => drop(self.scripts[number].forget(id)),
            Later::GiveUp(hosts, writes) => {
                if let Some(oracle) = hosts.oracle.borrow_mut().as_mut() {
                    writes.into_iter().for_each(|write| oracle.write_given_up(write));
                }
            }
        }
    }

    /// Gives a node its desired state if it has an older one, and processes its report.
    fn orders(&mut self, number: usize) {
        if let Some(report) = self.nodes[number].report() {
            self.take_report(number, &report);
            self.note_trash(number, &report);
        }
        let (node, script) = (&self.nodes[number], &self.scripts[number]);
        let taken = node.taken().map(|taken| taken.revision);
        if taken != Some(script.desired.revision) && node.apply(script.desired.clone(), |_: &Refused| ()) {
            self.fleet.poke(self.nodes[number].machine);
        }
    }

    fn take_report(&mut self, number: usize, report: &NodeReport) {
        let is_current = |used: &Used| used.seen || !predates_return(&self.returns, used.id, report);
        for used in self.volumes.iter_mut().filter(|used| used.node == number && is_current(used)) {
            let online =
                |volume: &&VolumeReport| volume.id == used.id && volume.health == VolumeHealth::Online;
            if let Some(volume) = report.volumes.iter().find(online) {
                used.seen = true;
                used.bytes = volume.size;
            }
        }
        self.note_snapshots(number, report);
        self.scripts[number].reported(report);
    }

    /// Checks for violations, and deletes the volumes whose hosts have ended.
    fn look(&mut self) -> Result<(), Violation> {
        for used in &self.volumes {
            if let Some(violation) = used.hosts.violation.borrow_mut().take() {
                return Err(violation);
            }
        }
        for (number, node) in self.nodes.iter().enumerate() {
            node.check_mismatches(POOL, 0)?;
            let Some(report) = node.report() else { continue };
            if self.scripted {
                self.check_sizes(number, &report)?;
            }
            if self.unreadable[number] {
                continue;
            }
            for volume in &report.volumes {
                if volume.health == VolumeHealth::Online && self.phantoms.contains(&volume.id) {
                    return Err(Violation::Invariant {
                        invariant: "what was there once is not created anew",
                        detail: format!(
                            "node {number} serves volume {}, which it was told to expect",
                            volume.id
                        ),
                    });
                }
                let ordered = self
                    .volumes
                    .iter()
                    .any(|used| used.id == volume.id && used.seen && !used.going)
                    || self.snapshots.iter().any(|snapshot| snapshot.id == volume.id && snapshot.is_there());
                if let VolumeHealth::Faulted(problem) = &volume.health
                    && ordered
                {
                    return Err(Violation::Invariant {
                        invariant: "no data is lost",
                        detail: format!("node {number} says of volume {}: {}", volume.id, problem.message),
                    });
                }
            }
        }
        if let Some(violation) = self.trash_violation.take() {
            return Err(violation);
        }
        self.remove_gone();
        Ok(())
    }

    fn remove_gone(&mut self) {
        let mut at = 0;
        while at < self.volumes.len() {
            let used = &self.volumes[at];
            // A volume that the desired state omits waits until it is listed again.
            let told = self.scripts[used.node].volume(used.id).is_some();
            if used.going && used.hosts.hosts.get() == 0 && told {
                let used = self.volumes.swap_remove(at);
                self.finished(&used.hosts);
                self.delete_used(used);
            } else {
                at += 1;
            }
        }
    }

    fn finished(&mut self, hosts: &HostVolume) {
        self.tally.operations += hosts.made.get();
    }

    /// Returns the sums of the run.
    pub fn finish(mut self) -> Tally {
        let volumes: Vec<Rc<HostVolume>> = self.volumes.iter().map(|used| Rc::clone(&used.hosts)).collect();
        for hosts in volumes {
            self.finished(&hosts);
        }
        self.tally.simulated = self.now() - self.began;
        event!("world {:016x}, {} operations", self.fleet.world.digest(), self.tally.operations);
        self.tally
    }
}
