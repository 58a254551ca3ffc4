//! Cordons: releases, their obstacles, and the invariant under faults. Node `n` runs member `n + 1`.

use super::played::{Played, number, replicated};
use super::*;
use basalt_clock::{Random, SeededRandom};

/// Cluster at the newest level, with the leader's review of cordons.
struct Cluster {
    played: Played,
    voters: u8,
}

fn member(n: u8) -> MemberId {
    MemberId::new(u64::from(n) + 1).unwrap()
}

impl Cluster {
    /// Serves a volume for each replica count, the first from node 0.
    fn new(nodes: usize, voters: u8, counts: &[u8]) -> Self {
        let mut played = Played::with_blocks(&[512; 5][..nodes]);
        played.pass(10);
        for (n, count) in (0..).zip(counts) {
            played.create(n, replicated(*count)).unwrap();
        }
        Self { played, voters }
    }

    fn request(&mut self, n: u8, policy: DrainPolicy, unguarded: bool) {
        let members = (n < self.voters).then(|| member(n)).into_iter().collect();
        let cordon = Some(CordonRequest { policy, members, unguarded });
        self.played.ask(Mutation::SetCordon { node: node(n), cordon }).unwrap();
    }

    fn cordon(&mut self, n: u8, policy: DrainPolicy) -> String {
        self.request(n, policy, false);
        self.settle();
        self.says(n)
    }

    fn uncordon(&mut self, n: u8) {
        self.played.ask(Mutation::SetCordon { node: node(n), cordon: None }).unwrap();
    }

    fn review(&self) -> Option<CordonReview> {
        let down = self.played.down.iter().copied();
        self.played.state.review_cordons(Presence {
            voters: (0..self.voters).map(member).collect(),
            absent_voters: down.clone().filter(|n| *n < self.voters).map(member).collect(),
            silent_nodes: down.map(node).collect(),
        })
    }

    fn settle(&mut self) {
        for _ in 0..20 {
            self.played.pass(1);
            let Some(review) = self.review() else { return };
            self.played.apply(Body::ReviewCordons(review)).unwrap();
        }
        panic!("no rest: {:#?}", self.played.state.cordons());
    }

    fn says(&self, n: u8) -> String {
        let summary = self.played.state.cordons().get(&node(n)).map(Cordon::summary);
        summary.map_or_else(String::new, |it| format!("{}: {}", it.reason, it.message))
    }

    fn may_stop(&self) -> Vec<u8> {
        self.played
            .state
            .cordons()
            .iter()
            .filter(|(_, it)| it.may_stop())
            .map(|(node, _)| number(node))
            .collect()
    }
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn a_released_node_counts_as_down_until_it_is_uncordoned_and_in_sync() {
    let mut cluster = Cluster::new(2, 0, &[2]);
    assert_says(&cluster.cordon(0, DrainPolicy::Standard), &["NodeReleased"]);
    assert_eq!((cluster.played.target(), cluster.played.members()), (Some(1), vec![0, 1]));
    let blocked = cluster.cordon(1, DrainPolicy::Standard);
    assert_says(&blocked, &["LastReplica", "volume v0", "node n0, and uncordon it"]);
    cluster.played.lose(0);
    cluster.played.slow = true;
    cluster.played.revive(0);
    cluster.uncordon(0);
    cluster.settle();
    assert_says(&cluster.says(0), &["NodeReturning", "volume v0"]);
    assert_says(&cluster.says(1), &["LastReplica", "node n0 is back and has caught up"]);
    cluster.played.slow = false;
    cluster.settle();
    assert_eq!(
        (cluster.says(0), cluster.may_stop(), cluster.played.target()),
        (String::new(), vec![1], Some(0))
    );
}

#[test]
fn of_nodes_that_are_all_cordoned_at_once_one_is_released() {
    let mut cluster = Cluster::new(3, 3, &[3]);
    (0..3).for_each(|n| cluster.request(n, DrainPolicy::Standard, false));
    cluster.settle();
    assert_eq!(cluster.may_stop(), [0]);
    assert_ne!(cluster.played.target(), Some(0));
    assert_says(&cluster.says(2), &["MajorityNeeded", "1 of 3 members", "node n0, and uncordon it"]);

    cluster.uncordon(0);
    cluster.settle();
    assert_eq!(cluster.may_stop(), [1]);
}

#[test]
fn a_volume_that_needs_a_cordoned_node_waits_for_it() {
    let mut cluster = Cluster::new(1, 1, &[]);
    cluster.cordon(0, DrainPolicy::Standard);
    let refusal = cluster.played.create(0, replicated(1)).unwrap_err();
    assert_eq!(refusal.kind(), basalt_model::RefusalKind::NoPool, "{refusal}");
}

#[test]
fn two_of_three_replicas_are_never_released_at_once() {
    let mut cluster = Cluster::new(3, 0, &[3]);
    (0..3).for_each(|n| cluster.request(n, DrainPolicy::Standard, false));
    cluster.settle();
    assert_eq!(cluster.may_stop(), [0]);
    assert_says(&cluster.says(1), &["TooFewReplicas", "volume v0", "node n0, and uncordon it"]);
    cluster.uncordon(0);
    cluster.settle();
    assert_eq!(cluster.may_stop(), [1]);

    let mut cluster = Cluster::new(3, 0, &[3]);
    cluster.played.lose(2);
    assert_says(&cluster.cordon(1, DrainPolicy::Standard), &["TooFewReplicas", "replica on node n2"]);
    assert_says(&cluster.cordon(2, DrainPolicy::Standard), &["NodeReleased"]);
}

#[test]
fn the_only_replica_is_released_only_if_somebody_has_accepted_that() {
    let mut cluster = Cluster::new(1, 1, &[VolumeSpec::REPLICAS_UNSTATED]);
    assert_says(
        &cluster.cordon(0, DrainPolicy::Standard),
        &["OnlyReplica", "volume v0", "add a storage node"],
    );
    cluster.played.count(1).unwrap();
    cluster.settle();
    assert_says(&cluster.says(0), &["NodeReleased", "only copy of volume v0"]);

    let mut cluster = Cluster::new(1, 1, &[VolumeSpec::REPLICAS_UNSTATED]);
    assert_says(&cluster.cordon(0, DrainPolicy::AcceptOutage), &["NodeReleased", "only copy of volume v0"]);
}

#[test]
fn a_dead_member_blocks_the_others_and_not_its_own_node() {
    let mut cluster = Cluster::new(3, 3, &[3]);
    cluster.played.lose(2);
    assert_says(&cluster.cordon(1, DrainPolicy::Standard), &["MajorityNeeded", "bring member 3 back"]);
    assert_says(&cluster.cordon(2, DrainPolicy::Standard), &["NodeReleased"]);
}

#[test]
fn single_copies_and_a_lone_member_pass_with_a_warning_unless_the_policy_is_strict() {
    let mut cluster = Cluster::new(2, 1, &[1]);
    assert_says(
        &cluster.cordon(0, DrainPolicy::Strict),
        &["SingleCopy", "volume v0", "kubectl basalt drain n0"],
    );
    cluster.played.count(2).unwrap();
    cluster.settle();
    assert_says(&cluster.says(0), &["MajorityNeeded", "add members"]);
    let mut cluster = Cluster::new(2, 1, &[1]);
    let said = cluster.cordon(0, DrainPolicy::Standard);
    assert_says(&said, &["NodeReleased", "only copy of volume v0", "only member"]);
}

#[test]
fn an_eviction_moves_all_replicas_first_or_says_why_it_cannot() {
    let mut cluster = Cluster::new(2, 0, &[2, 1]);
    assert_says(&cluster.cordon(0, DrainPolicy::Evict), &["EvictionBlocked", "volume v0 cannot move"]);
    cluster.played.slow = true;
    cluster.played.add_node(2, "");
    cluster.played.pass(16);
    cluster.settle();
    assert_says(&cluster.says(0), &["Evicting"]);
    cluster.played.slow = false;
    cluster.settle();
    assert_eq!((cluster.may_stop(), cluster.played.state.ids_on(&node(0)).count()), (vec![0], 0));
}

#[test]
fn a_target_waits_for_a_host_that_has_no_other_path() {
    let mut cluster = Cluster::new(2, 0, &[2]);
    cluster
        .played
        .deviate(|n, seen| seen.replica.as_mut().unwrap().hosts.extend((n == 0).then(|| "nqn.a".into())));
    assert_says(&cluster.cordon(0, DrainPolicy::Standard), &["HostLacksPath", "nqn.a", "volume move v0"]);
    cluster.played.ask(Mutation::MoveTarget { name: name(0), to: None }).unwrap();
    cluster.settle();
    assert_eq!(cluster.may_stop(), [0]);
}

#[test]
fn nothing_new_relies_on_a_released_node_and_a_later_failure_is_noticed() {
    let mut cluster = Cluster::new(3, 0, &[2]);
    let [first, second] = cluster.played.members()[..] else { panic!() };
    cluster.cordon(first, DrainPolicy::Standard);
    cluster.played.create(1, replicated(3)).unwrap();
    assert!(cluster.played.state.volumes_on(&node(first)).all(|volume| volume.name != name(1)));
    cluster.played.ask(Mutation::DeleteVolume { name: name(1), uid: None, retention: None }).unwrap();
    cluster.played.ask(Mutation::MoveTarget { name: name(0), to: Some(node(first)) }).unwrap_err();
    cluster.played.lose(second);
    cluster.settle();
    assert_eq!((cluster.played.target(), cluster.may_stop()), (Some(first), vec![]));
    assert_says(&cluster.says(first), &["ReleasedNodeNeeded", "volume v0"]);
    cluster.played.revive(second);
    cluster.settle();
    assert_eq!(cluster.may_stop(), [first]);
    cluster.played.count(1).unwrap();
    assert_eq!(cluster.played.replicas(), [second]);
}

#[test]
fn a_node_without_a_guard_counts_as_down_at_once() {
    let mut cluster = Cluster::new(3, 3, &[]);
    cluster.request(0, DrainPolicy::Standard, false);
    let early = cluster.review().unwrap();
    cluster.request(1, DrainPolicy::Standard, true);
    cluster.played.apply(Body::ReviewCordons(early)).unwrap();
    cluster.settle();
    assert_eq!(cluster.may_stop(), [1]);
}

#[test]
fn a_log_with_cordons_replays_to_its_state() {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/log-11-cordons");
    if is_to_be_written(&path) {
        let mut cluster = Cluster::new(4, 3, &[2, 1]);
        cluster.cordon(0, DrainPolicy::Standard);
        cluster.cordon(1, DrainPolicy::Strict);
        cluster.cordon(3, DrainPolicy::Evict);
        cluster.uncordon(3);
        let log = cluster.played.log.iter().skip(1);
        let lines: Vec<_> = log.map(|command| command.encode().unwrap()).collect();
        std::fs::write(&path, lines.join(&b'\n')).unwrap();
    }
    let mut state = State::at_level(FeatureLevel(11));
    for (line, revision) in std::fs::read(path).unwrap().split(|byte| *byte == b'\n').zip(1..) {
        state.apply(Revision(revision), &Command::decode(line).unwrap()).result.unwrap();
    }
    assert_eq!(state.cordons().len(), 3);
    check_golden("state-11-cordons", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}

impl Cluster {
    /// Checks the invariant for a node: the nodes that are up, and on which no drain may finish, keep the
    /// majority and an in-sync replica of each replicated volume that has one on this node.
    fn check_spared(&self, n: u8, case: &str) {
        let state = &self.played.state;
        let is_let_go =
            |n: u8| state.cordons().get(&node(n)).is_some_and(|it| it.phase == CordonPhase::Released);
        let stays = |n: u8| !is_let_go(n) && !self.played.down.contains(&n);
        let voters = (0..self.voters).filter(|n| stays(*n)).count();
        assert!(
            n >= self.voters || voters > usize::from(self.voters) / 2,
            "{case}: the majority goes with n{n}"
        );
        for volume in state.volumes().values().filter(|volume| volume.spec.replicas > 1) {
            let members: Vec<_> = volume.replication.iter().flat_map(Replication::members).collect();
            let nodes: Vec<_> = members.iter().map(|member| number(member.node())).collect();
            let is_kept = !nodes.contains(&n) || nodes.iter().any(|n| stays(*n));
            assert!(is_kept, "{case}: the last in-sync replica of {} goes with n{n}", volume.name);
        }
    }

    /// Takes one random step. A review is applied up to several steps after it was made, except that a
    /// member's crash precedes the next review, as the leader would not hear that member.
    fn disturb(&mut self, random: &mut SeededRandom, pending: &mut Option<CordonReview>, crashes: bool) {
        let nodes = self.played.state.nodes().len() as u64;
        let n = u8::try_from(random.below(nodes)).unwrap();
        match random.below(16) {
            0..=2 => self.request(n, DrainPolicy::Standard, false),
            3 => self.request(n, if n == 0 { DrainPolicy::Evict } else { DrainPolicy::Strict }, false),
            4 | 5 => self.uncordon(n),
            6 | 7 => self.may_stop().into_iter().for_each(|n| self.played.lose(n)),
            8 if crashes => {
                self.played.lose(n);
                pending.take_if(|_| n < self.voters);
            }
            9 | 10 => self.played.revive(n),
            11 => self.played.slow = random.below(2) == 0,
            12 => self.played.change_leader(),
            13 => self.played.count(2 + n % 2).unwrap(),
            14 => self.played.pass(700),
            _ => self.played.pass(5),
        }
    }
}

#[test]
fn neither_the_last_in_sync_replica_nor_the_majority_is_ever_released() {
    let mut releases = 0;
    for seed in 0..48 {
        let (mut random, crashes) = (SeededRandom::new(seed), seed % 2 == 0);
        let (nodes, voters) = [(3, 3), (5, 5), (4, 0), (5, 3)][usize::try_from(seed / 2 % 4).unwrap()];
        let (mut cluster, mut pending) = (Cluster::new(nodes, voters, &[3, 2]), None);
        for step in 0..60 {
            let case = format!("seed {seed}, step {step}");
            cluster.disturb(&mut random, &mut pending, crashes);
            let before = cluster.may_stop();
            if let Some(review) = pending.take_if(|_| random.below(3) > 0) {
                cluster.played.apply(Body::ReviewCordons(review)).unwrap();
            }
            // Without crashes the invariant lasts, for nodes that have stopped too.
            let mut checked = cluster.may_stop();
            releases += checked.iter().filter(|n| !before.contains(n)).count();
            checked.retain(|n| !crashes || !before.contains(n));
            checked.extend(cluster.played.down.iter().filter(|_| !crashes));
            checked.into_iter().for_each(|n| cluster.check_spared(n, &case));
            pending = pending.or_else(|| cluster.review());
        }
        cluster.played.slow = false;
        let all = 0..u8::try_from(nodes).unwrap();
        for n in all.clone() {
            cluster.played.revive(n);
            cluster.uncordon(n);
        }
        // No deadlock is left: each node is released in its turn.
        for n in all {
            (0..3).for_each(|_| cluster.played.pass(20));
            assert_says(
                &format!("seed {seed}: {}", cluster.cordon(n, DrainPolicy::Standard)),
                &["NodeReleased"],
            );
            cluster.uncordon(n);
        }
        cluster.settle();
        assert!(cluster.played.state.cordons().is_empty(), "seed {seed}");
    }
    assert!(releases > 100, "{releases}");
}
