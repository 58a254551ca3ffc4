//! Keys of links: which are authenticated, and how clear-text ones are replaced.

use basalt_model::Mutation;

use super::played::*;
use super::*;

/// Cluster with three nodes, and so many volumes of three replicas.
fn with_volumes(level: FeatureLevel, volumes: u8) -> Played {
    let mut played = Played::of_level(level, 3);
    (0..volumes).for_each(|n| played.create(n, VolumeSpec { thin: true, ..replicated(3) }).unwrap());
    played
}

impl Played {
    /// Keys of the replicas on node 0 that have this flag.
    fn keys(&self, authenticated: bool) -> Vec<LinkKey> {
        let orders = self.state.desired(&node(0)).unwrap().volumes.into_iter();
        let replicated = orders.filter_map(|order| order.replication);
        replicated.filter(|order| order.authenticated == authenticated).map(|order| order.key).collect()
    }

    fn last_schedule(&self) -> &Command {
        self.log.iter().rfind(|command| matches!(command.body, Body::Schedule(_))).unwrap()
    }
}

#[test]
fn keys_of_a_new_cluster_are_authenticated_from_the_start() {
    let mut played = Played::of(3);
    played.create(0, replicated(1)).unwrap();
    played.take(0, 0, 0);
    played.count(3).unwrap();
    played.create(1, replicated(3)).unwrap();
    played.take(1, 1, 0);
    played.tick(3);
    assert_eq!((played.keys(true).len(), played.keys(false)), (4, vec![]));
    assert!(played.log.iter().all(|command| !format!("{command:?}").contains("Rekey")));
    let replicates = played.log.iter().find(|command| format!("{command:?}").contains("Replicate("));
    check_golden("command-12-replicate", &replicates.unwrap().encode().unwrap());
}

#[test]
fn a_volume_and_its_snapshot_get_new_keys_with_the_level_and_only_once() {
    let mut played = with_volumes(FeatureLevel(12), 1);
    played.take(0, 0, 0);
    played.tick(3);
    played.state = State::decode(&as_level_11(&played.state)).unwrap();
    let (former, before) = (played.keys(false), played.volume().clone());
    assert_eq!((former.len(), played.keys(true)), (2, vec![]));
    played.apply(Body::SetFeatureLevel { level: FeatureLevel(12) }).unwrap();
    played.tick(1);
    let keys = played.keys(true);
    assert!(keys.len() == 2 && keys.iter().all(|key| !former.contains(key)));
    assert!(played.volume().epoch > before.epoch);
    assert_eq!((played.cause(), played.target(), played.phase()), ("Rekeyed", Some(0), "Online".into()));
    assert_eq!(played.replication().set_version, before.replication.unwrap().set_version);
    let rekey = played.last_schedule().clone();
    check_golden("command-12-rekey", &rekey.encode().unwrap());
    check_golden("state-12-links", &played.state.encode().unwrap());
    assert_eq!(Command::decode(&rekey.encode().unwrap()).unwrap(), rekey);

    let revision = played.state.revision();
    played.change_leader();
    played.tick(5);
    assert_eq!(played.state.revision(), revision);
}

#[test]
fn takeovers_are_paced_and_a_new_leader_goes_on() {
    let mut played = with_volumes(FeatureLevel::FLOOR, 40);
    let former = played.keys(true);
    let replaced = |played: &Played| played.keys(true).iter().filter(|key| !former.contains(key)).count();
    played.ask(Mutation::RotateLinkKeys { name: None }).unwrap();
    assert_eq!(replaced(&played), 16);
    played.tick(1);
    assert_eq!(replaced(&played), 32);
    played.change_leader();
    played.tick(1);
    assert_eq!(replaced(&played), 40);
}

/// Raises a stored state of level 11 to the floor. Node 1 serves its volume, which has no key. Node 0 has the
/// other in-sync replica and is not heard yet. Node 2 has a stale replica and is lost.
fn raised_from_level_11() -> Played {
    let mut played = Played::of_level(FeatureLevel::FLOOR, 0);
    played.state = State::decode(include_bytes!("../../golden/state-11-rebalance")).unwrap();
    played.blocks = &[512; 4];
    played.down.insert(2);
    played.unheard.insert(0);
    played.apply(Body::SetFeatureLevel { level: FeatureLevel::FLOOR }).unwrap();
    played.change_leader();
    played
}

#[test]
fn an_old_volume_gets_its_key_without_a_link_and_keeps_its_replicas() {
    let mut played = raised_from_level_11();
    let (former, before) = (played.keys(false), played.volume().clone());
    // A mirror without links asks to drop the other replica.
    played.reaches = Box::new(|from, to| from == to);
    played.deviate(|_, seen| seen.replica.iter_mut().for_each(|replica| replica.silent_target = None));
    played.tick(60);
    assert_eq!(
        (played.keys(true), played.members(), played.volume().epoch),
        (vec![], vec![0, 1], before.epoch)
    );

    // A daemon of this release starts no mirror without a key.
    played.reaches = Box::new(|_, _| true);
    played.deviate(|_, seen| seen.replica.iter_mut().for_each(|replica| replica.mirror = None));
    played.unheard.clear();
    played.tick(1);
    assert!(played.keys(false).is_empty() && played.keys(true) != former);
    assert!(played.volume().epoch > before.epoch);
    played.deviate(|_, _| {});
    assert_eq!((played.cause(), played.target(), played.members()), ("Rekeyed", Some(1), vec![0, 1]));
    assert_eq!(played.replication().set_version, before.replication.unwrap().set_version);
}

#[test]
fn an_old_volume_waits_for_its_key_only_until_a_silent_node_is_lost() {
    let mut played = raised_from_level_11();
    played.lose(0);
    played.tick(1);
    assert_eq!((played.keys(false), played.members()), (vec![], vec![1]));
}

/// Gives a new leader the same state with keys that have travelled.
fn expose_keys(played: &mut Played) {
    played.state = State::decode(without_link_keys(played.state.encode().unwrap()).as_bytes()).unwrap();
    played.change_leader();
}

#[test]
fn an_old_volume_whose_target_is_down_gets_a_key_and_fails_over() {
    let mut played = Played::serving(3, 3);
    expose_keys(&mut played);
    played.lose(0);
    played.tick(15);
    assert_eq!((played.keys(false), played.members()), (vec![], vec![1, 2]));
    assert!(matches!(played.target(), Some(1 | 2)));
}

#[test]
fn an_old_volume_leaves_its_stale_target_and_then_gets_a_key() {
    let mut played = Played::serving(3, 3);
    // The mirror drops its own replica while no other one can take over.
    played.unheard.extend([1, 2]);
    played.reaches = Box::new(|_, to| to != 0);
    played.tick(1);
    assert_eq!((played.target(), played.members()), (Some(0), vec![1, 2]));
    expose_keys(&mut played);
    played.unheard.clear();
    played.tick(3);
    assert_eq!((played.keys(false), played.members()), (vec![], vec![1, 2]));
    assert!(matches!(played.target(), Some(1 | 2)));
}

#[test]
fn an_old_volume_gets_a_key_when_it_is_restored_from_the_trash() {
    let mut played = with_volumes(FeatureLevel::FLOOR, 1);
    let (id, retention) = (played.volume().id, Some(RunningTime(3_600_000)));
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention }).unwrap();
    played.tick(1);
    expose_keys(&mut played);
    played.tick(3);
    let spec = VolumeSpec { thin: true, ..replicated(3) };
    played.ask(Mutation::CreateVolume { name: name(0), uid: None, adopt: Some(id), spec }).unwrap();
    played.tick(5);
    assert_eq!((played.keys(false), played.members()), (vec![], vec![0, 1, 2]));
    assert_eq!(played.phase(), "Online");
}

#[test]
fn a_key_that_was_sent_in_clear_text_stays_marked_when_a_command_copies_it() {
    let mut played = Played::of(3);
    played.create(0, replicated(1)).unwrap();
    played.take(0, 0, 0);
    let (mut state, first) = (played.state.clone(), played.log.len());
    played.count(3).unwrap();
    let takes_key = |command: &Command| format!("{command:?}").contains("Replicate(");
    let last = played.log.iter().rposition(takes_key).unwrap();
    for command in &played.log[first..=last] {
        let command = Command::decode(without_link_keys(command.encode().unwrap()).as_bytes()).unwrap();
        state.apply(Revision(state.revision().0 + 1), &command).result.unwrap();
    }
    played.state = state;
    assert_eq!((played.keys(false).len(), played.keys(true)), (2, vec![]));
}

#[test]
fn a_rotation_replaces_the_keys_of_a_volume_and_its_snapshot_or_of_all() {
    let mut played = with_volumes(FeatureLevel(13), 2);
    played.take(0, 0, 0);
    played.tick(3);
    let rotate = |played: &mut Played, name| played.ask(Mutation::RotateLinkKeys { name });
    played.apply(Body::SetFeatureLevel { level: FeatureLevel(14) }).unwrap();
    assert!(rotate(&mut played, Some(name(9))).is_err());
    for (name, kept) in [(Some(name(0)), 1), (None, 0)] {
        let (former, epoch) = (played.keys(true), played.volume().epoch);
        played.unheard.insert(2);
        rotate(&mut played, name).unwrap();
        played.tick(2);
        assert!(played.replication().link_key_expired, "an in-sync replica would not hear of the key");
        if kept == 1 {
            let asked =
                played.log.iter().rfind(|command| matches!(command.body, Body::RotateLinkKeys { .. }));
            check_golden("command-14-rotate-links", &asked.unwrap().encode().unwrap());
            check_golden("state-14-expired-links", &played.state.encode().unwrap());
        }
        played.unheard.clear();
        played.change_leader();
        played.tick(3);
        let keys = played.keys(true);
        assert_eq!((keys.len(), keys.iter().filter(|key| former.contains(key)).count()), (3, kept));
        assert!(played.volume().epoch > epoch && !played.replication().link_key_expired);
        assert_eq!((played.members(), played.phase()), (vec![0, 1, 2], "Online".into()));
    }
}

#[test]
fn an_expired_key_survives_neither_in_a_new_snapshot_nor_in_the_trash() {
    let mut played = Played::of(3);
    (0..2).for_each(|n| played.create(n, VolumeSpec { thin: true, ..replicated(3) }).unwrap());
    let (former, trashed) = (played.keys(true), played.state.volume_named(&name(1)).unwrap().id);
    let retention = Some(RunningTime(3_600_000));
    played.ask(Mutation::DeleteVolume { name: name(1), uid: None, retention }).unwrap();
    played.unheard.insert(2);
    played.tick(1);
    played.ask(Mutation::RotateLinkKeys { name: None }).unwrap();
    played.take(0, 0, 0);
    played.unheard.clear();
    played.tick(3);
    let spec = VolumeSpec { thin: true, ..replicated(3) };
    played.ask(Mutation::CreateVolume { name: name(1), uid: None, adopt: Some(trashed), spec }).unwrap();
    played.tick(5);
    let keys = played.keys(true);
    assert!(keys.len() == 3 && keys.iter().all(|key| !former.contains(key)));
}
