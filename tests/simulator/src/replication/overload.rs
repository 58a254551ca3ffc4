//! Scenario `overload`: three nodes with many idle volumes, of which one or all have a thirtieth of a CPU.
//!
//! A run adds volumes to the starved cluster, which may be slow but must give up no target and no replica. It
//! then stops a node for so long that its replicas are dropped, and all must soon be in sync again. One
//! volume has hosts, and the checkers of replication apply to it.
//!
//! At last a node of the rested cluster is stopped, and another one cut off. All volumes must soon be
//! writable without it, whether it had their target or a standby.

use super::faults::Fault;
use super::hosts::Workload;
use super::users::spec;
use super::world::{World, pick};
use crate::control::{self, invariants::broken};
use crate::data::cpu::{Cpu, PERIOD, Visits};
use crate::event;
use crate::run::{OPERATIONS_MIN, Seed, Tally, Violation};
use basalt_agent::AgentConfig;
use basalt_clock::{Random, SeededRandom};
use basalt_desired::MirrorPhase;
use basalt_model::{FeatureLevel, SetVersion, Volume, VolumeSpec, VolumeState};
use std::rc::Rc;
use std::time::Duration;

/// Idle volumes for which a run stands. Half as many are added. A run with fewer is charged more for each.
const VOLUMES: u64 = 200;

/// Size of each disk. Its metadata area, which is a fixed part of it, must hold all volumes.
const DISK_BYTES: u64 = 4 << 30;

/// Time in which the starved cluster gets its new volumes.
const GROWTH: Duration = Duration::from_secs(10);

/// Time in which a starved cluster finishes its work.
const STARVED_MAX: Duration = Duration::from_secs(120);

/// Time for which a node is stopped: longer than the deadline of a replica and the failover of a target.
const STOP: Duration = Duration::from_secs(8);

/// Time after a node's return in which a cluster that is not starved has all replicas in sync.
const RETURN_MAX: Duration = Duration::from_secs(10);

/// Time after a stop or cut of a node in which all volumes are writable. It is no longer than the deadline of
/// a replica, so only a verdict on the node meets it.
const FAILOVER_MAX: Duration = Duration::from_secs(3);

/// Time after which no node counts as slow for an earlier fault.
const REST: Duration = Duration::from_secs(4);

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let volumes = if seed.0 % 8 == 7 { VOLUMES } else { VOLUMES / 5 };
    let mut world = World::with_nodes(SeededRandom::new(seed.0 ^ 0x0510_3c90), FeatureLevel::SUPPORTED, &[3]);
    let visits: Vec<_> = world.living().into_iter().map(|node| world.prepare_node(node)).collect();
    world.recover()?;
    world.users.awaited = Some((world.create("volume", spec(1 << 20, 3)), None));
    world.add_idle_volumes(volumes, Duration::ZERO)?;
    world.recover()?;

    let starved = if seed.0 % 4 == 1 { vec![pick(&mut world.random, &[0, 1, 2])] } else { world.living() };
    event!("nodes {starved:?} are starved, with {volumes} volumes");
    let began = world.now();
    for node in &starved {
        let first_slice = began - PERIOD * pick(&mut world.random, &[0, 0, 1, 2, 3]) / 4;
        let cpu = Cpu { first_slice, weight: VOLUMES / volumes, visits: Rc::clone(&visits[*node]) };
        world.fleet.starve(world.nodes[*node].machine, Some(cpu));
    }
    world.subject().hosts.workload.set(Workload::WITHOUT_TRIMS);
    world.next_requests = Some(began);
    world.add_idle_volumes(volumes / 2, GROWTH)?;
    world.expect(STARVED_MAX, "a starved cluster makes new volumes", |world| {
        world.given_up().is_none().then(|| world.unrepaired()).flatten()
    })?;
    if let Some(detail) = world.given_up() {
        return Err(broken("a slow node keeps its volumes", detail));
    }

    let stays_starved = seed.0 % 4 == 2;
    if !stays_starved {
        world.end_starvation();
    }
    let periods = (world.now() - began).as_nanos() / PERIOD.as_nanos();
    world.control.tally.fault("pause", u64::try_from(periods).unwrap_or(0));
    world.stop_node(stays_starved)?;
    world.end_starvation();
    while world.requests() < OPERATIONS_MIN {
        world.spot = world.random.below(1 << 16);
        world.burst(0);
        world.pass(Duration::from_millis(5))?;
    }
    world.recover()?;
    for fault in [Fault::Pause, Fault::Isolation] {
        world.fail_over(fault)?;
        world.recover()?;
    }
    control::verify(&mut world.control)?;
    world.control.tally.operations = world.requests();
    Ok(world.finish())
}

impl World {
    /// Restarts a node with a large disk and the default deadlines. Returns the counter of its reconciler.
    fn prepare_node(&mut self, node: usize) -> Rc<Visits> {
        let visits = Rc::<Visits>::default();
        self.fleet.world.grow_disk(self.machine(node), self.disks[node][0].as_ref(), DISK_BYTES);
        self.nodes[node].config.mirror.deadline = AgentConfig::default().mirror.deadline;
        self.nodes[node].exporters.push(Rc::clone(&visits) as _);
        self.end_node(node, false);
        self.start_node(node);
        visits
    }

    /// Creates volumes that no host uses, evenly over a time.
    fn add_idle_volumes(&mut self, count: u64, time: Duration) -> Result<(), Violation> {
        let interval = time / u32::try_from(count).unwrap_or(u32::MAX);
        for _ in 0..count {
            self.wait(STARVED_MAX, |world| world.control.admin.is_idle())?;
            self.create("idle", VolumeSpec { thin: true, ..spec(1 << 20, 3) });
            self.pass(interval)?;
        }
        self.await_answers()?;
        match self.control.admin.refusals.first() {
            Some(refusal) => Err(broken("volumes are created", format!("{refusal:?}"))),
            None => Ok(()),
        }
    }

    /// Counts the volumes that have had a second epoch, and the idle ones whose set has changed. Requests
    /// keep their deadlines, so the volume with hosts may lose a replica.
    fn given_up(&self) -> Option<String> {
        let sets = || self.state.volumes().values().filter_map(|it| Some((it.id, it.replication.as_ref()?)));
        let moves: Vec<_> = sets().filter_map(|(_, set)| set.last_move.as_ref()).collect();
        let changed =
            sets().filter(|(id, set)| *id != self.subject().id && set.set_version > SetVersion(1)).count();
        (moves.len() + changed > 0).then(|| {
            format!(
                "{changed} volumes have lost a replica, and {} their target: {:?}",
                moves.len(),
                moves.first()
            )
        })
    }

    /// Stops a node, whose idle replicas must soon be in sync after its return. A starved cluster need
    /// not have dropped them all by then.
    fn stop_node(&mut self, is_starved: bool) -> Result<(), Violation> {
        let node = pick(&mut self.random, &[0, 1, 2]);
        let is_whole = |volume: &&Volume| volume.replication.iter().all(|set| set.members().count() == 3);
        self.strike(Fault::Pause, node, STOP);
        self.pass(STOP)?;
        let whole = self.state.volumes().values().filter(is_whole).count();
        if whole > 0 && !is_starved {
            return Err(broken("a stopped node is dropped", format!("{whole} volumes still wait for it")));
        }
        self.expect_return(if is_starved { STARVED_MAX } else { RETURN_MAX })
    }

    /// Strikes a node that has a target. All mirrors must soon have stored a set without that node.
    fn fail_over(&mut self, fault: Fault) -> Result<(), Violation> {
        self.pass(REST)?;
        let node = self.subject().roles.target;
        let (name, end) = (control::node_name(node), self.now() + STOP);
        let is_writable = |volume: &Volume| {
            volume.replication.as_ref().is_some_and(|set| {
                set.members().all(|member| *member.node() != name)
                    && set.mirror(volume.epoch).is_some_and(|mirror| {
                        mirror.phase == MirrorPhase::Serving && mirror.stored_version == set.set_version
                    })
            })
        };
        self.strike(fault, node, STOP);
        self.expect(FAILOVER_MAX, "all volumes of a silent node fail over soon", |world| {
            let late = world.state.volumes().values().find(|volume| !is_writable(volume))?;
            Some(format!("{} still waits for node {node} after its {fault:?}", late.name))
        })?;
        self.pass(end - self.now())?;
        self.expect_return(RETURN_MAX)
    }

    fn expect_return(&mut self, limit: Duration) -> Result<(), Violation> {
        self.expect(limit, "a replica that has missed nothing returns soon", |world| {
            let mut idle = world.state.volumes().values().filter(|volume| volume.id != world.subject().id);
            let late = idle.find(|volume| volume.state != VolumeState::Online)?;
            Some(format!("{} is {:?}", late.name, late.state))
        })
    }

    fn end_starvation(&mut self) {
        self.nodes.iter().for_each(|node| self.fleet.starve(node.machine, None));
    }
}
