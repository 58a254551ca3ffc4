//! Tests of a whole development cluster from outside: apply, store, break, delete.
//!
//! One cluster serves all tests, one after the other; each leaves it whole. Without the variables that
//! `cargo xtask test` sets no test runs.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test: a failed expectation ends it")]

mod backups;
mod cache;
mod csi;
mod definitions;
mod disks;
mod encryption;
mod host_secrets;
mod limits;
mod live_migration;
mod node;
#[path = "../guest/other_host.rs"]
mod other_host;
mod problems;
mod quiet;
mod reservations;
mod schedules;
mod screens;
mod snapshots;
mod transports;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::{Guest, Image, Kernel};
use basalt_e2e::programs::program;
use basalt_e2e::prometheus::Prometheus;
use basalt_e2e::{dashboards, harness, packages, process, promtool};
use basalt_wait::{pause, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

type Test = (&'static str, fn(&Cluster));

const TESTS: &[Test] = &[
    ("up_announces_what_scripts_need", up_announces_what_scripts_need),
    ("healthy_operations_give_no_warning", |cluster| quiet::without_warnings(cluster, quiet::everyday)),
    ("nightly_backups_in_a_folder", |cluster| quiet::without_warnings(cluster, backups::in_a_folder)),
    ("nightly_start_and_stop_give_no_warning", quiet::start_and_stop),
    (
        "wrong_input_is_refused_with_the_field_and_the_remedy",
        wrong_input_is_refused_with_the_field_and_the_remedy,
    ),
    ("what_cannot_be_placed_says_so_and_can_be_deleted", what_cannot_be_placed_says_so_and_can_be_deleted),
    ("problems_of_mistyped_names", problems::of_mistyped_names),
    ("nightly_problems_of_silent_processes", problems::of_silent_processes),
    ("nightly_problems_snapshots_keep_their_owners", problems::snapshots_keep_their_owners),
    ("a_volume_is_created_used_and_deleted", a_volume_is_created_used_and_deleted),
    ("perf_says_that_it_measures_a_development_build", perf_says_that_it_measures_a_development_build),
    ("the_web_pages_actions_take_effect", screens::the_pages_actions_take_effect),
    ("top_shows_live_rates_in_tmux", screens::top_shows_live_rates),
    ("nightly_the_web_page_works_by_keyboard_in_chromium", screens::the_page_works_by_keyboard),
    ("nightly_the_web_page_acts_on_a_phone_in_chromium", screens::every_action_works_on_a_phone),
    ("nightly_the_web_page_acts_on_claims_in_chromium", screens::the_page_acts_on_the_chosen_claim),
    ("nightly_the_web_page_with_few_rights_in_chromium", screens::the_page_says_what_a_user_may_not_do),
    ("nightly_the_web_page_without_kubernetes_in_chromium", |_| {
        screens::the_page_needs_no_kubernetes_in_chromium();
    }),
    ("the_web_page_and_top_need_no_kubernetes", |_| screens::the_page_and_top_need_no_kubernetes()),
    ("nightly_the_web_page_removes_without_kubernetes", |_| screens::the_page_removes_without_kubernetes()),
    ("deleted_definitions_take_no_data", definitions::deleted_definitions_take_no_data),
    ("every_query_of_dashboards_and_rules_is_answered", every_query_of_dashboards_and_rules_is_answered),
    (
        "nightly_linux_keeps_its_volume_when_the_daemon_is_killed",
        linux_keeps_its_volume_when_the_daemon_is_killed,
    ),
    ("nightly_trim_gives_space_back_and_a_snapshot_under_load_mounts_clean", snapshots::trim_and_snapshots),
    ("a_schedule_makes_up_for_missed_runs_once", schedules::missed_runs_become_one),
    ("backups_through_a_faulty_proxy", backups::through_a_faulty_proxy),
    ("backups_of_claims_return_with_one_command", backups::bad_day::claims_return),
    ("backups_take_a_namespace_back_in_time", backups::rewind::to_an_older_backup),
    ("backups_with_a_web_identity_send_a_token", backups::bad_day::a_web_identity_sends_a_token),
    ("backups_with_a_key_show_neither_data_nor_names", backups::keys::hide_data_and_names),
    ("nightly_backups_outlast_changes_of_the_key", backups::keys::change),
    ("nightly_backups_promotion_needs_consent", backups::bad_day::a_promotion_needs_consent),
    ("nightly_backups_that_are_lost_are_not_deleted", backups::bad_day::a_lost_backup_is_not_deleted),
    ("nightly_backups_encrypted_and_replicated", backups::encrypted_and_replicated),
    ("nightly_backups_outlive_daemons_and_the_operator", backups::outlive_daemons_and_the_operator),
    ("nightly_backups_damage_is_named", backups::damage_is_named),
    ("nightly_backups_by_a_schedule", backups::by_a_schedule),
    ("nightly_backups_in_a_second_cluster", backups::in_a_second_cluster),
    ("nightly_backups_of_an_unchanged_tebibyte", backups::of_an_unchanged_tebibyte),
    ("nightly_a_cache_comes_and_goes_under_fio", cache::comes_and_goes_under_fio),
    ("nightly_reservations_outlive_daemons_and_leaders", reservations::outlive_daemons_and_leaders),
    (
        "nightly_transports_a_guest_outlives_its_target_and_its_daemon",
        transports::a_guest_outlives_its_target_and_its_daemon,
    ),
    ("nightly_transports_scsi_and_nvme_controllers", transports::scsi_and_nvme_controllers),
    (
        "transports_a_node_without_rdma_says_so_and_serves_by_tcp",
        transports::a_node_without_rdma_says_so_and_serves_by_tcp,
    ),
    ("nightly_live_migration_on_virtio_blk", |cluster| live_migration::under_fio(cluster, "vhost")),
    ("nightly_live_migration_on_virtio_scsi", |cluster| live_migration::under_fio(cluster, "vhost-scsi")),
    ("encryption_leaves_no_plaintext_and_keys_rotate_lock_and_erase", encryption::life_of_a_key),
    ("nightly_encryption_is_undone_by_dm_crypt", encryption::dm_crypt_decrypts),
    ("a_host_gets_in_only_with_its_secret", host_secrets::life_of_a_secret),
    ("node_service_authenticates_and_rotates_its_keys", node::authenticates),
    ("node_service_on_a_faulty_wire_encrypts_by_fuse", node::wire::the_initiator_encrypts),
    ("nightly_node_service_on_a_faulty_wire_has_digests_on_old_linux", node::wire::old_linux_has_digests),
    ("nightly_node_service_on_a_faulty_wire_encrypts_on_new_linux", node::wire::new_linux_encrypts),
    ("node_service_survives_crashes", node::crashes),
    ("node_service_keeps_file_systems", node::file_systems),
    ("node_service_reports_and_renews_failed_mounts", node::mounts_anew),
    ("node_service_syncs_and_freezes", node::quiesces),
    ("node_service_trims_on_request", node::trims_on_request),
    ("nightly_node_service_trims_xfs", node::trims_xfs),
    ("nightly_node_service_on_linux_6_1_nvme_tcp", node::linux_6_1),
    ("nightly_node_service_without_native_multipath", node::without_multipath),
    ("node_service_on_linux_6_12_nvme_tcp_and_ublk", node::linux_6_12),
    ("nightly_iscsi_a_claim_fails_over_and_nvme_reads_it", node::iscsi::a_claim_fails_over),
    ("nightly_outages_of_nvme_tcp_on_old_linux", |cluster| {
        node::all_outages(cluster, Kernel::V6_1, "nvme-tcp")
    }),
    ("nightly_outages_of_nvme_tcp_on_new_linux", |cluster| {
        node::all_outages(cluster, Kernel::V6_12, "nvme-tcp")
    }),
    ("nightly_nfs_clients_outlive_their_server", node::shares::clients_outlive_their_server),
    ("nightly_nfs_is_encrypted_trimmed_limited_and_timed", node::shares::encrypted_trimmed_limited_and_timed),
    ("nightly_nfs_keeps_answered_metadata", node::shares::answered_metadata_outlives_the_node),
    ("nightly_outages_of_ublk", |cluster| node::all_outages(cluster, Kernel::V6_12, "ublk")),
    ("nightly_iscsi_outages_on_old_linux", |cluster| node::iscsi::all_outages(cluster, Kernel::V6_1)),
    ("nightly_iscsi_outages_on_new_linux", |cluster| node::iscsi::all_outages(cluster, Kernel::V6_12)),
    ("nightly_iscsi_survives_crashes", node::iscsi::crashes),
    ("nightly_iscsi_and_nvme_at_once", node::iscsi::both_protocols_share_data_and_reservations),
    ("nightly_node_service_over_rdma", |_| node::rdma::both_hosts_take_rdma_and_fall_back()),
    ("every_process_survives_sigkill", every_process_survives_sigkill),
    ("a_daemon_that_hangs_shows_as_offline", a_daemon_that_hangs_shows_as_offline),
    ("limits_change_live_and_outlive_the_target", limits::change_live_and_outlive_the_target),
    ("an_apiserver_that_hangs_does_no_harm", an_apiserver_that_hangs_does_no_harm),
    ("a_second_daemon_of_one_identity_does_no_harm", a_second_daemon_of_one_identity_does_no_harm),
    ("a_member_on_another_clusters_disk_refuses", a_member_on_another_clusters_disk_refuses),
    ("a_pool_on_a_read_only_disk_says_so", disks::a_pool_on_a_read_only_disk_says_so),
    ("a_pool_whose_disk_has_no_room_says_so", disks::a_pool_whose_disk_has_no_room_says_so),
    ("a_member_on_a_full_disk_says_so_and_comes_back", disks::a_member_on_a_full_disk_says_so_and_comes_back),
    ("data_survives_down_and_up", data_survives_down_and_up),
    (
        "csi_a_claim_gets_its_volume_or_leaves_nothing",
        csi::provisioning::a_claim_gets_its_volume_or_leaves_nothing,
    ),
    ("csi_snapshots_list_their_changed_blocks", csi::metadata::snapshots_list_their_changed_blocks),
    ("csi_a_class_changes_limits_and_replicas", csi::provisioning::a_class_changes_limits_and_replicas),
    (
        "csi_restores_and_clones_outlive_their_source",
        csi::provisioning::restores_and_clones_outlive_their_source,
    ),
    ("csi_the_access_mode_decides_who_shares", csi::attachments::the_access_mode_decides_who_shares),
    ("csi_group_snapshots_keep_the_order_of_writes", csi::groups::keep_the_order_of_writes),
    ("csi_groups_of_velero_leave_nothing_behind", csi::groups::those_of_velero_leave_nothing_behind),
    ("csi_a_claim_is_reverted_and_brought_back", csi::revert::a_claim_is_reverted_and_brought_back),
    ("nightly_csi_a_thick_encrypted_claim_is_reverted", csi::revert::a_thick_encrypted_claim_is_reverted),
    ("nightly_csi_a_backup_handle_outlives_all_objects", csi::backups::a_handle_outlives_all_objects),
    ("csi_sanity_passes", csi::sanity::passes),
    ("csi_slow_nodes_make_five_clones_at_once", csi::slow_nodes::make_five_clones_at_once),
    ("nightly_csi_slow_nodes_fail_no_call", csi::slow_nodes::fail_no_call),
    ("nightly_csi_slow_nodes_pass_csi_sanity", csi::slow_nodes::pass_csi_sanity),
    (
        "csi_a_node_that_is_cut_off_never_writes_again",
        csi::attachments::a_node_that_is_cut_off_never_writes_again,
    ),
];

/// Time from `kubectl apply` to `Online`, on a machine that is busy with other tests.
const ONLINE_DEADLINE: Duration = Duration::from_secs(60);
/// Time in which the loss of a daemon is noticed, with a reserve for a slow machine.
const NOTICED_DEADLINE: Duration = Duration::from_secs(12);

fn main() -> ExitCode {
    let run = |test: &fn(&Cluster), cluster: &Cluster| {
        test(cluster);
        Ok(())
    };
    harness::run(TESTS, |state, _| Ok(Cluster::up_in_memory(state)?), run, logs)
}

fn logs(cluster: &Cluster) -> String {
    let end = |process| format!("--- the end of {process}'s log\n{}\n", cluster.log_tail(process, 15));
    cluster.processes().unwrap_or_default().iter().map(String::as_str).map(end).collect()
}

fn volume(name: &str, size: &str) -> String {
    format!(
        "apiVersion: basalt.storage/v1alpha1\nkind: Volume\nmetadata:\n  name: {name}\n\
         spec:\n  size: {size}\n  allowedHosts: [\"*\"]\n  reclaimPolicy: Delete\n"
    )
}

/// Manifest of a volume with one replica, for a host that knows one path and must outlast its daemon.
fn unreplicated(name: &str, size: &str) -> String {
    volume(name, size) + "  replicas: 1\n"
}

fn phase(object: &Value) -> &str {
    object["status"]["phase"].as_str().unwrap_or_default()
}

fn is_online(object: &Value) -> bool {
    phase(object) == "Online"
}

fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    object["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == kind)
}

fn online(cluster: &Cluster, name: &str) -> Value {
    cluster.wait("volumes", name, ONLINE_DEADLINE, "online", is_online).unwrap()
}

fn delete(cluster: &Cluster, name: &str) {
    cluster.delete(&format!("bv {name} --ignore-not-found"), ONLINE_DEADLINE).unwrap();
}

/// Writes to the start of the volume as an NVMe/TCP host and reads back.
fn verify(cluster: &Cluster, object: &Value) -> Result<String, basalt_e2e::Error> {
    host(cluster, object, &["--seed=1"])
}

/// Verifies the volume once a daemon is back or its target has moved: statuses tell the state that was
/// reported last.
fn verify_soon(cluster: &Cluster, name: &str) {
    // An attempt that was cut short leaves a part of the pattern.
    until("the volume is served", ONLINE_DEADLINE, || {
        host(cluster, &online(cluster, name), &["--seed=1", "--overwrite"])
    })
    .unwrap();
}

fn host(cluster: &Cluster, object: &Value, args: &[&str]) -> Result<String, basalt_e2e::Error> {
    let nqn = object["status"]["nqn"].as_str().unwrap();
    let path = &object["status"]["paths"][0];
    let address = format!("{}:{}", path["address"].as_str().unwrap(), path["port"]);
    let mut all = vec!["verify", "--address", &address, "--nqn", nqn];
    if !args.iter().any(|argument| argument.starts_with("--size=")) {
        all.push("--size=16MiB");
    }
    all.extend_from_slice(args);
    cluster.basalt(&all)
}

fn up_announces_what_scripts_need(cluster: &Cluster) {
    let lines = cluster.announced();
    let kubeconfig = lines.iter().find_map(|line| line.strip_prefix("KUBECONFIG=")).unwrap();
    assert!(Path::new(kubeconfig).is_file());
    let volumes: Vec<&String> = lines.iter().filter(|line| line.starts_with("VOLUME ")).collect();
    let object = online(cluster, "data");
    let path = &object["status"]["paths"][0];
    let expected = format!(
        "VOLUME data NQN={} ADDRESS={}:{}",
        object["status"]["nqn"].as_str().unwrap(),
        path["address"].as_str().unwrap(),
        path["port"]
    );
    assert_eq!(volumes, [&expected]);
    assert!(object["spec"]["replicas"].is_null() && object["status"]["inSync"] == "3/3", "{object}");
    assert_eq!(lines.last(), Some(&expected));
    let table = cluster.kubectl(&["get", "bsn,bv"], "").unwrap();
    let table = String::from_utf8(table.stdout).unwrap();
    let lines = table.lines().filter(|line| line.contains(" Online ")).count();
    assert_eq!(lines, 4, "three nodes and a volume:\n{table}");
}

fn wrong_input_is_refused_with_the_field_and_the_remedy(cluster: &Cluster) {
    for (manifest, words) in [
        (format!("{}  replicas: 4\n", volume("wrong", "64Mi")), "spec.replicas"),
        (volume("wrong", "banana"), "spec.size"),
        (volume("data", "256Mi"), "can never shrink"),
        (volume("wrong", "64Mi").replace("\"*\"", "\"somebody\""), "spec.allowedHosts"),
        (volume("wrong", "64Mi").replace("size", "sise"), "sise"),
    ] {
        let refusal = cluster.apply(&manifest).unwrap_err().to_string();
        assert!(refusal.contains(words), "{manifest}\n{refusal}");
    }
    assert!(cluster.get("volumes", "wrong").unwrap().is_none());
}

fn what_cannot_be_placed_says_so_and_can_be_deleted(cluster: &Cluster) {
    cluster.apply(&volume("too-large", "10Ti")).unwrap();
    let object = cluster
        .wait("volumes", "too-large", ONLINE_DEADLINE, "refused", |object| {
            condition(object, "Ready").is_some_and(|ready| ready["reason"] == "NoRoom")
        })
        .unwrap();
    assert!(!is_online(&object));
    let events = cluster.kubectl(&["get", "events", "--all-namespaces", "--output=json"], "").unwrap();
    let events: Value = serde_json::from_slice(&events.stdout).unwrap();
    let told = events["items"].as_array().unwrap().iter().any(|event| {
        let about = if event["regarding"].is_null() { &event["involvedObject"] } else { &event["regarding"] };
        about["name"] == "too-large" && event["type"] == "Warning"
    });
    assert!(told, "no warning among the events: {events}");
    delete(cluster, "too-large");
}

fn a_volume_is_created_used_and_deleted(cluster: &Cluster) {
    cluster.apply(&volume("short-lived", "64Mi")).unwrap();
    let object = online(cluster, "short-lived");
    verify(cluster, &object).unwrap();
    protected(cluster, &object);
    delete(cluster, "short-lived");
    // The object goes when the control plane has the deletion. The node hears of it a moment later.
    until("the deleted volume is not served", ONLINE_DEADLINE, || {
        verify(cluster, &object).err().ok_or("it is served")
    })
    .unwrap();
}

fn perf_says_that_it_measures_a_development_build(cluster: &Cluster) {
    let mut perf = Command::new(program("kubectl-basalt").unwrap());
    perf.arg("--config").arg(cluster.state().join("kubectl-basalt.toml"));
    perf.args(["--output=json", "perf", "data", "--seconds=1"]);
    let output = process::run(perf, "").unwrap();
    serde_json::from_str::<Value>(&process::succeeded("perf", &output).unwrap()).unwrap();
    let note = String::from_utf8_lossy(&output.stderr);
    assert!(note.contains("the target and this program are development builds"), "{note}");
}

/// Hosts are kept from writing while the object says so.
fn protected(cluster: &Cluster, object: &Value) {
    let name = object["metadata"]["name"].as_str().unwrap();
    let set = |read_only: bool| {
        let patch = format!("{{\"spec\": {{\"readOnly\": {read_only}}}}}");
        let args = ["patch", "volumes.basalt.storage", name, "--type=merge", "--patch", &patch];
        assert!(cluster.kubectl(&args, "").unwrap().status.success());
    };
    set(true);
    let refused = until("a write is refused", ONLINE_DEADLINE, || {
        host(cluster, object, &["--seed=1", "--overwrite"]).err().ok_or("hosts still write")
    });
    let refused = refused.unwrap().to_string();
    assert!(refused.to_lowercase().contains("write protected"), "{refused}");
    cluster
        .wait("volumes", name, ONLINE_DEADLINE, "protected", |object| {
            let message = condition(object, "Ready").and_then(|ready| ready["message"].as_str());
            message.is_some_and(|message| message.contains("spec.readOnly"))
        })
        .unwrap();
    set(false);
    verify_soon(cluster, name);
}

fn every_query_of_dashboards_and_rules_is_answered(cluster: &Cluster) {
    packages::ensure(packages::PROMETHEUS, &mut |text| eprintln!("{text}")).unwrap();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../dashboards");
    let queries = dashboards::queries(&folder).unwrap();
    assert!(!queries.is_empty());
    let rules: Vec<PathBuf> = std::fs::read_dir(folder.join("rules"))
        .unwrap()
        .map(|entry| entry.unwrap().path().canonicalize().unwrap())
        .filter(|path| path.extension().is_some_and(|extension| extension == "yaml"))
        .collect();
    let dir = tempfile::tempdir().unwrap();
    cache::set(cluster, Some("WriteThrough"));
    cluster.basalt(&["quota", "set", "watched", "1Gi"]).unwrap();
    let targets = cluster.metrics_targets().unwrap();
    let prometheus = Prometheus::start(dir.path(), &targets, &rules).unwrap();
    prometheus.wait_scraped(4).unwrap();
    let delete_backups = backups::for_metrics(cluster);
    let counted = use_while_watched(cluster, &prometheus);
    every_process_has_metrics_as_prometheus_wants_them(&targets);

    // A rate needs two samples, and some counters appear only after their volume is in use.
    // Quantiles fade when the use is over, so the shortest list names the cause.
    let lists = RefCell::new(Vec::new());
    let waited = prometheus.wait("every query", |prometheus| {
        let mut lists = lists.borrow_mut();
        lists.push(unanswered(prometheus, &queries));
        lists.last().is_some_and(Vec::is_empty)
    });
    assert!(waited.is_ok(), "{}", lists.take().into_iter().min_by_key(Vec::len).unwrap().join("\n"));
    cluster.kubectl(&["delete", "bsched", "watched"], "").unwrap();
    delete(cluster, "watched");
    delete_backups();
    cluster.basalt(&["quota", "remove", "watched"]).unwrap();
    cache::set(cluster, None);
    prometheus.wait_gone(&counted).unwrap();
}

/// Returns a line for each query of a panel or a rule that fails, names an unknown metric or has no result.
fn unanswered(prometheus: &Prometheus, queries: &[dashboards::Query]) -> Vec<String> {
    let names = prometheus.metric_names().unwrap();
    let mut wrong = Vec::new();
    let mut check = |place: &str, expression: &str, may_be_empty: bool| {
        for name in dashboards::metric_names(expression) {
            if !names.contains(&name) {
                wrong.push(format!("{place}: there is no metric {name}"));
            }
        }
        match prometheus.query(expression) {
            Ok(result) if result.iter().all(|series| series["value"][1] == "NaN") && !may_be_empty => {
                wrong.push(format!("{place}: nothing for {expression}"))
            }
            Ok(_) => {}
            Err(error) => wrong.push(format!("{place}: {error}")),
        }
    };
    for query in queries {
        let place = format!("{} panel {}", query.file.display(), query.panel);
        check(&place, &query.expression, query.may_be_empty);
    }
    for (name, query) in prometheus.rules().unwrap() {
        // An alert that does not fire has no result.
        check(&format!("rule {name}"), &query, true);
    }
    wrong
}

/// Runs after a volume was in use, so that as many metrics as possible exist.
fn every_process_has_metrics_as_prometheus_wants_them(targets: &Path) {
    let addresses = promtool::addresses(targets).unwrap();
    let pages: Vec<String> =
        addresses.into_iter().map(|address| promtool::check_metrics(address).unwrap()).collect();
    let is_shown = |what: &str| pages.iter().any(|page| page.contains(what));
    for process in ["basaltd", "basalt-control", "basalt-operator"] {
        assert!(is_shown(&format!("process=\"{process}\"")), "{process} was not asked");
    }
}

/// Creates, writes and reads a volume while Prometheus scrapes, so that there are rates and quantiles.
/// Returns the query for its counters.
fn use_while_watched(cluster: &Cluster, prometheus: &Prometheus) -> String {
    // Limits and schedules have metrics only while they exist.
    let fields = "  replicas: 2\n  limits: {iops: 100000, bandwidth: 1Gi}\n";
    cluster.apply(&(volume("watched", "64Mi") + fields)).unwrap();
    let schedule = serde_json::json!({"task": "Trim", "cron": "@yearly", "selector": {}});
    cluster.apply_spec("Schedule", "watched", &schedule).unwrap();
    let object = online(cluster, "watched");
    // This cluster runs no pods, so the state of a share is written by hand.
    let share = r#"basalt.storage/share={"phase":"Serving","since":0,"term":1,"clients":{}}"#;
    cluster.kubectl(&["annotate", "bv", "watched", share], "").unwrap();
    // One panel is empty until the first scrub.
    cluster.basalt(&["volume", "scrub", "watched", "--wait"]).unwrap();
    let id = object["status"]["volumeId"].as_str().unwrap();
    let counted = format!("basalt_volume_io_operations_total{{volume_id=\"{id}\"}}");
    // The standby shows the counters too. A rate needs a sample of the target's from before the use.
    prometheus.wait_for(&format!("count(count by (instance) ({counted})) == 2")).unwrap();
    verify(cluster, &object).unwrap();
    for kind in ["read", "write"] {
        let bytes = format!(
            "basalt_volume_io_bytes_total{{kind=\"{kind}\"}} * on (volume_id) group_left (volume) \
             basalt_volume_info{{volume=\"watched\"}} >= {}",
            16 << 20
        );
        prometheus.wait_for(&bytes).unwrap();
    }
    counted
}

fn linux_keeps_its_volume_when_the_daemon_is_killed(cluster: &Cluster) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    cluster.apply(&unreplicated("linux", "320Mi")).unwrap();
    let object = online(cluster, "linux");
    let path = &object["status"]["paths"][0];
    let process = format!("basaltd-{}", path["node"].as_str().unwrap());
    let killed = Cell::new(None);
    let grown: u64 = 448 << 20;
    let outcome = Guest::new(&image)
        .env("ADDRESS", "10.0.2.2")
        .env("PORT", &path["port"].to_string())
        .env("NQN", object["status"]["nqn"].as_str().unwrap())
        .env("SIZE", &(320u64 << 20).to_string())
        .env("GROWN", &grown.to_string())
        .hook("grow", |_| i32::from(cluster.apply(&unreplicated("linux", "448Mi")).is_err()))
        .hook("kill", |_| {
            killed.set(cluster.pid(&process).unwrap());
            signal(cluster, &process, Signal::KILL);
            0
        })
        .hook("start", |_| {
            restarted(cluster, &process, killed.get());
            0
        })
        .deadline(Duration::from_secs(420))
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/nvme-tcp.sh")))
        .unwrap();
    assert_eq!(outcome.status, 0, "{}", outcome.output);
    assert_eq!(online(cluster, "linux")["status"]["size"], "448Mi");
    delete(cluster, "linux");
}

fn every_process_survives_sigkill(cluster: &Cluster) {
    cluster.apply(&volume("survivor", "64Mi")).unwrap();
    let before = online(cluster, "survivor");
    for process in cluster.processes().unwrap() {
        let killed = cluster.pid(&process).unwrap();
        signal(cluster, &process, Signal::KILL);
        restarted(cluster, &process, killed);
        // Proof that the whole path works again: a new object reaches a daemon and is reported back.
        let name = format!("after-{process}");
        applied(cluster, &volume(&name, "16Mi"));
        verify_soon(cluster, &name);
        let old = online(cluster, "survivor");
        for field in ["nqn", "uuid", "volumeId"] {
            assert_eq!(old["status"][field], before["status"][field], "{field} after {process} was killed");
        }
        delete(cluster, &name);
    }
    verify_soon(cluster, "survivor");
    delete(cluster, "survivor");
}

/// The tests of `basalt-core` assert on a simulated clock how soon it shows.
fn a_daemon_that_hangs_shows_as_offline(cluster: &Cluster) {
    let object = online(cluster, "data");
    let node = object["status"]["paths"][0]["node"].as_str().unwrap().to_owned();
    let process = format!("basaltd-{node}");
    signal(cluster, &process, Signal::STOP);
    let noticed = cluster
        .wait("storagenodes", &node, NOTICED_DEADLINE, "offline", |object| phase(object) == "Offline")
        .and_then(|_| {
            cluster.wait("volumes", "data", NOTICED_DEADLINE, "not online", |object| !is_online(object))
        });
    signal(cluster, &process, Signal::CONT);
    noticed.unwrap();
    cluster.wait("storagenodes", &node, ONLINE_DEADLINE, "online", is_online).unwrap();
    verify_soon(cluster, "data");
}

fn an_apiserver_that_hangs_does_no_harm(cluster: &Cluster) {
    let object = online(cluster, "data");
    signal(cluster, "kube-apiserver", Signal::STOP);
    // Longer than the operator's lease, so that the operator has to give up and come back.
    let served = (0..4).try_for_each(|_| {
        pause("the apiserver hangs", Duration::from_secs(5));
        verify(cluster, &object).map(|_| ())
    });
    signal(cluster, "kube-apiserver", Signal::CONT);
    served.unwrap();
    applied(cluster, &volume("after-the-hang", "16Mi"));
    verify(cluster, &online(cluster, "after-the-hang")).unwrap();
    delete(cluster, "after-the-hang");
    assert_eq!(online(cluster, "data")["status"]["nqn"], object["status"]["nqn"]);
}

fn a_second_daemon_of_one_identity_does_no_harm(cluster: &Cluster) {
    let object = online(cluster, "data");
    let node = object["status"]["paths"][0]["node"].as_str().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut impostor = again(cluster, &format!("basaltd-{node}"), dir.path()).spawn().unwrap();
    let spoke = until("the second daemon says why it does not work", ONLINE_DEADLINE, || {
        std::fs::metadata(dir.path().join("log")).ok().filter(|log| log.len() > 0).ok_or("its log is empty")
    });
    pause("the second daemon must do no harm", Duration::from_secs(5));
    let served = verify(cluster, &object);
    impostor.kill().unwrap();
    impostor.wait().unwrap();
    let said = std::fs::read_to_string(dir.path().join("log")).unwrap();
    served.unwrap_or_else(|error| panic!("{error}\nthe second daemon said:\n{said}"));
    spoke.unwrap();
    cluster.wait("storagenodes", node, ONLINE_DEADLINE, "online", is_online).unwrap();
    verify(cluster, &online(cluster, "data")).unwrap();
}

fn a_member_on_another_clusters_disk_refuses(cluster: &Cluster) {
    // The disk of member 2 under the name of member 3.
    let dir = tempfile::tempdir().unwrap();
    let copied = Command::new("cp")
        .arg("--recursive")
        .arg(cluster.state().join("data/control-2"))
        .arg(dir.path().join("data"))
        .status()
        .unwrap();
    assert!(copied.success());
    let mut stranger = again(cluster, "control-3", dir.path()).spawn().unwrap();
    let status = until("the member ends", Duration::from_secs(10), || {
        stranger.try_wait().unwrap().ok_or("it runs on a disk that is not its own")
    })
    .unwrap();
    let said = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert!(!status.success() && said.contains("member"), "{status}: {said}");
    verify(cluster, &online(cluster, "data")).unwrap();
}

/// Makes the command of a supervised process again, with a folder and ports of its own; its output goes to
/// `DIR/log`.
fn again(cluster: &Cluster, process: &str, dir: &Path) -> Command {
    let line = cluster.command_line(process).unwrap();
    let mut ports = basalt_kube::free_ports(line.len()).unwrap().into_iter();
    let mut command = Command::new(&line[0]);
    for word in &line[1..] {
        let flag = word.split('=').next().unwrap();
        command.arg(match flag {
            "--data-dir" => format!("{flag}={}", dir.join("data").display()),
            flag if flag.ends_with("-listen") => format!("{flag}=127.0.0.1:{}", ports.next().unwrap()),
            _ => word.clone(),
        });
    }
    let log = std::fs::File::create(dir.join("log")).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    command
}

fn data_survives_down_and_up(cluster: &Cluster) {
    let before = online(cluster, "data");
    host(cluster, &before, &["--seed=7", "--overwrite"]).unwrap();
    // The rest holds the pattern of `up`, which is another one.
    let refusal = host(cluster, &before, &["--size=32MiB", "--seed=7"]).unwrap_err().to_string();
    assert!(refusal.contains("holds data") && refusal.contains("--overwrite"), "{refusal}");
    cluster.down().unwrap();
    assert!(cluster.processes().unwrap().is_empty());
    cluster.up_again().unwrap();
    let after = online(cluster, "data");
    for field in ["nqn", "uuid", "volumeId"] {
        assert_eq!(after["status"][field], before["status"][field], "{field} after a restart");
    }
    host(cluster, &after, &["--seed=7", "--check-only"]).unwrap();
}

fn signal(cluster: &Cluster, process: &str, signal: Signal) {
    let pid = cluster.pid(process).unwrap().and_then(Pid::from_raw).unwrap();
    kill_process(pid, signal).unwrap();
}

/// Waits until the supervisor has started the process again, under another id.
fn restarted(cluster: &Cluster, process: &str, killed: Option<i32>) {
    until(&format!("{process} is started again"), ONLINE_DEADLINE, || {
        (cluster.pid(process).unwrap() != killed).then_some(()).ok_or("it has its old id")
    })
    .unwrap();
}

/// Applies, also while the apiserver is coming back.
fn applied(cluster: &Cluster, manifest: &str) {
    until("the manifest is applied", ONLINE_DEADLINE, || cluster.apply(manifest)).unwrap();
}
