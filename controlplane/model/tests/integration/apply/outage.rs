//! The loss of many nodes at once: failovers come first, and replacements wait.

use super::played::*;
use super::*;

const REPLACE_AFTER: u64 = 10 * 60;
const DAY: u64 = 24 * 60 * 60;

/// Returns a cluster with volumes of three replicas. The zone of a node is its number modulo 3.
fn zoned(nodes: u8, volumes: usize) -> Played {
    let mut played = Played::new(0);
    (0..nodes).for_each(|n| played.add_node(n, &(n % 3).to_string()));
    for (number, first) in (0..volumes).zip((0..nodes).cycle()) {
        let selector = Selector { preferred: Some(node(first)), ..Selector::default() };
        let replica_policy = ReplicaPolicy { spread_label: Some("zone".into()), ..ReplicaPolicy::default() };
        let spec = VolumeSpec { replicas: 3, selector, replica_policy, ..volume_spec(4) };
        let name = VolumeName::new(format!("v{number}")).unwrap();
        played.propose(Mutation::CreateVolume { name, uid: None, adopt: None, spec }).unwrap();
    }
    played.pass(10);
    assert_eq!(count(&played, |volume| volume.state == VolumeState::Online), volumes);
    played
}

/// Returns the nodes of zone 0.
fn zone(nodes: u8) -> impl Iterator<Item = u8> {
    (0..nodes).step_by(3)
}

fn lose(played: &mut Played, nodes: impl IntoIterator<Item = u8>) {
    let liveness = Liveness::Lost { since: Timestamp(1) };
    for n in nodes {
        played.down.insert(n);
        played.apply(Body::SetNodeLiveness { node: node(n), liveness }).unwrap();
    }
    played.pass(0);
}

/// Lets seconds pass, and then the short waits for a turn to search for a pool.
fn wait(played: &mut Played, seconds: u64) {
    played.pass(seconds);
    (0..3).for_each(|_| played.pass(1));
}

fn count(played: &Played, counts: impl Fn(&Volume) -> bool) -> usize {
    played.state.volumes().values().filter(|volume| counts(volume)).count()
}

fn replicas_on(played: &Played, nodes: impl IntoIterator<Item = u8>) -> usize {
    nodes.into_iter().map(|n| played.state.ids_on(&node(n)).count()).sum()
}

fn targets_on(played: &Played, n: u8) -> usize {
    let is_there = |set: &Replication| set.target_replica().is_some_and(|target| *target.node() == node(n));
    count(played, |volume| volume.replication.as_ref().is_some_and(is_there))
}

/// Returns the number of replicas that were added to volumes after their first three.
fn replacements(played: &Played) -> usize {
    let sets = played.state.volumes().values().flat_map(|volume| &volume.replication);
    sets.flat_map(|set| &set.replicas).filter(|replica| replica.id > ReplicaId(3)).count()
}

fn is_delayed(set: Option<&Replication>) -> bool {
    set.and_then(|set| set.misplaced.as_ref())
        .is_some_and(|problem| problem.reason == basalt_model::ProblemReason::ReplacementDelayed)
}

fn delayed(played: &Played) -> usize {
    count(played, |volume| is_delayed(volume.replication.as_ref()))
}

/// Returns a cluster of 12 nodes and 24 volumes, whose zone 0 is away for longer than `replaceAfter`.
fn in_outage() -> Played {
    let mut played = zoned(12, 24);
    lose(&mut played, zone(12));
    wait(&mut played, REPLACE_AFTER);
    assert_eq!((replacements(&played), delayed(&played)), (0, 24));
    played
}

#[test]
fn a_new_leader_begins_with_the_failovers() {
    // One round cannot review all of these volumes.
    let mut played = zoned(60, 2_400);
    played.restart_scheduler();
    played.down.insert(0);
    // The standbys report their silent target while the leader still gives the daemons time to find it.
    played.round(0);
    assert_eq!(targets_on(&played, 0), 40);
    played.restart_scheduler();
    played.round(2);
    assert_eq!(targets_on(&played, 0), 0);
}

#[test]
fn the_failovers_of_a_zone_go_node_by_node_and_leave_other_work_a_share() {
    let mut played = zoned(60, 1_800);
    let selector = Selector { node: Some(node(1)), ..Selector::default() };
    let (name, spec) = (VolumeName::new("single").unwrap(), VolumeSpec { selector, ..volume_spec(4) });
    played.ask(Mutation::CreateVolume { name: name.clone(), uid: None, adopt: None, spec }).unwrap();
    played.propose(Mutation::SetDrain { node: node(1), drain: Drain::Node, active: true }).unwrap();
    played.down.extend(zone(60));
    let waiting = |played: &Played| Vec::from_iter(zone(60).map(|n| targets_on(played, n)));
    assert_eq!(waiting(&played), [30; 20]);

    played.round(1);
    let left = waiting(&played);
    assert!((88..=216).contains(&left.iter().sum::<usize>()), "384 to 512 fit into a round: {left:?}");
    assert!(left.iter().filter(|targets| ![0, 30].contains(*targets)).count() <= 1, "{left:?}");
    assert!(played.state.volume_named(&name).unwrap().replication.is_some(), "the drain has begun");
    played.round(0);
    assert_eq!(waiting(&played), [0; 20]);
}

#[test]
fn a_zone_that_comes_back_has_cost_no_copy() {
    let mut played = zoned(60, 600);
    lose(&mut played, zone(60));
    assert_eq!((count(&played, |volume| volume.state.is_served()), delayed(&played)), (600, 0));
    played.pass(REPLACE_AFTER);
    assert_eq!((replacements(&played), delayed(&played)), (0, 600));

    // Neither time nor a new leader changes a volume.
    let revision = played.state.revision();
    played.pass(3_600);
    played.change_leader();
    played.pass(0);
    played.pass(3_600);
    assert_eq!(played.state.revision(), revision);

    // The last nodes to return are too few for an outage.
    zone(60).take(17).for_each(|n| played.reconnect(n));
    played.pass(0);
    played.pass(REPLACE_AFTER - 1);
    zone(60).skip(17).for_each(|n| played.reconnect(n));
    played.pass(0);
    assert_eq!((replacements(&played), delayed(&played)), (0, 0));
    assert_eq!(count(&played, |volume| volume.state == VolumeState::Online), 600);
}

#[test]
fn an_outage_is_more_than_two_nodes_and_more_than_a_tenth() {
    for (nodes, lost, is_outage) in
        [(4, 1, false), (6, 2, false), (9, 3, true), (20, 2, false), (60, 6, false), (60, 7, true)]
    {
        let mut played = zoned(nodes, nodes.into());
        let gone = || zone(nodes).take(lost);
        let held = replicas_on(&played, gone());
        lose(&mut played, gone());
        wait(&mut played, REPLACE_AFTER);
        let expected = if is_outage { (0, held) } else { (held, 0) };
        assert_eq!((replacements(&played), delayed(&played)), expected, "{lost} of {nodes}");
    }
}

#[test]
fn nodes_that_fail_one_after_another_are_no_outage() {
    let mut played = zoned(12, 24);
    for n in zone(12) {
        lose(&mut played, [n]);
        wait(&mut played, REPLACE_AFTER);
        assert_eq!(replicas_on(&played, [n]), 0);
    }
}

#[test]
fn a_last_copy_gets_all_its_replicas_in_an_outage() {
    let mut played = in_outage();
    let last_copies = replicas_on(&played, [1]);
    lose(&mut played, [1]);
    wait(&mut played, 0);
    assert_eq!((replacements(&played), delayed(&played)), (last_copies, 24 - last_copies));
    wait(&mut played, REPLACE_AFTER);
    assert_eq!((replacements(&played), delayed(&played)), (2 * last_copies, 24 - last_copies));
    assert_eq!(count(&played, |volume| volume.state == VolumeState::Online), last_copies);
}

#[test]
fn a_person_gets_replacements_at_once_in_an_outage() {
    let drain = |n| Mutation::SetDrain { node: node(n), drain: Drain::Node, active: true };
    // Node 0 is lost. Node 1 works, and its drain ends only when its volumes have full redundancy.
    for (n, mutation) in [(0, Mutation::AbandonNode { name: node(0) }), (0, drain(0)), (1, drain(1))] {
        let mut played = in_outage();
        let volumes = replicas_on(&played, [n]);
        played.ask(mutation).unwrap();
        wait(&mut played, 0);
        assert_eq!((replicas_on(&played, [n]), delayed(&played)), (0, 24 - volumes));
        assert_eq!(count(&played, |volume| volume.state == VolumeState::Online), volumes);
    }
}

#[test]
fn a_node_that_stays_away_after_an_outage_is_replaced_after_the_usual_time() {
    let mut played = in_outage();
    let volumes = replicas_on(&played, [0]);
    zone(12).skip(1).for_each(|n| played.revive(n));
    played.pass(REPLACE_AFTER - 1);
    assert_eq!((replacements(&played), delayed(&played)), (0, volumes));
    wait(&mut played, 1);
    assert_eq!((replacements(&played), delayed(&played), replicas_on(&played, [0])), (volumes, 0, 0));
}

#[test]
fn the_wait_ends_after_a_day() {
    let mut played = in_outage();
    played.pass(DAY - REPLACE_AFTER - 10);
    assert_eq!(replacements(&played), 0);
    wait(&mut played, 10);
    assert_eq!((replacements(&played), delayed(&played), replicas_on(&played, zone(12))), (24, 0, 0));
}

#[test]
fn the_snapshot_of_a_deleted_volume_waits_like_a_volume() {
    let mut played = zoned(12, 24);
    let take = Mutation::CreateSnapshot { name: snapshot_name(0), uid: None, volume: name(0), adopt: None };
    played.ask(take).unwrap();
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    let copies =
        |played: &Played| played.state.snapshots().values().next().unwrap().replication.clone().unwrap();
    lose(&mut played, zone(12));
    wait(&mut played, REPLACE_AFTER);
    assert!(is_delayed(Some(&copies(&played))));
    wait(&mut played, DAY);
    assert_eq!(copies(&played).online_members().count(), 3);
}

#[test]
fn a_new_leader_goes_on_with_the_day() {
    // A clock that is far ahead still leaves the usual time, and one that is behind the whole day.
    for (wall_ms, left) in [(1 + 23 * 3_600_000, 3_600), (u64::MAX, REPLACE_AFTER), (0, DAY)] {
        let mut played = in_outage();
        played.change_leader_at(Timestamp(wall_ms));
        played.pass(0);
        played.pass(left - 10);
        assert_eq!(replacements(&played), 0, "{left}");
        wait(&mut played, 10);
        assert_eq!(replacements(&played), 24, "{left}");
    }
}
