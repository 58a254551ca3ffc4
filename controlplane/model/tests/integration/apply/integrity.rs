//! Checksums: their settings and space, requests for scrubs, and summaries of reports.

use super::caches::assert_refused;
use super::played::*;
use super::*;

const DAY_MS: u64 = 24 * 3_600_000;

fn with(checksums: Option<bool>) -> VolumeSpec {
    replicated(1).with_checksums(checksums)
}

pub(super) fn clean() -> IntegrityReport {
    IntegrityReport { unverified: Some(0), ..IntegrityReport::default() }
}

pub(super) fn bad(offsets: &[u64]) -> IntegrityReport {
    let bad = offsets.len() as u64;
    IntegrityReport { bad, found: bad, bad_offsets: offsets.into(), ..clean() }
}

impl Played {
    /// Cluster with two replicas of volume 0 and of its snapshot, which is smaller.
    fn checksummed() -> Self {
        Self::checksummed_at(FeatureLevel::FLOOR)
    }

    fn checksummed_at(level: FeatureLevel) -> Self {
        let mut played = Self::of_level(level, 2);
        played.create(0, replicated(2)).unwrap();
        played.take(0, 0, 0);
        played.change(VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() }).unwrap();
        played
    }

    /// Has each node report about its copies of the volume and of the snapshot.
    fn find(&mut self, volume: [IntegrityReport; 2], snapshot: [IntegrityReport; 2]) -> Integrity {
        self.deviate(move |n, seen| {
            let reports = if seen.size == Bytes(16 << 20) { &volume } else { &snapshot };
            seen.integrity = Some(reports[usize::from(n)].clone());
        });
        self.integrity()
    }

    /// Cluster in which node 2 has replaced the absent node 1, from a bad source, and has yet to count.
    fn with_poisoned_copy() -> Self {
        let mut played = Self::checksummed();
        played.blocks = &[512; 3];
        played.add_node(2, "");
        played.find_in_snapshot([bad(&[0]), clean(), IntegrityReport::default()]);
        played.lose(1);
        played.pass(600);
        played.pass(5);
        assert_eq!(played.replicas(), [0, 2]);
        played
    }

    /// Cluster with three holders of a snapshot whose volume is deleted, to which three nodes can be added.
    fn with_lone_snapshot() -> Self {
        let mut played = Self::of_level(FeatureLevel::SUPPORTED, 3);
        played.blocks = &[512; 6];
        played.create(0, replicated(3)).unwrap();
        played.take(0, 0, 0);
        played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
        played
    }

    /// Loses nodes 1 to 4 and adds nodes 3 to 5, which fills the snapshot's list of holders.
    fn replace_holders_in_turn(&mut self) {
        self.lose(1);
        for n in 3..6 {
            self.lose(n - 1);
            self.pass(600);
            self.add_node(n, "");
            self.tick(40);
        }
    }

    /// Has each node report about its copy of the snapshot. Returns the nodes that hold it afterwards.
    fn find_in_snapshot(&mut self, reports: [IntegrityReport; 3]) -> Vec<u8> {
        self.deviate(move |n, seen| {
            let is_volume = seen.size == Bytes(16 << 20);
            seen.integrity = Some(if is_volume { clean() } else { reports[usize::from(n)].clone() });
        });
        self.pass(5);
        nodes_of(self.snapshot_copies().members())
    }

    fn snapshot_copies(&self) -> &Replication {
        self.state.snapshot_named(&snapshot_name(0)).unwrap().replication.as_ref().unwrap()
    }

    fn assert_awaits_repair_from(&self, n: u8) {
        let problem = self.snapshot_copies().misplaced.clone().unwrap();
        assert_eq!(problem.reason.as_str(), "AwaitingRepair");
        assert!(problem.message.contains(&format!("pool {} of node {}", pool(), node(n))), "{problem:?}");
        assert_eq!(self.snapshot_copies().obstacle(), Some(problem.message));
    }

    fn integrity(&self) -> Integrity {
        self.volume().integrity.clone().unwrap()
    }

    fn set_checksums(&mut self, on: bool) -> Result<(), Refusal> {
        self.change(VolumeChange::from(PolicyPatch { checksums: Some(on), ..PolicyPatch::default() }))
    }

    fn set_interval(&mut self, seconds: u64) -> Result<(), Refusal> {
        self.change(VolumeChange::from(PolicyPatch {
            scrub_interval: Some(seconds),
            ..PolicyPatch::default()
        }))
    }

    fn scrub(&mut self) -> Result<(), Refusal> {
        self.ask(Mutation::ScrubVolume { name: name(0) })
    }

    fn policies(&self) -> Vec<VolumePolicy> {
        self.state.desired(&node(0)).unwrap().volumes.into_iter().map(|order| order.policy).collect()
    }
}

#[test]
fn nothing_about_checksums_is_stored_below_their_level() {
    let mut played = Played::of_level(FeatureLevel(15), 2);
    played.deviate(|_, seen| seen.integrity = Some(clean()));
    played.create(0, with(Some(false))).unwrap();
    played.create(1, replicated(2)).unwrap();
    played.set_checksums(false).unwrap();
    for refused in [played.create(2, with(Some(true))), played.set_checksums(true), played.set_interval(0)] {
        assert_refused(refused, "raise-level 16");
    }
    let stored = String::from_utf8(played.state.encode().unwrap()).unwrap();
    assert!(!stored.contains("checksums") && !stored.contains("integrity"), "{stored}");
}

#[test]
fn a_volume_gains_checksums_with_its_snapshots_and_never_loses_them() {
    let mut played = Played::of(1);
    played.create(0, with(Some(false))).unwrap();
    played.take(0, 0, 0);
    assert_refused(played.scrub(), "set spec.checksums");
    played.set_checksums(true).unwrap();
    assert_refused(played.set_checksums(false), "cannot be turned off");
    assert_refused(played.set_interval(59), "from 1m");
    played.set_interval(60).unwrap();
    let policy = VolumePolicy { checksums: true, scrub_interval: Some(60), ..VolumePolicy::default() };
    assert_eq!(played.policies(), vec![policy; 2]);
    let adopt = Some(played.volume().id);
    let back = |checksums| Mutation::CreateVolume { name: name(0), uid: None, adopt, spec: with(checksums) };
    for end in [
        Mutation::ReleaseVolume { name: name(0), uid: None },
        Mutation::DeleteVolume { name: name(0), uid: None, retention: None },
    ] {
        played.ask(end).unwrap();
        assert_refused(played.ask(back(Some(false))), "spec.checksums must be true or absent");
        played.ask(back(None)).unwrap();
        assert_eq!(played.policies(), vec![VolumePolicy { checksums: true, ..VolumePolicy::default() }; 2]);
    }
}

#[test]
fn a_restored_volume_follows_its_snapshot() {
    let (on, off) = (Some(true), Some(false));
    for (origin, thin, asked, has) in [
        (off, true, None, false),
        (off, true, on, true),
        (None, false, None, true),
        (None, false, off, false),
        (None, true, off, true),
    ] {
        let mut played = Played::of(1);
        played.create(0, with(origin)).unwrap();
        played.take(0, 0, 0);
        let spec = VolumeSpec { thin, source: Some(snapshot_name(0)), ..with(asked) };
        played.create(1, spec.clone()).unwrap();
        let stored = &played.state.volume_named(&name(1)).unwrap().spec;
        assert_eq!((stored.has_checksums(), stored.change_to(&spec)), (has, VolumeChange::default()));
    }
}

#[test]
fn the_table_is_reserved_while_a_pool_has_checksums() {
    // The pool has 1000 MiB, and its table one extent of 4 MiB.
    let sized = |mib, checksums| volume_spec(mib).with_checksums(Some(checksums));
    let mut played = Played::of(1);
    played.show(&[0], super::disks::sound());
    played.pass(0);
    assert_refused(played.create(0, sized(1_000, true)), "996Mi free");
    played.create(1, sized(8, true)).unwrap();
    assert_refused(played.create(0, sized(992, false)), "988Mi free");
    played.ask(Mutation::DeleteVolume { name: name(1), uid: None, retention: None }).unwrap();
    played.create(0, sized(1_000, false)).unwrap();
    assert_refused(played.set_checksums(true), "0Mi free, and 4Mi are needed");
}

#[test]
fn a_request_lasts_until_the_volume_and_every_holder_have_scrubbed() {
    let mut played = Played::checksummed();
    assert_eq!(played.integrity().overdue_at, Some(Timestamp(1 + 14 * DAY_MS)));
    played.scrub().unwrap();
    let scrubbed_request = played.volume().scrub_request.unwrap();
    assert!(played.policies().iter().all(|policy| policy.scrub_request == Some(scrubbed_request)));
    let done = |at| IntegrityReport { scrubbed_request, scrubbed_at: Some(at), repaired: 1, ..clean() };
    assert!(played.find([clean(), clean()], [done(7), done(8)]).scrub_requested);
    assert!(played.find([done(9), done(9)], [done(7), clean()]).scrub_requested);
    let all = played.find([done(9), done(9)], [done(7), done(8)]);
    assert_eq!((all.state, all.scrub_requested, all.repaired), (IntegrityState::Verified, false, 3));
    assert_eq!(all.scrubbed_at, Some(Timestamp(7_000)));
    assert_eq!([6_999, 7_000].map(|ms| all.is_overdue(Timestamp(ms + 14 * DAY_MS))), [false, true]);
    played.set_interval(0).unwrap();
    assert_eq!(played.integrity().overdue_at, None);
}

#[test]
fn a_block_is_lost_only_if_every_in_sync_copy_is_bad() {
    let mut played = Played::checksummed();
    let all = played.find([bad(&[0]), bad(&[4096])], [clean(), clean()]);
    assert_eq!((all.state, all.bad, all.lost), (IntegrityState::Repairing, 2, 0));
    let all = played.find([bad(&[0]), clean()], [bad(&[4096, 8192]), bad(&[8192])]);
    assert_eq!((all.state, all.found, all.lost), (IntegrityState::Damaged, 4, 1));
    assert!(
        all.problem().unwrap().message.contains(&format!("offset 8192 of snapshot {}", snapshot_name(0)))
    );
    played.ask(Mutation::DeleteSnapshot { name: snapshot_name(0), uid: None }).unwrap();
    assert_eq!(played.integrity().lost, 0);
    played.lose(1);
    assert_eq!(played.integrity().damage[0].lost_offsets, [0]);
}

#[test]
fn found_blocks_stay_counted_while_their_replica_is_out_of_sync() {
    for (level, while_away) in [(FeatureLevel(19), 0), (FeatureLevel::RELEASE_0_3, 4)] {
        let mut played = Played::of_level(level, 2);
        played.create(0, replicated(2)).unwrap();
        played
            .deviate(|n, seen| seen.integrity = Some(IntegrityReport { found: 4 * u64::from(n), ..clean() }));
        assert_eq!(played.integrity().found, 4);
        played.lose(1);
        assert_eq!((played.members(), played.integrity().found), (vec![0], while_away));
        played.revive(1);
        played.pass(60);
        assert_eq!((played.members(), played.integrity().found), (vec![0, 1], 4));
    }
}

#[test]
fn only_lost_blocks_of_the_volume_itself_are_to_be_overwritten() {
    let mut played = Played::checksummed();
    for (second, offset, remedy) in [
        (bad(&[0]), "offset 0 on node", "return, overwrite"),
        (clean(), "offset 8192 of snapshot", "return, delete the snapshot; do not overwrite"),
    ] {
        let all = played.find([bad(&[0]), second], [bad(&[8192]), bad(&[8192])]);
        let said = all.problem().unwrap().message;
        assert!(said.contains(offset) && said.contains(remedy), "{said}");
    }
}

#[test]
fn lost_blocks_stay_known_until_a_restarted_daemon_has_counted() {
    let mut played = Played::checksummed();
    assert_eq!(played.find([bad(&[0]), bad(&[0])], [clean(), clean()]).lost, 1);
    assert_eq!(played.find([IntegrityReport::default(), bad(&[0])], [clean(), clean()]).lost, 1);
    assert_eq!(played.find([clean(), bad(&[0])], [clean(), clean()]).lost, 0);
}

#[test]
fn a_replaced_holder_stays_until_its_block_is_fetched_or_bad_there_too() {
    for end in [clean(), bad(&[0])] {
        let mut played = Played::with_poisoned_copy();
        assert_eq!(played.find_in_snapshot([bad(&[0]), clean(), bad(&[0])]), [0, 1, 2]);
        assert_eq!(played.integrity().state, IntegrityState::Repairing);
        played.revive(1);
        assert_eq!(played.find_in_snapshot([bad(&[0]), bad(&[4096]), bad(&[0])]), [0, 1, 2]);
        assert_eq!(played.find_in_snapshot([end.clone(), end.clone(), end]), [0, 2]);
    }
}

#[test]
fn a_holder_makes_way_on_its_node_only_after_the_repair() {
    let mut played = Played::checksummed();
    played.find_in_snapshot([bad(&[0]), clean(), clean()]);
    let (mut spec, second) = (node_spec(false), PoolName::new("q").unwrap());
    let disks = vec![DiskPath::new("/e").unwrap()];
    spec.pools.insert(second.clone(), PoolSpec { disks, ..spec.pools[&pool()].clone() });
    played.ask(Mutation::PutNode { name: node(1), uid: None, spec }).unwrap();
    played.drain(1, Drain::Pool(pool()), true);
    for count in [1, 2] {
        played.count(count).unwrap();
        played.tick(40);
    }
    let pool_on_1 = |set: &Replication| set.on(&node(1)).map(|copy| copy.placement.pool.clone());
    assert_eq!(pool_on_1(played.replication()), Some(second.clone()));
    assert_eq!(pool_on_1(played.snapshot_copies()), Some(pool()));
    // The daemon restarts meanwhile.
    played.lose(1);
    played.tick(5);
    assert_eq!(pool_on_1(played.snapshot_copies()), Some(pool()));
    played.revive(1);
    played.tick(40);
    played.assert_awaits_repair_from(1);
    played.find_in_snapshot([clean(), clean(), clean()]);
    played.tick(40);
    assert_eq!(pool_on_1(played.snapshot_copies()), Some(second));
    assert_eq!(played.snapshot_copies().misplaced, None);
}

#[test]
fn a_good_holder_beside_a_clone_lets_another_go() {
    let mut played = Played::of_level(FeatureLevel::SUPPORTED, 3);
    played.create(0, replicated(1)).unwrap();
    played.take(0, 0, 0);
    let size = Bytes(16 << 20);
    played.change(VolumeChange { size: Some(size), ..VolumeChange::default() }).unwrap();
    let source = Some(snapshot_name(0));
    played.create(1, VolumeSpec { thin: true, size, source, ..replicated(2) }).unwrap();
    played.tick(40);
    assert_eq!(played.find_in_snapshot([clean(), clean(), bad(&[0])]), [0, 1]);
    played.drain(0, Drain::Node, true);
    played.tick(40);
    assert_eq!(played.replicas(), [2]);
    assert_eq!(nodes_of(played.snapshot_copies().members()), [1, 2]);
}

#[test]
fn an_abandoned_holder_goes_with_the_last_good_block() {
    let mut played = Played::with_poisoned_copy();
    played.ask(Mutation::AbandonNode { name: node(1) }).unwrap();
    assert_eq!(played.find_in_snapshot([bad(&[0]), clean(), bad(&[0])]), [0, 2]);
    assert_eq!(played.integrity().state, IntegrityState::Damaged);
}

#[test]
fn an_absent_replica_goes_to_the_trash_if_it_may_have_the_only_good_block() {
    for (absent, others, saved) in [(clean(), bad(&[0]), 1), (bad(&[0]), clean(), 0)] {
        let mut played = Played::of_level(FeatureLevel::SUPPORTED, 2);
        played.create(0, replicated(2)).unwrap();
        played.blocks = &[512; 3];
        played.add_node(2, "");
        played.deviate(move |n, seen| {
            seen.integrity = Some(if n == 1 { absent.clone() } else { others.clone() });
        });
        played.lose(1);
        played.pass(600);
        played.pass(5);
        assert_eq!(played.replicas(), [0, 2]);
        played.revive(1);
        assert_eq!(played.state.trash().entries().len(), saved);
    }
}

#[test]
fn an_absent_holder_frees_its_slot_only_while_another_is_available() {
    let mut played = Played::with_lone_snapshot();
    played.lose(1);
    for n in 3..6 {
        played.lose(n - 1);
        played.pass(600);
        if n == 5 {
            played.unheard.extend([0, 5]);
        }
        played.add_node(n, "");
        played.tick(40);
    }
    let holders = |played: &Played| nodes_of(played.snapshot_copies().members());
    assert_eq!(holders(&played), [0, 1, 2, 3, 4, 5]);
    played.unheard.clear();
    played.tick(5);
    assert_eq!(holders(&played), [0, 1, 2, 3, 5]);
}

#[test]
fn a_holder_that_no_repair_needs_frees_its_slot_first() {
    let mut played = Played::with_lone_snapshot();
    played.deviate(|n, seen| seen.integrity = Some(if n == 4 { clean() } else { bad(&[0]) }));
    played.replace_holders_in_turn();
    assert_eq!(nodes_of(played.snapshot_copies().members()), [0, 1, 2, 4, 5]);
}

#[test]
fn a_new_copy_waits_for_a_slot_until_a_needed_holder_has_repaired_or_is_abandoned() {
    for is_abandoned in [false, true] {
        let mut played = Played::with_lone_snapshot();
        played.deviate(|n, seen| seen.integrity = Some(if n == 0 || n == 5 { bad(&[0]) } else { clean() }));
        played.replace_holders_in_turn();
        assert_eq!(nodes_of(played.snapshot_copies().members()), [0, 1, 2, 3, 4, 5]);
        played.assert_awaits_repair_from(4);
        played.blocks = &[512; 7];
        played.add_node(6, "");
        if is_abandoned {
            played.ask(Mutation::AbandonNode { name: node(4) }).unwrap();
        } else {
            played.revive(4);
            played.deviate(|_, seen| seen.integrity = Some(clean()));
        }
        played.tick(40);
        assert_eq!(played.snapshot_copies().online_members().count(), 3);
        assert_eq!(played.snapshot_copies().misplaced, None);
    }
}

#[test]
fn progress_takes_few_commits() {
    let mut played = Played::of(1);
    played.create(0, replicated(1)).unwrap();
    let before = played.log.len();
    for percent in 0..=100_u8 {
        let adopted = 1_000 * u64::from(percent);
        let (scrub_percent, unverified) = (Some(percent), Some(100_000 - adopted));
        played.deviate(move |_, seen| {
            seen.integrity = Some(IntegrityReport { scrub_percent, unverified, adopted, ..clean() })
        });
    }
    assert!(played.log.len() - before < 30);
    assert_eq!((played.integrity().scrub_percent, played.integrity().unverified), (Some(100), 0));
}

#[test]
fn golden_checksums_stay_readable() {
    let mut played = Played::checksummed_at(FeatureLevel(16));
    played.set_interval(3_600).unwrap();
    played.scrub().unwrap();
    let commands = played.log.iter().filter(|command| match &command.body {
        Body::UpdateVolume { change, .. } => change.settings.scrub_interval.is_some(),
        body => matches!(body, Body::CreateVolume(_) | Body::ScrubVolume { .. }),
    });
    for (command, kind) in commands.zip(["create", "interval", "scrub"]) {
        check_golden(&format!("command-16-{kind}"), &command.encode().unwrap());
    }
    let full = IntegrityReport {
        unverified: Some(1),
        adopted: 2,
        scrub_percent: Some(30),
        scrubbed_at: Some(4),
        scrubbed_request: 5,
        repaired: 6,
        conflicts: 7,
        ..bad(&[4096])
    };
    played.find([full, bad(&[4096])], [bad(&[0]), clean()]);
    check_golden("state-16-checksums", &played.state.encode().unwrap());
    played.change_leader();
}
