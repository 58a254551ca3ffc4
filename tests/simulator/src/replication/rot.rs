//! Scenario `rot`: disks of the replicated cluster return wrong data without an error.
//!
//! Each episode has a new volume, and damages a few pages that the hosts' background load never touches. So
//! it knows exactly what each read, disk and report must show. The checkers of replication apply too.

mod absence;
mod checks;
mod episodes;
mod mixed;
mod pages;

use super::ENCRYPTED_EVERY;
use super::encryption::KeyService;
use super::hosts::Workload;
use super::users::spec;
use super::world::{World, pick};
use crate::control::invariants::broken;
use crate::control::{self, node_name};
use crate::event;
use crate::run::{FAULTS_MIN, OPERATIONS_MIN, Seed, Tally, Violation};
use basalt_agent::AgentConfig;
use basalt_clock::{Random, SeededRandom};
use basalt_model::{BalanceRequest, FeatureLevel, Mutation, RunningTime, Selector, VolumeSpec};
use episodes::{EPISODES, Episode, Setup};
use std::time::Duration;

pub(super) use pages::Rotten;

/// Planted bugs that need checksums.
const BUGS: &[&str] = &[
    "lvol-checksum-not-checked",
    "lvol-copy-blesses-rot",
    "mirror-lost-page-not-poisoned",
    "mirror-resync-prefers-unverified",
    "mirror-scrub-compares-checksums",
    "mirror-scrub-skips-rewrite",
    "mirror-scrub-without-range-lock",
];

/// Fewest episodes of a run. The next seed begins so many episodes later.
const EPISODES_MIN: u64 = 3;

/// Size of each disk: it has more checksums than the least memory holds.
const DISK_BYTES: u64 = 128 << 20;

/// Returns true if the mark or planted bug of this name belongs to this scenario.
pub fn owns(name: &str) -> bool {
    name.starts_with("rot-") || BUGS.contains(&name)
}

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    // The pools of one seed in four have no log of checksums.
    let level = if seed.0 % 4 == 3 { FeatureLevel::RELEASE_0_3 } else { FeatureLevel::SUPPORTED };
    let mut world = World::new(SeededRandom::new(seed.0 ^ 0xb17_f11b), level);
    world.key_service = (seed.0 % ENCRYPTED_EVERY == 1).then(KeyService::new);
    for node in world.living() {
        world.fleet.world.grow_disk(world.machine(node), world.disks[node][0].as_ref(), DISK_BYTES);
    }
    world.recover()?;
    world.order(Mutation::Balance(BalanceRequest::EvacuateDisks(false)));
    world.order(Mutation::SetRetention { retention: RunningTime(0) });
    let first = usize::try_from(seed.0 % EPISODES.len() as u64 * EPISODES_MIN).unwrap_or(0);
    for (count, episode) in (1..).zip(EPISODES.iter().cycle().skip(first)) {
        world.play(episode).map_err(|violation| match violation {
            Violation::Invariant { invariant, detail } => {
                broken(invariant, format!("{}: {detail}{}", episode.name, world.describe_rot()))
            }
            other => other,
        })?;
        let faults = world.control.tally.faults_total();
        if count >= EPISODES_MIN && faults >= FAULTS_MIN && world.requests() >= OPERATIONS_MIN {
            break;
        }
    }
    control::verify(&mut world.control)?;
    Ok(world.finish())
}

impl World {
    /// Runs an episode on a new volume, which must be sound at the end.
    fn play(&mut self, episode: &Episode) -> Result<(), Violation> {
        event!("episode: {}", episode.name);
        let is_slow = episode.setup == Setup::SlowScrub;
        self.configure_nodes(episode.setup);
        self.rotten = Some(Vec::new());
        self.has_checksums = episode.setup != Setup::NoChecksums;
        self.recover()?;
        let spec = VolumeSpec {
            thin: episode.setup == Setup::Thin || (!is_slow && self.random.chance(1, 2)),
            selector: Selector { preferred: Some(node_name(0)), ..Selector::default() },
            ..spec(if is_slow { 4 << 20 } else { 1 << 20 }, pick(&mut self.random, episode.replicas))
        };
        self.users.awaited = Some((self.create("volume", spec), None));
        self.recover()?;
        self.subject().hosts.workload.set(Workload::WITHOUT_TRIMS);
        self.load(400)?;
        self.expect_rest()?;
        let mut pages = self.write_pages()?;
        (episode.run)(self, &mut pages)?;
        self.expect_verified()?;
        self.expect_on_disks(self.subject().id, &pages)?;
        self.expect_readable(&pages)?;
        self.recover()?;
        self.delete_all();
        self.recover()
    }

    /// Restarts all nodes with new settings. Their counts of mismatches begin at zero.
    fn configure_nodes(&mut self, setup: Setup) {
        let is_slow = setup == Setup::SlowScrub;
        let AgentConfig { checksum_memory, data_scrub, .. } = AgentConfig::default();
        for node in self.living() {
            let config = &mut self.nodes[node].config;
            config.checksum_memory =
                if setup == Setup::LeastMemory { 0 } else { pick(&mut self.random, &[0, checksum_memory]) };
            config.data_scrub.rate = if is_slow { Some(512 << 10) } else { data_scrub.rate };
            config.data_scrub.poll = if is_slow { Duration::from_secs(1) } else { data_scrub.poll };
            self.end_node(node, false);
            self.start_node(node);
        }
    }

    /// Keeps the hosts busy for some requests. The last ones are still in flight at the end.
    fn load(&mut self, requests: u64) -> Result<(), Violation> {
        let (goal, end) = (self.requests() + requests, self.now() + Duration::from_secs(2));
        while self.requests() < goal && self.now() < end {
            self.spot = self.random.below(1 << 16);
            self.burst(0);
            self.pass(Duration::from_millis(1))?;
        }
        Ok(())
    }
}
