//! Daemons and node services of one zone that an upgrade restarts together.

use basalt_crds::ZONE_LABEL;
use basalt_crds::storage_cluster::ClusterPhase::{Paused, Ready, Upgrading};
use basalt_install::{Action, CordonView, Detail, Plan};
use serde_json::json;

use crate::world::{World, parse};

/// Returns 20 nodes whose daemons are outdated. The nodes a, c, e and so on are in zone 1, and the others in
/// zone 2.
fn upgrading() -> World {
    let mut world = World::new();
    for (index, node) in ('a'..='t').enumerate() {
        world.node(&node.to_string(), json!({ZONE_LABEL: format!("zone-{}", index % 2 + 1)}), "True");
        world.storage.insert(node.to_string());
    }
    world.settles(Ready, "");
    world.spec().image.tag = "2".to_owned();
    world
}

/// Makes passes until one has a message that begins with `words`.
#[track_caller]
fn run_to(world: &mut World, words: &str) -> Plan {
    let mut plans = (0..200).map(|_| world.tick(usize::MAX));
    let found = plans.find(|plan| plan.status.conditions[0].message.starts_with(words));
    found.unwrap_or_else(|| panic!("{} after {:?}", world.message(), world.history))
}

/// Returns the nodes of the next restarts of daemons, each restart as one word.
fn restarts(world: &mut World, count: usize) -> Vec<String> {
    let next = |_| {
        let step = run_to(world, "restarting daemon/").status.upgrade.unwrap().step.unwrap();
        let nodes = step.replace("daemon/", "").replace(", ", "");
        let down = world.storage.iter().filter(|node| !world.is_ready(&format!("basaltd-{node}")));
        assert_eq!(down.cloned().collect::<String>(), nodes);
        let cordoned: String = world.cordons.keys().cloned().collect();
        assert_eq!(cordoned, if nodes.len() > 1 { nodes.as_str() } else { "" });
        nodes
    };
    (0..count).map(next).collect()
}

/// Cordons a Node of zone 1 in Kubernetes.
fn drain(world: &mut World, node: &str) {
    let labels = json!({ZONE_LABEL: "zone-1"});
    world.node_with(node, labels, "True", |it| it["spec"]["unschedulable"] = json!(true));
}

fn share(world: &mut World, left: &str, right: &str) {
    for (node, peer) in [(left, right), (right, left)] {
        world.peers.entry(node.to_owned()).or_default().insert(peer.to_owned());
    }
}

#[test]
fn one_daemon_goes_first_then_a_tenth_of_the_nodes_at_a_time_zone_by_zone() {
    let mut world = upgrading();
    assert_eq!(restarts(&mut world, 11), ["a", "ce", "gi", "km", "oq", "s", "bd", "fh", "jl", "np", "rt"]);
    run_to(&mut world, "restarting csi-controller");
    assert!(world.cordons.is_empty());
}

#[test]
fn one_node_service_goes_first_then_a_tenth_at_a_time_without_cordons() {
    let mut world = upgrading();
    restarts(&mut world, 11);
    run_to(&mut world, "restarting csi-controller");
    let deletes =
        |action: &Action| matches!(action, Action::DeletePod(name) if name.starts_with("basalt-csi-node-"));
    let mut down: Vec<String> = Vec::new();
    for _ in 0..200 {
        let plan = world.tick(usize::MAX);
        if plan.actions.iter().any(deletes) {
            assert_eq!((plan.needs, world.cordons.len()), (Detail::Volumes, 0));
            down.push(
                ('a'..='t').filter(|node| !world.is_ready(&format!("basalt-csi-node-{node}"))).collect(),
            );
        }
        if plan.status.phase == Some(Ready) {
            break;
        }
    }
    assert_eq!(down, ["a", "ce", "gi", "km", "oq", "s", "bd", "fh", "jl", "np", "rt"]);
}

#[test]
fn nodes_that_share_data_never_go_together() {
    let mut world = upgrading();
    share(&mut world, "c", "e");
    assert_eq!(restarts(&mut world, 2), ["a", "cg"]);
    run_to(&mut world, "cordoning the nodes e, i");
    // This replica was placed just before the cordons.
    share(&mut world, "e", "i");
    assert_eq!(restarts(&mut world, 2), ["e", "ik"]);
}

#[test]
fn a_lost_node_counts_towards_the_tenth() {
    let mut world = upgrading();
    world.problems.insert("node/t".to_owned(), "its daemon is not connected".to_owned());
    assert_eq!(restarts(&mut world, 3), ["a", "c", "e"]);
}

#[test]
fn a_node_that_is_not_released_holds_its_batch_and_then_goes_alone() {
    let mut world = upgrading();
    world.needed.insert("e".to_owned());
    run_to(&mut world, "the daemons of the nodes c, e wait for the release of e: it is needed");
    assert_eq!(restarts(&mut world, 2), ["e", "cg"]);
}

#[test]
fn the_next_batch_waits_until_the_last_has_caught_up() {
    let mut world = upgrading();
    run_to(&mut world, "ending the cordons of the nodes c, e");
    let returning = CordonView { obstacle: Some("it catches up".to_owned()), is_returning: true };
    world.cordons.insert("e".to_owned(), returning);
    world.settles(Upgrading, "daemon/g waits for node e: it catches up");
    world.cordons.clear();
    assert_eq!(restarts(&mut world, 1), ["gi"]);
}

#[test]
fn a_pause_ends_the_cordons_except_that_of_a_drain() {
    let mut world = upgrading();
    run_to(&mut world, "cordoning the nodes c, e");
    drain(&mut world, "e");
    world.spec().upgrade = parse(json!({"paused": true}));
    let plan = world.tick(usize::MAX);
    assert_eq!(plan.status.phase, Some(Paused));
    assert!(plan.actions.contains(&Action::Uncordon("c".to_owned())));
    assert_eq!(Vec::from_iter(world.cordons.keys()), ["e"]);
}

#[test]
fn only_an_upgrade_needs_the_volumes_and_only_a_batch_the_snapshots() {
    assert_eq!(World::installed().tick(usize::MAX).needs, Detail::Nodes);
    let mut world = upgrading();
    assert_eq!(world.tick(usize::MAX).needs, Detail::Volumes);
    for (words, needs) in [
        ("restarting daemon/a", Detail::Volumes),
        ("cordoning", Detail::Snapshots),
        ("restarting daemon/c, daemon/e", Detail::Snapshots),
        ("watching", Detail::Volumes),
    ] {
        assert_eq!(run_to(&mut world, words).needs, needs, "{words}");
    }
}

#[test]
fn a_node_with_a_replica_that_is_not_in_sync_goes_alone() {
    let mut world = upgrading();
    world.lagging.insert("e".to_owned());
    assert_eq!(restarts(&mut world, 4), ["a", "cg", "e", "ik"]);
}

#[test]
fn a_drained_node_joins_no_batch_and_leaves_its_batch() {
    let mut world = upgrading();
    drain(&mut world, "e");
    run_to(&mut world, "cordoning the nodes c, g");
    drain(&mut world, "g");
    run_to(&mut world, "daemon/c waits for node g, which is released for a drain");
    assert_eq!(Vec::from_iter(world.cordons.keys()), ["g"]);
}

#[test]
fn a_spec_that_cannot_be_followed_ends_the_cordons() {
    let mut world = upgrading();
    run_to(&mut world, "cordoning the nodes c, e");
    world.observed.supported_level = 19;
    run_to(&mut world, "this version cannot run");
    assert!(world.cordons.is_empty());
}
