//! Rebalancing of pools of 1000 MiB, and volumes that follow their pod.

use super::disks::errors;
use super::played::*;
use super::*;
use basalt_clock::{Random, SeededRandom};

const MIB: u64 = 1 << 20;

fn zoned(mib: u64) -> VolumeSpec {
    let replica_policy = ReplicaPolicy { spread_label: Some("zone".into()), ..ReplicaPolicy::default() };
    VolumeSpec { size: Bytes(mib * MIB), replica_policy, ..replicated(2) }
}

impl Played {
    /// Cluster whose volumes of 100 MiB are all on nodes 0 and 1 and served by node 0, with two empty nodes.
    fn lopsided(volumes: u8) -> Self {
        Self::lopsided_at(FeatureLevel::SUPPORTED, volumes)
    }

    fn lopsided_at(level: FeatureLevel, volumes: u8) -> Self {
        let mut played = Self::of_level(level, 2);
        (0..volumes).for_each(|n| played.create(n, zoned(100)).unwrap());
        (2..4).for_each(|n| played.add_node(n, ""));
        played.with_small_blocks()
    }

    fn with_small_blocks(mut self) -> Self {
        self.blocks = &[512; 8];
        self.pass(0);
        self
    }

    /// Lets seconds pass one by one, so that each has its survey.
    pub(super) fn tick(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.pass(1));
    }

    fn plan(&self) -> RebalancePlan {
        self.state.plan_rebalance(PlanOptions::default())
    }

    fn start(&mut self, moves: Vec<Move>, mib_per_second: u64) -> Result<(), Refusal> {
        let bandwidth = Some(Bytes(mib_per_second * MIB));
        self.ask(Mutation::Balance(BalanceRequest::Start { moves, bandwidth }))
    }

    /// Starts the move of a replica of volume 0.
    fn start_move(&mut self, from: u8, to: u8) {
        let [from, to] = [from, to].map(|n| Placement { node: node(n), pool: pool() });
        let kind = MoveKind::Replica { from, to, size: Bytes(1) };
        self.start(vec![Move { volume: self.volume().id, name: name(0), kind }], 30).unwrap();
        self.tick(1);
    }

    fn progress(&self) -> RebalanceView {
        self.state.balance().rebalance.unwrap()
    }

    fn stages(&self) -> Vec<MoveStage> {
        self.progress().moves.into_iter().map(|view| view.stage).collect()
    }

    fn limit(&self, n: u8) -> Option<u64> {
        self.order(n).replication.unwrap().rebuild_bandwidth.map(|bytes| bytes / MIB)
    }

    fn attach_to(&mut self, nodes: &[u8]) {
        let attachment = |n: &u8| Attachment {
            node: node(*n),
            host_nqn: format!("nqn.2026-01.example:{n}").parse().unwrap(),
            host_id: HostId::from_random((*n).into()),
            read_only: false,
            vhost: false,
        };
        let (replaces, attachments) =
            (self.volume().attachments.version, nodes.iter().map(attachment).collect());
        let change = AttachmentChange::next(replaces, attachments);
        self.ask(Mutation::SetAttachments { name: name(0), uid: None, change }).unwrap();
    }

    /// Replays the log, and checks that from this command on no volume loses an in-sync replica or a zone.
    fn check_redundancy_from(&self, first: usize) {
        let mut state = State::at_level(FeatureLevel::SUPPORTED);
        let mut zones_before = BTreeMap::new();
        // The first command of the log was applied to another state.
        for (position, command) in self.log.iter().enumerate().skip(1) {
            state.apply(Revision(position as u64), command);
            for volume in state.volumes().values().filter(|_| position >= first) {
                let members: Vec<_> = volume.replica_views().filter(|view| view.in_sync).collect();
                assert!(members.len() >= volume.spec.replicas.into(), "{volume:?}");
                let zone = |view: &ReplicaView<'_>| {
                    state.nodes()[&view.placement.node].spec.pools[&pool()].labels["zone"].clone()
                };
                let zones = members.iter().map(zone).collect::<BTreeSet<_>>().len();
                assert!(zones >= *zones_before.entry(volume.id).or_insert(zones), "{volume:?}");
            }
        }
    }
}

#[test]
fn pools_and_targets_become_even_as_planned() {
    let mut played = Played::lopsided(4);
    let (plan, first) = (played.plan(), played.log.len());
    let fills: Vec<_> = plan.pools.iter().map(|fill| (fill.before.0 / MIB, fill.after.0 / MIB)).collect();
    assert_eq!(fills, [(400, 200), (400, 200), (0, 200), (0, 200)]);
    played.start(plan.moves.clone(), 100).unwrap();
    assert_eq!(played.start(plan.moves, 100), Err(BalanceRefusal::Running.into()));
    played.tick(5);
    assert!(played.stages().iter().all(|stage| *stage == MoveStage::Done), "{:?}", played.progress());
    let after = played.plan();
    assert!(after.pools.iter().all(|fill| fill.before.0 == 200 * MIB), "{after:?}");
    assert!(after.nodes.iter().zip(&plan.nodes).all(|(is, was)| is.before == was.after && is.before <= 2));
    assert_eq!(after.moves, []);
    played.check_redundancy_from(first);
}

#[test]
fn random_clusters_converge_and_keep_their_redundancy_and_zones() {
    for seed in 0..12 {
        let (mut random, mut played) = (SeededRandom::new(seed), Played::of(0).with_small_blocks());
        let zone = |random: &mut SeededRandom| ["a", "b", "c"][usize::try_from(random.below(3)).unwrap()];
        (0..3).for_each(|n| played.add_node(n, zone(&mut random)));
        for n in 0..7 {
            let (mib, thin) = (4 * random.within(3..30), random.chance(1, 2));
            played.data.insert(name(n).to_string(), mib);
            let replicas = u8::try_from(random.within(1..4)).unwrap();
            played.create(n, VolumeSpec { replicas, thin, ..zoned(mib) }).unwrap();
        }
        (3..5).for_each(|n| played.add_node(n, zone(&mut random)));
        played.tick(20);
        let (first, options) =
            (played.log.len(), PlanOptions { unreplicated: true, ..PlanOptions::default() });
        let spread =
            |plan: &RebalancePlan| plan.pools.iter().map(|fill| (fill.before.0 / MIB).pow(2)).sum::<u64>();
        let mut plan = played.state.plan_rebalance(options);
        for round in 0.. {
            assert!(round < 4, "seed {seed}: {plan:?}");
            if plan.moves.is_empty() {
                break;
            }
            played.start(plan.moves.clone(), 50).unwrap();
            for _ in 0..40 {
                played.slow = random.chance(1, 3);
                if random.chance(1, 4) {
                    played.change_leader();
                }
                played.tick(1);
                if played.progress().has_ended() {
                    break;
                }
            }
            assert!(played.stages().iter().all(|stage| *stage == MoveStage::Done), "{:?}", played.progress());
            let before = spread(&std::mem::replace(&mut plan, played.state.plan_rebalance(options)));
            assert!(spread(&plan) <= before, "seed {seed}");
        }
        played.check_redundancy_from(first);
    }
}

#[test]
fn the_bandwidth_is_shared_and_yields_to_a_repair() {
    let mut played = Played::lopsided(4);
    played.slow = true;
    played.start(played.plan().moves, 60).unwrap();
    played.tick(3);
    assert_eq!(played.stages().iter().filter(|stage| **stage == MoveStage::Copying).count(), 2);
    played.ask(Mutation::Balance(BalanceRequest::Cancel)).unwrap();
    assert!(played.progress().has_ended());
    assert!((0..4).all(|n| played.nodes_of(n) == [0, 1]), "unfinished replicas are deleted");
    assert_eq!(played.limit(0), None);

    played.start_move(1, 2);
    assert_eq!(played.limit(0), Some(30));
    played.take(0, 0, 0);
    played.lose(1);
    assert_eq!((played.members(), played.limit(0)), (vec![0], None));
}

#[test]
fn a_move_outlasts_its_destination_and_the_leader() {
    let mut played = Played::lopsided_at(FeatureLevel(12), 1);
    played.slow = true;
    played.start_move(0, 2);
    played.lose(2);
    played.change_leader();
    played.tick(30);
    assert_eq!((played.members(), played.replicas()), (vec![0, 1], vec![0, 1, 2]));
    check_golden("state-11-rebalance", &as_level_11(&played.state));
    let is_new = |command: &&Command| matches!(command.body, Body::Balance(_) | Body::Survey(_));
    for (command, file) in played.log.iter().filter(is_new).zip(["command-11-rebalance", "command-11-move"]) {
        check_golden(file, &command.encode().unwrap());
    }
    played.slow = false;
    played.revive(2);
    played.tick(1);
    assert_eq!((played.replicas(), played.stages()), (vec![1, 2], vec![MoveStage::Done]));
}

#[test]
fn a_move_that_has_become_wrong_waits_and_is_then_skipped() {
    let mut played = Played::of(0).with_small_blocks();
    [(0, "a"), (1, "b")].into_iter().for_each(|(n, zone)| played.add_node(n, zone));
    played.create(0, zoned(300)).unwrap();
    played.add_node(2, "a");
    played.start_move(1, 2);
    assert_eq!(played.progress().moves[0].obstacle.as_deref(), Some("two replicas would share a zone"));
    played.pass(600);
    assert!(matches!(played.stages()[..], [MoveStage::Skipped(_)]));
    assert_eq!(played.replicas(), [0, 1]);
}

#[test]
fn single_copies_and_pinned_volumes_stay_unless_asked() {
    let mut played = Played::of(1);
    let pinned = Selector { node: Some(node(0)), ..Selector::default() };
    played.create(0, volume_spec(200)).unwrap();
    played.create(1, VolumeSpec { selector: pinned, ..volume_spec(240) }).unwrap();
    played.add_node(1, "");
    let mut played = played.with_small_blocks();
    assert_eq!(played.plan().moves, []);
    let plan = played.state.plan_rebalance(PlanOptions { unreplicated: true, ..PlanOptions::default() });
    played.start(plan.moves, 1).unwrap();
    played.tick(4);
    assert_eq!([played.nodes_of(0), played.nodes_of(1)], [[1], [0]]);
}

#[test]
fn a_target_does_not_move_away_from_a_host() {
    let mut played = Played::lopsided(2);
    let targets = PlanOptions { pools: false, ..PlanOptions::default() };
    let moves = played.state.plan_rebalance(targets).moves;
    assert_eq!(moves.len(), 1);
    played.deviate(|n, seen| {
        seen.replica.iter_mut().filter(|_| n == 0).for_each(|own| own.hosts = ["h".into()].into())
    });
    assert_eq!(played.state.plan_rebalance(targets).moves, []);
    played.start(moves, 1).unwrap();
    played.tick(2);
    assert_eq!(played.progress().moves[0].obstacle.as_deref(), Some("host h is not connected to node n1"));
}

#[test]
fn bad_requests_are_refused() {
    let mut played = Played::lopsided(2);
    assert_eq!(played.start(Vec::new(), 1), Err(BalanceRefusal::Moves.into()));
    assert_eq!(played.start(played.plan().moves, 0), Err(BalanceRefusal::Bandwidth.into()));
}

#[test]
fn a_replica_and_the_target_follow_the_pod_without_losing_a_zone() {
    for (replicas, expected) in [(1, vec![2]), (2, vec![1, 2])] {
        let mut played = Played::of(0).with_small_blocks();
        [(0, "a"), (1, "b")].into_iter().for_each(|(n, zone)| played.add_node(n, zone));
        let mut spec = VolumeSpec { replicas, ..zoned(100) }.with_checksums(Some(false));
        spec.replica_policy.follow_pod = true;
        played.create(0, spec).unwrap();
        played.add_node(2, "a");
        let (first, before) = (played.log.len(), played.nodes_of(0));
        for nodes in [&[9][..], &[1, 2]] {
            played.attach_to(nodes);
            played.tick(45);
            assert_eq!(played.nodes_of(0), before, "no one storage node has the volume attached");
        }
        played.attach_to(&[2]);
        played.tick(10);
        assert_eq!(played.nodes_of(0), before, "the pod may be short-lived");
        played.tick(35);
        assert_eq!((played.replicas(), played.target()), (expected, Some(2)));
        let rest = played.log.len();
        played.tick(60);
        assert_eq!((played.log.len(), played.plan().moves), (rest, vec![]));
        played.check_redundancy_from(first);
        let created = played.log.iter().find(|command| matches!(command.body, Body::CreateVolume(_)));
        check_golden(&format!("command-11-follow-pod-{replicas}"), &created.unwrap().encode().unwrap());
    }
}

#[test]
fn neither_a_rebalance_nor_a_pod_draws_a_replica_onto_a_failing_disk() {
    let mut played = Played::lopsided(4);
    played.show(&[2, 3], errors());
    played.tick(65);
    assert!(!played.state.nodes()[&node(2)].is_drained(&pool()), "the evacuation is held");
    assert!(played.plan().moves.iter().all(|planned| matches!(planned.kind, MoveKind::Target { .. })));
    played.start_move(1, 2);
    assert_eq!(played.progress().moves[0].obstacle.as_deref(), Some("a disk of the pool is failing"));
    played.ask(Mutation::Balance(BalanceRequest::Cancel)).unwrap();

    let replica_policy = Some(ReplicaPolicy { follow_pod: true, ..ReplicaPolicy::default() });
    played.change(VolumeChange { replica_policy, ..VolumeChange::default() }).unwrap();
    played.attach_to(&[2]);
    let written = played.log.len();
    played.tick(45);
    assert_eq!((played.replicas(), played.log.len()), (vec![0, 1], written));
}

#[test]
fn a_copy_under_way_is_given_up_when_its_disk_begins_to_fail() {
    for follows_pod in [false, true] {
        let mut played = Played::lopsided(1);
        played.slow = true;
        if follows_pod {
            let replica_policy = Some(ReplicaPolicy { follow_pod: true, ..ReplicaPolicy::default() });
            played.change(VolumeChange { replica_policy, ..VolumeChange::default() }).unwrap();
            played.attach_to(&[2]);
            played.tick(25);
        } else {
            played.start_move(1, 2);
        }
        assert_eq!(played.replicas(), [0, 1, 2]);
        played.show(&[2, 3], errors());
        played.tick(65);
        played.slow = false;
        played.tick(5);
        assert_eq!(played.replicas(), [0, 1], "follows its pod: {follows_pod}");
    }
}

#[test]
fn a_move_keeps_its_source_if_the_destination_turns_read_only() {
    let mut played = Played::lopsided(1);
    played.slow = true;
    played.start_move(1, 2);
    played.pool_quirk = Box::new(|n, _, seen| {
        if n == 2 {
            seen.health = PoolHealth::ReadOnly;
        }
    });
    played.slow = false;
    played.tick(5);
    assert_eq!(played.members(), [0, 1]);
    assert!(matches!(played.stages()[..], [MoveStage::Skipped(_)]), "{:?}", played.progress());
}

#[test]
fn a_cancellation_keeps_finished_moves_undoes_the_others_and_allows_a_new_plan() {
    let mut played = Played::lopsided(4);
    let first = played.log.len();
    played.start(played.plan().moves, 25).unwrap();
    played.tick(1);
    played.slow = true;
    played.tick(3);
    assert_eq!(played.stages()[..3], [MoveStage::Done, MoveStage::Copying, MoveStage::Waiting]);
    played.ask(Mutation::Balance(BalanceRequest::Cancel)).unwrap();
    played.change_leader();
    played.slow = false;
    played.tick(5);
    let stages = played.stages();
    assert!(stages[0] == MoveStage::Done && stages[1..].iter().all(|stage| *stage == MoveStage::Cancelled));
    assert_eq!((0..4).filter(|n| played.nodes_of(*n) == [0, 1]).count(), 3);

    played.start(played.plan().moves, 100).unwrap();
    played.tick(10);
    assert_eq!(played.plan().moves, []);
    played.check_redundancy_from(first);
}
