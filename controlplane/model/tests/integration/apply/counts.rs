//! Numbers of replicas and targets, in the placement and the rebalancing of many small volumes.

use super::played::*;
use super::*;

fn small(replicas: u8) -> VolumeSpec {
    VolumeSpec { thin: true, replicas, ..volume_spec(4) }
}

/// Cluster of three nodes, on each of which a thick volume takes this many MiB.
fn filled(mib: [u64; 3]) -> Played {
    let mut played = Played::of(3);
    for (n, mib) in (0..3).zip(mib) {
        let selector = Selector { node: Some(node(n)), ..Selector::default() };
        played.create(200 + n, VolumeSpec { selector, ..volume_spec(mib) }).unwrap();
    }
    played
}

fn replicas(played: &Played) -> [usize; 3] {
    [0, 1, 2].map(|n| played.state.volumes_on(&node(n)).count())
}

fn targets(played: &Played) -> [usize; 3] {
    [0, 1, 2].map(|n| played.state.volumes().values().filter(|it| it.placement.node == node(n)).count())
}

fn gap(counts: [usize; 3]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

#[test]
fn small_volumes_spread_over_pools_with_comparable_room() {
    for pattern in [[1, 1], [2, 2], [1, 2]] {
        let mut played = filled([400, 4, 100]);
        (0..42).for_each(|n| played.create(n, small(pattern[usize::from(n % 2)])).unwrap());
        let counts = [replicas(&played), targets(&played)];
        assert!(counts.into_iter().all(|counts| gap(counts) <= 2), "{pattern:?}: {counts:?}");
        played.change_leader();
    }
}

#[test]
fn a_pool_with_little_room_gets_nothing_for_having_few_volumes() {
    let mut played = filled([700, 4, 100]);
    (0..24).for_each(|n| played.create(n, small(1)).unwrap());
    assert_eq!(replicas(&played), [1, 13, 13]);
    let options = PlanOptions { unreplicated: true, ..PlanOptions::default() };
    assert_eq!(played.state.plan_rebalance(options).moves, []);
}

#[test]
fn replicas_that_are_placed_in_one_batch_count_each_other() {
    let mut played = filled([4, 4, 300]);
    (0..24).for_each(|n| played.thin(n, 0, 4, 0));
    for n in 0..24 {
        let change = VolumeChange { replicas: Some(2), ..VolumeChange::default() };
        played.apply(Body::UpdateVolume { name: name(n), uid: None, change }).unwrap();
    }
    played.tick(3);
    assert_eq!(replicas(&played), [25, 13, 13]);
}

#[test]
fn a_rebalance_spreads_volumes_with_little_or_no_data() {
    for (copies, volumes, mib) in [(1, 27, 0), (2, 15, 1)] {
        let mut played = Played::of(2);
        for n in 0..volumes {
            played.data.insert(name(n).to_string(), mib);
            played.create(n, small(copies)).unwrap();
        }
        played.blocks = &[512; 3];
        played.add_node(2, "");
        let options = PlanOptions { unreplicated: copies == 1, ..PlanOptions::default() };
        let moves = played.state.plan_rebalance(options).moves;
        played.ask(Mutation::Balance(BalanceRequest::Start { moves, bandwidth: None })).unwrap();
        played.tick(20);
        assert_eq!((gap(replicas(&played)), gap(targets(&played))), (0, 0), "{copies} replicas");
        assert_eq!(played.state.plan_rebalance(options).moves, []);
    }
}

#[test]
fn even_fills_go_before_even_numbers() {
    let mut played = Played::of(1);
    (0..16).for_each(|n| played.create(n, volume_spec(20)).unwrap());
    played.blocks = &[512; 2];
    played.add_node(1, "");
    played.create(16, volume_spec(320)).unwrap();
    let plan = played.state.plan_rebalance(PlanOptions { unreplicated: true, ..PlanOptions::default() });
    assert_eq!(Vec::from_iter(plan.pools.iter().map(|fill| fill.after.0 >> 20)), [280, 360]);
}

/// Leaves a node room for this many further replicas.
fn leave_slots(played: &mut Played, n: u8, slots: usize) {
    let replicas = (State::MAX_REPLICAS_ON_NODE - played.state.count_on(&node(n)) - slots) as u64;
    let claim = CommittedSpace { replicas, ..CommittedSpace::default() };
    played.reserved.insert(Placement { node: node(n), pool: pool() }, claim);
}

#[test]
fn a_node_gets_no_replica_beyond_its_limit() {
    let take =
        |n| Mutation::CreateSnapshot { name: snapshot_name(n), uid: uid(1), volume: name(0), adopt: None };
    let mut played = Played::of(3);
    played.create(0, small(3)).unwrap();
    leave_slots(&mut played, 1, 1);
    played.ask(take(0)).unwrap();
    let full = Err(Refusal::NodeFull { node: node(1), limit: 65_536 });
    assert_eq!((played.ask(take(0)), played.ask(take(1))), (Ok(()), full.clone()));

    let refusal = played.create(1, small(3)).unwrap_err().to_string();
    assert!(refusal.contains("2 on nodes that hold a copy of it, 1 on nodes at their limit"), "{refusal}");
    played.create(1, small(2)).unwrap();
    assert_eq!(played.state.count_on(&node(1)), 2);

    let adopt = played.state.snapshot_named(&snapshot_name(0)).map(|snapshot| snapshot.id);
    played.ask(Mutation::DeleteSnapshot { name: snapshot_name(0), uid: uid(1) }).unwrap();
    leave_slots(&mut played, 1, 0);
    let back = Mutation::CreateSnapshot { name: snapshot_name(0), uid: uid(1), volume: name(0), adopt };
    assert_eq!(played.ask(back), full);
}

/// Places volumes of three replicas on 150 nodes in three zones. Returns the gap between the most and the
/// fewest replicas of a node, and the sum of the nodes' peers.
fn placed(has_index: bool) -> (usize, usize) {
    let mut played = Played::new(0);
    played.has_index = has_index;
    for n in 0..150 {
        let mut spec = node_spec(false);
        let labels = &mut spec.pools.get_mut(&pool()).unwrap().labels;
        labels.insert(ReplicaPolicy::ZONE_LABEL.into(), (n % 3).to_string());
        played.apply(Body::PutNode { name: node(n), uid: None, spec }).unwrap();
        played.reconnect(n);
    }
    played.pass(0);
    for n in 0..3_000 {
        let name = VolumeName::new(format!("v{n}")).unwrap();
        played.propose(Mutation::CreateVolume { name, uid: None, adopt: None, spec: small(3) }).unwrap();
    }
    let mut pairs = BTreeSet::new();
    for volume in played.state.volumes().values() {
        let nodes = Vec::from_iter(volume.placements().map(|at| number(&at.node)));
        assert_eq!(BTreeSet::from_iter(nodes.iter().map(|n| n % 3)).len(), 3);
        pairs.extend(nodes.iter().flat_map(|a| nodes.iter().filter(move |b| a != *b).map(move |b| (*a, *b))));
    }
    let loads = || (0..150).map(|n| played.state.count_on(&node(n)));
    (loads().max().unwrap() - loads().min().unwrap(), pairs.len())
}

#[test]
fn a_shortlist_places_as_evenly_as_a_search_of_all_pools_and_makes_as_few_peers() {
    let ((gap, peers), (full_gap, full_peers)) = (placed(true), placed(false));
    assert!(gap <= full_gap + 1 && peers * 10 <= full_peers * 11, "{gap}, {peers}; {full_gap}, {full_peers}");
}
