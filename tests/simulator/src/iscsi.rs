//! Scenario `iscsi`: the production target and SCSI disk, under initiators that abort commands in every way
//! that the protocol allows.

mod host;

use self::host::{DISK_BLOCKS, Host, Ledger};
use crate::data::fleet::{Fleet, MachineId};
use crate::run::{FAULTS_MIN, OPERATIONS_MIN, Seed, Tally, Violation};
use crate::{event, limits, trace};
use basalt_clock::{Random, SeededRandom};
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_iscsi::{
    Access, Chap, Credential, Initiators, Iqn, Options, Portals, Target, TargetConfig, Targets,
};
use basalt_reactor::Handle;
use basalt_reactor::sim::{Chance, LinkFaults, WorldOptions};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Reservations, UnitConfig};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Folder of the crate whose marks and planted bugs belong to this scenario.
pub const FOLDER: &str = "dataplane/targets/iscsi";

const HOSTS: u8 = 3;
const TARGET: &str = "iqn.2026-01.com.example:disk";
const DISK: &str = "/disk";
/// Time limit of each wait.
const PATIENCE: Duration = Duration::from_secs(120);

struct Run {
    fleet: Fleet,
    random: SeededRandom,
    tally: Tally,
    /// Machines of the target and of the hosts.
    machines: [MachineId; 2],
    served: Option<Served>,
    ledger: Rc<Ledger>,
    has_limits: bool,
    /// Set if all hosts use digests, so that bits may change on the way.
    has_digests: bool,
}

/// The target's process. Each reactor has a portal of its own: a simulation cannot share a listener.
struct Served {
    targets: Arc<Targets>,
    target: Arc<Target>,
    reactors: [(Handle, Portals); 2],
}

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    run_with(seed, false)
}

/// Runs the scenario with I/O limits.
///
/// # Errors
/// Violation of a rule.
pub fn run_limited(seed: Seed) -> Result<Tally, Violation> {
    limits::expect_waits(run_with(seed, true)?)
}

fn run_with(seed: Seed, has_limits: bool) -> Result<Tally, Violation> {
    let mut run = Run::new(SeededRandom::new(seed.0 ^ 0x15c5), has_limits);
    let began = run.fleet.world.now();
    run.start_target();
    let (handle, ledger) = (run.fleet.start(run.machines[1]), Rc::clone(&run.ledger));
    for number in 0..HOSTS {
        let mut host = Host::new(&handle, number, run.portals(), run.has_digests, Rc::clone(&ledger));
        handle.add_poller(move || host.poll());
    }
    while ledger.operations.get() < OPERATIONS_MIN || run.tally.faults_total() < FAULTS_MIN {
        let goal = ledger.operations.get() + run.random.within(1..200);
        run.until("commands complete", || ledger.operations.get() >= goal)?;
        run.strike()?;
    }
    ledger.stopping.set(true);
    run.until("every host has read its blocks back", || ledger.stopped.get() == HOSTS)?;
    let served = run.served.take().expect("the target runs");
    run.until("the target has freed all connections and buffers", || {
        let mut pools = served.reactors.iter().map(|(handle, _)| handle.buffers().stats());
        // A reactor keeps its receive memory.
        served.targets.stats().connections == 0
            && !served.target.is_draining()
            && pools.all(|pool| pool.held_bytes - pool.idle_bytes <= 256 << 10)
    })?;
    ledger.given_up.take().into_iter().for_each(|(kind, count)| run.tally.fault(kind, count));
    event!("world {:x}", run.fleet.world.digest());
    Ok(Tally { operations: ledger.operations.get(), simulated: run.fleet.world.now() - began, ..run.tally })
}

fn credential() -> Credential {
    Credential::new("host", b"secret of hosts").expect("the credential is valid")
}

fn access() -> Access {
    Access { initiators: Initiators::Any, chap: Chap::new(credential(), None).ok(), ..Access::default() }
}

impl Run {
    fn new(mut random: SeededRandom, has_limits: bool) -> Self {
        // Writes take far longer than a login, so that an old one can overtake a new one.
        let mut options = WorldOptions::default();
        options.disk.write = Duration::from_micros(50)..Duration::from_millis(3);
        options.disk.stall = Chance { numerator: 1, denominator: 32 };
        let mut fleet = Fleet::new(options, &mut random);
        let machines = [fleet.add(), fleet.add()];
        fleet.world.create_disk(fleet.node(machines[0]), DISK, DISK_BLOCKS * 512);
        let has_digests = random.chance(1, 3);
        Self {
            fleet,
            random,
            tally: Tally::default(),
            machines,
            served: None,
            ledger: Rc::default(),
            has_limits,
            has_digests,
        }
    }

    fn portals(&self) -> [SocketAddr; 2] {
        [3260, 3261]
            .map(|port| SocketAddr::new(self.fleet.world.address(self.fleet.node(self.machines[0])), port))
    }

    fn start_target(&mut self) {
        let reactors = self.portals().map(|address| (self.fleet.add_reactor(self.machines[0]), address));
        let options = UringOptions {
            name: DISK.into(),
            uuid: uuid::Uuid::nil(),
            block_size: None,
            disk: Default::default(),
        };
        let device = UringDevice::open(&reactors[0].0, DISK.as_ref(), &options).expect("the disk is free");
        let device = if self.has_limits {
            limits::limited(&reactors[0].0, Arc::new(device))
        } else {
            Arc::new(device)
        };
        let disk = LogicalUnit::new(UnitConfig {
            identity: Identity { uuid: [1; 16], serial: "1".into(), model: "simulated".into() },
            device,
            reservations: Reservations::open([1; 16], None, false).expect("nothing is loaded"),
            port_group: 1,
            access: AccessState::Optimized,
        });
        let (targets, name) = (Targets::new(), Iqn::new(TARGET).expect("the name is valid"));
        let target = targets
            .add(TargetConfig { name, disks: vec![disk], portal_group: 1 }, access())
            .expect("the name is free");
        let reactors = reactors.map(|(handle, address)| {
            let portals = Portals::start(&handle, &[], Arc::clone(&targets), Options::default());
            portals.listen(address, None).expect("the address is free");
            (handle, portals)
        });
        self.served = Some(Served { targets, target, reactors });
    }

    /// Lets one fault strike, and heals it.
    fn strike(&mut self) -> Result<(), Violation> {
        let side = usize::from(self.random.chance(1, 2));
        let [victim, peer] = [side, 1 - side].map(|side| self.fleet.node(self.machines[side]));
        let end = self.fleet.world.now() + Duration::from_millis(1 << self.random.below(14));
        let kind = match self.random.below(8) {
            0 => {
                self.fleet.kill(self.machines[0]);
                self.served = None;
                self.start_target();
                "kill"
            }
            1 | 2 => {
                self.fleet.world.block(victim, peer);
                self.fleet.run_until(end)?;
                self.fleet.world.heal_all();
                "cut"
            }
            3 => {
                self.fleet.pause(self.machines[side], end);
                "pause"
            }
            4 => {
                let target = Arc::clone(&self.served.as_ref().expect("the target runs").target);
                target.set_access(Access::default());
                self.fleet.poke(self.machines[0]);
                self.until("sessions that are cut off drain", || !target.is_draining())?;
                target.set_access(access());
                "access withdrawn"
            }
            5 if self.has_digests => self.change_bits()?,
            _ => {
                self.fleet.world.reset_connections(victim, peer, Chance { numerator: 1, denominator: 2 });
                "connection lost"
            }
        };
        trace::set_now(self.fleet.world.now());
        event!("{kind} on side {side} after {} commands", self.ledger.operations.get());
        self.tally.fault(kind, 1);
        Ok(())
    }

    fn change_bits(&mut self) -> Result<&'static str, Violation> {
        let [target, hosts] = self.machines.map(|machine| self.fleet.node(machine));
        let (often, time) = (Chance { numerator: 1, denominator: 8 }, Duration::from_millis(50));
        self.fleet.world.set_link_faults(
            hosts,
            target,
            Some(LinkFaults { late: often, delay: Duration::ZERO..time, damaged: often }),
        );
        self.fleet.run_until(self.fleet.world.now() + time)?;
        self.fleet.world.set_link_faults(hosts, target, None);
        Ok("bits changed")
    }

    fn until(&mut self, goal: &str, reached: impl Fn() -> bool) -> Result<(), Violation> {
        let violation = &self.ledger.violation;
        self.fleet
            .run_while(self.fleet.world.now() + PATIENCE, || !reached() && violation.borrow().is_none())?;
        match violation.take() {
            Some(violation) => Err(violation),
            None if reached() => Ok(()),
            None => Err(Violation::Stuck { waited: PATIENCE, detail: goal.to_owned() }),
        }
    }
}
