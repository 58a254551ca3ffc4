//! Pods on Basalt volumes in a Kubernetes of three nodes. docs/develop/pod-tests.md describes the rig.
//!
//! The scenarios share one cluster and run one after the other, so they have a harness of their own. Words
//! choose scenarios by name; `--ignored` chooses the nightly ones, `--include-ignored` all.

mod backups;
mod disasters;
mod drains;
mod driver;
mod failover;
mod firewall;
mod import_speed;
mod iscsi;
mod limits;
mod machines;
mod moving;
mod plugin;
mod recovery;
mod replicas;
mod rewind;
mod schedules;
mod screens;
mod shares;
mod tenants;
mod upgrade;
mod volumes;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, anyhow, ensure};
use basalt_e2e::harness;
use basalt_e2e::pods::{Pods, releases, wait_until};

type Scenario = harness::Scenario<Pods>;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("an_upgrade_under_io_restarts_the_pods_in_order", upgrade::in_order),
    ("the_plugin_needs_only_a_kubeconfig", |pods| leaves_nothing(pods, plugin::with_a_kubeconfig)),
    ("the_firewall_keeps_pods_from_the_listeners", |pods| leaves_nothing(pods, firewall::keeps_pods_out)),
    ("data_follows_its_pod", |pods| leaves_nothing(pods, failover::deleted_and_cordoned)),
    ("a_second_drain_waits_and_is_told_why", drains::second_node_waits),
    ("volumes_grow_and_are_copied_under_load", |pods| leaves_nothing(pods, volumes::under_load)),
    ("limits_follow_the_attributes_class", |pods| leaves_nothing(pods, limits::follow_the_attributes_class)),
    ("a_namespace_goes_back_in_time", |pods| leaves_nothing(pods, rewind::to_a_snapshot_and_back)),
    ("a_share_serves_two_nodes", |pods| leaves_nothing(pods, shares::two_nodes)),
    ("a_node_that_is_cut_off_never_writes_again", |pods| leaves_nothing(pods, failover::cut_off)),
    ("a_killed_node_loses_no_record", |pods| leaves_nothing(pods, failover::killed)),
    ("nightly_fifty_claims_come_and_go_while_the_driver_is_killed", |pods| {
        leaves_nothing(pods, |pods| side_by_side(pods, [volumes::fifty_claims, driver::killed_in_each_call]))
    }),
    ("nightly_the_driver_is_killed_at_each_step", |pods| leaves_nothing(pods, driver::killed_at_each_step)),
    ("nightly_the_controller_is_killed_in_each_call", |pods| leaves_nothing(pods, driver::controller_killed)),
    ("nightly_top_and_the_web_page_show_a_claim", |pods| {
        leaves_nothing(pods, screens::show_a_claim_and_grow_it)
    }),
    ("nightly_the_firewall_follows_its_settings", |pods| {
        leaves_nothing(pods, firewall::follows_its_settings)
    }),
    ("nightly_a_bypassed_firewall_is_found", |pods| leaves_nothing(pods, firewall::is_bypassed)),
    ("nightly_moving_a_local_volume_survives_kills", |pods| leaves_nothing(pods, moving::a_local_volume)),
    ("nightly_moving_an_image_survives_kills", |pods| leaves_nothing(pods, moving::an_image)),
    // Later scenarios change the tag of the images, and leave out that of the worker.
    ("nightly_tenants_migrate_their_volumes_apart", |pods| leaves_nothing(pods, tenants::migrated_apart)),
    ("nightly_import_speed_is_measured", |pods| leaves_nothing(pods, import_speed::measured)),
    ("nightly_readers_share_a_volume", |pods| leaves_nothing(pods, volumes::read_only_many)),
    ("nightly_a_share_refuses_strangers", |pods| leaves_nothing(pods, shares::strangers)),
    ("nightly_a_share_grows_and_is_copied", |pods| leaves_nothing(pods, shares::grown_and_copied)),
    ("nightly_a_share_outlives_a_crash_and_a_drain", |pods| {
        leaves_nothing(pods, shares::crashed_and_drained)
    }),
    ("nightly_a_share_outlives_its_node", |pods| leaves_nothing(pods, shares::cut_off_and_killed)),
    ("nightly_a_share_outlives_an_upgrade", |pods| leaves_nothing(pods, shares::upgraded)),
    ("nightly_schedules_take_snapshots_and_trim", |pods| {
        leaves_nothing(pods, schedules::snapshots_and_trims)
    }),
    ("nightly_an_iscsi_class_reaches_the_node", |pods| leaves_nothing(pods, iscsi::a_class_reaches_the_node)),
    ("nightly_the_taint_alone_releases_a_dead_node", |pods| leaves_nothing(pods, failover::tainted)),
    ("nightly_the_operator_releases_a_dead_node", |pods| {
        leaves_nothing(pods, failover::released_by_the_operator)
    }),
    ("nightly_a_pod_with_a_read_only_mount_is_restarted", |pods| {
        leaves_nothing(pods, recovery::a_read_only_mount)
    }),
    ("nightly_tenants_are_held_to_a_quota", |pods| leaves_nothing(pods, tenants::a_quota)),
    ("nightly_tenants_keep_their_volumes_apart", |pods| leaves_nothing(pods, tenants::apart)),
    ("nightly_tenants_get_strict_locality", |pods| leaves_nothing(pods, tenants::strictly_local)),
    ("nightly_tenants_get_volumes_with_a_node_down", |pods| leaves_nothing(pods, tenants::degraded)),
    ("nightly_a_pod_waits_for_its_storage_node", |pods| leaves_nothing(pods, failover::storage_node_killed)),
    ("nightly_three_replicas_outlive_nodes_and_an_upgrade", |pods| {
        leaves_nothing(pods, replicas::killed_and_upgraded)
    }),
    ("nightly_each_node_is_drained_and_rebooted", |pods| leaves_nothing(pods, drains::rolling_reboot)),
    ("nightly_data_survives_down_and_up", |pods| leaves_nothing(pods, failover::down_and_up)),
    ("nightly_a_bad_version_pauses_and_is_taken_back", |pods| {
        leaves_nothing(pods, upgrade::paused_and_taken_back)
    }),
    ("nightly_authority_and_member_are_replaced", |pods| {
        leaves_nothing(pods, upgrade::authority_and_member_replaced)
    }),
    ("nightly_a_destroyed_member_is_replaced", |pods| leaves_nothing(pods, machines::member_destroyed)),
    ("nightly_all_nodes_move_to_a_storage_network", |pods| leaves_nothing(pods, machines::network_named)),
    ("nightly_all_nodes_are_renumbered", |pods| leaves_nothing(pods, machines::renumbered)),
    ("nightly_data_survives_uninstall_and_install", |pods| leaves_nothing(pods, upgrade::reinstalled)),
    ("nightly_an_upgrade_stalls_a_host_five_seconds_at_most", upgrade::timed),
    ("nightly_disaster_a_pool_is_checked_offline", |pods| leaves_nothing(pods, disasters::pool_checked)),
    ("nightly_disaster_two_members_are_lost", |pods| leaves_nothing(pods, disasters::majority_lost)),
    ("nightly_disaster_all_members_are_lost", |pods| leaves_nothing(pods, disasters::all_members_lost)),
    ("nightly_disaster_kubernetes_is_lost", disasters::kubernetes_lost),
    ("uninstall_waits_for_attached_volumes", upgrade::uninstalled),
];

/// Environment variable that chooses the upgrades of releases instead. Each needs a cluster of its own.
const PREVIOUS_RELEASE_ENV: &str = "BASALT_PREVIOUS_RELEASE";
const FROM_PREVIOUS_RELEASE: &[(&str, Scenario)] =
    &[("nightly_the_previous_release_is_upgraded_and_rolled_back", |pods| {
        releases::round_trip(pods).map(drop)
    })];
const FROM_FIRST_RELEASE: &[(&str, Scenario)] =
    &[("nightly_the_first_release_is_upgraded_through_each_later_one", releases::from_first)];

/// Environment variable that chooses [`WIPED`] instead, which destroys its cluster.
const WIPE_ENV: &str = "BASALT_WIPE";
const WIPED: &[(&str, Scenario)] =
    &[("nightly_backups_outlive_their_cluster", backups::outlive_their_cluster)];

fn main() -> ExitCode {
    if std::env::var_os(WIPE_ENV).is_some() {
        let up = |state: &Path, _: &str| Pods::up(state, backups::UP_FLAGS);
        return harness::run(WIPED, up, |scenario, pods| scenario(pods), Pods::diagnosis);
    }
    if std::env::var_os(PREVIOUS_RELEASE_ENV).is_some() {
        let runs =
            [(FROM_PREVIOUS_RELEASE, releases::UP_FLAGS), (FROM_FIRST_RELEASE, releases::FIRST_UP_FLAGS)];
        let codes = runs.map(|(scenarios, flags)| {
            let up = |state: &Path, _: &str| Pods::up(state, &flags);
            harness::run(scenarios, up, |scenario, pods| scenario(pods), Pods::diagnosis)
        });
        return if codes == [ExitCode::SUCCESS; 2] { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let up = |state: &Path, _: &str| Pods::up(state, &[]);
    harness::run(SCENARIOS, up, |scenario, pods| scenario(pods), Pods::diagnosis)
}

/// Runs a scenario, deletes its objects as a user would, and waits until the inventory has nothing new.
fn leaves_nothing(pods: &Pods, scenario: Scenario) -> Result<()> {
    let before = wait_until("the inventory is taken", || pods.inventory())?;
    scenario(pods)?;
    pods.kubectl(&["delete", "statefulsets,pods,volumesnapshots,pvc", "--all", "--wait=false"])?;
    wait_until("nothing is left behind", || {
        let left = &pods.inventory()? - &before;
        ensure!(left.is_empty(), "{left:#?}");
        Ok(())
    })
}

/// Runs independent scenarios at once: each mostly waits for Kubernetes.
fn side_by_side<const N: usize>(pods: &Pods, parts: [Scenario; N]) -> Result<()> {
    std::thread::scope(|scope| {
        let threads = parts.map(|part| scope.spawn(move || part(pods)));
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a part panicked"))?)
    })
}
