//! Scenario of replicated volumes: three to seven nodes with the production agent, the production control
//! plane, and hosts with multipath.
//!
//! A run is a series of episodes. An episode is a few faults and actions of users, each at a chosen moment of
//! the protocol. After each the cluster must repair itself, and all copies are compared.
//! docs/reference/reliability.md lists the faults and the checkers.

mod access;
mod administrator;
mod audit;
mod balance;
mod causes;
mod commitment;
mod encryption;
mod episodes;
pub mod everything;
mod excuses;
mod faults;
mod hosts;
pub mod overload;
mod owned;
pub mod recovery;
pub mod rot;
mod scripts;
mod squeeze;
mod upgrade;
mod users;
mod volume;
mod world;

use crate::control;
use crate::planted::AIMED_SEEDS_END;
use crate::run::{FAULTS_MIN, OPERATIONS_MIN, Seed, Tally, Violation};
use basalt_clock::SeededRandom;
use basalt_model::FeatureLevel;
use scripts::{SCRIPTS, UPGRADES};
use world::World;

/// Prefixes of the marks and planted bugs that belong to this scenario.
const PREFIXES: [&str; 5] = ["mirror-", "member-", "link-", "failover-", "key-"];

/// One of so many seeds has encrypted volumes.
const ENCRYPTED_EVERY: u64 = 4;

/// One of so many seeds begins at the level of release 0.3.0, rotates the keys of its links, and is upgraded.
const UPGRADE_EVERY: u64 = 4;

const _: () = assert!(SCRIPTS.len() % 2 == 1, "with an even count, a script meets only some kinds of seeds");

/// Returns true if the mark or planted bug of this name belongs to this scenario.
pub fn owns(name: &str) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !rot::owns(name)
}

/// First seed whose theme is the script for a planted bug, and the distance to the next such seed.
pub fn seeds_aimed_at(bug: &str) -> Option<(u64, u64)> {
    if encryption::SCRIPTS.iter().any(|script| script.bugs.contains(&bug)) {
        return Some((1, ENCRYPTED_EVERY));
    }
    if UPGRADES.iter().any(|script| script.bugs.contains(&bug)) {
        return Some((UPGRADE_EVERY - 1, UPGRADE_EVERY));
    }
    let script = SCRIPTS.iter().position(|script| script.bugs.contains(&bug))?;
    Some((script as u64, SCRIPTS.len() as u64))
}

/// Runs the scenario. Seeds take the scripts in turn as their theme, which is nearly half of their episodes.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let theme = &SCRIPTS[usize::try_from(seed.0 % SCRIPTS.len() as u64).unwrap_or(0)];
    let is_upgraded = seed.0 % UPGRADE_EVERY == UPGRADE_EVERY - 1;
    let level = if is_upgraded { FeatureLevel::RELEASE_0_3 } else { FeatureLevel::SUPPORTED };
    let mut world = World::new(SeededRandom::new(seed.0 ^ 0x4e91_1ca5), level);
    world.key_service = (seed.0 % ENCRYPTED_EVERY == 1).then(encryption::KeyService::new);
    // Checksums could repair what a planted bug has broken, so the seeds that hunt those have none.
    world.has_checksums = seed.0 >= AIMED_SEEDS_END && !seed.0.is_multiple_of(3);
    world.recover()?;
    world.create_first_volume();
    world.recover()?;
    while world.control.tally.faults_total() < FAULTS_MIN
        || world.requests() < OPERATIONS_MIN
        || world.is_to_upgrade()
    {
        world.run_episode(theme)?;
        world.recover()?;
    }
    if world.has_checksums {
        world.expect_verified()?;
    }
    world.delete_all();
    world.recover()?;
    if world.key_service.is_some() {
        world.destroy_keys();
        world.recover()?;
    }
    control::verify(&mut world.control)?;
    Ok(world.finish())
}
