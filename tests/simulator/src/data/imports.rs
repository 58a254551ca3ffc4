//! Scenario `imports`: a mover imports, reads and deletes snapshots on a node that keeps crashing. A
//! violation is a panic.

mod image;
mod mover;

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{Random, SeededRandom};
use basalt_reactor::sim::{Chance, DiskFaults, WorldOptions};

use self::mover::{Ledger, Mover};
use super::fleet::Fleet;
use super::node::Node;
use super::nvme::NvmeTarget;
use super::script::{POOL, Script};
use crate::event;
use crate::run::{FAULTS_MIN, OPERATIONS_MIN, Seed, Tally, Violation};

const DISK: &str = "/disk";
/// Time in which a process must start, and in which it must do its share of the operations.
const PROGRESS_MAX: Duration = Duration::from_secs(60);

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let mut random = SeededRandom::new(seed.0 ^ 0x1_4907);
    let mut fleet = Fleet::new(WorldOptions::default(), &mut random);
    let (machine, began) = (fleet.add(), fleet.world.now());
    fleet.world.create_disk(fleet.node(machine), DISK, 256 << 20);
    let (late, delay) = (Chance { numerator: 1, denominator: 2 }, Duration::ZERO..Duration::from_millis(1));
    let faults = DiskFaults { late, delay, ..DiskFaults::default() };
    fleet.world.set_disk_faults(fleet.node(machine), DISK.as_ref(), faults);
    let mut script = Script::new(SocketAddr::from(([10, 0, 0, 1], 4420)), &[DISK.to_owned()], random.fork());
    script.desired.listeners.clear();
    script.desired.pools[0].extent_bytes = if seed.0 & 1 == 0 { 64 << 10 } else { 1 << 20 };
    script.checksums = seed.0 & 2 == 0;
    script.plan_checksum_log(seed.0);
    let (ledger, mut tally) = (Rc::new(Ledger::new(script)), Tally::default());
    let mut node = Node::new(0, machine, Rc::new(NvmeTarget));
    node.reactors = if seed.0 % 3 == 1 { 2 } else { 1 };
    while ledger.operations.get() < 2 * OPERATIONS_MIN || tally.faults_total() < 2 * FAULTS_MIN {
        fleet.power_on(machine);
        let handle = node.start(&mut fleet);
        wait(&mut fleet, "the agent does not start", &|| node.agent().is_some())?;
        let mover = Mover::new(&handle, node.agent().expect("it has started"), &ledger);
        drop(handle.spawn(mover.work()));
        fleet.poke(machine);
        let operations = ledger.operations.get() + random.within(1..150);
        wait(&mut fleet, "the mover is stuck", &|| ledger.operations.get() >= operations)?;
        fleet.run_until(fleet.world.now() + Duration::from_micros(random.below(10_000)))?;
        node.check_mismatches(POOL, 0)?;
        let end = if random.chance(1, 3) {
            fleet.kill(machine);
            "kill"
        } else {
            fleet.power_fail(machine);
            "power failure"
        };
        node.ended();
        event!("{end}");
        tally.fault(end, 1);
    }
    Ok(Tally { operations: ledger.operations.get(), simulated: fleet.world.now() - began, ..tally })
}

fn wait(fleet: &mut Fleet, detail: &str, is_done: &dyn Fn() -> bool) -> Result<(), Violation> {
    fleet.run_while(fleet.world.now() + PROGRESS_MAX, || !is_done())?;
    if is_done() { Ok(()) } else { Err(Violation::Stuck { waited: PROGRESS_MAX, detail: detail.into() }) }
}
