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
