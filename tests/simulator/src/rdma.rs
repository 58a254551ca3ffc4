//! NVMe over RDMA: the production target and multipath host over the fake verbs provider.

use crate::blocks::Stamp;
use crate::data::fleet::{Fleet, MachineId};
use crate::run::{FAULTS_MIN, OPERATIONS_MIN, Seed, Tally, Violation};
use crate::{event, limits, pattern, trace};
use basalt_clock::{Random, SeededRandom};
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_dma::Buffer;
use basalt_nvme_wire::ReadWrite;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_host::{Data, HostOptions, HostTransport, IoCommand};
use basalt_nvmf_rdma::fake::{FakeProvider, Personality};
use basalt_nvmf_rdma::{RdmaConnector, RdmaError, RdmaMeter, RdmaTarget};
use basalt_nvmf_target::{
    AllowedHosts, ListenerAddress, NamespaceIdentity, NewNamespace, Nsid, SubsystemConfig, Target,
    TargetOptions,
};
use basalt_nvmf_tcp::host::{AsyncMultipath, Multipath, MultipathOptions};
use basalt_nvmf_transport::{ControllerIdRange, HostId, Nqn};
use basalt_reactor::Handle;
use basalt_reactor::sim::{Chance, WorldOptions};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Hosts. They share one reactor, so a buffer that one has freed goes to another.
const HOSTS: u8 = 4;
/// Writers of a host: more than a send queue has entries.
const WRITERS: u64 = 18;
/// Blocks of a writer: more than a capsule carries.
const BLOCKS: u64 = 24;
const BLOCK_BYTES: usize = 512;
const DISK: &str = "/disk";
/// Work requests per fault of a device.
const FAULT_PERIOD: u64 = 1_500;
/// Time limit of each wait.
const PATIENCE: Duration = Duration::from_secs(120);

/// Results of all writers.
#[derive(Default)]
struct Ledger {
    operations: Cell<u64>,
    stopping: Cell<bool>,
    violation: RefCell<Option<String>>,
}

struct Run {
    fleet: Fleet,
    random: SeededRandom,
    tally: Tally,
    /// Machines of the target and of the hosts, and their RDMA devices.
    machines: [MachineId; 2],
    devices: [FakeProvider; 2],
    served: Option<(RdmaTarget, RdmaMeter, [Handle; 2])>,
    ledger: Rc<Ledger>,
    has_limits: bool,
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
    let mut run = Run::new(SeededRandom::new(seed.0 ^ 0x7d3a), has_limits);
    let began = run.fleet.world.now();
    run.start_target();
    run.start_hosts();
    run.devices.iter().for_each(|device| device.set_faults(Some(FAULT_PERIOD)));
    let ledger = Rc::clone(&run.ledger);
    while ledger.operations.get() < OPERATIONS_MIN || run.tally.faults_total() < FAULTS_MIN {
        let goal = ledger.operations.get() + run.random.within(1..200);
        run.until("commands complete", || ledger.operations.get() >= goal)?;
        run.strike()?;
    }
    for device in &run.devices {
        device.set_faults(None);
        run.tally.fault("verb fails", device.counts().faults);
    }
    ledger.stopping.set(true);
    run.until("every writer has read its blocks back", || Rc::strong_count(&ledger) == 2)?;
    let (_served, meter, reactors) = run.served.take().expect("the target runs");
    let device = run.devices[0].clone();
    run.until("the target has freed all connections and buffers", || {
        let mut pools = reactors.iter().map(|handle| handle.buffers().stats());
        meter.stats().connections == 0
            && device.counts().exposed_bytes == 0
            && pools.all(|pool| pool.idle_bytes == pool.held_bytes)
    })?;
    event!("world {:x}", run.fleet.world.digest());
    Ok(Tally { operations: ledger.operations.get(), simulated: run.fleet.world.now() - began, ..run.tally })
}

impl Run {
    fn new(mut random: SeededRandom, has_limits: bool) -> Self {
        let mut fleet = Fleet::new(WorldOptions::default(), &mut random);
        let machines = [fleet.add(), fleet.add()];
        fleet.world.create_disk(fleet.node(machines[0]), DISK, 1 << 20);
        // Any two cards for RoCE work together, and one for iWARP only with its like.
        let mut draw = || Personality::ALL[usize::try_from(random.below(4)).unwrap_or(0)];
        let cards = match [draw(), draw()] {
            [Personality::Iwarp, _] => [Personality::Iwarp; 2],
            [target, Personality::Iwarp] => [target; 2],
            cards => cards,
        };
        event!("cards {cards:?}");
        Self {
            machines,
            fleet,
            random,
            tally: Tally::default(),
            devices: cards.map(FakeProvider::new),
            served: None,
            ledger: Rc::default(),
            has_limits,
        }
    }

    fn address(&self) -> SocketAddr {
        SocketAddr::new(self.fleet.world.address(self.fleet.node(self.machines[0])), 4420)
    }

    fn start_target(&mut self) {
        let reactors = [(); 2].map(|()| self.fleet.add_reactor(self.machines[0]));
        let options = UringOptions {
            name: DISK.into(),
            uuid: uuid::Uuid::nil(),
            block_size: None,
            disk: Default::default(),
        };
        let disk = UringDevice::open(&reactors[0], DISK.as_ref(), &options).expect("the disk is free");
        let device =
            if self.has_limits { limits::limited(&reactors[0], Arc::new(disk)) } else { Arc::new(disk) };
        let first_controller = u16::try_from(self.random.below(60_000)).unwrap_or(0);
        let target = Target::new(TargetOptions { first_controller, ..TargetOptions::default() });
        let config = SubsystemConfig {
            nqn: name("volume"),
            serial: "1".into(),
            model: "simulated".into(),
            controller_ids: ControllerIdRange::ALL,
        };
        let identity = NamespaceIdentity { uuid: [1; 16], nguid: [1; 16] };
        let namespace = NewNamespace { nsid: Nsid(1), identity, device, ana: AnaState::Optimized };
        target.add_subsystem_with(config, AllowedHosts::Any, namespace).expect("the target is empty");
        let (device, meter) = (Arc::new(self.devices[0].clone()), RdmaMeter::default());
        let served = RdmaTarget::start(&reactors[0], &[reactors[1].remote()], target, device, meter.clone());
        served.listen(ListenerAddress::new(self.address())).expect("the address is free");
        self.served = Some((served, meter, reactors));
    }

    fn start_hosts(&mut self) {
        let handle = self.fleet.start(self.machines[1]);
        let transport = HostTransport::Other(Arc::new(RdmaConnector::new(Arc::new(self.devices[1].clone()))));
        for number in 0..HOSTS {
            let mut options =
                HostOptions::new(name("volume"), name(&format!("host-{number}")), HostId([number + 1; 16]));
            (options.transport, options.keep_alive) = (transport.clone(), Duration::from_secs(2));
            let host =
                Multipath::new(&handle, MultipathOptions::new(options, vec![self.address()])).into_async();
            for writer in 0..WRITERS {
                let writer = Writer {
                    handle: handle.clone(),
                    host: host.clone(),
                    number: u64::from(number) * WRITERS + writer,
                    stamps: Default::default(),
                };
                let ledger = Rc::clone(&self.ledger);
                drop(handle.spawn(async move {
                    if let Err(detail) = writer.work(&ledger).await {
                        ledger.violation.replace(Some(detail));
                    }
                }));
            }
        }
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
                self.devices[side].set_missing(Some(RdmaError::NoDevice));
                self.fleet.run_until(end)?;
                self.devices[side].set_missing(None);
                "device removed"
            }
            _ => {
                self.fleet.world.reset_connections(victim, peer, Chance { numerator: 1, denominator: 3 });
                "connection lost"
            }
        };
        trace::set_now(self.fleet.world.now());
        event!("{kind} on side {side} after {} commands", self.ledger.operations.get());
        self.tally.fault(kind, 1);
        Ok(())
    }

    fn until(&mut self, goal: &str, reached: impl Fn() -> bool) -> Result<(), Violation> {
        let violation = &self.ledger.violation;
        self.fleet
            .run_while(self.fleet.world.now() + PATIENCE, || !reached() && violation.borrow().is_none())?;
        match violation.take() {
            Some(detail) => {
                Err(Violation::Invariant { invariant: "a read returns the last acknowledged write", detail })
            }
            None if reached() => Ok(()),
            None => Err(Violation::Stuck { waited: PATIENCE, detail: goal.to_owned() }),
        }
    }
}

/// Sole user of a range of blocks, one command at a time.
struct Writer {
    handle: Handle,
    host: AsyncMultipath,
    number: u64,
    stamps: BTreeMap<u64, Stamp>,
}

impl Writer {
    async fn work(mut self, ledger: &Ledger) -> Result<(), String> {
        let mut writes = 0;
        while !ledger.stopping.get() {
            writes += 1;
            let stamp = self.handle.chance(1, 2).then(|| Stamp::of(self.number + 1, writes));
            let blocks = self.handle.within(1..BLOCKS + 1);
            self.command(blocks, stamp).await?;
            ledger.operations.update(|count| count + 1);
        }
        self.command(BLOCKS, None).await
    }

    /// Writes a stamp, or else reads and checks.
    async fn command(&mut self, blocks: u64, stamp: Option<Stamp>) -> Result<(), String> {
        let first = self.number * BLOCKS;
        let fields = ReadWrite::new(first, u32::try_from(blocks).unwrap_or(1));
        let len = fields.block_count as usize * BLOCK_BYTES;
        let mut buffer = if self.handle.chance(1, 8) {
            Buffer::zeroed(len)
        } else {
            self.handle.buffers().take_or_allocate(len)
        };
        let command = if let Some(stamp) = stamp {
            for (number, block) in (first..).zip(buffer.chunks_mut(BLOCK_BYTES)) {
                pattern::fill(block, number, stamp);
                self.stamps.insert(number, stamp);
            }
            IoCommand::Write(fields).with(1, Data::ToController(buffer.into()))
        } else {
            buffer.fill(0xee);
            IoCommand::Read(fields).with(1, Data::ToHost(buffer))
        };
        let outcome = self.host.run(command).await;
        if !outcome.result.is_ok_and(|cqe| cqe.status().is_success()) || outcome.payload.len() != len {
            return Err(format!("a command at block {first} ended as {outcome:?}"));
        }
        for (number, block) in (first..).zip(outcome.payload.to_vec().chunks(BLOCK_BYTES)) {
            let (found, written) = (
                pattern::stamp_of(block, number),
                self.stamps.get(&number).copied().unwrap_or(Stamp::ZEROES),
            );
            if found != Ok(written) {
                return Err(format!("block {number} has {found:?} instead of {written:?}"));
            }
        }
        Ok(())
    }
}

fn name(last: &str) -> Nqn {
    Nqn::new(&format!("nqn.2026-01.io.basalt:{last}")).expect("a valid name")
}
