//! Number and places of replicas: creation, replacement, rebuilds, zones, drains.

use super::played::*;
use super::*;

#[test]
fn each_replica_claims_space_and_hosts_get_the_smallest_block() {
    let played = Played::serving(4, 3);
    let claims = [0, 1, 2, 3]
        .map(|n| played.state.claim(&Placement { node: node(n), pool: pool() }).guaranteed.0 >> 20);
    assert_eq!((claims, played.replication().block_size), ([8, 8, 8, 0], Some(512)));
    assert_eq!(played.order(2).provision, Provision::Expect);
}

#[test]
fn a_new_volume_gets_a_block_that_every_pool_can_take() {
    let mut played = Played::with_blocks(&[4096, 4096, 512]);
    played.create(0, replicated(2)).unwrap();
    assert_eq!((played.members(), played.replication().block_size), (vec![0, 1], Some(512)));
    played.count(3).unwrap();
    assert_eq!(played.members(), [0, 1, 2]);
}

#[test]
fn no_replica_goes_where_its_blocks_could_tear() {
    let mut played = Played::with_blocks(&[4096, 512, 4096]);
    played.create(0, replicated(1)).unwrap();
    played.count(3).unwrap();
    assert_eq!(played.replicas(), [0, 2]);
    assert!(played.replication().misplaced.as_ref().unwrap().message.contains("1 with blocks of 512 bytes"));
}

#[test]
fn impossible_requests_are_refused_with_a_remedy() {
    let mut played = Played::serving(1, 1);
    let mut refused = |spec| played.create(1, spec).unwrap_err().to_string();
    assert!(refused(replicated(3)).contains("3 replicas need 3 nodes, and 1 can take one"));
    assert!(refused(replicated(4)).contains("from 1 to 3"));
    let replica_policy = ReplicaPolicy { rebuild_bandwidth: Some(Bytes(0)), ..ReplicaPolicy::default() };
    assert!(refused(VolumeSpec { replica_policy, ..replicated(2) }).contains("leave it out"));
    let policy = RepairPolicy { rebuilds_per_node: 0, ..RepairPolicy::default() };
    assert_eq!(played.ask(Mutation::SetRepairPolicy { policy }).unwrap_err().kind(), RefusalKind::Invalid);
    assert!(
        played
            .ask(Mutation::MoveTarget { name: name(0), to: None })
            .unwrap_err()
            .to_string()
            .contains("single replica")
    );
}

#[test]
fn a_first_member_that_never_comes_is_replaced() {
    let mut played = Played::new(4);
    played.down.insert(2);
    played.create(0, replicated(3)).unwrap();
    played.lose(2);
    assert_eq!((played.target(), played.phase().as_str()), (None, "Creating"));
    played.pass(30);
    assert_eq!((played.members(), played.phase().as_str()), (vec![0, 1, 3], "Online"));
}

#[test]
fn an_absent_replica_is_replaced_after_ten_minutes_and_deleted_once_redundancy_is_stored() {
    let mut played = Played::serving(4, 3);
    played.lose(2);
    played.pass(599);
    assert_eq!(played.replicas(), [0, 1, 2]);
    played.slow = true;
    played.pass(1);
    assert_eq!((played.replicas(), played.phase().as_str()), (vec![0, 1, 2, 3], "Degraded Rebuilding"));
    played.slow = false;
    played.deviate(|_, seen| mirror(seen).into_iter().for_each(|it| it.stored_version.0 -= 1));
    assert_eq!((played.members(), played.replicas().len()), (vec![0, 1, 3], 4));
    played.deviate(|_, _| {});
    assert_eq!(played.state.tombstones_on(&node(2)).count(), 1);
    let remove = || Mutation::DeleteNode { name: node(2), uid: None };
    assert!(played.ask(remove()).is_err());
    played.ask(Mutation::AbandonNode { name: node(2) }).unwrap();
    played.ask(remove()).unwrap();
}

#[test]
fn a_replica_whose_rebuilds_fail_is_replaced_after_the_time_of_its_volume() {
    let mut played = Played::serving(3, 2);
    let policy = ReplicaPolicy { replace_after: Some(RunningTime(60_000)), ..ReplicaPolicy::default() };
    played.change(VolumeChange { replica_policy: Some(policy), ..VolumeChange::default() }).unwrap();
    played.lose(1);
    played.slow = true;
    played.deviate(|_, seen| {
        mirror(seen).into_iter().for_each(|it| it.failures = [(ReplicaId(2), "cut".into())].into())
    });
    played.revive(1);
    played.pass(60);
    assert_eq!(played.replicas(), [0, 1, 2]);
}

#[test]
fn a_drain_keeps_trying_a_failed_replica_that_nothing_can_replace() {
    let mut played = Played::serving(3, 2);
    played.slow = true;
    played.deviate(|_, seen| {
        mirror(seen).into_iter().for_each(|it| it.failures = [(ReplicaId(3), "cut".into())].into())
    });
    played.drain(1, Drain::Node, true);
    played.pass(600);
    played.slow = false;
    played.pass(1);
    assert!(played.members().contains(&2));
}

#[test]
fn a_member_that_cannot_grow_is_replaced() {
    let mut played = Played::serving(3, 2);
    played.deviate(|n, seen| seen.size = if n == 1 { Bytes(8 << 20) } else { seen.size });
    played.change(VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() }).unwrap();
    played.pass(600);
    assert_eq!((played.replicas(), played.replication().served_size), (vec![0, 2], Bytes(16 << 20)));
}

#[test]
fn lost_data_is_made_anew_at_once_even_on_its_own_node() {
    let mut played = Played::serving(3, 3);
    played.deviate(|_, seen| {
        if seen.replica.as_ref().unwrap().id == ReplicaId(1) {
            seen.health = missing();
        }
    });
    played.pass(1);
    assert_eq!(
        (played.phase().as_str(), played.replication().on(&node(0)).unwrap().id),
        ("Online", ReplicaId(4))
    );
}

#[test]
fn an_abandoned_pool_loses_its_replicas_and_no_volume() {
    let mut played = Played::serving(3, 2);
    played.lose(1);
    played.apply(report(1, 1, 2, 1_000, BTreeMap::new())).unwrap();
    for _ in 0..2 {
        played.ask(Mutation::AbandonPool { node: node(1), pool: pool() }).unwrap();
        assert_eq!((played.replicas(), played.state.tombstones_on(&node(1)).count()), (vec![0, 2], 1));
    }
}

#[test]
fn an_abandoned_pool_that_bars_its_node_is_named() {
    let mut played = Played::serving(2, 2);
    played.down.insert(1);
    played.apply(report(1, 1, 2, 1_000, BTreeMap::new())).unwrap();
    played.ask(Mutation::AbandonPool { node: node(1), pool: pool() }).unwrap();
    played.pass(16);
    assert!(
        played
            .replication()
            .misplaced
            .as_ref()
            .unwrap()
            .message
            .contains("pool p out of spec.pools of node n1")
    );
}

#[test]
fn rebuilds_queue_by_need() {
    let mut played = Played::serving(3, 3);
    played.create(1, replicated(2)).unwrap();
    played
        .ask(Mutation::SetRepairPolicy {
            policy: RepairPolicy { rebuilds_per_node: 1, ..RepairPolicy::default() },
        })
        .unwrap();
    played.lose(1);
    played.slow = true;
    played.revive(1);
    assert_eq!(played.phase(), "Degraded RebuildQueued", "the volume with one copy left comes first");
    played.slow = false;
    played.pass(0);
    assert!(played.state.volumes().values().all(|volume| volume.state == VolumeState::Online));
}

#[test]
fn a_replica_that_has_missed_nothing_does_not_queue() {
    let mut played = Played::serving(3, 3);
    played.create(1, replicated(2)).unwrap();
    let policy = RepairPolicy { rebuilds_per_node: 1, ..RepairPolicy::default() };
    played.ask(Mutation::SetRepairPolicy { policy }).unwrap();
    played.lose(1);
    played.slow = true;
    played.revive(1);
    let queued = played.replication().replicas.iter().find(|replica| !replica.role.is_member()).unwrap().id;
    for (percent, phase) in [(99, "Degraded RebuildQueued"), (100, "Degraded Rebuilding")] {
        played.deviate(move |_, seen| {
            if let Some(mirror) = seen.replica.as_mut().and_then(|replica| replica.mirror.as_mut()) {
                mirror.rebuilds.insert(queued, percent);
            }
        });
        played.pass(0);
        assert_eq!(played.phase(), phase);
    }
}

#[test]
fn hundreds_of_replicas_that_have_missed_nothing_rejoin_in_one_round() {
    let mut played = Played::new(2);
    played.pool_quirk = Box::new(|_, _, seen| seen.capacity = Bytes(1 << 40));
    played.pass(0);
    for n in 0..300 {
        let name = VolumeName::new(format!("v{n}")).unwrap();
        played.propose(Mutation::CreateVolume { name, uid: None, adopt: None, spec: replicated(2) }).unwrap();
    }
    played.pass(0);
    played.lose(1);
    played.slow = true;
    played.deviate(|_, seen| {
        if let Some(report) = mirror(seen) {
            report.rebuilds.insert(ReplicaId(2), 100);
        }
    });
    played.revive(1);
    let sets = played.state.volumes().values().filter_map(|volume| volume.replication.as_ref());
    let admitted = sets.flat_map(|set| &set.replicas).filter(|it| it.role == ReplicaRole::Rebuilding);
    assert_eq!(admitted.count(), 300);
}

#[test]
fn nodes_that_return_together_rejoin_one_by_one() {
    let mut played = Played::new(3);
    (0..6).for_each(|n| played.create(n, replicated(2)).unwrap());
    (1..3).for_each(|n| played.lose(n));
    played.slow = true;
    played.deviate(|_, seen| {
        if let Some(report) = mirror(seen) {
            report.rebuilds.insert(ReplicaId(2), 100);
        }
    });
    played.log.clear();
    (1..3).for_each(|n| played.reconnect(n));
    played.pass(0);
    let mut admitted = Vec::new();
    for command in &played.log {
        let Body::Schedule(decisions) = &command.body else { continue };
        // The fields of a decision are private.
        for text in decisions.iter().map(|it| format!("{it:?}")).filter(|it| it.contains("Rebuilding")) {
            let volume = played.state.volumes().values().find(|it| text.contains(&format!("{:?}", it.id)));
            admitted.push(number(volume.unwrap().replication.as_ref().unwrap().replicas[1].node()));
        }
    }
    assert!(admitted.len() == 6 && admitted.is_sorted(), "{admitted:?}");
}

#[test]
fn a_rebuild_that_waits_for_another_replica_of_its_volume_lets_that_one_start() {
    let mut played = Played::serving(3, 3);
    let policy = RepairPolicy { rebuilds_per_node: 1, ..RepairPolicy::default() };
    played.ask(Mutation::SetRepairPolicy { policy }).unwrap();
    (1..3).for_each(|n| played.lose(n));
    played.slow = true;
    (1..3).for_each(|n| played.revive(n));
    let rebuilding = |played: &Played| {
        let replicas = played.replication().replicas.iter();
        Vec::from_iter(replicas.filter(|it| it.role == ReplicaRole::Rebuilding).map(|it| it.id))
    };
    let [waiting] = rebuilding(&played)[..] else { panic!("{:?}", played.replication()) };
    played.deviate(move |_, seen| {
        if let Some(mirror) = seen.replica.as_mut().and_then(|replica| replica.mirror.as_mut()) {
            mirror.failures.insert(waiting, "waits for another replica".into());
        }
    });
    played.pass(0);
    assert_eq!(rebuilding(&played).len(), 2);
}

#[test]
fn replicas_share_a_zone_only_while_no_other_has_room() {
    let mut played = Played::new(3);
    played.add_node(3, "b");
    let replica_policy = ReplicaPolicy { spread_label: Some("zone".into()), ..ReplicaPolicy::default() };
    played.create(0, VolumeSpec { replica_policy, ..replicated(3) }).unwrap();
    assert_eq!(played.replication().misplaced.as_ref().unwrap().reason.as_str(), "ZoneShared");
    played.add_node(4, "c");
    played.pass(16);
    assert_eq!((played.replicas(), &played.replication().misplaced), (vec![0, 3, 4], &None));
}

#[test]
fn the_zone_label_of_kubernetes_holds_once_pools_have_it() {
    let mut played = Played::serving(2, 2);
    assert_eq!(played.replication().misplaced, None);
    let mut spec = node_spec(false);
    spec.pools.get_mut(&pool()).unwrap().labels.insert(ReplicaPolicy::ZONE_LABEL.into(), "a".into());
    (0..2).for_each(|n| {
        played.ask(Mutation::PutNode { name: node(n), uid: None, spec: spec.clone() }).unwrap()
    });
    assert_eq!(played.replication().misplaced.as_ref().unwrap().reason.as_str(), "ZoneShared");
}

#[test]
fn a_drain_keeps_redundancy_and_says_why_it_waits() {
    let mut played = Played::serving(2, 2);
    played.drain(0, Drain::Pool(pool()), true);
    assert_eq!((played.target(), played.members()), (Some(1), vec![0, 1]));
    assert_eq!(played.replication().misplaced.as_ref().unwrap().reason.as_str(), "NoPoolFits");
    played.add_node(2, "");
    played.pass(16);
    played.ask(Mutation::DeleteNode { name: node(0), uid: None }).unwrap();
    assert_eq!(played.members(), [1, 2]);
}

/// One of the things that happen to a cluster of four nodes. Refusals are part of it.
fn disturb(played: &mut Played, id: VolumeId, kind: u8, n: u8) -> Result<(), Refusal> {
    let (name, snapshot, uid) = (name(0), snapshot_name(n), None);
    match kind {
        0 | 1 => played.lose(n),
        2 | 3 => played.revive(n),
        4 => played.pass(1 << (4 * n)),
        5 => played.count(n)?,
        6 => played.drain(n, Drain::Node, true),
        7 => played.drain(n, Drain::Node, false),
        8 => played.slow = n < 2,
        9 => played.change_leader(),
        10 => played.ask(Mutation::CreateSnapshot { name: snapshot, uid, volume: name, adopt: None })?,
        11 => played.ask(Mutation::DeleteSnapshot { name: snapshot, uid })?,
        12 if n == 0 => played.ask(Mutation::ReleaseVolume { name, uid })?,
        12 => played.ask(Mutation::DeleteVolume { name, uid, retention: None })?,
        _ => played.ask(Mutation::CreateVolume { name, uid, adopt: Some(id), spec: replicated(3) })?,
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: proptest::test_runner::RngSeed::Fixed(17), ..ProptestConfig::default() })]

    #[test]
    fn redundancy_returns_and_no_order_changes_unnoticed(count in 1..4_u8, steps in prop::collection::vec((0..15_u8, 0..4_u8), 30)) {
        let mut played = Played::serving(4, count);
        let id = played.volume().id;
        let healing = (0..4).flat_map(|n| [(2, n), (7, n)]).chain([(8, 3), (13, 0), (5, 3)]).chain([(4, 1); 4]);
        for (kind, n) in steps.into_iter().chain(healing) {
            disturb(&mut played, id, kind, n).unwrap_or_default();
        }
        prop_assert_eq!((played.phase(), played.replicas().len()), ("Online".to_owned(), 3));
        for copies in played.state.snapshots().values().map(|snapshot| snapshot.replication.as_ref().unwrap()) {
            prop_assert_eq!((nodes_of(copies.members()), copies.replicas.len()), (played.members(), 3));
        }
        let mut replayed = State::at_level(FeatureLevel::FLOOR);
        let mut sent = BTreeMap::new();
        for (command, revision) in played.log.iter().zip(1..) {
            replayed.apply(Revision(revision), command);
            for desired in (0..4).filter_map(|n| replayed.desired(&node(n))) {
                let first = sent.entry((desired.node.clone(), desired.revision)).or_insert_with(|| desired.clone());
                prop_assert_eq!(&*first, &desired, "{:?}", command);
            }
        }
        prop_assert_eq!(replayed, played.state);
    }
}
