//! Simulated machines with one process each, polled in an order that the seed decides.

use crate::data::cpu::Cpu;
use crate::run::Violation;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_reactor::sim::{NodeId, World, WorldOptions};
use basalt_reactor::{Handle, Lane, Polling, Progress, Reactor, ReactorOptions};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// Turns of one machine at one instant after which it counts as spinning.
const TURNS_MAX: u32 = 200_000;

/// Memory of one reactor's buffers in bytes.
const BUFFER_BYTES: usize = 32 << 20;

/// Number of a machine in the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MachineId(pub usize);

struct Machine {
    node: NodeId,
    reactors: Vec<Reactor>,
    /// Next timer, in the time of the world.
    timer: Option<Instant>,
    paused_until: Option<Instant>,
    /// `None` for a machine whose turns take no time.
    cpu: Option<Cpu>,
    busy: bool,
    turns: u32,
}

/// Machines of a world.
pub struct Fleet {
    /// World of the machines.
    pub world: World,
    machines: Vec<Machine>,
    random: SeededRandom,
}

impl fmt::Debug for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet").field("world", &self.world).finish_non_exhaustive()
    }
}

impl Fleet {
    /// Makes a fleet without machines.
    pub fn new(options: WorldOptions, random: &mut SeededRandom) -> Self {
        let world = World::new(random.next_u64(), options);
        Self { world, machines: Vec::new(), random: random.fork() }
    }

    /// Adds a machine that is off.
    pub fn add(&mut self) -> MachineId {
        let number = u8::try_from(self.machines.len() + 1).unwrap_or(u8::MAX);
        let node = self.world.add_node(IpAddr::V4(Ipv4Addr::new(10, 0, 0, number)));
        self.machines.push(Machine {
            node,
            reactors: Vec::new(),
            timer: None,
            paused_until: None,
            cpu: None,
            busy: false,
            turns: 0,
        });
        MachineId(self.machines.len() - 1)
    }

    /// Number of the machine in the world.
    pub fn node(&self, machine: MachineId) -> NodeId {
        self.machines[machine.0].node
    }

    /// Starts a process with one reactor on a machine.
    ///
    /// # Panics
    /// A process runs already.
    pub fn start(&mut self, machine: MachineId) -> Handle {
        assert!(!self.runs(machine), "a machine runs one process");
        self.add_reactor(machine)
    }

    /// Adds a reactor to a process that is starting.
    pub fn add_reactor(&mut self, machine: MachineId) -> Handle {
        let machine = &mut self.machines[machine.0];
        let options = ReactorOptions {
            polling: Polling::Busy,
            ring_capacity: 256,
            buffer_bytes: BUFFER_BYTES,
            ..ReactorOptions::default()
        };
        let reactor = Reactor::new(Box::new(self.world.driver(machine.node)), &options);
        let handle = reactor.handle();
        machine.reactors.push(reactor);
        machine.timer = None;
        machine.paused_until = None;
        machine.busy = true;
        handle
    }

    /// Returns true if a process runs on the machine.
    pub fn runs(&self, machine: MachineId) -> bool {
        !self.machines[machine.0].reactors.is_empty()
    }

    /// Ends the machine's process as SIGKILL does.
    pub fn kill(&mut self, machine: MachineId) {
        let machine = &mut self.machines[machine.0];
        self.world.kill(machine.node);
        machine.reactors.clear();
    }

    /// Takes the machine's power away; [`Fleet::power_on`] gives it back.
    pub fn power_fail(&mut self, machine: MachineId) {
        let machine = &mut self.machines[machine.0];
        self.world.power_fail(machine.node);
        machine.reactors.clear();
    }

    /// Gives the machine its power back.
    pub fn power_on(&mut self, machine: MachineId) {
        self.world.power_on(self.machines[machine.0].node);
    }

    /// Stops the machine's process until `until`; time goes on meanwhile.
    pub fn pause(&mut self, machine: MachineId, until: Instant) {
        self.machines[machine.0].paused_until = Some(until);
    }

    /// Gives the machine a share of a CPU, or with `None` all the time that it wants.
    pub fn starve(&mut self, machine: MachineId, cpu: Option<Cpu>) {
        self.machines[machine.0].cpu = cpu.inspect(|cpu| cpu.visits.clear());
    }

    /// Marks the machine for a turn: its reactor got work from outside.
    pub fn poke(&mut self, machine: MachineId) {
        self.machines[machine.0].busy = true;
    }

    /// Turns the machines until none has work at this instant.
    ///
    /// # Errors
    /// A machine that does not come to rest.
    pub fn settle(&mut self) -> Result<(), Violation> {
        let now = self.world.now();
        for machine in &mut self.machines {
            machine.turns = 0;
        }
        loop {
            let mut ready: Vec<usize> =
                (0..self.machines.len()).filter(|index| self.is_ready(*index, now)).collect();
            if ready.is_empty() {
                return Ok(());
            }
            while !ready.is_empty() {
                let chosen = usize::try_from(self.random.below(ready.len() as u64)).unwrap_or(0);
                self.turn(ready.swap_remove(chosen))?;
            }
        }
    }

    fn is_ready(&self, index: usize, now: Instant) -> bool {
        let machine = &self.machines[index];
        !machine.reactors.is_empty()
            && machine.paused_until.is_none_or(|until| until <= now)
            && (machine.busy
                || machine.timer.is_some_and(|timer| timer <= now)
                || self.world.has_activity(machine.node))
    }

    fn turn(&mut self, index: usize) -> Result<(), Violation> {
        let (machine, now) = (&mut self.machines[index], self.world.now());
        if let Some(slice) = machine.cpu.as_ref().map(|cpu| cpu.runs_at(now)).filter(|slice| *slice > now) {
            machine.paused_until = Some(slice);
            return Ok(());
        }
        let (world, node) = (&self.world, machine.node);
        let jobs = || world.offloaded(node, Lane::Known) + world.offloaded(node, Lane::Strangers);
        let (jobs_before, mut tasks) = (jobs(), 0);
        if machine.reactors.len() > 1 && self.random.chance(1, 2) {
            machine.reactors.rotate_left(1);
        }
        let clock = self.world.clock(machine.node);
        (machine.busy, machine.timer) = (false, None);
        for reactor in &mut machine.reactors {
            let turn = reactor.turn();
            tasks += turn.tasks as u64;
            machine.busy |= turn.progress == Progress::Busy;
            if let Some(next) = turn.next_timer.map(|next| clock.reaches(next)) {
                machine.timer = Some(machine.timer.map_or(next, |timer| timer.min(next)));
            }
        }
        if let Some(cpu) = &machine.cpu {
            machine.paused_until = Some(cpu.charge(now, tasks, jobs() - jobs_before));
        }
        machine.turns += 1;
        if machine.turns > TURNS_MAX {
            return Err(Violation::Stuck {
                waited: Duration::ZERO,
                detail: format!("machine {index} took {TURNS_MAX} turns at one instant"),
            });
        }
        Ok(())
    }

    /// Time of the next event.
    pub fn next_at(&self) -> Option<Instant> {
        let now = self.world.now();
        let machines = self.machines.iter().filter(|machine| !machine.reactors.is_empty());
        let timers = machines.filter_map(|machine| match (machine.timer, machine.paused_until) {
            (timer, Some(until)) if until > now => Some(timer.map_or(until, |_| until)),
            (timer, _) => timer,
        });
        timers.chain(self.world.next_event()).min()
    }

    /// Lets time pass until `at`, at which every machine is settled.
    ///
    /// # Errors
    /// As for [`Fleet::settle`].
    pub fn run_until(&mut self, at: Instant) -> Result<(), Violation> {
        self.run_while(at, || true)
    }

    /// Lets time pass until `at`, or until the first instant at which `go_on` says no.
    ///
    /// # Errors
    /// As for [`Fleet::settle`].
    pub fn run_while(&mut self, at: Instant, mut go_on: impl FnMut() -> bool) -> Result<(), Violation> {
        self.settle()?;
        loop {
            if !go_on() {
                return Ok(());
            }
            let Some(next) = self.next_at().filter(|next| *next <= at) else { break };
            self.world.advance_to(next.max(self.world.now()));
            self.settle()?;
        }
        self.world.advance_to(at);
        self.settle()
    }
}
