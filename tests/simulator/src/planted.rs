//! Test of the checkers: some seed must find each planted bug.

use crate::batch::{self, Batch};
use crate::catalogue;
use crate::run::{self, Scenario, Seed, Violation};
use crate::{replication, scenario};
use std::time::{Duration, Instant};

/// Most seeds of each scenario that a bug may need.
pub const SEEDS_MAX: u64 = 600;

/// End of the seed range for a replication bug. Only the seeds whose script targets that bug are run.
pub(crate) const AIMED_SEEDS_END: u64 = 2_000;

/// Time limit of the search for one bug. It only guards against runs that a bug makes long.
const HUNT_MAX: Duration = Duration::from_secs(240);

/// Result of the hunt for one planted bug.
#[derive(Debug, Clone)]
pub struct Hunt {
    /// Name of the bug.
    pub bug: &'static str,
    /// Folder of its crate.
    pub owner: &'static str,
    /// Run that found it, if one did.
    pub found: Option<Found>,
}

/// Run that found a bug.
#[derive(Debug, Clone)]
pub struct Found {
    /// Name of the scenario.
    pub scenario: &'static str,
    /// The seed.
    pub seed: Seed,
    /// Seeds that were run until then.
    pub seeds_needed: u64,
    /// Violation that was reported.
    pub violation: Violation,
}

/// Hunts all planted bugs, or those whose name contains `only`.
pub fn hunt(only: Option<&str>, threads: usize, mut each: impl FnMut(&Hunt)) -> Vec<Hunt> {
    let mut hunts = Vec::new();
    for (bug, owner) in catalogue::bugs() {
        if only.is_some_and(|part| !bug.contains(part)) {
            continue;
        }
        let hunt = Hunt { bug, owner, found: hunt_one(bug, owner, threads) };
        each(&hunt);
        hunts.push(hunt);
    }
    hunts
}

fn hunt_one(bug: &'static str, owner: &str, threads: usize) -> Option<Found> {
    let deadline = Instant::now() + HUNT_MAX;
    let (first, step, end) = replication::seeds_aimed_at(bug)
        .map_or((0, 1, SEEDS_MAX), |(first, step)| (first, step, AIMED_SEEDS_END));
    let mut runs = 0;
    for scenario in scenario::exercising(bug, owner) {
        let mut from = first;
        while from < end && Instant::now() < deadline {
            let batch = Batch {
                seeds: from..end,
                step,
                scenario: Some(scenario),
                threads,
                bug: Some(bug),
                stop_at_violation: true,
                deadline: Some(deadline),
            };
            let summary = batch::run(&batch, |_| ());
            // A run that is too small says nothing about the bug.
            let telling = summary.failed.iter().find_map(|(seed, report)| {
                report.violation.clone().filter(Violation::tells_of_a_bug).map(|violation| (*seed, violation))
            });
            let Some((seed, violation)) = telling else { break };
            if fails_without_bug(scenario, seed) {
                from = seed.0 + step;
                continue;
            }
            return Some(Found {
                scenario: scenario.name,
                seed,
                seeds_needed: runs + seed.0 / step + 1,
                violation,
            });
        }
        runs += SEEDS_MAX;
    }
    None
}

/// Returns true if the seed fails without the bug too.
fn fails_without_bug(scenario: Scenario, seed: Seed) -> bool {
    // Bugs are planted on the batch's own threads, never on this one.
    run::run(scenario, seed, false).violation.is_some()
}
