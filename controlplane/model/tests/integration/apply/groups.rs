//! Spread groups and pinned nodes: creation, restores, repairs, the balance, and the reports.

use super::disks::errors;
use super::played::*;
use super::*;

fn member(replicas: u8) -> VolumeSpec {
    let replica_policy = ReplicaPolicy { group: "shop/data-db".parse().ok(), ..ReplicaPolicy::default() };
    VolumeSpec { replica_policy, ..replicated(replicas) }
}

fn pinned(n: u8) -> VolumeSpec {
    let replica_policy = ReplicaPolicy { pinned_node: Some(node(n)), ..ReplicaPolicy::default() };
    VolumeSpec { replica_policy, ..replicated(1) }
}

fn cluster(nodes: usize) -> Played {
    let mut played = Played::with_blocks(&[512; 24][..nodes]);
    played.blocks = &[512; 24];
    played.pass(10);
    played
}

/// Creates a cluster whose first volumes are one group. Each prefers node 0.
fn grouped(nodes: usize, volumes: u8, replicas: u8) -> Played {
    let mut played = cluster(nodes);
    (0..volumes).for_each(|n| played.create(n, member(replicas)).unwrap());
    played
}

impl Played {
    /// Returns the node that serves each volume that has a name, in ascending order.
    fn serving_nodes(&self) -> Vec<u8> {
        let active = self.state.volumes().values().filter(|it| it.lifecycle == Lifecycle::Active);
        let mut nodes = Vec::from_iter(active.map(|volume| number(&volume.placement.node)));
        nodes.sort_unstable();
        nodes
    }

    fn node_problems(&self) -> Vec<&str> {
        self.state
            .volumes()
            .values()
            .filter_map(|it| Some(it.node_problem.as_ref()?.reason.as_str()))
            .collect()
    }

    fn take_snapshot(&mut self) -> Option<SnapshotName> {
        let name = snapshot_name(0);
        self.ask(Mutation::CreateSnapshot {
            name,
            uid: None,
            volume: self.volume().name.clone(),
            adopt: None,
        })
        .unwrap();
        Some(snapshot_name(0))
    }

    fn wait_minutes(&mut self, minutes: u64) {
        (0..minutes).for_each(|_| self.pass(60));
    }
}

#[test]
fn new_members_get_nodes_of_their_own_even_against_the_preferred_node() {
    // With 20 nodes, placement begins with a shortlist.
    for (nodes, replicas) in [(3, 1), (3, 3), (5, 2), (20, 1)] {
        let played = grouped(nodes.into(), nodes, replicas);
        assert_eq!(played.serving_nodes(), Vec::from_iter(0..nodes), "{replicas} replicas");
        assert_eq!((number(&played.volume().placement.node), played.node_problems()), (0, vec![]));
    }
}

#[test]
fn members_that_must_share_a_node_say_so_until_they_are_apart() {
    let mut played = grouped(2, 4, 1);
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![0, 0, 1, 1], vec!["NodeShared"; 4]));
    played.change_leader();
    played.pass(10);
    played
        .change(VolumeChange { replica_policy: Some(ReplicaPolicy::default()), ..Default::default() })
        .unwrap();
    assert_eq!(played.node_problems().len(), 2);

    // A volume that has never moved waits for a person.
    played.add_node(2, "");
    played.wait_minutes(3);
    let shared = played.state.volumes().values().find(|it| it.node_problem.is_some()).unwrap().clone();
    let (from, to) = (shared.placement.clone(), Placement { node: node(2), pool: pool() });
    let kind = MoveKind::Replica { from, to, size: Bytes(1) };
    let moves = vec![Move { volume: shared.id, name: shared.name.clone(), kind }];
    played.ask(Mutation::Balance(BalanceRequest::Start { moves, bandwidth: None })).unwrap();
    played.tick(5);
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![0, 0, 1, 2], vec![]));
}

#[test]
fn restores_of_backups_are_apart_before_any_of_their_volumes_exists() {
    let mut played = cluster(3);
    for n in 0..3 {
        let (spec, size, data) = (member(1), Bytes(8 << 20), Bytes(0));
        let request =
            ImportRequest { volume: name(n), spec, size, block_size: 512, data, key: None, base: None };
        played.ask(Mutation::ImportSnapshot { name: snapshot_name(n), uid: None, request }).unwrap();
    }
    played.change_leader();
    for n in 0..3 {
        played.create(n, VolumeSpec { source: Some(snapshot_name(n)), ..member(1) }).unwrap();
    }
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![0, 1, 2], vec![]));
}

#[test]
fn clones_of_a_single_copy_begin_beside_it_and_then_move_apart() {
    let mut played = grouped(3, 1, 1);
    let source = played.take_snapshot();
    (1..4).for_each(|n| played.create(n, VolumeSpec { source: source.clone(), ..member(1) }).unwrap());
    assert_eq!(played.node_problems().len(), 4);
    played.wait_minutes(3);
    assert_eq!((played.serving_nodes(), played.node_problems().len()), (vec![0, 0, 1, 2], 2));
    assert!(!played.volume().is_mirrored(), "the original has stayed");
    let revision = played.state.revision();
    played.wait_minutes(5);
    assert_eq!(played.state.revision(), revision, "no node is better");
}

#[test]
fn replicas_that_leave_a_node_together_go_to_different_free_nodes() {
    let mut played = grouped(1, 2, 1);
    (1..4).for_each(|n| played.add_node(n, ""));
    // Node 1 has the most room, and a member.
    let on = |n| Selector { node: Some(node(n)), ..Selector::default() };
    played.create(2, VolumeSpec { selector: on(1), ..member(1) }).unwrap();
    played.create(3, VolumeSpec { selector: on(2), ..volume_spec(100) }).unwrap();
    played.create(4, VolumeSpec { selector: on(3), ..volume_spec(700) }).unwrap();
    played.drain(0, Drain::Node, true);
    played.pass(1);
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![1, 2, 2, 3, 3], vec![]));
}

#[test]
fn an_evacuation_without_a_free_node_is_reported_and_undone_when_one_comes() {
    let mut played = grouped(3, 3, 1);
    played.show(&[0], errors());
    played.wait_minutes(3);
    assert_eq!(played.node_problems(), ["NodeShared"; 2]);
    played.add_node(3, "");
    played.wait_minutes(3);
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![1, 2, 3], vec![]));
}

#[test]
fn a_failover_avoids_the_other_targets_and_a_shared_target_moves_back() {
    let mut played = grouped(3, 2, 3);
    let free = (0..3).find(|n| !played.serving_nodes().contains(n)).unwrap();
    for n in 5..7 {
        let selector = Selector { node: Some(node(free)), ..Selector::default() };
        played.create(n, VolumeSpec { selector, ..replicated(3) }).unwrap();
    }
    played.lose(0);
    assert_eq!((played.target(), played.node_problems()), (Some(free), vec![]));

    let mut played = grouped(3, 3, 3);
    played.lose(0);
    assert_eq!(played.node_problems(), ["NodeShared"; 2]);
    played.revive(0);
    played.pass(59);
    assert_eq!(played.node_problems().len(), 2, "the node has only just returned");
    played.pass(1);
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![0, 1, 2], vec![]));
}

#[test]
fn a_rebalance_brings_no_members_together() {
    for replicas in [1, 2] {
        let mut played = cluster(2);
        (0..2).for_each(|n| {
            played.create(n, VolumeSpec { size: Bytes(100 << 20), ..member(replicas) }).unwrap()
        });
        // Volumes that cannot move make node 0 the fullest, and give it the most targets.
        (2..6).for_each(|n| played.create(n, VolumeSpec { size: Bytes(100 << 20), ..pinned(0) }).unwrap());
        let options = PlanOptions { unreplicated: true, ..PlanOptions::default() };
        assert_eq!(played.state.plan_rebalance(options).moves, []);

        let mut free = played.state.clone();
        let change = VolumeChange { replica_policy: Some(ReplicaPolicy::default()), ..Default::default() };
        let leave = Command::new(Timestamp(1), None, Body::UpdateVolume { name: name(1), uid: None, change });
        free.apply(Revision(free.revision().0 + 1), &leave).result.unwrap();
        let moves = free.plan_rebalance(options).moves;
        assert_eq!(moves.len(), 1, "without the group it would move");
        played.ask(Mutation::Balance(BalanceRequest::Start { moves, bandwidth: None })).unwrap();
        played.tick(3);
        let obstacle = played.state.balance().rebalance.unwrap().moves[0].obstacle.clone();
        assert!(obstacle.unwrap().contains("spread group"));
    }
}

#[test]
fn a_pinned_replica_leaves_only_for_a_person_and_returns() {
    let mut played = cluster(4);
    assert!(played.create(0, pinned(9)).is_err());
    played.create(0, pinned(1)).unwrap();
    // The second round has a mirror.
    for _ in 0..2 {
        played.show(&[1], errors());
        played.wait_minutes(3);
        assert_eq!(played.serving_nodes(), [1]);
        let obstacles =
            played.state.nodes()[&node(1)].drain_obstacles(&[played.volume()], &[] as &[Snapshot]);
        assert!(obstacles[0].contains("kubectl basalt drain n1 --pool p"), "{obstacles:?}");

        played.drain(1, Drain::Pool(pool()), true);
        played.pass(1);
        assert_eq!(played.node_problems(), ["NotLocal"]);
        played.show(&[], errors());
        played.drain(1, Drain::Pool(pool()), false);
        played.wait_minutes(3);
        assert_eq!((played.replicas(), played.node_problems()), (vec![1], vec![]));
    }
}

#[test]
fn a_pinned_clone_moves_to_its_node() {
    let mut played = grouped(3, 1, 1);
    let source = played.take_snapshot();
    assert!(played.create(1, VolumeSpec { source: source.clone(), ..pinned(9) }).is_err());
    played.create(1, VolumeSpec { source, ..pinned(2) }).unwrap();
    assert_eq!(played.node_problems(), ["NotLocal"]);
    played.wait_minutes(2);
    assert_eq!((played.serving_nodes(), played.node_problems()), (vec![0, 2], vec![]));
}

#[test]
fn golden_groups_and_pins_need_level_21() {
    let mut old = Played::at_level(FeatureLevel::RELEASE_0_3, &[512]);
    for spec in [member(1), pinned(0)] {
        assert!(matches!(old.create(0, spec.clone()), Err(Refusal::FeatureLevel { .. })));
        let change = VolumeChange { replica_policy: Some(spec.replica_policy), ..VolumeChange::default() };
        assert!(matches!(old.change(change), Err(Refusal::FeatureLevel { .. })));
    }

    let mut played = grouped(1, 1, 1);
    let mut spec = member(1);
    spec.replica_policy.pinned_node = Some(node(0));
    played.create(1, spec).unwrap();
    let last =
        |kind: fn(&Body) -> bool| played.log.iter().rfind(|it| kind(&it.body)).unwrap().encode().unwrap();
    check_golden("command-21-group", &last(|body| matches!(body, Body::CreateVolume(_))));
    check_golden("command-21-node-shared", &last(|body| matches!(body, Body::Schedule(_))));
    check_golden("state-21-groups", &played.state.encode().unwrap());
}
