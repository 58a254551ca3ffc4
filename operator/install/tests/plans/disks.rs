//! The rule that claims blank disks.

use basalt_crds::storage_cluster::ClusterPhase::Ready;
use basalt_install::{Candidate, LocalVolume};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::world::{World, parse};

fn disk(name: &str, model: &str, gib: u64) -> Candidate {
    let path = format!("/dev/disk/by-id/{name}");
    let paths = [path.clone(), format!("/dev/{name}")].into();
    Candidate { path, pool: name.to_owned(), size: gib << 30, model: model.to_owned(), paths }
}

/// Returns a cluster with this rule, whose node a has three vacant disks.
fn with_rule(mut rule: Value) -> World {
    let mut world = World::new();
    world.observed.storage_nodes.push(parse(json!({"metadata": {"name": "a"}, "spec": {}})));
    rule.as_object_mut().unwrap().entry("enabled").or_insert(json!(true));
    world.spec().nodes.claim_disks = parse(rule);
    world.settles(Ready, "");
    let disks = vec![disk("nvme0n1", "Fast 1", 100), disk("sda", "Slow 2", 4000), disk("sdb", "", 1)];
    world.group.machines.disks.insert("a".to_owned(), disks);
    world
}

fn claimed(world: &mut World) -> String {
    world.wait(2);
    let pools = world.observed.storage_nodes[0].spec.pools.iter();
    pools.map(|pool| pool.name.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_disk_must_meet_all_conditions_of_a_rule_that_is_on() {
    for (rule, pools) in [
        (json!({"enabled": false}), ""),
        (json!({}), "nvme0n1 sda sdb"),
        (json!({"models": ["Fast*", "Slow ?"]}), "nvme0n1 sda"),
        (json!({"paths": ["/dev/sd*"], "minSize": "2Gi"}), "sda"),
        (json!({"maxSize": "1Ti"}), "nvme0n1 sdb"),
        (json!({"nodeSelector": {"disks": "yes"}}), ""),
    ] {
        assert_eq!(claimed(&mut with_rule(rule.clone())), pools, "{rule}");
    }
    for (rule, words) in
        [(json!({"models": ["["]}), "\"[\" is no pattern"), (json!({"maxSize": "1Mi"}), "below minSize")]
    {
        let mut world = with_rule(rule);
        assert!(claimed(&mut world).is_empty() && world.message().contains(words), "{}", world.message());
    }
}

#[test]
fn a_disk_is_claimed_once_it_has_stayed_vacant_under_a_daemon_that_sees_all_processes() {
    let mut world = with_rule(json!({"enabled": false}));
    world.spec().nodes.claim_disks =
        parse(json!({"enabled": true, "models": ["Fast*"], "poolLabels": {"tier": "nvme"}}));
    world.spec().upgrade = parse(json!({"paused": true}));
    assert_eq!(claimed(&mut world), "");
    world.spec().upgrade = None;
    world.settles(Ready, "");
    world.wait(0);
    assert!(world.observed.storage_nodes[0].spec.pools.is_empty());
    assert_eq!(claimed(&mut world), "nvme0n1");
    let pool = &world.observed.storage_nodes[0].spec.pools[0];
    assert_eq!((&*pool.disks[0], &*pool.labels["tier"]), ("/dev/disk/by-id/nvme0n1", "nvme"));
}

#[test]
fn only_a_labelled_node_that_the_control_plane_does_not_know_gets_a_storage_node() {
    let mut world = with_rule(json!({}));
    world.node("d", json!({}), "True");
    world.node("e", json!({"basalt.storage/storage": "false"}), "True");
    world.wait(0);
    assert_eq!(Vec::from_iter(world.observed.storage_nodes.iter().map(|node| node.name_any())), ["a", "d"]);
}

#[test]
fn the_disk_of_a_persistent_volume_is_never_claimed() {
    let on = |node: &str| json!({"required": {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]}});
    let csi = |driver: &str, key: &str, value: &str| {
        let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
        json!({"csi": {"driver": driver, "volumeHandle": "h"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}})
    };
    let labels = json!({"kubernetes.io/hostname": "host-a", "other.io/machine": "a", "other.io/zone": "z"});
    for (spec, pools) in [
        (csi("other.io", "kubernetes.io/hostname", "host-a"), ""),
        (csi("other.io", "other.io/machine", "a"), ""),
        (csi("other.io", "kubernetes.io/hostname", "host-b"), "nvme0n1 sda sdb"),
        (csi("other.io", "other.io/zone", "z"), "nvme0n1 sda sdb"),
        (csi("basalt.storage", "kubernetes.io/hostname", "host-a"), "nvme0n1 sda sdb"),
        (json!({"local": {"path": "/dev/sda"}, "nodeAffinity": on("a")}), "nvme0n1 sdb"),
        (json!({"hostPath": {"path": "/dev/disk/by-id/sdb"}}), "nvme0n1 sda"),
        (json!({"local": {"path": "/mnt/disks/link"}, "nodeAffinity": on("a")}), ""),
        (json!({"local": {"path": "/dev/disk/by-id/../../sda"}, "nodeAffinity": on("a")}), ""),
        (json!({"local": {"path": "/mnt/disks/link"}, "nodeAffinity": on("b")}), "nvme0n1 sda sdb"),
        (json!({"local": {"path": "/var/local/pvc-1"}, "nodeAffinity": on("a")}), "nvme0n1 sda sdb"),
        (json!({"hostPath": {"path": "/data"}}), "nvme0n1 sda sdb"),
    ] {
        let mut world = with_rule(json!({}));
        world.node("a", labels.clone(), "True");
        world
            .observed
            .memory
            .local_volumes
            .extend(LocalVolume::of(&parse(json!({"metadata": {"name": "pv"}, "spec": spec}))));
        assert_eq!(claimed(&mut world), pools, "{spec}");
        assert_eq!(
            world.message().contains("disks/a: none is claimed: PersistentVolume pv"),
            pools.is_empty()
        );
    }
}

#[test]
fn nothing_is_claimed_until_the_volumes_of_other_drivers_have_long_left() {
    let mut world = with_rule(json!({}));
    let attach = |world: &mut World, name: &str| {
        world.node_with("a", json!({}), "True", |node| node["status"]["volumesInUse"] = json!([name]));
    };
    attach(&mut world, "kubernetes.io/csi/ebs.csi.aws.com^vol-1");
    assert_eq!(claimed(&mut world), "");
    assert!(world.message().contains("volume ebs.csi.aws.com^vol-1 of another driver is attached"));
    attach(&mut world, "kubernetes.io/csi/basalt.storage^data");
    world.wait(1);
    assert!(world.observed.storage_nodes[0].spec.pools.is_empty());
    assert_eq!(claimed(&mut world), "nvme0n1 sda sdb");
}

#[test]
fn a_claim_that_the_daemon_refuses_is_withdrawn_even_after_the_rule_is_turned_off() {
    let mut world = with_rule(json!({}));
    assert_eq!(claimed(&mut world), "nvme0n1 sda sdb");
    world.spec().nodes.claim_disks = None;
    world.observed.storage_nodes[0].spec.pools[2].disks.push("/dev/added".to_owned());
    world.group.machines.refused_claims.insert("a".to_owned(), ["sda", "sdb"].map(str::to_owned).into());
    assert_eq!(claimed(&mut world), "nvme0n1 sdb");
}

#[test]
fn pools_of_people_come_first_and_a_node_has_64_once_it_cannot_be_rolled_back() {
    let mut world = with_rule(json!({}));
    world.observed.storage_nodes[0].spec.pools.push(parse(json!({"name": "own", "disks": ["/dev/sda"]})));
    assert_eq!(claimed(&mut world), "own");
    assert!(world.message().contains("pool own is not online"));
    world.observed.storage_nodes[0].status = parse(json!({"pools": [{"name": "own", "state": "Online"}]}));
    assert_eq!(claimed(&mut world), "own nvme0n1 sdb");
    world
        .group
        .machines
        .disks
        .insert("a".to_owned(), (0..70).map(|number| disk(&format!("vd{number}"), "", 9)).collect());
    world.wait(2);
    assert_eq!(claimed(&mut world).split(' ').count(), 8);
    assert!(world.message().contains("it has 8 pools, and gets more at feature level 21"));
    world.level = 21;
    (0..12).for_each(|_| world.wait(0));
    assert_eq!(claimed(&mut world).split(' ').count(), 64);
    assert!(world.message().contains("it has 64 pools already"));
}

#[test]
fn a_cache_disk_is_not_claimed() {
    let mut world = with_rule(json!({}));
    let pool = json!({"name": "own", "disks": ["/own"], "cache": {"disks": ["/dev/disk/by-id/nvme0n1"]}});
    world.observed.storage_nodes[0].spec.pools.push(parse(pool));
    world.observed.storage_nodes[0].status = parse(json!({"pools": [{"name": "own", "state": "Online"}]}));
    assert_eq!(claimed(&mut world), "own sda sdb");
}
