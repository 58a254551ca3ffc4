//! Space of replicas in pools of 1000 MiB: placement by the data that they hold, and moves off pools that
//! fill up.

use super::played::*;
use super::*;

impl Played {
    /// Cluster at the newest level.
    pub(super) fn of(nodes: usize) -> Self {
        Self::of_level(FeatureLevel::SUPPORTED, nodes)
    }

    pub(super) fn of_level(level: FeatureLevel, nodes: usize) -> Self {
        let mut played = Self::at_level(level, &[512; 8][..nodes]);
        played.pass(10);
        played
    }

    /// Creates thin volume `n` with one copy on a node, and writes to it.
    pub(super) fn thin(&mut self, n: u8, on: u8, size_mib: u64, data_mib: u64) {
        let selector = Selector { node: Some(node(on)), ..Selector::default() };
        self.create(n, VolumeSpec { thin: true, selector, ..volume_spec(size_mib) }).unwrap();
        self.hold(name(n), data_mib);
    }

    fn hold(&mut self, name: impl ToString, mib: u64) {
        self.data.insert(name.to_string(), mib);
        self.pass(0);
    }

    /// Takes snapshot `n` of volume 0.
    pub(super) fn take(&mut self, n: u8, data_mib: u64, shared_mib: u64) {
        let take =
            Mutation::CreateSnapshot { name: snapshot_name(n), uid: None, volume: name(0), adopt: None };
        self.ask(take).unwrap();
        self.shared.insert(snapshot_name(n).to_string(), shared_mib);
        self.hold(snapshot_name(n), data_mib);
    }

    fn raise(&mut self, n: u8, replicas: u8) {
        let change = VolumeChange { replicas: Some(replicas), ..VolumeChange::default() };
        self.apply(Body::UpdateVolume { name: name(n), uid: None, change }).unwrap();
    }

    pub(super) fn nodes_of(&self, n: u8) -> Vec<u8> {
        let mut nodes: Vec<_> =
            self.state.volume_named(&name(n)).unwrap().placements().map(|at| number(&at.node)).collect();
        nodes.sort_unstable();
        nodes
    }

    fn misplaced(&self) -> &Problem {
        self.replication().misplaced.as_ref().unwrap()
    }
}

#[test]
fn a_thin_replica_goes_where_its_data_fits() {
    let mut played = Played::of(3);
    played.thin(0, 0, 500, 500);
    played.thin(1, 1, 600, 600);
    played.thin(2, 2, 1_000, 0);
    played.count(2).unwrap();
    assert_eq!(played.replicas(), [0, 2]);
    played.count(3).unwrap();
    assert_eq!(played.replicas(), [0, 2]);
    assert!(played.misplaced().message.contains("1 without room for the data that it holds"));
}

#[test]
fn a_new_thin_volume_avoids_the_pool_with_the_most_data() {
    let mut played = Played::of(2);
    played.thin(1, 0, 600, 600);
    played.thin(2, 1, 1_000, 0);
    played.create(0, VolumeSpec { thin: true, ..volume_spec(100) }).unwrap();
    assert_eq!(played.nodes_of(0), [1]);
}

#[test]
fn snapshots_count_as_far_as_they_hold_data_of_their_own() {
    // Node 1 has the most room for promises, and node 2 for data.
    for (shared_mib, chosen) in [(300, 1), (0, 2)] {
        let mut played = Played::of(3);
        played.thin(0, 0, 300, 300);
        played.take(0, 300, shared_mib);
        played.thin(1, 1, 400, 400);
        played.thin(2, 2, 3_000, 0);
        played.thin(3, 0, 100, 100);
        played.count(2).unwrap();
        played.pass(1);
        assert_eq!(played.replicas(), [0, chosen], "{shared_mib} MiB are shared");
    }
}

#[test]
fn a_snapshot_that_is_larger_than_its_volume_needs_room_too() {
    let mut played = Played::of(2);
    played.thin(0, 0, 600, 10);
    played.take(0, 600, 0);
    played.thin(1, 1, 400, 400);
    played.count(2).unwrap();
    played.pass(1);
    assert_eq!((played.replicas(), played.misplaced().reason.as_str()), (vec![0], "NoPoolFits"));
}

#[test]
fn snapshots_need_no_more_room_in_a_pool_that_holds_them() {
    let mut played = Played::of(3);
    played.create(0, VolumeSpec { size: Bytes(300 << 20), ..replicated(3) }).unwrap();
    (0..2).for_each(|n| played.take(n, 0, 0));
    [2, 1, 0].into_iter().for_each(|n| played.lose(n));
    [1, 2].into_iter().for_each(|n| played.revive(n));
    played.ask(Mutation::AbandonNode { name: node(0) }).unwrap();
    played.ask(Mutation::AcceptLoss { name: name(0), node: node(1) }).unwrap();
    (0..3).for_each(|_| played.pass(20));
    assert_eq!(played.state.snapshots_on(&node(2)).count(), 2);
    assert_eq!(played.members(), [1, 2], "{:?}", played.replication().misplaced);
}

#[test]
fn rebuilds_under_way_count_within_a_batch_and_for_the_next_leader() {
    let mut played = Played::of(3);
    played.thin(0, 0, 500, 500);
    played.thin(1, 1, 500, 500);
    played.slow = true;
    (0..2).for_each(|n| played.raise(n, 2));
    for _ in 0..2 {
        played.pass(20);
        assert_eq!(played.state.volumes_on(&node(2)).count(), 1);
        played.change_leader();
    }
    let selector = Selector { node: Some(node(2)), ..Selector::default() };
    let refusal = played.create(2, VolumeSpec { selector, ..volume_spec(600) }).unwrap_err();
    assert!(refusal.to_string().contains("500Mi free"), "{refusal}");
}

/// Volumes 0 to 3 with 100 MiB each on nodes 0 and 1, beside a single copy that fills node 1 to 90 %.
fn crowded() -> Played {
    let mut played = Played::of(2);
    for n in 0..4 {
        played.thin(n, 0, 100, 100);
        played.raise(n, 2);
    }
    played.thin(9, 1, 600, 500);
    played
}

#[test]
fn replicas_leave_a_nearly_full_pool_until_it_has_room() {
    let mut played = crowded();
    played.pass(20);
    assert_eq!(played.misplaced().reason.as_str(), "PoolNearFull");
    played.slow = true;
    played.add_node(2, "");
    played.pass(16);
    played.change_leader();
    (0..3).for_each(|_| played.pass(20));
    let on = |played: &Played| [0, 1, 2].map(|n| played.state.volumes_on(&node(n)).count());
    assert_eq!(on(&played), [4, 5, 1], "one move is enough, and redundancy stays meanwhile");
    played.slow = false;
    (0..3).for_each(|_| played.pass(20));
    assert_eq!((on(&played), played.nodes_of(9)), ([4, 4, 1], vec![1]));
    let is_placed = |volume: &Volume| volume.replication.iter().all(|all| all.misplaced.is_none());
    assert!(
        played
            .state
            .volumes()
            .values()
            .all(|volume| volume.state == VolumeState::Online && is_placed(volume))
    );
}

#[test]
fn no_replica_moves_to_a_pool_that_would_need_relief_next() {
    let mut played = crowded();
    played.add_node(2, "");
    played.thin(8, 2, 700, 700);
    (0..3).for_each(|_| played.pass(20));
    assert_eq!(
        (played.state.volumes_on(&node(2)).count(), played.misplaced().reason.as_str()),
        (1, "PoolNearFull")
    );
}

#[test]
fn the_replica_in_the_fuller_pool_is_the_one_that_goes() {
    let mut played = Played::of(2);
    played.create(0, replicated(2)).unwrap();
    played.thin(8, 0, 870, 870);
    played.thin(9, 1, 820, 820);
    played.add_node(2, "");
    (0..4).for_each(|_| played.pass(20));
    assert_eq!(played.replicas(), [1, 2]);
}

#[test]
fn relief_gives_up_no_zone() {
    let mut played = Played::of(0);
    (0..).zip(["a", "b", "a"]).for_each(|(n, zone)| played.add_node(n, zone));
    let replica_policy = ReplicaPolicy { spread_label: Some("zone".into()), ..ReplicaPolicy::default() };
    played.create(0, VolumeSpec { replica_policy, ..replicated(2) }).unwrap();
    played.thin(9, 1, 900, 900);
    played.pass(20);
    assert_eq!((played.replicas(), played.misplaced().reason.as_str()), (vec![0, 1], "PoolNearFull"));
    played.add_node(3, "b");
    played.pass(20);
    assert_eq!(played.replicas(), [0, 3]);
}

#[test]
fn the_progress_of_a_snapshot_copy_is_kept() {
    let mut played = Played::of(2);
    played.thin(0, 0, 100, 100);
    played.take(0, 100, 100);
    played.slow = true;
    played.deviate(|_, seen| seen.replica.iter_mut().for_each(|copy| copy.copied_percent = Some(40)));
    played.count(2).unwrap();
    played.pass(1);
    let snapshot = played.state.snapshot_named(&snapshot_name(0)).unwrap();
    assert_eq!(snapshot.copy_progress().as_deref(), Some("being copied to n1 (40%)"));
}

#[test]
fn no_volume_is_larger_than_its_pool_can_address() {
    // The pools' units have 4 MiB.
    let most_mib = 4 << 28;
    let mut played = Played::of(1);
    played.down.insert(0);
    played.apply(report(0, 0, 1, most_mib, BTreeMap::new())).unwrap();
    let thin = |mib| VolumeSpec { thin: true, ..volume_spec(mib) };
    let refusal = played.create(0, thin(most_mib + 1)).unwrap_err().to_string();
    assert!(refusal.contains("cannot be so large (at most 256Ti"), "{refusal}");
    played.create(0, thin(most_mib)).unwrap();
    let growth = VolumeChange { size: Some(Bytes((most_mib + 1) << 20)), ..VolumeChange::default() };
    assert!(played.change(growth).unwrap_err().to_string().contains("at most 256Ti"));
}

/// Volume 0 on node 0 with snapshot 0 of 200 MiB, and so many clones of that: volumes 1 and up.
fn cloned(nodes: usize, clones: u8) -> Played {
    let mut played = Played::of(nodes);
    played.thin(0, 0, 256, 200);
    played.take(0, 200, 200);
    for n in 1..=clones {
        played
            .create(n, VolumeSpec { thin: true, source: Some(snapshot_name(0)), ..volume_spec(256) })
            .unwrap();
        played.shared.insert(name(n).to_string(), 200);
        played.hold(name(n), 200);
    }
    played
}

impl Played {
    fn holders(&self) -> Vec<u8> {
        nodes_of(
            self.state.snapshot_named(&snapshot_name(0)).unwrap().replication.as_ref().unwrap().members(),
        )
    }

    fn delete(&mut self, n: u8) {
        self.ask(Mutation::DeleteVolume { name: name(n), uid: None, retention: None }).unwrap();
    }

    /// Checks that no order has changed under one revision.
    fn check_orders(&self) {
        let (mut replayed, mut sent) = (State::at_level(FeatureLevel::SUPPORTED), BTreeMap::new());
        for (command, revision) in self.log.iter().zip(1..) {
            replayed.apply(Revision(revision), command);
            for desired in replayed.nodes().keys().filter_map(|node| replayed.desired(node)) {
                let first =
                    sent.entry((desired.node.clone(), desired.revision)).or_insert_with(|| desired.clone());
                assert_eq!(*first, desired, "{command:?}");
            }
        }
    }
}

#[test]
fn six_clones_move_to_one_pool_with_one_copy_of_their_origin() {
    for has_source in [true, false] {
        let mut played = cloned(2, 6);
        if !has_source {
            played.delete(0);
        }
        played.slow = true;
        played.drain(0, Drain::Node, true);
        played.pass(16);
        played.change_leader();
        played.pass(16);
        assert!((1..=6).all(|n| played.nodes_of(n) == [0, 1]), "all fit before any is rebuilt");
        played.slow = false;
        (0..3).for_each(|_| played.pass(5));
        assert_eq!((played.state.ids_on(&node(0)).count(), played.holders()), (0, vec![1]));
        played.check_orders();
    }
}

#[test]
fn an_origin_goes_ahead_of_the_rebuild_and_stays_while_its_clones_do() {
    let mut played = cloned(3, 2);
    let origin = played.state.snapshot_named(&snapshot_name(0)).unwrap().id;
    let order = |played: &Played| {
        let orders = played.state.desired(&node(0)).unwrap().volumes;
        orders.into_iter().find(|order| order.name == "v1").unwrap().replication.unwrap()
    };
    played.slow = true;
    played.raise(1, 2);
    played.pass(60);
    assert_eq!(order(&played).snapshots, [(origin, [ReplicaId(1)].into())]);
    assert_eq!(order(&played).replicas[1].role, ReplicaRole::OutOfSync, "a rebuild would copy all");
    played.slow = false;
    played.pass(5);
    assert_eq!(order(&played).snapshots, [(origin, [1, 2].map(ReplicaId).into())]);
    played.raise(2, 2);
    played.pass(5);
    assert_eq!((played.nodes_of(2), played.holders()), (vec![0, 1], vec![0, 1]), "node 2 is emptier");
    for (clone, holders) in [(1, vec![0, 1]), (2, vec![0])] {
        played.delete(clone);
        played.pass(5);
        assert_eq!(played.holders(), holders);
    }
    played.check_orders();
}

#[test]
fn an_only_clone_leaves_its_origin_behind_where_room_is_short() {
    let mut played = cloned(2, 1);
    played.thin(9, 1, 600, 600);
    played.raise(1, 2);
    played.pass(5);
    assert_eq!((played.nodes_of(1), played.state.snapshots_on(&node(1)).count()), (vec![0, 1], 0));
}

#[test]
fn copies_for_clones_make_way_for_those_of_the_snapshots_own_volume() {
    let mut played = cloned(7, 2);
    let cordon = |played: &mut Played, n, unschedulable| {
        played.ask(Mutation::PutNode { name: node(n), uid: None, spec: node_spec(unschedulable) }).unwrap();
    };
    for clone in 1..=2 {
        played.raise(clone, 3);
        played.pass(5);
        played.nodes_of(clone)[1..].iter().for_each(|n| cordon(&mut played, *n, true));
    }
    assert_eq!(played.holders(), [0, 1, 2, 3, 4]);
    played.count(3).unwrap();
    (0..3).for_each(|_| played.pass(16));
    assert!(played.replicas() == [0, 5, 6] && played.holders().ends_with(&[5, 6]), "{:?}", played.holders());
}

#[test]
fn nodes_with_32_peers_avoid_each_other_but_not_a_new_node_or_zone() {
    /// Creates a volume with its first replica on a node. Returns the highest of its nodes.
    fn add(played: &mut Played, on: u8, replicas: u8, label: Option<&str>) -> u8 {
        let n = u8::try_from(played.state.volumes().len()).unwrap();
        let mut spec = replicated(replicas);
        spec.selector.preferred = Some(node(on));
        spec.replica_policy.spread_label = label.map(Into::into);
        played.propose(Mutation::CreateVolume { name: name(n), uid: None, adopt: None, spec }).unwrap();
        played.state.volume_named(&name(n)).unwrap().placements().map(|at| number(&at.node)).max().unwrap()
    }

    // Nodes 0 and 33 each get the peers 1 to 32. Of those only node 1 stays open, and it has the most load.
    let mut played = Played::new(33);
    for _ in 0..32 {
        add(&mut played, 0, 2, None);
    }
    played.add_node(33, "");
    for _ in 0..32 {
        add(&mut played, 33, 2, None);
    }
    for _ in 0..32 {
        add(&mut played, 1, 1, None);
    }
    for n in 2..=32 {
        played.apply(Body::PutNode { name: node(n), uid: None, spec: node_spec(true) }).unwrap();
    }
    assert_eq!(add(&mut played, 0, 2, None), 1);

    played.add_node(34, "");
    assert_eq!(add(&mut played, 0, 2, None), 34);

    let mut other = node_spec(false);
    other.pools.get_mut(&pool()).unwrap().labels.insert("zone".into(), "other".into());
    played.apply(Body::PutNode { name: node(33), uid: None, spec: other }).unwrap();
    assert_eq!(add(&mut played, 0, 2, Some("zone")), 33);
}
