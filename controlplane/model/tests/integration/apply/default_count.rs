//! The default replica count: at creation, as nodes come and go, and for data that comes back.

use super::played::Played;
use super::*;

fn unstated() -> VolumeSpec {
    VolumeSpec { size: Bytes(8 << 20), ..VolumeSpec::default() }
}

fn serving(level: FeatureLevel, nodes: usize) -> Played {
    let mut played = Played::at_level(level, &[512; 4][..nodes]);
    played.pass(10);
    played.create(0, unstated()).unwrap();
    played
}

fn count(played: &Played) -> (u8, usize, String) {
    (played.volume().spec.replicas, played.volume().in_sync_count(), played.phase())
}

fn online(replicas: u8) -> (u8, usize, String) {
    (replicas, replicas.into(), "Online".to_owned())
}

#[test]
fn a_volume_gets_three_replicas_or_one_on_each_node() {
    for (nodes, replicas) in [(1, 1), (2, 2), (3, 3), (4, 3)] {
        assert_eq!(count(&serving(FeatureLevel::SUPPORTED, nodes)), online(replicas));
    }
}

#[test]
fn the_count_rises_as_nodes_come_and_never_falls() {
    let mut played = serving(FeatureLevel::SUPPORTED, 1);
    played.blocks = &[512; 4];
    played.create(1, volume_spec(8)).unwrap();
    played.apply(Body::PutNode { name: node(9), uid: None, spec: node_spec(false) }).unwrap();
    played.down.insert(9);
    played.pass(1);
    assert_eq!(count(&played), online(1), "a node without a pool yet is no storage node");
    for (n, replicas) in [(1, 2), (2, 3), (3, 3)] {
        played.add_node(n, "");
        played.pass(1);
        assert_eq!(count(&played), online(replicas));
        played.change_leader();
    }
    assert_eq!(played.state.volume_named(&name(1)).unwrap().spec.replicas, 1, "it has stated its count");
    for n in [3, 2] {
        played.lose(n);
        played.ask(Mutation::AbandonNode { name: node(n) }).unwrap();
    }
    played.pass(3_600);
    assert_eq!(count(&played), (3, 2, "Degraded ReplicaMissing".to_owned()));
}

#[test]
fn the_count_of_a_released_volume_rises_too() {
    let mut played = serving(FeatureLevel::SUPPORTED, 1);
    played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
    played.blocks = &[512; 2];
    played.add_node(1, "");
    played.pass(1);
    let volume = played.state.volumes().values().next().unwrap();
    assert_eq!((volume.spec.replicas, volume.placements().count()), (2, 2));
}

#[test]
fn stating_the_present_count_fixes_it_and_other_changes_do_not() {
    let mut played = serving(FeatureLevel::SUPPORTED, 2);
    let present = played.volume().spec.clone();
    assert_eq!(present.change_to(&unstated()), VolumeChange::default());
    played.change(present.change_to(&VolumeSpec { size: Bytes(9 << 20), ..unstated() })).unwrap();
    assert_eq!(played.volume().spec.stated_replicas(), None);
    played
        .change(VolumeChange { size: None, ..present.change_to(&VolumeSpec { replicas: 2, ..unstated() }) })
        .unwrap();
    played.blocks = &[512; 3];
    played.add_node(2, "");
    played.pass(1);
    assert_eq!(count(&played), online(2));
    assert_eq!(played.volume().spec.change_to(&unstated()).replicas, None);
}

#[test]
fn only_nodes_with_a_selected_pool_count() {
    let mut played = Played::with_blocks(&[512; 3]);
    played.add_node(0, "a");
    played.pass(10);
    let selector = Selector { labels: [("zone".into(), "a".into())].into(), ..Selector::default() };
    played.create(0, VolumeSpec { selector, ..unstated() }).unwrap();
    assert_eq!(count(&played), online(1));
    played.add_node(1, "a");
    played.pass(1);
    assert_eq!(count(&played), online(2));
}

#[test]
fn a_node_that_is_away_stops_no_creation_but_a_lack_of_room_does() {
    let mut played = Played::with_blocks(&[512; 3]);
    played.pass(10);
    played.lose(2);
    played.create(0, unstated()).unwrap();
    assert_eq!(count(&played), (3, 2, "Degraded ReplicaMissing".to_owned()));
    played.revive(2);
    played.pass(20);
    assert_eq!(count(&played), online(3));

    // An unschedulable node will take no replica, so it is no reason to begin with fewer.
    played.apply(Body::PutNode { name: node(9), uid: None, spec: node_spec(true) }).unwrap();
    played.down.insert(9);
    let large = VolumeSpec { size: Bytes(600 << 20), ..unstated() };
    played.create(1, VolumeSpec { replicas: 1, ..large.clone() }).unwrap();
    for spec in [VolumeSpec { replicas: 3, ..large.clone() }, large] {
        let refusal = played.create(2, spec).unwrap_err().to_string();
        assert!(refusal.contains("3 replicas need 3 nodes, and 2 can"), "{refusal}");
    }
}

#[test]
fn a_stated_count_begins_with_a_majority_and_is_completed_when_a_node_comes() {
    let stated = |replicas| VolumeSpec { replicas, ..unstated() };
    for nodes in [2, 3] {
        let mut played = Played::with_blocks(&[512; 3][..nodes]);
        played.pass(10);
        (2..).take(nodes - 2).for_each(|n| played.lose(n));
        played.lose(1);
        for replicas in [2, 3] {
            let refusal = played.create(0, stated(replicas)).unwrap_err().to_string();
            assert!(refusal.contains("and 1 can take one"), "{refusal}");
        }
        played.revive(1);
        played.create(0, stated(3)).unwrap();
        assert_eq!(count(&played), (3, 2, "Degraded ReplicaMissing".to_owned()));
        played.blocks = &[512; 3];
        played.add_node(2, "");
        played.pass(20);
        assert_eq!(count(&played), online(3));
    }
}

#[test]
fn a_clone_gets_the_default_and_adopted_data_keeps_its_count() {
    let mut played = Played::with_blocks(&[512; 3]);
    played.pass(10);
    played.create(1, VolumeSpec { replicas: 2, thin: true, ..unstated() }).unwrap();
    let snapshot: SnapshotName = "s".parse().unwrap();
    let take = Mutation::CreateSnapshot { name: snapshot.clone(), uid: None, volume: name(1), adopt: None };
    played.ask(take).unwrap();
    played.create(0, VolumeSpec { source: Some(snapshot), thin: true, ..unstated() }).unwrap();
    played.pass(1);
    assert_eq!(count(&played), online(3));

    let (adopt, spec) =
        (played.state.volume_named(&name(1)).map(|it| it.id), VolumeSpec { thin: true, ..unstated() });
    for leave in [
        Mutation::ReleaseVolume { name: name(1), uid: None },
        Mutation::DeleteVolume { name: name(1), uid: None, retention: Some(RunningTime(60_000)) },
    ] {
        played.ask(leave).unwrap();
        played.ask(Mutation::CreateVolume { name: name(1), uid: None, adopt, spec: spec.clone() }).unwrap();
        assert_eq!(played.state.volume_named(&name(1)).unwrap().spec.stated_replicas(), Some(2));
    }
}

#[test]
fn below_level_21_the_count_is_fixed_and_the_log_has_nothing_new() {
    let mut played = serving(FeatureLevel::RELEASE_0_3, 2);
    assert_eq!(played.volume().spec.stated_replicas(), Some(2));
    let is_new = |command: &Command| String::from_utf8(command.encode().unwrap()).unwrap().contains("rise");
    assert!(!played.log.iter().any(is_new));
    assert!(played.create(1, VolumeSpec { replicas: 1, replicas_rise: true, ..unstated() }).is_err());
}
