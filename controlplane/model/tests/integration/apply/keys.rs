//! Keys of encrypted volumes: creation, families, rotation, destruction, and locked replicas.

use super::played::*;
use super::*;

fn encrypted(replicas: u8) -> VolumeSpec {
    VolumeSpec { encrypted: true, ..replicated(replicas) }
}

fn wrap(id: KeyId, version: u32) -> WrappedKey {
    WrappedKey { id, check: KeyCheck([7; 16]), version, wrap: format!("secret:{version}") }
}

impl Played {
    /// Cluster that serves volume 0, encrypted, from two of three nodes.
    fn with_key() -> (Self, KeyId) {
        Self::with_key_at(FeatureLevel::FLOOR)
    }

    fn with_key_at(level: FeatureLevel) -> (Self, KeyId) {
        let mut played = Self::of_level(level, 3);
        played.create(0, encrypted(2)).unwrap();
        let id = played.volume().key.unwrap();
        assert!(
            played.state.desired(&node(0)).unwrap().volumes.is_empty(),
            "nothing is stored without the wrap"
        );
        played.change_key(id, KeyChange::Wrapped(wrap(id, 1))).unwrap();
        assert_eq!((played.phase(), played.order(0).key), ("Online".to_owned(), Some(wrap(id, 1))));
        (played, id)
    }

    fn change_key(&mut self, id: KeyId, change: KeyChange) -> Result<(), Refusal> {
        self.ask(Mutation::ChangeKey { id, change })
    }

    fn rotate(&mut self, id: KeyId, version: u32) {
        self.change_key(id, KeyChange::Rotate).unwrap();
        self.change_key(id, KeyChange::Wrapped(wrap(id, version))).unwrap();
    }

    fn key_view(&self) -> KeyView {
        self.state.key_views(self.state.keys().keys().copied()).next().unwrap()
    }

    /// Has a node report a change of its last report.
    fn change_report(&mut self, n: u8, change: impl FnOnce(&mut NodeObserved)) {
        let mut observed = self.state.nodes()[&node(n)].observed.clone();
        change(&mut observed);
        let (boot, volumes, trash) = (observed.boot.unwrap(), BTreeMap::new(), BTreeMap::new());
        let report = ReportNode {
            node: node(n),
            instance: instance(n),
            boot,
            observed: Some(observed),
            volumes,
            trash,
            space: BTreeMap::new(),
            newer: BTreeMap::new(),
        };
        self.apply(Body::ReportNode(report)).unwrap();
    }

    fn snapshot_volume(&mut self) -> SnapshotName {
        let snapshot: SnapshotName = "once".parse().unwrap();
        self.ask(Mutation::CreateSnapshot {
            name: snapshot.clone(),
            uid: None,
            volume: name(0),
            adopt: None,
        })
        .unwrap();
        snapshot
    }
}

#[test]
fn snapshots_and_clones_share_the_key_and_must_say_so() {
    let (mut played, id) = Played::with_key();
    let source = Some(played.snapshot_volume());
    let refused = played.create(1, VolumeSpec { source: source.clone(), ..replicated(1) });
    assert_eq!(refused, Err(KeyRefusal::AsItsSource(true).into()));
    played.create(1, VolumeSpec { source, ..encrypted(1) }).unwrap();
    assert_eq!((played.state.keys().len(), played.key_view().family.len()), (1, 3));
    let orders = (0..3).flat_map(|n| played.state.desired(&node(n)).unwrap().volumes);
    assert!(orders.into_iter().all(|order| order.key == Some(wrap(id, 1))));
}

#[test]
fn only_the_next_wrap_of_the_same_key_is_taken() {
    let (mut played, id) = Played::with_key();
    assert!(played.change_key(id, KeyChange::Wrapped(wrap(id, 2))).is_err(), "nobody has asked for it");
    played.change_key(id, KeyChange::Rotate).unwrap();
    let other = WrappedKey { check: KeyCheck([8; 16]), ..wrap(id, 2) };
    for wrong in [wrap(id, 1), wrap(id, 3), other, wrap(KeyId::from_random(1), 2)] {
        let refused = played.change_key(id, KeyChange::Wrapped(wrong));
        assert_eq!(refused, Err(KeyRefusal::Stage(id, KeyStage::Rotating).into()));
    }
}

#[test]
fn the_old_wrapping_key_stays_until_every_copy_has_the_new_wrap() {
    let (mut played, id) = Played::with_key_at(FeatureLevel(12));
    let snapshot = played.snapshot_volume();
    played.down.insert(1);
    played.rotate(id, 2);
    assert!(!played.key_view().may_retire());
    check_golden("state-12-keys", &played.state.encode().unwrap());
    let wrapped = played.log.iter().rfind(|command| matches!(command.body, Body::ChangeKey { .. })).unwrap();
    check_golden("command-12-keys", &wrapped.encode().unwrap());
    played.change_leader();
    played.revive(1);
    played.pass(5);
    assert!(played.key_view().may_retire());

    // Data in the trash keeps the wrap that it had.
    played.ask(Mutation::DeleteSnapshot { name: snapshot, uid: None }).unwrap();
    assert!(played.key_view().may_retire());
    played.rotate(id, 3);
    assert!(!played.key_view().may_retire());
    played.ask(Mutation::PurgeTrash { id: None }).unwrap();
    assert!(played.key_view().may_retire());
    assert!(played.change_key(id, KeyChange::Retired(2)).is_err());
    played.change_key(id, KeyChange::Retired(3)).unwrap();
    assert_eq!(played.key_view().key.stage, KeyStage::Ready);
}

#[test]
fn a_replica_on_lost_disks_holds_no_rotation_back() {
    let (mut played, id) = Played::with_key();
    [1, 0].into_iter().for_each(|n| played.lose(n));
    played.revive(1);
    played.ask(Mutation::AbandonNode { name: node(0) }).unwrap();
    played.ask(Mutation::AcceptLoss { name: name(0), node: node(1) }).unwrap();
    played.pass(60);
    played.rotate(id, 2);
    assert!(played.key_view().may_retire(), "{:?}", played.key_view());
    let saved = played.state.desired(&node(0)).unwrap().volumes;
    assert_eq!(Vec::from_iter(saved.into_iter().map(|copy| copy.key)), [Some(wrap(id, 2))]);
}

#[test]
fn a_key_outlives_a_purge_and_is_destroyed_only_when_unused() {
    for is_purged_first in [false, true] {
        let (mut played, id) = Played::with_key();
        let volume = played.volume().id;
        played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
        let refused = played.change_key(id, KeyChange::Destroy).unwrap_err();
        assert!(refused.to_string().contains("is in use by volume"), "{refused}");
        let adopt = |spec| Mutation::CreateVolume { name: name(0), uid: None, adopt: Some(volume), spec };
        assert!(played.ask(adopt(replicated(2))).unwrap_err().to_string().contains("spec.encrypted"));
        played.ask(adopt(encrypted(2))).unwrap();
        played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
        if is_purged_first {
            played.ask(Mutation::PurgeTrash { id: None }).unwrap();
            assert_eq!(played.key_view().key.stage, KeyStage::Ready);
        }
        played.change_key(id, KeyChange::Destroy).unwrap();
        assert!(played.ask(adopt(encrypted(2))).is_err(), "the trash is purged");
        played.change_key(id, KeyChange::Destroyed).unwrap();
        assert!(played.state.keys().is_empty());
    }
}

#[test]
fn a_locked_target_hands_over_and_a_locked_replica_is_not_replaced() {
    let (mut played, _) = Played::with_key();
    let lock = |seen: &mut VolumeObserved| {
        seen.health = VolumeHealth::Unavailable { reason: "Locked".into(), message: String::new() };
    };
    played.deviate(move |n, seen| {
        if n == 0 {
            lock(seen);
        }
    });
    (0..4).for_each(|_| played.pass(600));
    assert_eq!((played.target(), played.replicas()), (Some(1), vec![0, 1]));
    played.deviate(move |_, seen| lock(seen));
    (0..4).for_each(|_| played.pass(600));
    assert_eq!((played.phase().as_str(), played.replicas()), ("Unavailable Locked", vec![0, 1]));
}

#[test]
fn a_locked_replica_is_rebuilt_and_counts_as_data() {
    let (mut played, _) = Played::with_key();
    played.deviate(|n, seen| {
        if n == 2 {
            seen.health = VolumeHealth::Unavailable { reason: "Locked".into(), message: String::new() };
        }
    });
    played.count(3).unwrap();
    assert_eq!(
        (played.members(), played.order(2).provision),
        (vec![0, 1, 2], basalt_desired::Provision::Expect)
    );
}

#[test]
fn a_restored_state_learns_of_keys_from_the_nodes() {
    let (mut played, id) = Played::with_key();
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    played.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    played.change_report(0, |observed| observed.unlisted_keys = vec![wrap(id, 3)]);
    assert_eq!(played.key_view().key.wrapped, Some(wrap(id, 3)));
    assert_eq!(
        played.change_key(id, KeyChange::Destroy),
        Err(KeyRefusal::Unlisted { key: id, node: node(0) }.into())
    );
}

#[test]
fn unlisted_data_holds_back_the_version_that_it_needs_only_after_a_restore() {
    let (mut played, id) = Played::with_key();
    played.rotate(id, 2);
    played.change_report(2, |observed| observed.unlisted_keys = vec![wrap(id, 1), wrap(id, 2)]);
    assert!(played.key_view().may_retire());
    played.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    (0..3).for_each(|n| played.change_report(n, |observed| observed.incarnation = Some(Incarnation(2))));
    assert_eq!(
        played.key_view().held_back,
        Some(KeyRefusal::Unlisted { key: id, node: node(2) }.to_string())
    );
    played.change_report(2, |observed| observed.unlisted_keys = vec![wrap(id, 2)]);
    assert_eq!(played.key_view().held_back, None);
}

#[test]
fn a_copy_that_refuses_its_daemons_destroys_no_key() {
    let (mut played, id) = Played::with_key();
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    let refused = Problem { reason: "DaemonRefused".into(), message: String::new() };
    played.change_report(1, |observed| observed.problems = vec![refused]);
    assert_eq!(played.change_key(id, KeyChange::Destroy), Err(KeyRefusal::Unreported(node(1)).into()));
}

#[test]
fn a_restored_state_deletes_no_wrapping_key_before_all_pools_are_reported() {
    let (mut played, id) = Played::with_key();
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    played.ask(Mutation::PurgeTrash { id: None }).unwrap();
    played.rotate(id, 2);
    assert!(played.key_view().may_retire());
    played.apply(Body::StartIncarnation { incarnation: Incarnation(2) }).unwrap();
    let waits_for = |played: &mut Played, n| {
        let refusal = KeyRefusal::Unreported(node(n));
        assert_eq!(played.key_view().held_back, Some(refusal.to_string()));
        assert_eq!(played.change_key(id, KeyChange::Destroy), Err(refusal.into()));
    };
    let report = |played: &mut Played, n, health| {
        played.change_report(n, |observed| {
            observed.incarnation = Some(Incarnation(2));
            observed.pools.values_mut().for_each(|pool| pool.health = health);
        });
    };
    for n in 0..3 {
        waits_for(&mut played, n);
        report(&mut played, n, PoolHealth::Pending);
        waits_for(&mut played, n);
        report(&mut played, n, PoolHealth::Online);
    }
    assert!(played.key_view().may_retire());
    played.change_key(id, KeyChange::Destroy).unwrap();
}
