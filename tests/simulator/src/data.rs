//! Scenario `data`: agents, pools, volumes, NVMe/TCP and hosts on simulated machines, under faults. A script
//! replaces the control plane, and an oracle checks every read.

pub mod cpu;
pub mod faults;
pub mod fleet;
pub mod imports;
pub mod node;
pub mod nvme;
pub mod script;
pub mod snapshots;
pub mod trash;
pub mod volume;
pub mod world;

use crate::event;
use crate::run::{Seed, Tally, Violation};
use basalt_clock::{Random, SeededRandom};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use volume::verify;
use world::World;

/// Requests that hosts make while faults strike.
const OPERATIONS: u64 = 2_400;

/// Faults that must have struck before the end.
const FAULTS: u64 = 24;

/// Longest time with faults.
const TURMOIL_MAX: Duration = Duration::from_secs(120);

/// Time in which volumes must be in service again after the last fault.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    play(seed, false)
}

/// Runs it with caches that come, change and go. Odd seeds have checksums.
///
/// # Errors
/// Violation of a rule.
pub fn run_cached(seed: Seed) -> Result<Tally, Violation> {
    play(seed, true)
}

fn play(seed: Seed, has_caches: bool) -> Result<Tally, Violation> {
    let mut random = SeededRandom::new(seed.0 ^ 0xda7a);
    let (nodes, hosts) = (1 + random.below(2), 1 + random.below(2));
    let count = |number| usize::try_from(number).unwrap_or(1);
    let mut world = World::new(count(nodes), count(hosts), random.fork());
    world.scripts.iter_mut().for_each(|script| script.plan_checksum_log(seed.0));
    let mut disk_random = SeededRandom::new(seed.0 ^ 0xd15c);
    if disk_random.chance(1, 4) {
        world.let_disks_come_and_go(disk_random);
    }
    if has_caches {
        world.plan_caches(&mut random);
        world.scripts.iter_mut().for_each(|script| script.checksums = seed.0 % 2 == 1);
        if seed.0 % 4 == 3 {
            world.nodes.iter_mut().for_each(|node| node.config.checksum_memory = 0);
        }
    }
    for number in 0..world.nodes.len() {
        world.start_node(number);
    }
    for number in 0..world.host_machines.len() {
        world.start_hosts(number);
    }
    if random.chance(1, 6) {
        troubled_beginning(&mut world, &mut random)?;
    }
    turmoil(&mut world, &mut random)?;
    calm(&mut world)?;
    all_that_is_owed(&mut world)?;
    world.restore_witnesses();
    all_that_is_owed(&mut world)?;
    world.bring_all_back();
    all_that_is_owed(&mut world)?;
    verify_all(&mut world)?;
    // The data on the disks must be the data that was read.
    for number in 0..world.nodes.len() {
        world.node_dies(number, true);
        world.start_node(number);
    }
    verify_all(&mut world)?;
    Ok(world.finish())
}

/// Fails the power again and again while the pools are made.
fn troubled_beginning(world: &mut World, random: &mut SeededRandom) -> Result<(), Violation> {
    for _ in 0..4 {
        for number in 0..world.nodes.len() {
            world.beat(Duration::from_micros(200 + random.below(12_000)))?;
            world.tally.fault("power failure", 1);
            world.node_dies(number, true);
            world.start_node(number);
        }
    }
    Ok(())
}

fn turmoil(world: &mut World, random: &mut SeededRandom) -> Result<(), Violation> {
    world.budget.set(OPERATIONS);
    let end = world.now() + TURMOIL_MAX;
    for _ in 0..world.nodes.len() * 2 {
        world.change_volumes();
    }
    // In some runs volumes come and go so often that their space changes hands between two power failures.
    let (change, calmer) = if random.chance(1, 2) { (4, 30) } else { (30, 120) };
    while (world.budget.get() > 0 || world.tally.faults_total() < FAULTS) && world.now() < end {
        let length = Duration::from_micros(500 + random.below(20_000));
        world.beat(length)?;
        // Many faults in a short time, then fewer, so that hosts get to their requests.
        let pause = if world.tally.faults_total() < 4 * FAULTS { 12 } else { calmer };
        if random.chance(1, pause) {
            world.strike();
        }
        if random.chance(1, change) {
            world.change_volumes();
        }
    }
    Ok(())
}

/// Ends all faults, and all hosts.
fn calm(world: &mut World) -> Result<(), Violation> {
    event!("no more faults");
    world.fleet.world.heal_all();
    world.agenda.retain(|(_, what)| !matches!(what, world::Later::DiskAway(_) | world::Later::DiskBack(_)));
    for number in 0..world.nodes.len() {
        world.nodes[number].restore_volume();
        world.agenda.push((world.now(), world::Later::DiskWorks(number)));
        world.agenda.push((world.now(), world::Later::StoreWorks(number)));
        // A pool that could not be read or written during its import gets another chance.
        world.node_dies(number, false);
        world.later(Duration::from_millis(50), world::Later::StartNode(number));
    }
    for number in 0..world.host_machines.len() {
        world.agenda.push((world.now(), world::Later::StartHosts(number)));
    }
    for used in &world.volumes {
        used.hosts.stop.set(true);
    }
    let end = world.now() + RECOVERY_MAX;
    while world.volumes.iter().any(|used| used.hosts.hosts.get() > 0) || world.agenda.len() > 1_000 {
        world.beat(Duration::from_millis(50))?;
        if world.now() > end {
            let waiting = world.volumes.iter().filter(|used| used.hosts.hosts.get() > 0);
            let waiting: Vec<u64> = waiting.map(|used| used.hosts.number).collect();
            let detail = format!("the hosts of volumes {waiting:?} do not end");
            return Err(Violation::Stuck { waited: RECOVERY_MAX, detail });
        }
    }
    Ok(())
}

/// Waits until the nodes have reached their desired states.
fn all_that_is_owed(world: &mut World) -> Result<(), Violation> {
    let end = world.now() + RECOVERY_MAX;
    loop {
        world.beat(Duration::from_millis(20))?;
        world.make_room();
        match world.owed() {
            None => return Ok(()),
            Some(detail) if world.now() > end => {
                return Err(Violation::Stuck { waited: RECOVERY_MAX, detail });
            }
            Some(_) => {}
        }
    }
}

/// Reads all volumes; tries again until each could be read as a whole.
///
/// # Errors
/// A volume with wrong data, or one that cannot be read.
pub fn verify_all(world: &mut World) -> Result<(), Violation> {
    let end = world.now() + RECOVERY_MAX;
    for at in 0..world.volumes.len() {
        // A volume that never came into service found no room.
        if world.volumes[at].going || !world.volumes[at].seen {
            continue;
        }
        loop {
            let (hosts, node) = (Rc::clone(&world.volumes[at].hosts), world.volumes[at].node);
            let connector = world.connector(node, 5_000);
            let outcome: Rc<Cell<Option<bool>>> = Rc::default();
            world.spawn_on_hosts({
                let outcome = Rc::clone(&outcome);
                move |handle| async move { outcome.set(Some(verify(handle, hosts, connector).await)) }
            });
            while outcome.get().is_none() {
                world.beat(Duration::from_millis(20))?;
            }
            if outcome.get() == Some(true) {
                break;
            }
            if world.now() > end {
                let number = world.volumes[at].hosts.number;
                let report = world.nodes[node].report();
                let detail = format!("volume {number} cannot be read: {report:?}");
                return Err(Violation::Stuck { waited: RECOVERY_MAX, detail });
            }
            world.make_room();
            world.beat(Duration::from_millis(200))?;
        }
    }
    world.beat(Duration::from_millis(1))
}
