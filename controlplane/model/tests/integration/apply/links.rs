//! Keys of links: which are authenticated, and how clear-text ones are replaced.

use basalt_model::Mutation;

use super::played::*;
use super::*;

/// Cluster at level 11 with three nodes, and so many volumes of three replicas.
fn before_the_upgrade(volumes: u8) -> Played {
    let mut played = Played::of_level(FeatureLevel::MAINTENANCE, 3);
    (0..volumes).for_each(|n| played.create(n, VolumeSpec { thin: true, ..replicated(3) }).unwrap());
    played
}

impl Played {
    fn raise_level(&mut self) {
        self.apply(Body::SetFeatureLevel { level: FeatureLevel::SECURITY }).unwrap();
    }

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
    let mut played = before_the_upgrade(1);
    played.take(0, 0, 0);
    played.tick(3);
    let (former, before) = (played.keys(false), played.volume().clone());
    assert_eq!((former.len(), played.keys(true)), (2, vec![]));
    played.raise_level();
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
    let mut played = before_the_upgrade(40);
    played.raise_level();
    played.tick(1);
    assert_eq!(played.keys(true).len(), 16);
    played.tick(1);
    assert_eq!(played.keys(true).len(), 32);
    played.change_leader();
    played.tick(1);
    assert_eq!(played.keys(false), []);
}

#[test]
fn a_rekey_waits_for_an_in_sync_replica_that_would_not_hear_of_it_and_not_for_a_stale_one() {
    let mut played = before_the_upgrade(1);
    played.unheard.insert(2);
    played.raise_level();
    played.tick(3);
    assert_eq!((played.keys(true), played.members()), (vec![], vec![0, 1, 2]));
    played.lose(2);
    played.tick(1);
    assert_eq!((played.keys(false), played.members()), (vec![], vec![0, 1]));
}

#[test]
fn a_key_that_a_snapshot_takes_from_its_volume_stays_clear_text_although_the_level_has_risen() {
    let mut played = Played::of_level(FeatureLevel::MAINTENANCE, 3);
    played.create(0, replicated(1)).unwrap();
    played.take(0, 0, 0);
    let (mut state, first) = (played.state.clone(), played.log.len());
    played.count(3).unwrap();
    let takes_key = |command: &Command| format!("{command:?}").contains("Replicate(");
    let last = played.log.iter().rposition(takes_key).unwrap();
    let raise = Command::new(Timestamp(1), None, Body::SetFeatureLevel { level: FeatureLevel::SECURITY });
    for command in played.log[first..last].iter().chain([&raise, &played.log[last]]) {
        state.apply(Revision(state.revision().0 + 1), command).result.unwrap();
    }
    played.state = state;
    assert_eq!((played.keys(false).len(), played.keys(true)), (2, vec![]));
}

#[test]
fn a_rotation_replaces_the_keys_of_a_volume_and_its_snapshot_or_of_all() {
    let mut played = Played::of_level(FeatureLevel::LOGINS, 3);
    (0..2).for_each(|n| played.create(n, VolumeSpec { thin: true, ..replicated(3) }).unwrap());
    played.take(0, 0, 0);
    played.tick(3);
    let rotate = |played: &mut Played, name| played.ask(Mutation::RotateLinkKeys { name });
    assert!(matches!(rotate(&mut played, None), Err(Refusal::FeatureLevel { .. })));
    played.apply(Body::SetFeatureLevel { level: FeatureLevel::LINK_ROTATION }).unwrap();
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
