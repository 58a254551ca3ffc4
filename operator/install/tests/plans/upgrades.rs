//! Order, pauses and reversal of upgrades.

use basalt_crds::storage_cluster::ClusterPhase::{Paused, Ready, Upgrading};
use basalt_install::ReplicatedVolume;
use proptest::prelude::*;
use serde_json::json;

use crate::world::{World, parse};

const ORDER: [&str; 11] = [
    "basalt-control-2",
    "basalt-control-3",
    "basalt-control-1",
    "basaltd-a",
    "basaltd-b",
    "basaltd-c",
    "basalt-csi-controller",
    "basalt-csi-node-a",
    "basalt-csi-node-b",
    "basalt-csi-node-c",
    "level 21",
];
const INITIATORS: [&str; 3] = ["basalt-initiator-a", "basalt-initiator-b", "basalt-initiator-c"];

fn upgrading(tag: &str) -> World {
    let mut world = World::installed();
    (world.spec().image.tag, world.spec().feature_level) = (tag.to_owned(), None);
    world
}

fn run_to_step(world: &mut World, steps: usize) {
    assert!((0..150).any(|_| {
        world.tick(usize::MAX);
        world.history.len() == steps
    }));
}

#[test]
fn members_go_first_with_the_leader_last_then_daemons_then_csi_then_the_level() {
    let mut world = upgrading("2");
    world.settles(Ready, "");
    assert_eq!(world.history, ORDER);
    assert_eq!(world.other_than("2"), INITIATORS);
    assert_eq!(world.status().version.as_deref(), Some("2"));
}

#[test]
fn nobody_restarts_while_a_node_is_released_for_a_drain() {
    let mut world = upgrading("2");
    world.released.insert("c".to_owned());
    world.settles(Paused, "waits for node c, which is released for a drain");
    assert!(world.history.is_empty());
    world.spec().upgrade = Some(parse(json!({"tolerate": ["cordon/c"]})));
    world.settles(Ready, "");
}

#[test]
fn a_daemon_with_vfio_user_guests_waits_for_them_and_goes_last() {
    for tolerates in [false, true] {
        let mut world = upgrading("2");
        world.guests.insert("a".to_owned(), "vm-1, vm-2".to_owned());
        world.settles(Paused, "daemon/a waits for the vfio-user guests of the volumes vm-1, vm-2");
        assert_eq!(world.history[3..], ["basaltd-b", "basaltd-c"]);
        match tolerates {
            true => world.spec().upgrade = Some(parse(json!({"tolerate": ["guests/a"]}))),
            false => world.guests.clear(),
        }
        world.settles(Ready, "");
    }
}

#[test]
fn a_missing_image_stops_nobody() {
    let mut world = upgrading("missing");
    world.settles(Paused, "r/basalt-control:missing cannot be pulled on a: ErrImagePull");
    assert!(world.history.is_empty());
}

#[test]
fn a_full_storage_node_pauses_until_it_has_room_and_a_full_worker_does_not() {
    let mut world = World::installed();
    world.node("d", json!({"basalt.storage/storage": "false"}), "True");
    world.settles(Ready, "");
    world.spec().image.tag = "2".to_owned();
    world.failing.extend(["b", "d"].map(str::to_owned));
    world.settles(Paused, "on b: its kubelet rejects the pod (OutOfpods)");
    world.failing.remove("b");
    world.settles(Ready, "");
}

#[test]
fn a_broken_program_reaches_one_pod_and_going_back_mends_it_first() {
    for (program, subject, steps) in
        [("basalt-control", "member/2", 1), ("basaltd", "daemon/a", 4), ("basalt-csi", "csi-controller", 7)]
    {
        let mut world = upgrading("2");
        world.failing.insert(format!("r/{program}:2"));
        world.settles(Paused, &format!("worse than before the upgrade: {subject}"));
        assert_eq!(world.history, ORDER[..steps]);
        (world.spec().image.tag, world.spec().feature_level) = ("1".to_owned(), Some(20));
        world.settles(Ready, "");
        assert_eq!(world.history[steps], ORDER[steps - 1]);
        assert_eq!((world.level, world.history.len(), world.other_than("1")), (20, 2 * steps, Vec::new()));
    }
}

#[test]
fn only_a_new_problem_pauses_and_a_person_may_tolerate_it() {
    let mut world = upgrading("2");
    world.problems.insert("volume/old".to_owned(), "lost".to_owned());
    run_to_step(&mut world, 4);
    world.problems.insert("volume/data".to_owned(), "not served".to_owned());
    world.settles(Paused, "upgrade: volume/data: not served");
    world.spec().upgrade = parse(json!({"paused": true, "tolerate": ["volume/data"]}));
    world.settles(Paused, "spec.upgrade.paused");
    assert_eq!(world.history, ORDER[..4]);
    world.spec().upgrade = parse(json!({"tolerate": ["volume/data"]}));
    world.settles(Ready, "");
    assert_eq!(world.history, ORDER);
}

#[test]
fn the_status_names_the_awaited_nodes_unless_the_spec_pauses() {
    let mut world = upgrading("2");
    world.node("c", json!({}), "Unknown");
    assert_eq!(world.tick(0).status.awaited_nodes, ["c"]);
    world.spec().upgrade = parse(json!({"paused": true}));
    assert_eq!(world.tick(0).status.awaited_nodes, [""; 0]);
}

#[test]
fn no_member_stops_while_another_is_down() {
    let mut world = upgrading("2");
    world.node("c", json!({}), "Unknown");
    world.settles(Paused, "too few of the other members are healthy");
    assert!(world.history.is_empty());
}

#[test]
fn a_version_below_the_feature_level_is_not_rolled_out() {
    let mut world = upgrading("0");
    world.observed.supported_level = 19;
    world.settles(Paused, "cannot run at feature level 20");
    assert!(world.history.is_empty());
}

#[test]
fn a_cluster_below_level_20_is_not_rolled_out() {
    let mut world = upgrading("2");
    world.level = 19;
    world.settles(Paused, "cannot run at feature level 19: roll back");
    assert!(world.history.is_empty());
}

fn served_by_a(in_sync: &[&str]) -> Vec<ReplicatedVolume> {
    let nodes = in_sync.iter().map(ToString::to_string);
    vec![ReplicatedVolume {
        name: "data".to_owned(),
        target: "a".to_owned(),
        in_sync: nodes.clone().collect(),
        needed: nodes.filter(|_| in_sync.len() == 1).collect(),
        in_progress: None,
        stuck: None,
    }]
}

#[test]
fn a_daemon_stops_after_rebuilds_have_ended_and_its_targets_have_moved() {
    let mut world = upgrading("2");
    world.replicated = served_by_a(&["a", "b", "c"]);
    run_to_step(&mut world, 5);
    world.replicated[0].in_progress = Some("the rebuild".to_owned());
    world.settles(Upgrading, "daemon/b waits for volume/data: the rebuild");
    assert_eq!(world.history[3..], ["data to b", "basaltd-a"]);
    world.replicated[0].in_progress = None;
    world.settles(Ready, "");
    assert_eq!(world.history[5..8], ["data to a", "basaltd-b", "basaltd-c"]);
}

#[test]
fn the_last_in_sync_copy_is_never_stopped() {
    let mut world = upgrading("2");
    world.replicated = served_by_a(&["a"]);
    world.spec().upgrade = parse(json!({"tolerate": ["volume/data"]}));
    world.settles(Paused, "daemon/a cannot stop: it holds the last in-sync replica of volume/data");
    assert_eq!(world.history, ORDER[..3]);
    world.replicated = served_by_a(&["a", "c"]);
    world.settles(Ready, "");
}

#[test]
fn a_stuck_rebuild_pauses_with_its_reason_unless_it_is_tolerated() {
    let mut world = upgrading("2");
    world.replicated = served_by_a(&["a", "b"]);
    world.replicated[0].in_progress = Some("the rebuild".to_owned());
    world.replicated[0].stuck = Some("on c, the disk fails".to_owned());
    run_to_step(&mut world, 3);
    assert!((0..30).all(|_| world.tick(usize::MAX).status.phase == Some(Upgrading)));
    world.settles(Paused, "daemon/a waits for a stuck rebuild of volume/data: on c, the disk fails");
    assert_eq!(world.history, ORDER[..3]);
    world.spec().upgrade = parse(json!({"tolerate": ["volume/data"]}));
    world.settles(Ready, "");
}

#[test]
fn going_back_restarts_no_running_daemon_while_the_control_plane_is_silent() {
    let mut world = upgrading("2");
    world.failing.insert("r/basaltd:2".to_owned());
    world.settles(Paused, "worse than before the upgrade: daemon/a");
    world.silent = true;
    (world.spec().image.tag, world.spec().feature_level) = ("1".to_owned(), Some(20));
    (0..60).for_each(|_| drop(world.tick(usize::MAX)));
    assert_eq!(world.history, ORDER[..4]);
    world.silent = false;
    world.settles(Ready, "");
    assert_eq!(world.history[4], "basaltd-a");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// The spec changes at any moment, and the operator dies between any two actions.
    #[test]
    fn at_most_one_member_or_daemon_is_down(
        changes in prop::collection::vec(("[123]", any::<bool>(), prop::collection::vec(0..6_usize, 0..50)), 1..5),
    ) {
        let mut world = World::installed();
        for (tag, pin, passes) in changes {
            (world.spec().image.tag, world.spec().daemon.pin) = (tag, pin);
            for actions_max in passes {
                world.tick(actions_max);
                prop_assert!(world.down().len() <= 1, "{:?} after {:?}", world.down(), world.history);
            }
        }
        world.settles(Ready, "");
        world.tick(usize::MAX);
        let tag = world.spec().image.tag.clone();
        prop_assert!(world.other_than(&tag).iter().all(|pod| INITIATORS.contains(pod)));
    }
}
