//! Trash by the leader's clock: what ages it, and what does not.

use crate::world::*;
use basalt_core::*;
use basalt_desired::UnlistedReplica;
use basalt_model::*;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

/// Three members, and a volume that was online and is deleted for five minutes.
fn with_trash(seed: u64) -> World {
    let mut world = World::new(seed, 3);
    world.wait_settled(3);
    world.mutate("n", put_node("n1")).unwrap();
    connect(&mut world, 1, "n1", 7);
    let leader = world.wait_leader();
    world.say(leader, 1, NodeMessage::Report(full_report(100)));
    world.run(Duration::from_secs(1));
    world.mutate("v", create_volume("v", 10)).unwrap();
    world.run(Duration::from_secs(1));
    let desired = world.members[&leader].state().desired(&node_name("n1")).unwrap();
    world.say(leader, 1, NodeMessage::Report(Report { volumes: online(&desired), ..full_report(100) }));
    world.run(Duration::from_secs(1));
    let name = VolumeName::new("v").unwrap();
    let uid = world.members[&leader].state().volume_named(&name).unwrap().uid.clone();
    let retention = Some(RunningTime(300_000));
    world.mutate("d", Mutation::DeleteVolume { name, uid, retention }).unwrap();
    world
}

/// The trash as a member reads it.
fn trash(world: &mut World) -> Vec<TrashItem> {
    match world.read(1, Read::Trash(Page::default())) {
        (_, ReadResult::Trash { items, next: None, .. }) => items,
        other => panic!("{other:?}"),
    }
}

#[test]
fn trash_is_purged_when_its_time_is_over_and_not_before() {
    let mut world = with_trash(31);
    let item = trash(&mut world).remove(0);
    assert_eq!((item.name.as_str(), item.remaining), ("v", RunningTime(300_000)));
    world.run(MINUTE * 5 - Duration::from_secs(1));
    let item = trash(&mut world).remove(0);
    assert!(!item.purging && item.remaining <= RunningTime(60_000), "{item:?}");
    world.run(Duration::from_secs(10));
    assert!(trash(&mut world).remove(0).purging);
    let by_id = world.read(2, Read::TrashById(item.id)).1;
    assert!(matches!(by_id, ReadResult::Trash { items, .. } if items.len() == 1));
}

#[test]
fn neither_a_leap_of_clocks_nor_a_change_of_leaders_makes_trash_older() {
    let mut world = with_trash(32);
    world.run(MINUTE * 2);
    let before = trash(&mut world).remove(0).remaining;
    world.now += Duration::from_secs(48 * 3_600);
    world.run(Duration::from_secs(30));
    let after = trash(&mut world).remove(0).remaining;
    assert!(before.0 - after.0 <= 60_000, "{before} {after}");
    for _ in 0..4 {
        let leader = world.wait_leader();
        world.cut_off.insert(leader);
        world.run(Duration::from_secs(20));
        world.cut_off.clear();
        world.run(Duration::from_secs(20));
    }
    assert!(!trash(&mut world).remove(0).purging, "what no leader counted has not passed");
    world.run(MINUTE * 5);
    assert!(trash(&mut world).remove(0).purging);
}

#[test]
fn an_unlisted_replica_is_noticed_when_its_volume_leaves_the_trash() {
    let mut world = with_trash(33);
    let id = trash(&mut world).remove(0).id;
    world.mutate("n2", put_node("n2")).unwrap();
    connect(&mut world, 2, "n2", 8);
    let leader = world.wait_leader();
    let mut seen = observed(100);
    seen.pools.get_mut(&PoolName::new("p").unwrap()).unwrap().id = Some(PoolId::from_random(6));
    let found = UnlistedReplica { pool: "p".to_owned(), id: ReplicaId(3), block_size: 512, size: 10 << 20 };
    seen.unlisted.insert(id, found);
    world.say(leader, 2, NodeMessage::Report(Report { observed: Some(seen), ..full_report(100) }));
    world.run(Duration::from_secs(1));
    let Mutation::CreateVolume { name, uid, spec, .. } = create_volume("v", 10) else { unreachable!() };
    world.mutate("back", Mutation::CreateVolume { name, uid, adopt: Some(id), spec }).unwrap();
    world.run(Duration::from_secs(1));
    assert!(world.members[&leader].state().nodes()[&node_name("n2")].observed.unlisted.contains_key(&id));
}

#[test]
fn a_report_with_an_unapplied_change_ends_a_return_only_if_it_is_current() {
    let mut world = with_trash(34);
    let id = trash(&mut world).remove(0).id;
    let leader = world.wait_leader();
    let desired = |world: &World| world.members[&leader].state().desired(&node_name("n1")).unwrap();
    let deleted_at = Revision(desired(&world).revision.index);
    let Mutation::CreateVolume { name, uid, spec, .. } = create_volume("v", 10) else { unreachable!() };
    world.mutate("back", Mutation::CreateVolume { name, uid, adopt: Some(id), spec }).unwrap();
    world.run(Duration::from_secs(1));
    let returned = desired(&world);
    let mut volumes = online(&returned);
    let seen = volumes.get_mut(&id).unwrap();
    seen.generation = 1;
    seen.shortfall = Some(Problem { reason: "OutOfSpace".into(), message: "the pool is full".to_owned() });
    for (revision, is_returning) in [(deleted_at, true), (Revision(returned.revision.index), false)] {
        let report = Report { revision, volumes: volumes.clone(), ..full_report(100) };
        world.say(leader, 1, NodeMessage::Report(report));
        world.run(Duration::from_millis(500));
        let known = world.members[&leader].state().last_report(&node_name("n1"), id).unwrap();
        assert_eq!(known.is_returning(), is_returning, "{revision}: {known:?}");
    }
}
