//! Places of members and daemons.

use basalt_crds::storage_cluster::ClusterPhase::{Degraded, Installing, Ready};
use basalt_install::repair::RECOVERY_ANNOTATION;
use kube::ResourceExt as _;
use serde_json::json;

use crate::world::{World, parse};

fn places(world: &World) -> String {
    world.status().members.iter().map(|member| member.node.as_str()).collect()
}

fn may_bootstrap(world: &mut World) -> bool {
    world.tick(usize::MAX).member_settings.unwrap().contains_key("BASALT_BOOTSTRAP")
}

fn add_storage_node(world: &mut World, cluster: &str) {
    let spec = json!({"address": "10.0.0.1", "listeners": [], "pools": []});
    world
        .observed
        .storage_nodes
        .push(parse(json!({"metadata": {"name": "a"}, "spec": spec, "status": {"clusterId": cluster}})));
}

#[test]
fn a_new_cluster_is_created_at_the_highest_level_that_its_spec_allows() {
    for (allowed, level) in [(Some(20), "20"), (None, "21")] {
        let mut world = World::new();
        world.spec().feature_level = allowed;
        let settings = world.tick(usize::MAX).member_settings.unwrap();
        assert_eq!(settings["BASALT_INITIAL_FEATURE_LEVEL"], level);
    }
}

#[test]
fn members_wait_for_enough_nodes_and_are_spread_over_zones() {
    let mut world = World::new();
    world.node("c", json!({}), "False");
    world.settles(Installing, "there are 2: label more nodes");
    world.node("c", json!({}), "True");
    world.node("d", json!({"topology.kubernetes.io/zone": "far"}), "True");
    world.settles(Ready, "");
    assert_eq!(places(&world), "adb");
    let status = world.status().clone();
    let plan = world.tick(0);
    assert_eq!((plan.actions, plan.status), (Vec::new(), status), "a second look changes nothing");
}

#[test]
fn a_cluster_is_founded_once_and_found_again_after_an_uninstall() {
    let mut world = World::new();
    assert!(may_bootstrap(&mut world));
    add_storage_node(&mut world, "c1");
    world.settles(Ready, "");
    let mut again = World::new();
    again.node("c", json!({"basalt.storage/storage": "false"}), "True");
    again.node("0", json!({}), "True");
    again.observed.storage_nodes = world.observed.storage_nodes;
    assert!(!may_bootstrap(&mut again));
    assert_eq!(places(&again), "abc");
    again.settles(Ready, "");
    assert!(again.down().is_empty(), "a storage node gets its daemon also without the label");
}

#[test]
fn retired_members_do_not_start_after_a_new_installation() {
    let pinned = json!([{"id": 1, "node": "a"}, {"id": 2, "node": "b"}, {"id": 3, "node": "c"}]);
    let mut world = World::new();
    world.spec().members = parse(pinned.clone());
    add_storage_node(&mut world, "c1");
    world.settles(Ready, "");
    let recovery = json!({"retired": [1, 3], "members": [{"id": 2, "node": "b"}, {"id": 4, "node": "a"}]});
    world.observed.cluster.annotations_mut().insert(RECOVERY_ANNOTATION.to_owned(), recovery.to_string());
    world.silent = true;
    world.tick(usize::MAX);
    // Without the value, the StorageNodes list the members from before the recovery.
    for members in [pinned, json!([])] {
        let mut again = World::new();
        again.spec().members = parse(members);
        again.observed.storage_nodes.clone_from(&world.observed.storage_nodes);
        let placed = again.tick(0).status.members;
        assert_eq!(Vec::from_iter(placed.iter().map(|member| member.id)), [2, 4]);
    }
}

#[test]
fn data_of_another_cluster_stops_the_installer() {
    let mut world = World::new();
    add_storage_node(&mut world, "c0");
    world.settles(Installing, "whose members are not recorded");
    world.settles(Installing, "move the directories of retired members away");
    world.spec().members = parse(json!([{"id": 1, "node": "a"}, {"id": 2, "node": "b"}]));
    world.settles(Installing, "the data is of c0");
}

#[test]
fn a_member_never_moves_and_runs_until_it_has_left_the_group() {
    let mut world = World::installed();
    world.node("d", json!({}), "True");
    world.spec().members =
        parse(json!([{"id": 1, "node": "a"}, {"id": 2, "node": "b"}, {"id": 3, "node": "d"}]));
    world.settles(Degraded, "member 3 is bound to the disk of c");
    world.spec().members[2].id = 4;
    world.settles(Degraded, "kubectl basalt members add 4 --peer-address 10.0.0.100:7441");
    assert!(world.tick(0).member_settings.unwrap()["endpoints"].ends_with("10.0.0.100:7440"));
    assert!(world.history.is_empty(), "daemons learn the new address from their file");
}

#[test]
fn a_lost_label_stops_only_a_daemon_without_a_storage_node() {
    let mut world = World::installed();
    for storage in ["true", "false"] {
        for node in ["c", "d"] {
            world.node(node, json!({"basalt.storage/storage": storage}), "True");
        }
        world.settles(Ready, "");
    }
    assert_eq!(world.history, ["retire basaltd-d"]);
}
