//! Replicas in pools that refuse writes, and the least number of in-sync replicas.

use super::played::*;
use super::*;
use basalt_desired::PolicyPatch;

/// Cluster whose thin volume 0 has its replicas on the first nodes.
fn serving(level: FeatureLevel, nodes: u8, replicas: u8) -> Played {
    let mut played = Played::of_level(level, replicas.into());
    played.create(0, VolumeSpec { thin: true, ..replicated(replicas) }).unwrap();
    (replicas..nodes).for_each(|n| played.add_node(n, ""));
    played
}

/// Makes the pools of these nodes 95 % full, where the replica maps `mib`.
fn fill(played: &mut Played, full: &'static [u8], mib: u64) {
    played.pool_quirk = Box::new(|n, _, seen| seen.used = Bytes(u64::from(full.contains(&n)) * (950 << 20)));
    played.deviate(move |n, seen| {
        if full.contains(&n) {
            seen.shortfall = Some(Problem { reason: "OutOfSpace".into(), message: "it is full".into() });
            seen.allocated = Some(Bytes(mib << 20));
        }
    });
}

/// Has the mirror drop the replica on a node.
fn drop_replica(played: &mut Played, n: u8) {
    played.reaches = Box::new(move |from, to| (from, to) != (0, n));
    played.pass(0);
    assert!(!played.members().contains(&n));
    played.reaches = Box::new(|_, _| true);
}

/// Gives a node a second pool, and returns its name.
fn add_pool(played: &mut Played, n: u8) -> PoolName {
    let (mut spec, second): (_, PoolName) = (node_spec(false), "second".parse().unwrap());
    let disks = vec!["/dev/second".parse().unwrap()];
    spec.pools.insert(second.clone(), PoolSpec { disks, ..spec.pools[&pool()].clone() });
    played.apply(Body::PutNode { name: node(n), uid: None, spec }).unwrap();
    second
}

fn may_drop(played: &Played) -> bool {
    played.order(0).replication.unwrap().has_replacement
}

fn minimum(count: u32) -> VolumeChange {
    PolicyPatch { min_in_sync: Some(count), ..PolicyPatch::default() }.into()
}

#[test]
fn one_of_two_replicas_may_be_dropped_once_its_replacement_has_a_pool() {
    for (level, is_told) in [(FeatureLevel::SUPPORTED, true), (FeatureLevel::FLOOR, false)] {
        let mut played = serving(level, 3, 2);
        played.slow = true;
        fill(&mut played, &[1], 0);
        assert_eq!((played.replicas(), may_drop(&played)), (vec![0, 1, 2], is_told));
        played.change_leader();
        played.slow = false;
        played.pass(10);
        assert_eq!((played.replicas(), may_drop(&played)), (vec![0, 2], false));
    }
}

#[test]
fn pools_that_fill_together_cost_no_replica() {
    for (nodes, full) in [(2, &[1][..]), (3, &[1, 2]), (3, &[0, 1])] {
        let mut played = serving(FeatureLevel::SUPPORTED, nodes, 2);
        played.slow = true;
        fill(&mut played, full, 0);
        (0..3).for_each(|_| played.pass(20));
        assert_eq!((played.members(), may_drop(&played)), (vec![0, 1], false), "{full:?}");
    }
}

#[test]
fn a_replacement_that_goes_away_allows_no_drop() {
    let mut played = serving(FeatureLevel::SUPPORTED, 3, 2);
    played.slow = true;
    fill(&mut played, &[1], 0);
    played.lose(2);
    assert!(!may_drop(&played));
}

#[test]
fn a_replica_that_was_dropped_for_space_is_replaced_at_once() {
    let mut played = serving(FeatureLevel::SUPPORTED, 4, 3);
    fill(&mut played, &[2], 0);
    drop_replica(&mut played, 2);
    played.pass(1);
    assert_eq!((played.replicas(), played.phase().as_str()), (vec![0, 1, 3], "Online"));
}

#[test]
fn another_pool_of_the_same_node_takes_the_successor_if_no_other_node_can() {
    let mut played = serving(FeatureLevel::SUPPORTED, 3, 3);
    let second = add_pool(&mut played, 2);
    fill(&mut played, &[2], 0);
    played.deviate(|_, _| {});
    drop_replica(&mut played, 2);
    [600, 1, 1].into_iter().for_each(|seconds| played.pass(seconds));
    assert_eq!(played.replication().on(&node(2)).unwrap().placement.pool, second);
    assert_eq!(played.phase(), "Online");
}

#[test]
fn a_drained_pool_is_emptied_into_another_of_its_node_a_few_replicas_at_a_time() {
    let mut played = serving(FeatureLevel::SUPPORTED, 3, 3);
    (1..10).for_each(|n| played.create(n, VolumeSpec { thin: true, ..replicated(3) }).unwrap());
    let second = add_pool(&mut played, 0);
    played.slow = true;
    played.drain(0, Drain::Pool(pool()), true);
    let degraded =
        |played: &Played| played.state.volumes().values().filter(|it| it.in_sync_count() < 3).count();
    (0..10).for_each(|_| played.pass(20));
    assert_eq!(degraded(&played), 4);
    let sets = played.state.volumes().values().filter_map(|volume| volume.replication.as_ref());
    assert_eq!(sets.filter_map(|set| set.misplaced.as_ref()).next(), None, "the drain is not blocked");
    played.slow = false;
    (0..20).for_each(|_| played.pass(20));
    let is_moved = |volume: &Volume| volume.placements().any(|at| at.pool == second);
    assert!(degraded(&played) == 0 && played.state.volumes().values().all(is_moved));
}

#[test]
fn no_more_replicas_make_way_than_the_other_pool_has_room_for() {
    let mut played = Played::of_level(FeatureLevel::SUPPORTED, 3);
    let spec = |mib: u64| VolumeSpec { size: Bytes(mib << 20), thin: false, ..replicated(3) };
    (0..3).for_each(|n| played.create(n, spec(200)).unwrap());
    let second = add_pool(&mut played, 0);
    played.pass(1);
    let selector = Selector { node: Some(node(0)), pool: Some(second.clone()), ..Selector::default() };
    played.create(3, VolumeSpec { replicas: 1, selector, ..spec(650) }).unwrap();
    played.drain(0, Drain::Pool(pool()), true);
    (0..10).for_each(|_| played.pass(20));
    let replicated = || played.state.volumes().values().filter(|volume| volume.spec.replicas == 3);
    assert!(replicated().all(|volume| volume.in_sync_count() == 3));
    assert_eq!(replicated().filter(|volume| volume.placements().any(|at| at.pool == second)).count(), 1);
}

#[test]
fn a_full_replica_that_the_minimum_needs_gets_a_successor_at_once() {
    let mut played = serving(FeatureLevel::SUPPORTED, 4, 3);
    played.change(minimum(3)).unwrap();
    played.slow = true;
    fill(&mut played, &[1], 0);
    assert_eq!((played.replicas(), played.members()), (vec![0, 1, 2, 3], vec![0, 1, 2]));
}

#[test]
fn a_working_replica_makes_way_only_while_two_others_and_the_minimum_stay() {
    for case in 0..3 {
        let count = if case == 0 { 2 } else { 3 };
        let mut played = serving(FeatureLevel::SUPPORTED, count, count);
        add_pool(&mut played, 1);
        match case {
            1 => played.lose(2),
            2 => played.change(minimum(3)).unwrap(),
            _ => {}
        }
        played.drain(1, Drain::Pool(pool()), true);
        (0..3).for_each(|_| played.pass(20));
        let replica = played.replication().on(&node(1)).unwrap();
        assert_eq!((replica.role, &replica.placement.pool), (ReplicaRole::InSync, &pool()), "{case}");
    }
}

#[test]
fn golden_replacement_and_minimum() {
    let mut played = serving(FeatureLevel::SUPPORTED, 3, 2);
    played.create(1, replicated(2).merged(minimum(2))).unwrap();
    played.slow = true;
    fill(&mut played, &[1], 0);
    let is_told = |command: &&Command| format!("{:?}", command.body).contains("HasReplacement(true)");
    check_golden("command-21-has-replacement", &played.log.iter().find(is_told).unwrap().encode().unwrap());
    check_golden("state-21-full-pool", &played.state.encode().unwrap());
}

#[test]
fn a_stale_replica_makes_room_for_its_successor_only_after_trims() {
    for (mib, replicas) in [(4, vec![0, 1, 2]), (8, vec![0, 1])] {
        let mut played = serving(FeatureLevel::SUPPORTED, 3, 3);
        played.data.insert(name(0).to_string(), 4);
        fill(&mut played, &[2], mib);
        drop_replica(&mut played, 2);
        played.pass(599);
        assert_eq!(played.replicas(), [0, 1, 2]);
        played.pass(2);
        assert_eq!(played.replicas(), replicas);
        fill(&mut played, &[], 0);
        played.pass(20);
        assert_eq!(played.members(), [0, 1, 2]);
    }
}

#[test]
fn a_volume_below_its_minimum_says_that_writes_wait() {
    let mut played = serving(FeatureLevel::SUPPORTED, 3, 3);
    played.change(minimum(3)).unwrap();
    assert_eq!(played.order(0).policy.in_sync_min(), 3);
    played.lose(2);
    assert_eq!(played.phase(), "Degraded BelowMinInSync");
    played.change(minimum(2)).unwrap();
    assert_eq!(played.phase(), "Degraded ReplicaUnavailable");
}

#[test]
fn no_volume_begins_below_its_minimum() {
    let mut played = Played::of(3);
    played.lose(2);
    assert!(played.create(0, replicated(3).merged(minimum(3))).is_err());
    played.create(0, replicated(3).merged(minimum(2))).unwrap();
}

#[test]
fn the_minimum_is_never_above_the_count() {
    let mut played = serving(FeatureLevel::SUPPORTED, 3, 2);
    played.change(minimum(2)).unwrap();
    for refusal in [played.change(minimum(0)), played.change(minimum(3)), played.count(1)] {
        assert!(refusal.unwrap_err().to_string().contains("minInSync must be from 1 to the number of"));
    }
    let refusal = serving(FeatureLevel::FLOOR, 2, 2).change(minimum(2)).unwrap_err();
    assert!(matches!(refusal, Refusal::FeatureLevel { .. }), "{refusal}");
}
