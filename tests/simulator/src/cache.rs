//! Scenario `cache`: a cache in front of two slow disks, with hosts on two reactors. A violation is a panic.

mod oracle;
mod process;

use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{Random, SeededRandom};
use basalt_reactor::sim::{Chance, DiskFaults, WorldOptions};

use self::process::{FAST, Ledger, Process, SLOW};
use crate::data::fleet::{Fleet, MachineId};
use crate::event;
use crate::run::{Seed, Tally, Violation};

/// Folder of the crate whose planted bugs belong to this scenario.
pub const FOLDER: &str = "dataplane/block/cache";

const PROCESSES: usize = 40;
/// Time in which the last process must read all data and detach the cache.
const FINISH_MAX: Duration = Duration::from_secs(300);

struct Run {
    fleet: Fleet,
    machine: MachineId,
    random: SeededRandom,
    ledger: Rc<Ledger>,
    tally: Tally,
}

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let mut random = SeededRandom::new(seed.0 ^ 0xcac4e);
    let mut fleet = Fleet::new(WorldOptions::default(), &mut random);
    let (machine, began) = (fleet.add(), fleet.world.now());
    fleet.world.create_disk(fleet.node(machine), FAST, 16 << 20);
    for path in SLOW {
        fleet.world.create_disk(fleet.node(machine), path, oracle::DISK_SECTORS as u64 * 512);
    }
    let mut run = Run { fleet, machine, random, ledger: Rc::default(), tally: Tally::default() };
    for _ in 0..PROCESSES {
        run.live_and_die()?;
    }
    let (handles, ledger) = (run.start(false), Rc::clone(&run.ledger));
    let last = handles[0].clone().spawn(async {
        Process::open(handles, ledger).await.expect("nothing fails any more").finish().await;
    });
    run.fleet.run_while(run.fleet.world.now() + FINISH_MAX, || !last.is_done())?;
    if !last.is_done() {
        return Err(Violation::Stuck { waited: FINISH_MAX, detail: "the cache does not detach".into() });
    }
    Ok(Tally {
        operations: run.ledger.operations.get(),
        simulated: run.fleet.world.now() - began,
        ..run.tally
    })
}

impl Run {
    fn start(&mut self, is_fast_away: bool) -> [basalt_reactor::Handle; 2] {
        self.ledger.is_fast_away.set(is_fast_away);
        self.ledger.oracle.borrow_mut().busy.clear();
        self.set_faults(false, false);
        self.fleet.power_on(self.machine);
        [(); 2].map(|()| self.fleet.add_reactor(self.machine))
    }

    fn live_and_die(&mut self) -> Result<(), Violation> {
        let is_fast_away = self.draw_fast_fault();
        let (handles, ledger) = (self.start(is_fast_away), Rc::clone(&self.ledger));
        drop(handles[0].clone().spawn(async {
            if let Some(process) = Process::open(handles, ledger).await {
                process.work().await;
            }
        }));
        self.pass_time()?;
        let (fast_fails, has_power) = (self.draw_fast_fault(), self.random.chance(1, 3));
        let slow_fails = !fast_fails && self.random.chance(1, 9);
        self.set_faults(fast_fails, slow_fails);
        self.pass_time()?;
        if has_power {
            self.fleet.kill(self.machine);
        } else {
            self.fleet.power_fail(self.machine);
            self.ledger.oracle.borrow_mut().lose_power();
        }
        let end = if has_power { "kill" } else { "power failure" };
        event!("{end}; the label is {:?}", self.ledger.label.get());
        self.tally.fault(end, 1);
        self.tally.fault("disk fault", u64::from(fast_fails || slow_fails));
        self.tally.fault("disk away", is_fast_away.into());
        Ok(())
    }

    /// Decides whether the fast disk is hit. A clean label is rare, so it is hit more often then.
    fn draw_fast_fault(&mut self) -> bool {
        self.random.chance(1, if self.ledger.label.get().is_some_and(|label| !label.dirty) { 2 } else { 10 })
    }

    fn pass_time(&mut self) -> Result<(), Violation> {
        let longest = if self.random.chance(1, 2) { 60_000 } else { 1_500_000 };
        self.fleet.run_until(self.fleet.world.now() + Duration::from_micros(self.random.below(longest)))
    }

    /// Sets which disks fail. A disk is always a little late, or now and then for long.
    fn set_faults(&mut self, fast_fails: bool, slow_fails: bool) {
        self.ledger.fast_fails.set(fast_fails);
        self.ledger.slow_fails.set(slow_fails);
        let fast = if self.random.chance(1, 4) { (1, 4) } else { (400, 600) };
        let second = if self.random.chance(1, 4) { (10, 400) } else { (1, 8) };
        let disks = [(FAST, fast_fails, fast), (SLOW[0], slow_fails, (1, 2)), (SLOW[1], slow_fails, second)];
        for (path, fails, (one_in, millis)) in disks {
            let error = Chance { numerator: fails.into(), denominator: 20 };
            let (late, delay) =
                (Chance { numerator: 1, denominator: one_in }, Duration::ZERO..Duration::from_millis(millis));
            let faults = DiskFaults { read: error, write: error, late, delay, ..DiskFaults::default() };
            self.fleet.world.set_disk_faults(self.fleet.node(self.machine), path.as_ref(), faults);
        }
    }
}
