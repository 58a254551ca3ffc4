//! Evacuations of failing disks, and replacements of dead ones.

use super::integrity::{bad, clean};
use super::played::*;
use super::*;
use basalt_desired::Renewal;

fn disk(health: DiskHealth, reason: Option<&str>) -> DiskObserved {
    let problem = reason.map(|reason| Problem { reason: reason.into(), message: "m".into() });
    DiskObserved { health, capacity: Bytes(0), problem, nvme: None }
}

pub(super) fn sound() -> DiskObserved {
    DiskObserved { capacity: Bytes(1 << 30), ..disk(DiskHealth::Online, None) }
}

pub(super) fn errors() -> DiskObserved {
    disk(DiskHealth::Suspected, Some("DiskErrors"))
}

fn logged(health: NvmeHealth) -> DiskObserved {
    let nvme = Some(NvmeReport { health: Some(health), ..NvmeReport::default() });
    DiskObserved { nvme, ..disk(DiskHealth::Online, None) }
}

impl Played {
    /// Has these nodes report such a disk, and the others a sound one.
    pub(super) fn show(&mut self, nodes: &'static [u8], shown: DiskObserved) {
        self.pool_quirk = Box::new(move |n, _, seen| {
            seen.disks.extend(nodes.contains(&n).then(|| ("/d".parse().unwrap(), shown.clone())));
        });
    }

    /// Kills the disk `/d` of node 0. The disk `/new` is blank, and `/moved` is the old disk.
    fn kill_disk(&mut self) {
        self.pool_quirk = Box::new(|n, wanted, seen| {
            let path = &wanted.disks[0].path;
            let is_renewed = matches!(wanted.renewal, Some(Renewal::Replaces(_)))
                || wanted.id == Some(PoolId::from_random(2));
            let report = match (path.as_str(), wanted.renewal) {
                _ if n != 0 => return,
                ("/moved", _) => disk(DiskHealth::Online, None),
                _ if is_renewed => {
                    seen.id = Some(PoolId::from_random(2));
                    disk(DiskHealth::Online, None)
                }
                ("/new", Some(_)) => disk(DiskHealth::Offline, Some("DiskBlank")),
                _ => disk(DiskHealth::Offline, Some("DiskMissing")),
            };
            if report.problem.is_some() {
                seen.health = PoolHealth::Faulted;
            }
            seen.disks.insert(path.parse().unwrap(), report);
        });
        self.pass(0);
    }

    fn name_disk(&mut self, path: &str) {
        let mut spec = self.state.nodes()[&node(0)].spec.clone();
        spec.pools.get_mut(&pool()).unwrap().disks = vec![path.parse().unwrap()];
        self.ask(Mutation::PutNode { name: node(0), uid: None, spec }).unwrap();
    }

    /// Gives the pool of node 0 the second disk `/e`, and names the blank `/new` in place of the dead `/d`.
    /// The former pool has this health, and `/e` this report.
    fn replace_one_of_two(&mut self, health: PoolHealth, staying: DiskObserved) {
        for disks in [["/d", "/e"], ["/new", "/e"]] {
            let mut spec = self.state.nodes()[&node(0)].spec.clone();
            spec.pools.get_mut(&pool()).unwrap().disks = disks.map(|path| path.parse().unwrap()).into();
            self.ask(Mutation::PutNode { name: node(0), uid: None, spec }).unwrap();
        }
        self.pool_quirk = Box::new(move |n, wanted, seen| {
            let mut disks = [disk(DiskHealth::Offline, Some("DiskBlank")), staying.clone()];
            match wanted.id {
                _ if n != 0 => return,
                Some(id) if id == PoolId::from_random(1) => seen.health = health,
                _ => (seen.id, disks) = (Some(PoolId::from_random(2)), [sound(), sound()]),
            }
            seen.disks.extend(["/new", "/e"].map(|path| path.parse().unwrap()).into_iter().zip(disks));
        });
    }

    fn stage(&self) -> ReplacementStage {
        self.state.nodes()[&node(0)].replacements[&pool()].stage.clone()
    }

    /// Changes the report of node 1's pool, and keeps the others.
    fn also_show(&mut self, change: impl Fn(&mut PoolObserved) + 'static) {
        let before = std::mem::replace(&mut self.pool_quirk, Box::new(|_, _, _| {}));
        self.pool_quirk = Box::new(move |n, wanted, seen| match n {
            1 => change(seen),
            _ => before(n, wanted, seen),
        });
    }

    fn is_renewed(&self) -> bool {
        let node = &self.state.nodes()[&node(0)];
        node.pool_ids.get(&pool()) == Some(&PoolId::from_random(2)) && node.replacements.is_empty()
    }

    fn notice(&self, n: u8) -> Option<Problem> {
        let volumes: Vec<_> = self.state.volumes().values().cloned().collect();
        let snapshots: Vec<_> = self.state.snapshots().values().cloned().collect();
        self.state.nodes()[&node(n)].disk_notices(&volumes, &snapshots).pop()
    }

    fn reason(&self, n: u8) -> String {
        self.notice(n).map(|notice| notice.reason.to_string()).unwrap_or_default()
    }
}

fn serving(nodes: usize, replicas: u8) -> Played {
    serving_at(FeatureLevel::SUPPORTED, nodes, replicas)
}

fn serving_at(level: FeatureLevel, nodes: usize, replicas: u8) -> Played {
    let mut played = Played::of_level(level, nodes);
    played.create(0, replicated(replicas)).unwrap();
    played
}

#[test]
fn lasting_errors_warnings_and_wear_empty_a_pool() {
    let worn = logged(NvmeHealth { used_percent: 100, ..NvmeHealth::default() });
    let spare_low = logged(NvmeHealth { critical_warning: 1, ..NvmeHealth::default() });
    let corrupts = disk(DiskHealth::Suspected, Some("DiskCorrupts"));
    for (shown, replicas) in [(errors(), 2), (corrupts, 2), (worn, 1), (spare_low, 2)] {
        let mut played = serving(3, replicas);
        played.show(&[0], shown);
        played.tick(55);
        assert_eq!(played.reason(0), "");
        played.slow = true;
        played.tick(10);
        assert_eq!(played.reason(0), "Evacuating");
        played.show(&[], errors());
        played.change_leader();
        played.slow = false;
        played.tick(2);
        assert_eq!((played.reason(0).as_str(), played.members().len()), ("Evacuated", replicas.into()));
        assert!(!played.replicas().contains(&0));
    }
}

#[test]
fn an_evacuated_pool_is_sound_again_with_a_new_disk() {
    let mut played = serving(3, 2);
    played.show(&[0], disk(DiskHealth::Suspected, Some("DiskCorrupts")));
    played.tick(70);
    assert_eq!(played.reason(0), "Evacuated");
    played.kill_disk();
    played.name_disk("/new");
    played.tick(20);
    assert_eq!((played.is_renewed(), played.notice(0)), (true, None));
}

#[test]
fn heat_a_full_file_system_and_rare_errors_do_not_but_repeated_errors_do() {
    let mut played = serving(3, 2);
    let full = disk(DiskHealth::Suspected, Some("DiskFull"));
    let mut full_in_0_3 = errors();
    full_in_0_3.problem.as_mut().unwrap().message = "writes of /d have failed (no capacity left)".into();
    let hot = logged(NvmeHealth { critical_warning: 2, used_percent: 99, ..NvmeHealth::default() });
    for shown in [hot, full, full_in_0_3] {
        played.show(&[0], shown);
        played.tick(70);
    }
    for _ in 0..3 {
        assert_eq!(played.reason(0), "");
        played.show(&[0], errors());
        played.tick(30);
        played.show(&[], errors());
        played.tick(40);
    }
    assert_eq!(played.reason(0), "Evacuated");
}

#[test]
fn many_bad_disks_cause_no_storm_not_even_as_they_recover() {
    let mut played = serving_at(FeatureLevel(12), 6, 3);
    let before = played.replicas();
    played.show(&[0, 1, 2], errors());
    played.tick(100);
    assert!(played.notice(1).unwrap().message.contains("many disks look bad at once"));
    check_golden("state-11-evacuation", &as_level_11(&played.state));
    played.show(&[0], errors());
    played.tick(30);
    played.show(&[], errors());
    played.tick(100);
    assert!((0..3).all(|n| played.notice(n).is_none()));
    assert_eq!(played.replicas(), before);
}

#[test]
fn pools_are_evacuated_in_turn_and_never_onto_each_other() {
    let mut played = serving(6, 2);
    played.slow = true;
    played.show(&[0, 2], errors());
    played.tick(65);
    assert_eq!([played.reason(0), played.reason(2)], ["Evacuating", "EvacuationHeld"]);
    assert_eq!(played.replicas(), [0, 1, 3]);
    played.slow = false;
    played.tick(3);
    assert_eq!([played.reason(0), played.reason(2)], ["Evacuated", "Evacuated"]);
}

#[test]
fn an_evacuation_without_room_keeps_its_replicas_and_can_be_dismissed_or_turned_off() {
    let mut played = serving(3, 3);
    played.show(&[0], logged(NvmeHealth { used_percent: 120, ..NvmeHealth::default() }));
    played.tick(65);
    assert_eq!((played.reason(0).as_str(), played.members()), ("EvacuationBlocked", vec![0, 1, 2]));
    played.drain(0, Drain::Pool(pool()), false);
    played.tick(100);
    assert_eq!((played.notice(0), &played.replication().misplaced), (None, &None));
    played.show(&[0], errors());
    played.tick(65);
    assert_eq!(played.reason(0), "EvacuationBlocked", "the sign is graver");
    played.ask(Mutation::Balance(BalanceRequest::EvacuateDisks(false))).unwrap();
    played.tick(100);
    assert_eq!(played.notice(0), None);

    let mut alone = serving(1, 1);
    alone.show(&[0], errors());
    alone.tick(65);
    assert_eq!((alone.reason(0).as_str(), &alone.volume().replication), ("EvacuationHeld", &None));
}

#[test]
fn a_named_blank_disk_replaces_a_dead_one_without_a_spare_node() {
    let mut played = serving_at(FeatureLevel(12), 3, 3);
    played.take(0, 0, 0);
    played.kill_disk();
    played.name_disk("/new");
    played.tick(1);
    check_golden("state-11-replacement", &as_level_11(&played.state));
    check_golden(
        "command-11-replacement",
        &played
            .log
            .iter()
            .rfind(|command| matches!(command.body, Body::Survey(_)))
            .unwrap()
            .encode()
            .unwrap(),
    );
    played.change_leader();
    played.tick(20);
    assert!(played.is_renewed(), "{:?}", played.notice(0));
    assert_eq!((played.phase().as_str(), played.members()), ("Online", vec![0, 1, 2]));
    let snapshot = played.state.snapshot_named(&snapshot_name(0)).unwrap();
    assert_eq!(snapshot.replication.as_ref().unwrap().members().count(), 3);
}

impl Played {
    fn name_disks(&mut self, paths: &[&str]) {
        let mut spec = self.state.nodes()[&node(0)].spec.clone();
        spec.pools.get_mut(&pool()).unwrap().disks = paths.iter().map(|path| path.parse().unwrap()).collect();
        self.ask(Mutation::PutNode { name: node(0), uid: None, spec }).unwrap();
    }

    /// Has node 0 report this of its member `/e`, and of its pool while that is listed and after.
    fn show_member(&mut self, member: DiskObserved, listed: Option<&'static str>) {
        self.pool_quirk = Box::new(move |n, wanted, seen| {
            if n == 0 {
                assert!(wanted.may_shrink);
                seen.disks.extend(wanted.disks.iter().map(|disk| (disk.path.parse().unwrap(), sound())));
                seen.disks.insert("/e".parse().unwrap(), member.clone());
                let is_listed = wanted.disks.iter().any(|disk| disk.path == "/e");
                let reason = if is_listed { listed } else { Some("DiskLeaving") };
                seen.problem = reason.map(|reason| Problem { reason: reason.into(), message: "m".into() });
            }
        });
    }
}

#[test]
fn a_dead_member_costs_its_replicas_and_not_its_pool() {
    let mut played = serving(3, 3);
    played.name_disks(&["/d", "/e"]);
    played.show_member(disk(DiskHealth::Faulted, Some("DiskErrors")), Some("DiskMissing"));
    played.tick(70);
    assert_eq!(played.reason(0), "", "the pool is not evacuated");
    played.name_disks(&["/d", "/new"]);
    let on_node_0 = |played: &Played| played.volume().replication.as_ref().unwrap().on(&node(0)).unwrap().id;
    let (lost, pool_id) = (on_node_0(&played), played.state.nodes()[&node(0)].pool_ids[&pool()]);
    played.deviate(move |n, seen| {
        if n == 0 && seen.replica.as_ref().is_some_and(|replica| replica.id == lost) {
            seen.health = VolumeHealth::Faulted { reason: "DiskMissing".into(), message: "m".into() };
        }
    });
    played.tick(20);
    assert_eq!((played.phase().as_str(), played.members()), ("Online", vec![0, 1, 2]));
    assert_ne!(on_node_0(&played), lost);
    let node = &played.state.nodes()[&node(0)];
    assert!(node.replacements.is_empty() && node.evacuations.is_empty() && node.pool_ids[&pool()] == pool_id);
}

#[test]
fn a_dead_member_that_is_listed_first_is_not_taken_for_the_lead() {
    let mut played = serving(3, 3);
    played.name_disks(&["/e", "/d"]);
    played.show_member(disk(DiskHealth::Faulted, Some("DiskErrors")), Some("DiskMissing"));
    played.tick(70);
    assert_eq!(played.reason(0), "", "the pool is not evacuated");
}

#[test]
fn an_evacuation_ends_when_its_member_is_left_out() {
    let mut played = serving(3, 2);
    played.name_disks(&["/d", "/e"]);
    played.show_member(errors(), None);
    played.tick(70);
    assert_eq!(played.reason(0), "Evacuated");
    played.name_disks(&["/d"]);
    played.tick(70);
    assert_eq!(played.reason(0), "");
}

#[test]
fn a_wrong_or_new_path_of_the_old_disk_gives_nothing_up() {
    let mut played = serving(3, 3);
    played.kill_disk();
    for path in ["/typo", "/moved"] {
        played.name_disk(path);
        played.tick(5);
        assert_eq!(played.replication().on(&node(0)).unwrap().id, ReplicaId(1));
    }
    let node = &played.state.nodes()[&node(0)];
    assert!(node.replacements.is_empty() && node.pool_ids[&pool()] == PoolId::from_random(1));
}

#[test]
fn a_replacement_waits_until_sole_copies_are_deleted_or_have_another() {
    let mut played = serving(2, 2);
    let pinned = Selector { node: Some(node(0)), ..Selector::default() };
    played.create(1, VolumeSpec { selector: pinned, ..volume_spec(8) }).unwrap();
    played.lose(1);
    played.kill_disk();
    played.name_disk("/new");
    played.tick(5);
    played.pass(3_600);
    assert!(played.notice(0).unwrap().message.contains("the only usable copy of volume v0, volume v1."));
    played.revive(1);
    played.tick(5);
    assert!(played.notice(0).unwrap().message.contains("the only usable copy of volume v1."));
    assert_eq!(played.replication().on(&node(0)).unwrap().id, ReplicaId(1), "the old disk may come back");
    played.ask(Mutation::DeleteVolume { name: name(1), uid: None, retention: None }).unwrap();
    played.tick(20);
    assert!(played.notice(0).unwrap().message.contains("the only usable copy of v1 in the trash."));
    played.ask(Mutation::AbandonPool { node: node(0), pool: pool() }).unwrap();
    played.tick(20);
    assert!(played.is_renewed(), "{:?}", played.notice(0));
    assert_eq!(played.members(), [0, 1]);
}

#[test]
fn below_its_level_a_replacement_leaves_no_trace() {
    let mut played = serving_at(FeatureLevel(10), 3, 3);
    played.kill_disk();
    played.name_disk("/new");
    played.ask(Mutation::AbandonPool { node: node(0), pool: pool() }).unwrap();
    played.tick(5);
    assert!(played.state.nodes()[&node(0)].replacements.is_empty());
}

#[test]
fn a_closed_pool_with_a_disk_that_stays_is_replaced_only_once_it_is_abandoned() {
    let mut played = serving(3, 3);
    played.replace_one_of_two(PoolHealth::Faulted, sound());
    played.tick(20);
    assert!(!played.is_renewed());
    assert_eq!((played.stage(), played.reason(0).as_str()), (ReplacementStage::Named, "ReplacementBlocked"));
    assert!(played.notice(0).unwrap().message.contains("abandon-pool n0 p --disks-are-lost"));
    played.ask(Mutation::AbandonPool { node: node(0), pool: pool() }).unwrap();
    played.tick(20);
    assert!(played.is_renewed(), "{:?}", played.notice(0));
    assert_eq!(played.members(), [0, 1, 2]);
}

#[test]
fn a_replacement_does_not_begin_while_a_disk_that_stays_is_unusable() {
    let refused =
        |reason| DiskObserved { capacity: sound().capacity, ..disk(DiskHealth::Faulted, Some(reason)) };
    let foreign = ["DiskHoldsForeignData", "DiskOfAnotherPool", "DiskOfAnotherCluster", "DiskNotInUse"];
    let reasons = ["DiskInUse", "DiskNotAdded", "DiskTooSmall", "PoolDamaged"].into_iter().chain(foreign);
    for staying in reasons.map(refused).chain([disk(DiskHealth::Faulted, Some("DiskFailed"))]) {
        let mut played = serving(3, 3);
        played.replace_one_of_two(PoolHealth::Online, staying.clone());
        played.tick(20);
        assert!(!played.is_renewed(), "{staying:?}");
        assert_eq!((played.stage(), played.members()), (ReplacementStage::Named, vec![0, 1, 2]));
    }
}

#[test]
fn a_replica_that_only_its_node_knows_holds_a_replacement_up() {
    let mut played = serving(3, 3);
    played.replace_one_of_two(PoolHealth::Online, sound());
    let other = Selector { node: Some(node(1)), ..Selector::default() };
    played.create(1, VolumeSpec { selector: other, ..volume_spec(8) }).unwrap();
    played.count(2).unwrap();
    played.drain(0, Drain::Node, true);
    let Body::ReportNode(mut said) = report(0, 0, 1, 1_000, BTreeMap::new()) else { unreachable!() };
    let mut observed = played.state.nodes()[&node(0)].observed.clone();
    let found = basalt_desired::UnlistedReplica {
        pool: pool().to_string(),
        id: ReplicaId(9),
        block_size: 512,
        size: 1,
    };
    observed.unlisted.insert(played.state.volume_named(&name(1)).unwrap().id, found);
    said.observed = Some(observed);
    played.apply(Body::ReportNode(said)).unwrap();
    assert_eq!(played.replicas(), [1, 2]);

    // The survey comes before the review that adopts the replica.
    let mut scheduler = Scheduler::new(&played.state);
    let actions = scheduler.survey(&played.state, std::time::Duration::ZERO, BTreeMap::new).unwrap();
    played.apply(Body::Survey(actions)).unwrap();
    assert_eq!(played.stage(), ReplacementStage::SoleCopies("volume v1".into()));
}

#[test]
fn a_renewal_that_the_node_refuses_is_shown_and_ends_with_the_former_list() {
    let mut played = Played::of(1);
    played.kill_disk();
    played.name_disk("/new");
    played.pool_quirk = Box::new(|_, wanted, seen| {
        let problem = Problem { reason: "UnknownVolumes".into(), message: "it holds x".into() };
        seen.problem = matches!(wanted.renewal, Some(Renewal::Replaces(_))).then_some(problem);
        seen.disks.insert("/new".parse().unwrap(), disk(DiskHealth::Offline, Some("DiskBlank")));
    });
    played.tick(5);
    assert_eq!(
        (played.stage(), played.reason(0).as_str()),
        (ReplacementStage::Creating, "ReplacementBlocked")
    );
    assert!(played.notice(0).unwrap().message.contains("it holds x"));
    played.name_disk("/d");
    played.tick(2);
    let node = &played.state.nodes()[&node(0)];
    assert!(node.replacements.is_empty() && node.pool_ids[&pool()] == PoolId::from_random(1));
}

#[test]
fn a_working_replica_makes_way_only_for_enough_sound_others() {
    let troubles: [fn(&mut Played); 3] = [
        |played| played.lose(1),
        |played| played.also_show(|seen| seen.health = PoolHealth::ReadOnly),
        |played| played.also_show(|seen| drop(seen.disks.insert("/d".parse().unwrap(), errors()))),
    ];
    for (case, trouble) in troubles.into_iter().enumerate() {
        let mut played = serving(3, 3);
        played.take(0, 0, 0);
        trouble(&mut played);
        played.tick(65);
        played.replace_one_of_two(PoolHealth::Online, sound());
        trouble(&mut played);
        played.tick(40);
        let kept = played.replication().on(&node(0)).map(|own| (own.id, own.role.is_member()));
        assert_eq!(kept, Some((ReplicaId(1), true)), "case {case}");
        assert_eq!(played.stage(), ReplacementStage::Clearing);

        played.also_show(|_| ());
        played.revive(1);
        played.drain(1, Drain::Pool(pool()), false);
        played.tick(40);
        assert!(played.is_renewed(), "case {case}: {:?}", played.notice(0));
        assert_eq!(played.members(), [0, 1, 2]);
    }
}

#[test]
fn two_replacements_at_once_take_turns() {
    let mut played = serving(3, 3);
    for disks in [["/d", "/e"], ["/new", "/e"]] {
        let mut spec = played.state.nodes()[&node(1)].spec.clone();
        spec.pools.get_mut(&pool()).unwrap().disks = disks.map(|path| path.parse().unwrap()).into();
        played.ask(Mutation::PutNode { name: node(1), uid: None, spec }).unwrap();
    }
    let former = played.state.nodes()[&node(1)].pool_ids[&pool()];
    played.replace_one_of_two(PoolHealth::Online, sound());
    let first = std::mem::replace(&mut played.pool_quirk, Box::new(|_, _, _| {}));
    played.pool_quirk = Box::new(move |n, wanted, seen| {
        let mut disks = [disk(DiskHealth::Offline, Some("DiskBlank")), sound()];
        match wanted.id {
            _ if n != 1 => return first(n, wanted, seen),
            Some(id) if id == former => {}
            _ => (seen.id, disks) = (Some(PoolId::from_random(77)), [sound(), sound()]),
        }
        seen.disks.extend(["/new", "/e"].map(|path| path.parse().unwrap()).into_iter().zip(disks));
    });
    for _ in 0..80 {
        played.tick(1);
        assert!(played.members().len() >= 2);
    }
    assert!(played.is_renewed(), "{:?}", played.notice(0));
    assert_eq!(played.state.nodes()[&node(1)].pool_ids[&pool()], PoolId::from_random(77));
    assert_eq!(played.members(), [0, 1, 2]);
}

#[test]
fn a_working_copy_of_a_snapshot_makes_way_only_for_enough_sound_others() {
    let mut played = serving(3, 3);
    played.take(0, 0, 0);
    played.lose(1);
    // The volume's replica is lost, and leaves at once. The snapshot's copy beside it still works.
    let id = played.state.snapshot_named(&snapshot_name(0)).unwrap().id;
    played.lost = Some((0, played.volume().id));
    played.replace_one_of_two(PoolHealth::Online, sound());
    played.tick(40);
    assert!(!played.replicas().contains(&0));
    assert!(!played.is_renewed());
    assert!(played.state.snapshots()[&id].placements().any(|at| at.node == node(0)));
    played.lost = None;
    played.revive(1);
    played.tick(40);
    assert!(played.is_renewed(), "{:?}", played.notice(0));
}

/// Returns a cluster that replaces a disk of node 0. Its copy of a snapshot has this health, and node 1's
/// has a bad block.
fn replacing_good_holder(replicas: u8, health: VolumeHealth) -> Played {
    let mut played = serving(replicas.into(), replicas);
    played.take(0, 0, 0);
    played.change(VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() }).unwrap();
    played.deviate(move |n, seen| {
        let is_volume = seen.size == Bytes(16 << 20);
        seen.integrity = Some(if is_volume || n != 1 { clean() } else { bad(&[0]) });
        if n == 0 && !is_volume {
            seen.health = health.clone();
        }
    });
    (2..replicas).for_each(|n| played.lose(n));
    played.replace_one_of_two(PoolHealth::Online, sound());
    played.tick(40);
    assert!(!played.is_renewed());
    played
}

#[test]
fn the_only_good_block_of_a_snapshot_holds_a_replacement_up() {
    let mut played = replacing_good_holder(2, VolumeHealth::Online);
    assert_eq!(played.replicas(), [1]);
    let notice = played.notice(0).unwrap().message;
    assert!(notice.contains("only good copy of a block"), "{notice}");
    played.deviate(|_, seen| seen.integrity = Some(clean()));
    played.tick(40);
    assert!(played.is_renewed(), "{:?}", played.notice(0));
}

#[test]
fn a_replacement_names_the_awaited_repair_while_a_third_holder_is_away() {
    let notice = replacing_good_holder(3, VolumeHealth::Online).notice(0).unwrap().message;
    assert!(notice.contains("only good copy of a block"), "{notice}");
}

#[test]
fn a_replacement_does_not_rely_on_a_holder_that_is_to_go() {
    let mut played = serving(4, 3);
    played.take(0, 0, 0);
    played.change(VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() }).unwrap();
    played.deviate(|n, seen| {
        seen.integrity = Some(match n {
            _ if seen.size == Bytes(16 << 20) => clean(),
            0 => bad(&[4096]),
            2 => clean(),
            _ => bad(&[0, 4096]),
        });
    });
    played.drain(2, Drain::Node, true);
    played.tick(40);
    assert_eq!(played.replicas(), [0, 1, 3]);
    played.replace_one_of_two(PoolHealth::Online, sound());
    played.tick(40);
    assert_eq!((played.replicas(), played.is_renewed()), (vec![1, 3], false));
    played.deviate(|_, seen| seen.integrity = Some(clean()));
    played.tick(40);
    assert!(played.is_renewed(), "{:?}", played.notice(0));
}

#[test]
fn a_person_can_give_up_the_only_good_block_on_a_dead_second_disk() {
    for keeps_snapshot in [false, true] {
        let unreadable = VolumeHealth::Unavailable { reason: "DiskMissing".into(), message: "m".into() };
        let mut played = replacing_good_holder(2, unreadable);
        let abandon = || Mutation::AbandonPool { node: node(0), pool: pool() };
        assert!(matches!(played.ask(abandon()), Err(Refusal::PoolOnline { .. })));
        let notice = played.notice(0).unwrap().message;
        assert!(notice.contains("delete the snapshot"), "{notice}");
        if keeps_snapshot {
            let closed = Box::new(|n: u8, _: &basalt_desired::DesiredPool, seen: &mut PoolObserved| {
                if n == 0 {
                    seen.health = PoolHealth::Faulted;
                }
            });
            let open = std::mem::replace(&mut played.pool_quirk, closed);
            played.tick(5);
            played.ask(abandon()).unwrap();
            played.tick(5);
            played.pool_quirk = open;
        } else {
            played.ask(Mutation::DeleteSnapshot { name: snapshot_name(0), uid: None }).unwrap();
        }
        played.tick(40);
        assert!(played.is_renewed(), "{:?}", played.notice(0));
        assert_eq!(played.state.snapshot_named(&snapshot_name(0)).is_some(), keeps_snapshot);
    }
}

#[test]
fn the_only_copy_of_a_trash_entry_holds_a_replacement_up() {
    for (replicas, is_sole) in [(1, true), (2, false)] {
        let mut played = serving(2, replicas);
        played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
        played.replace_one_of_two(PoolHealth::Online, sound());
        played.tick(5);
        assert_eq!(played.is_renewed(), !is_sole);
        if is_sole {
            assert_eq!(played.stage(), ReplacementStage::SoleCopies("v0 in the trash".into()));
            played.ask(Mutation::PurgeTrash { id: None }).unwrap();
            played.tick(5);
            assert!(played.is_renewed(), "{:?}", played.notice(0));
        }
    }
}
