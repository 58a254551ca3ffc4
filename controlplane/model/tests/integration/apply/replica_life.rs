//! Life of a replicated volume: count, growth, snapshots, deletion, stored form.

use super::played::*;
use super::*;

fn take_snapshot(played: &mut Played) {
    played
        .ask(Mutation::CreateSnapshot { name: snapshot_name(0), uid: None, volume: name(0), adopt: None })
        .unwrap();
}

fn holders(played: &Played) -> Vec<u8> {
    nodes_of(played.state.snapshot_named(&snapshot_name(0)).unwrap().replication.as_ref().unwrap().members())
}

fn delete(played: &mut Played, retention: Option<RunningTime>) -> VolumeId {
    let id = played.volume().id;
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention }).unwrap();
    id
}

fn adopt(played: &mut Played, id: VolumeId) -> Result<(), Refusal> {
    played.ask(Mutation::CreateVolume { name: name(0), uid: None, adopt: Some(id), spec: replicated(3) })
}

#[test]
fn a_single_copy_gets_replicas_with_its_snapshots_and_keeps_its_mirror() {
    let mut played = Played::serving(3, 1);
    take_snapshot(&mut played);
    assert_eq!(played.order(0).replication, None);
    played.count(3).unwrap();
    played.pass(1);
    assert_eq!((played.members(), holders(&played)), (vec![0, 1, 2], vec![0, 1, 2]));
    assert_eq!(played.replication().block_size, Some(4096), "hosts keep the block size that they know");
    played.count(1).unwrap();
    assert_eq!((played.replicas(), holders(&played), played.target()), (vec![0], vec![0], Some(0)));
}

#[test]
fn only_a_volume_that_hosts_knew_without_a_cache_writes_through() {
    for (count, uncached, write_through) in [(1, true, true), (1, false, false), (2, true, false)] {
        let mut played = Played::with_blocks(&[512; 3]);
        played.deviate(move |n, seen| {
            seen.replica.iter_mut().for_each(|it| it.write_through = uncached == (n == 0))
        });
        played.create(0, replicated(count)).unwrap();
        played.count(3).unwrap();
        assert_eq!(played.order(2).replication.unwrap().write_through, write_through);
    }
}

#[test]
fn a_single_copy_on_a_read_only_pool_stays_as_it_is_served() {
    let mut played = Played::serving(3, 1);
    let Body::ReportNode(mut said) = report(0, 0, 1, 1_000, BTreeMap::new()) else { unreachable!() };
    said.observed.as_mut().unwrap().pools.get_mut(&pool()).unwrap().health = PoolHealth::ReadOnly;
    played.down.insert(0);
    played.apply(Body::ReportNode(said)).unwrap();
    played.count(2).unwrap();
    assert_eq!((played.order(0).replication, played.phase().as_str()), (None, "Degraded ReplicaMissing"));
    played.revive(0);
    assert_eq!(played.members(), [0, 1]);
}

#[test]
fn hosts_and_snapshots_wait_until_all_members_have_grown() {
    let mut played = Played::serving(3, 3);
    played.deviate(|n, seen| seen.size = if n == 2 { Bytes(8 << 20) } else { seen.size });
    played.change(VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() }).unwrap();
    take_snapshot(&mut played);
    assert_eq!((played.volume().observed.as_ref().unwrap().size, holders(&played)), (Bytes(8 << 20), vec![]));
    let released = played.ask(Mutation::ReleaseVolume { name: name(0), uid: None });
    assert!(matches!(released, Err(Refusal::BeingSnapshotted { .. })));
    played.lose(2);
    assert_eq!((played.replication().served_size, holders(&played)), (Bytes(16 << 20), vec![0, 1]));
}

#[test]
fn a_snapshot_is_deleted_where_it_was_not_taken_and_restored_on_its_holders() {
    let mut played = Played::serving(3, 3);
    played.lose(2);
    take_snapshot(&mut played);
    assert_eq!((holders(&played), played.state.tombstones_on(&node(2)).count()), (vec![0, 1], 1));
    delete(&mut played, None);
    let source = Some(snapshot_name(0));
    played.create(0, VolumeSpec { source: source.clone(), ..replicated(3) }).unwrap();
    assert_eq!((played.members(), played.phase().as_str()), (vec![0, 1], "Degraded ReplicaMissing"));
    played.revive(2);
    played.pass(16);
    assert_eq!((holders(&played), played.order(2).content), (vec![0, 1, 2], Content::Blank));
    delete(&mut played, None);
    played.create(0, VolumeSpec { source, ..replicated(1) }).unwrap();
    assert_eq!((played.members(), played.replication().block_size), (vec![0], Some(512)));
}

#[test]
fn a_deletion_waits_for_no_absent_node() {
    let mut played = Played::serving(3, 3);
    played.lose(2);
    delete(&mut played, Some(RunningTime(0)));
    assert!(played.state.volumes().is_empty());
    assert_eq!(played.state.desired(&node(2)).unwrap().tombstones[0].replica, None);
    played.revive(2);
    assert_eq!(played.state.tombstones_on(&node(2)).count(), 0);
}

fn purge_for_space(played: &mut Played, id: VolumeId, n: u8) {
    let generation = played.state.trash().entries()[&id].generation();
    let Body::ReportNode(said) = report(n, n, 1, 1_000, BTreeMap::new()) else { unreachable!() };
    let trash = [(id, TrashObserved { generation, purged: true, reclaimable: Bytes(0) })].into();
    played.apply(Body::ReportNode(ReportNode { trash, ..said })).unwrap();
    played.change_leader();
}

#[test]
fn trash_comes_back_while_a_member_is_left() {
    let mut played = Played::serving(3, 3);
    played.lose(2);
    played.slow = true;
    let id = delete(&mut played, None);
    purge_for_space(&mut played, id, 0);
    adopt(&mut played, id).unwrap();
    assert_eq!((played.members(), played.target()), (vec![1], Some(1)));
    delete(&mut played, None);
    purge_for_space(&mut played, id, 1);
    assert!(adopt(&mut played, id).is_err());
    assert_eq!(played.state.tombstones_on(&node(2)).count(), 1);
}

#[test]
fn no_adoption_lowers_the_count() {
    let mut played = Played::serving(3, 3);
    let id = played.volume().id;
    for end in [
        Mutation::ReleaseVolume { name: name(0), uid: None },
        Mutation::DeleteVolume { name: name(0), uid: None, retention: None },
    ] {
        played.ask(end).unwrap();
        let refused = played.ask(Mutation::CreateVolume {
            name: name(0),
            uid: None,
            adopt: Some(id),
            spec: replicated(1),
        });
        assert!(refused.unwrap_err().to_string().contains("spec.replicas must be at least 3"));
        adopt(&mut played, id).unwrap();
    }
}

#[test]
fn only_the_pools_of_members_need_room_for_growth_and_snapshots() {
    let mut played = Played::serving(2, 2);
    let selector = Selector { node: Some(node(1)), ..Selector::default() };
    played.create(1, VolumeSpec { selector, ..volume_spec(992) }).unwrap();
    let larger = VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() };
    assert!(matches!(played.change(larger.clone()), Err(Refusal::PoolTooSmall { .. })));
    played.slow = true;
    played.lose(1);
    played.revive(1);
    played.change(larger).unwrap();
    take_snapshot(&mut played);
    assert_eq!(holders(&played), [0]);
}

#[test]
fn a_member_in_a_read_only_pool_needs_room_for_growth_and_snapshots() {
    let (new, old) = (FeatureLevel::RELEASE_0_3, FeatureLevel(19));
    for (level, filler, refused) in [(new, 988, true), (new, 8, false), (old, 988, false)] {
        let larger = VolumeChange { size: Some(Bytes(16 << 20)), ..VolumeChange::default() };
        for mutation in [
            Mutation::UpdateVolume { name: name(0), uid: None, change: larger },
            Mutation::CreateSnapshot { name: snapshot_name(0), uid: None, volume: name(0), adopt: None },
        ] {
            let mut played = Played::of_level(level, 2);
            played.create(0, replicated(2)).unwrap();
            let selector = Selector { node: Some(node(1)), ..Selector::default() };
            played.create(1, VolumeSpec { selector, ..volume_spec(filler) }).unwrap();
            let Body::ReportNode(mut said) = report(1, 1, 1, 1_000, BTreeMap::new()) else { unreachable!() };
            said.observed.as_mut().unwrap().pools.get_mut(&pool()).unwrap().health = PoolHealth::ReadOnly;
            played.down.insert(1);
            played.apply(Body::ReportNode(said)).unwrap();
            let answer = played.ask(mutation).map_err(|why| matches!(why, Refusal::PoolTooSmall { .. }));
            assert_eq!(answer, if refused { Err(true) } else { Ok(()) }, "{level:?}, {filler}");
        }
    }
}

#[test]
fn a_released_volume_is_adopted_while_its_former_target_is_away() {
    let mut played = Played::serving(3, 3);
    let id = played.volume().id;
    played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
    played.lose(0);
    adopt(&mut played, id).unwrap();
    played.pass(3);
    assert_eq!((played.cause(), played.members()), ("Resumed", vec![1, 2]));
}

#[test]
fn a_drain_moves_single_copies_and_released_volumes_with_their_snapshots() {
    for (count, released) in [(1, false), (1, true), (2, true)] {
        let mut played = Played::serving(3, count);
        take_snapshot(&mut played);
        let id = played.volume().id;
        if released {
            played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
        }
        played.drain(0, Drain::Node, true);
        played.pass(1);
        played.ask(Mutation::DeleteNode { name: node(0), uid: None }).unwrap();
        let members = nodes_of(played.state.volumes()[&id].replication.as_ref().unwrap().members());
        assert_eq!((members.len(), holders(&played)), (count.into(), members));
    }
}

#[test]
fn a_drain_moves_the_single_copy_of_a_snapshot_without_a_volume() {
    let mut played = Played::with_blocks(&[4096, 512, 4096]);
    played.create(0, replicated(1)).unwrap();
    take_snapshot(&mut played);
    delete(&mut played, None);
    played.drain(0, Drain::Node, true);
    assert_eq!(holders(&played), [2]);
}

#[test]
fn a_released_volume_gets_a_mirror_only_to_replace_a_replica() {
    let mut played = Played::serving(4, 3);
    let id = played.volume().id;
    played.ask(Mutation::ReleaseVolume { name: name(0), uid: None }).unwrap();
    played.lose(0);
    played.pass(599);
    let replication = |played: &Played| played.state.volumes()[&id].replication.clone().unwrap();
    assert_eq!(replication(&played).target, None);
    [1, 3].into_iter().for_each(|seconds| played.pass(seconds));
    assert_eq!(nodes_of(replication(&played).members()), [1, 2, 3]);
    adopt(&mut played, id).unwrap();
    assert_eq!(played.phase(), "Online");
}

/// The log has a raised count, a snapshot, a failover, a replacement, a drain and a deletion.
#[test]
fn a_log_of_level_7_replays_to_its_state() {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/log-7");
    let mut state = State::at_level(FeatureLevel(7));
    for (line, revision) in std::fs::read(path).unwrap().split(|byte| *byte == b'\n').zip(1..) {
        state.apply(Revision(revision), &Command::decode(line).unwrap()).result.unwrap();
    }
    check_golden("state-7", &state.encode().unwrap());
}
