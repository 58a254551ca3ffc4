//! Addresses that change, and members that are lost.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::ADDRESS_ANNOTATION;
use basalt_crds::storage_cluster::ClusterPhase::{Degraded, Ready};
use basalt_install::{MachinesView, NodeAction};
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::world::{World, parse};

/// Model of the raft group. It panics at a request that could cost the majority.
pub(crate) struct Group {
    voters: BTreeSet<i64>,
    /// Successor that does not vote yet, and the member that it replaces.
    learner: Option<(i64, i64)>,
    pub(crate) highest: i64,
    pub(crate) machines: MachinesView,
    /// Last exit status by pod.
    pub(crate) exits: BTreeMap<String, i32>,
    /// Pods that exit again and again.
    pub(crate) crashing: BTreeSet<String>,
}

impl Default for Group {
    fn default() -> Self {
        Self {
            voters: [1, 2, 3].into(),
            learner: None,
            highest: 3,
            machines: MachinesView::default(),
            exits: BTreeMap::new(),
            crashing: BTreeSet::new(),
        }
    }
}

impl Group {
    /// Lets a successor that runs catch up. Returns the members with their health, and true for a majority.
    pub(crate) fn step(&mut self, ready: &BTreeSet<i64>) -> (BTreeMap<i64, bool>, bool) {
        let has_majority = self.voters.intersection(ready).count() > 1;
        if let Some((new, old)) = self.learner.take_if(|(new, _)| has_majority && ready.contains(new)) {
            assert!(self.voters.remove(&old) && self.voters.insert(new));
        }
        let voters = self.voters.iter().map(|id| (*id, ready.contains(id)));
        (voters.chain(self.learner.map(|(new, _)| (new, false))).collect(), has_majority)
    }

    pub(crate) fn view(&self) -> MachinesView {
        MachinesView { highest_member: self.highest, ..self.machines.clone() }
    }
}

impl World {
    pub(crate) fn act_on_node(&mut self, action: NodeAction) {
        let objects = &mut self.observed.storage_nodes;
        match action {
            NodeAction::RecordAddress { node, address } => {
                let object = objects.iter_mut().find(|it| it.name_any() == node).unwrap();
                object.annotations_mut().insert(ADDRESS_ANNOTATION.to_owned(), address);
            }
            NodeAction::Create(node) => objects.push(parse(json!({"metadata": {"name": node}, "spec": {}}))),
            NodeAction::SetCores { node, cores, .. } => {
                let object = objects.iter_mut().find(|it| it.name_any() == node).unwrap();
                (object.spec.cores, object.metadata.generation) = (parse(json!(cores)), Some(2));
            }
            NodeAction::ClaimDisk { node, pool, .. } => {
                let object = objects.iter_mut().find(|it| it.name_any() == node).unwrap();
                object
                    .status
                    .get_or_insert_default()
                    .pools
                    .push(parse(json!({"name": pool["name"], "state": "Online"})));
                object.spec.pools.push(parse(pool));
            }
            NodeAction::WithdrawClaim { node, pool, index, .. } => {
                let object = objects.iter_mut().find(|it| it.name_any() == node).unwrap();
                assert_eq!(object.spec.pools.remove(index).name, pool);
            }
            NodeAction::ReplaceMember { old, new, peer_address, .. } => {
                assert!(new > self.group.highest, "id {new} is used again");
                assert!(self.group.voters.contains(&old));
                assert_eq!(self.group.learner.replace((new, old)), None, "two replacements at once");
                self.group.highest = new;
                self.history.push(format!("{new} for {old} at {peer_address}"));
            }
            NodeAction::RemoveMember(id) => {
                assert_eq!(self.group.learner.take().map(|(new, _)| new), Some(id), "a voter is removed");
                self.history.push(format!("remove {id}"));
            }
        }
    }

    /// Makes a few passes before and after a time.
    pub(crate) fn wait(&mut self, minutes: i64) {
        for (passes, jump) in [(1, minutes), (5, 0)] {
            (0..passes).for_each(|_| drop(self.tick(usize::MAX)));
            self.observed.now += SignedDuration::from_mins(jump);
        }
    }

    pub(crate) fn message(&self) -> &str {
        &self.status().conditions[0].message
    }

    fn places(&self) -> String {
        self.status().members.iter().map(|member| format!("{}{}", member.id, member.node)).collect()
    }
}

/// Returns a cluster with these further nodes, whose member 3 is silent.
fn with_silent_member(spares: &[&str]) -> World {
    let mut world = World::new();
    spares.iter().for_each(|node| world.node(node, json!({}), "True"));
    world.settles(Ready, "");
    world.failing.insert("basalt-control-3".to_owned());
    world
}

fn renumber(world: &mut World, node: &str, address: &str) {
    let addresses = json!([{"type": "InternalIP", "address": address}]);
    world.node_with(node, json!({}), "True", |node| node["status"]["addresses"] = addresses);
}

fn recorded(world: &mut World) -> Vec<Option<String>> {
    world.wait(0);
    world
        .observed
        .storage_nodes
        .iter()
        .map(|node| node.annotations().get(ADDRESS_ANNOTATION).cloned())
        .collect()
}

#[test]
fn only_a_new_and_empty_node_without_stated_cores_is_sized() {
    let cores = |cpu: &str, disks: usize, edit: fn(&mut Value, &mut World)| {
        let mut world = World::installed();
        world.node_with("a", json!({}), "True", |node| node["status"]["allocatable"] = json!({"cpu": cpu}));
        let mut object = json!({
            "metadata": {"name": "a", "generation": 1, "creationTimestamp": world.observed.now.to_string()},
            "spec": {"pools": [{"name": "pool", "disks": vec!["/disk"; disks]}]},
            "status": {"volumes": 0},
        });
        edit(&mut object, &mut world);
        world.observed.storage_nodes = vec![parse(object)];
        world.wait(0);
        world.observed.storage_nodes[0].spec.cores.count().unwrap()
    };
    let machines = [("2", 8), ("7910m", 8), ("64", 1), ("16", 8), ("192", 24)];
    assert_eq!(machines.map(|(cpu, disks)| cores(cpu, disks, |_, _| ())), [1, 2, 2, 4, 8]);
    let kept: [fn(&mut Value, &mut World); 5] = [
        |it, _| it["metadata"]["managedFields"] = json!([{"fieldsV1": {"f:spec": {"f:cores": {}}}}]),
        |it, _| it["metadata"]["generation"] = json!(3),
        |it, _| it["status"]["volumes"] = json!(1),
        |_, world| world.observed.now += SignedDuration::from_hours(2),
        |_, world| world.spec().pods.daemon.resources = parse(json!({"limits": {"cpu": "2"}})),
    ];
    assert_eq!(kept.map(|edit| cores("64", 8, edit)), [1; 5]);
    assert_eq!(cores("64", 8, |it, _| it["spec"]["cores"] = json!(3)), 3);
}

#[test]
fn a_storage_node_without_an_address_follows_its_node_or_the_named_network() {
    let mut world = World::installed();
    for (name, spec) in [("a", json!({})), ("b", json!({"address": "192.0.2.7"})), ("z", json!({}))] {
        world.observed.storage_nodes.push(parse(json!({"metadata": {"name": name}, "spec": spec})));
    }
    let only = |address: &str| [Some(address.to_owned()), None, None];
    assert_eq!(recorded(&mut world), only("10.0.0.97"));
    assert!(world.message().contains("address/z: there is no Node of this name"));
    renumber(&mut world, "a", "10.0.1.1");
    assert_eq!(recorded(&mut world), only("10.0.1.1"));

    world.spec().nodes.network = Some("10.9.0.0/24".to_owned());
    assert_eq!(recorded(&mut world), only("10.0.1.1"));
    assert!(world.message().contains("address/a: its machine has no address in 10.9.0.0/24"));
    for (interfaces, chosen) in
        [("10.8.0.1,10.9.0.7", "10.9.0.7"), ("10.9.0.2,10.9.0.7", "10.9.0.7"), ("10.9.0.2", "10.9.0.2")]
    {
        let annotations = json!({basalt_crds::INTERFACES_ANNOTATION: interfaces});
        world.node_with("a", json!({}), "True", |node| node["metadata"]["annotations"] = annotations);
        assert_eq!(recorded(&mut world), only(chosen));
    }
}

#[test]
fn renumbered_members_restart_without_a_majority_and_daemons_do_not() {
    let mut world = World::installed();
    // The kubelets still call the pods ready.
    world.silent = true;
    for (node, address) in [("a", "10.1.0.1"), ("b", "10.1.0.2"), ("c", "10.1.0.3")] {
        renumber(&mut world, node, address);
        world.wait(0);
    }
    assert_eq!(world.history, ["basalt-control-1", "basalt-control-2", "basalt-control-3"]);
    assert!(world.template("basalt-control-2").to_string().contains("--peer-listen=10.1.0.2:7441"));
    assert_eq!(
        world.tick(0).member_settings.unwrap()["endpoints"],
        "10.1.0.1:7440,10.1.0.2:7440,10.1.0.3:7440"
    );
    world.silent = false;
    world.settles(Ready, "");
    assert_eq!((world.history.len(), world.places().as_str()), (3, "1a2b3c"));
}

#[test]
fn renumbered_members_that_still_hear_each_other_restart_one_by_one() {
    let mut world = World::installed();
    for (node, address) in [("a", "10.1.0.1"), ("b", "10.1.0.2"), ("c", "10.1.0.3")] {
        renumber(&mut world, node, address);
    }
    for _ in 0..30 {
        world.tick(usize::MAX);
        assert!(world.down().len() <= 1, "{:?}", world.history);
    }
    assert_eq!((world.history.len(), world.status().phase), (3, Some(Ready)));
}

#[test]
fn the_member_of_a_deleted_node_is_replaced_in_the_emptiest_zone_and_no_daemon_restarts() {
    let mut world = with_silent_member(&["d"]);
    world.node("e", json!({"topology.kubernetes.io/zone": "far"}), "True");
    world.observed.machines.remove("c");
    world.wait(59);
    assert!(world.message().contains("member/3: it will be replaced on e after 1h"), "{}", world.message());
    world.wait(1);
    world.settles(Ready, "");
    assert_eq!(world.history, ["4 for 3 at 10.0.0.101:7441", "retire basalt-control-3"]);
    assert_eq!((world.places().as_str(), &world.status().replacement), ("1a2b4e", &None));
}

#[test]
fn a_node_that_is_down_is_given_up_after_an_hour_without_a_break() {
    let mut world = with_silent_member(&["d"]);
    for ready in ["Unknown", "True", "Unknown"] {
        world.node("c", json!({}), ready);
        world.wait(59);
    }
    // A new operator process counts from the start.
    world.observed.memory.timers.clear();
    world.wait(59);
    assert_eq!(world.places(), "1a2b3c");
    world.wait(1);
    assert_eq!(world.places(), "1a2b4d");
}

#[test]
fn nothing_is_replaced_without_evidence_a_majority_or_permission() {
    type Change = fn(&mut World);
    let cases: [(&str, Change); 6] = [
        ("its node is ready", |world| world.node("c", json!({}), "True")),
        ("it answers", |world| world.failing.clear()),
        ("it is cordoned", |world| {
            world.node_with("c", json!({}), "Unknown", |node| node["spec"] = json!({"unschedulable": true}));
        }),
        ("no majority", |world| world.crash("basalt-control-2", 1)),
        ("turned off", |world| world.spec().nodes.replace_member_after = Some("never".to_owned())),
        ("placed by hand", |world| {
            let members: Value = [(1, "a"), (2, "b"), (3, "c")]
                .iter()
                .map(|(id, node)| json!({"id": id, "node": node}))
                .collect();
            world.spec().members = parse(members);
        }),
    ];
    for (why, change) in cases {
        let mut world = with_silent_member(&["d"]);
        world.observed.machines.remove("c");
        change(&mut world);
        world.wait(100_000);
        assert_eq!((world.places().as_str(), world.history.len()), ("1a2b3c", 0), "{why}");
    }
}

#[test]
fn an_abandoned_nodes_member_waits_for_a_spare_node() {
    let mut world = with_silent_member(&[]);
    world.group.machines.abandoned.insert("c".to_owned());
    world.settles(Degraded, "no node can take its place: label a further node");
    world.node("d", json!({}), "True");
    world.settles(Ready, "");
    assert_eq!(world.places(), "1a2b4d");
}

#[test]
fn a_member_without_its_directory_is_replaced_on_its_own_node() {
    let mut world = with_silent_member(&[]);
    world.crash("basalt-control-3", 1);
    world.wait(100_000);
    assert!(world.history.is_empty(), "any other failure is for a person");
    world.crash("basalt-control-3", 3);
    world.settles(Ready, "");
    assert_eq!(world.history, ["4 for 3 at 10.0.0.99:7441", "retire basalt-control-3"]);
    assert_eq!(world.places(), "1a2b4c");
}

#[test]
fn an_exit_long_ago_is_no_evidence_against_a_silent_member() {
    let mut world = with_silent_member(&[]);
    world.group.exits.insert("basalt-control-3".to_owned(), 3);
    world.wait(10);
    assert_eq!((world.places().as_str(), world.history.len()), ("1a2b3c", 0));
}

#[test]
fn a_status_from_before_a_replacement_asks_for_the_successor_to_be_listed() {
    let mut world = with_silent_member(&["d"]);
    let backup = world.status().clone();
    world.group.machines.abandoned.insert("c".to_owned());
    world.settles(Ready, "");
    world.wait(2);
    world.settles(Ready, "");
    assert_eq!(world.places(), "1a2b4d");
    world.observed.cluster.status = Some(backup);
    world.settles(Degraded, "it has left the group");
    let message = world.message();
    assert!(message.contains("member/4: it has replaced a member: list it with its node"), "{message}");
    assert!(!message.contains("members remove") && !message.contains("members add"), "{message}");
    world.spec().members =
        parse(json!([{"id": 1, "node": "a"}, {"id": 2, "node": "b"}, {"id": 4, "node": "d"}]));
    world.settles(Ready, "");
}

#[test]
fn a_successor_that_is_lost_too_is_taken_back() {
    let mut world = with_silent_member(&["d", "e"]);
    world.failing.insert("basalt-control-4".to_owned());
    world.observed.machines.remove("c");
    world.wait(60);
    world.settles(Degraded, "member/3: it is lost with c, and member 4 replaces it");
    world.observed.machines.remove("d");
    world.group.machines.abandoned.insert("d".to_owned());
    world.wait(2);
    assert_eq!(world.places(), "1a2b3c");
    world.wait(60);
    world.settles(Ready, "");
    assert!(world.history.contains(&"remove 4".to_owned()));
    assert_eq!(world.places(), "1a2b5e");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// Machines die, vanish and return at any moment, and the operator dies between any two actions.
    /// [`Group`] checks each request.
    #[test]
    fn the_group_survives_any_history_of_machines(
        events in prop::collection::vec(("[a-e]", 0..4_u8, 0..90_i64, prop::collection::vec(0..4_usize, 0..6)), 1..14),
    ) {
        let mut world = with_silent_member(&["d", "e"]);
        let mut dead = BTreeSet::new();
        let mut places: BTreeMap<i64, String> = BTreeMap::new();
        for (node, fate, minutes, passes) in events {
            world.node(&node, json!({}), if fate < 2 { "True" } else { "Unknown" });
            if fate == 3 {
                world.observed.machines.remove(&node);
            }
            dead.retain(|other| *other != node);
            dead.extend((fate >= 2).then_some(node));
            for actions_max in passes {
                places.extend(world.status().members.iter().map(|member| (member.id, member.node.clone())));
                let silent = places.iter().filter(|(_, node)| dead.contains(*node));
                world.failing = silent.map(|(id, _)| format!("basalt-control-{id}")).collect();
                let before = world.status().replacement.clone();
                world.observed.now += SignedDuration::from_mins(minutes);
                world.tick(actions_max);
                if let Some(begun) = world.status().replacement.as_ref().filter(|_| before.is_none()) {
                    prop_assert!(dead.contains(&begun.old.node), "{begun:?} replaces a living member");
                }
            }
        }
        world.failing.clear();
        ["a", "b", "c", "d", "e"].iter().for_each(|node| world.node(node, json!({}), "True"));
        world.settles(Ready, "");
        prop_assert!(world.status().members.iter().map(|member| &member.id).eq(&world.group.voters));
    }
}
