//! Replicated volumes on real processes in network namespaces (docs/reference/reliability.md).
//!
//! Words choose scenarios by name; `--ignored` chooses the nightly ones.

mod balance;
mod blocks;
mod cache;
mod copies;
mod limits;
mod links;
mod linux;
mod members;
mod recovery;
mod releases;
mod rot;
mod space;
mod storms;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use basalt_e2e::fabric::{Fabric, Network};
use basalt_e2e::guest::{Image, Kernel};
use basalt_e2e::harness::{self, Scenario};
use basalt_e2e::mounts::Mount;

const SCENARIOS: &[(&str, Scenario<Fabric>)] = &[
    ("links_show_nothing_and_get_new_keys_under_load", links::hidden_and_rotated),
    ("a_volume_gains_replicas_and_outlives_its_nodes", storms::short),
    // Before the other nightly ones, as it allows no warning that their faults might still cause.
    ("nightly_a_drain_empties_a_node", storms::drained),
    ("nightly_linux_6_12_fails_over", |fabric| linux::fails_over(fabric, Kernel::V6_12)),
    ("nightly_linux_6_1_fails_over", |fabric| linux::fails_over(fabric, Kernel::V6_1)),
    ("nightly_limits_hold_under_fio", limits::hold_under_fio),
    ("nightly_twenty_minutes_of_faults", storms::long),
    ("one_full_pool_fails_no_write", space::filled_by_a_neighbour),
    ("a_rebalance_outlives_the_control_plane", balance::rebalanced),
    ("nightly_a_dead_disk_is_replaced_by_naming_the_new_one", balance::replaced_disk),
    ("nightly_a_dead_member_costs_only_its_replicas", members::dies_and_is_replaced),
    ("nightly_a_replica_behind_a_lost_cache_is_rebuilt", cache::lost),
    ("rot_is_read_around_and_scrubbed_away", rot::repaired),
    ("rot_of_a_snapshot_is_not_restored", rot::before_a_restore),
    ("nightly_rot_of_four_kinds_under_linux_and_fio", rot::under_linux),
    ("nightly_rot_in_a_snapshot_from_before_checksums", rot::in_snapshot),
    ("nightly_rot_on_the_last_copy", rot::on_last_copy),
    ("nightly_rot_in_old_data_after_a_crash", rot::after_a_crash),
    ("nightly_rot_is_not_reported_after_sigkill", rot::not_after_sigkill),
    ("nightly_rot_that_goes_on_evacuates_the_disk", rot::evacuated),
    ("recovery_under_load", recovery::under_load),
    // Last, as it leaves volumes that wait for a choice.
    ("nightly_recovery_from_the_pools_alone", recovery::from_pools_alone),
];

fn main() -> Result<ExitCode> {
    if !harness::is_to_run() {
        return Ok(ExitCode::SUCCESS);
    }
    if let Ok(folders) = std::env::var(releases::ENV) {
        return releases::run(Network::enter()?, &folders);
    }
    let is_nightly = std::env::args().any(|word| word.ends_with("ignored"));
    // Only nightly scenarios have a guest.
    if is_nightly {
        Image::ensure(&mut |text| eprintln!("{text}"))?;
    }
    let network = Network::enter()?;
    let up = |state: &Path, _: &str| {
        // A scenario that failed may have left a fault behind.
        network.heal()?;
        std::fs::create_dir(state)?;
        // The quick scenarios run beside builds, which can hold a sync up until a healthy replica is dropped.
        let memory = (!is_nightly).then(|| Mount::in_memory(state, 1024)).transpose()?;
        Fabric::up_with(network, state, None, memory)
    };
    Ok(harness::run(SCENARIOS, up, |scenario, fabric| scenario(fabric), Fabric::diagnosis))
}
