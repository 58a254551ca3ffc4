//! Clusters whose stored state is below the floor.

use crate::world::{World, hello, member_id, put_node};
use basalt_core::{Hello, Limits, NodeMessage, SessionRefusal, ToNode, recover};
use basalt_model::{FeatureLevel, Incarnation, Mutation, Refusal, Timestamp};
use basalt_raft::CrashStyle;
use std::time::Duration;

const OLD: FeatureLevel = FeatureLevel(4);

/// Returns three members of an old release, which take no snapshot for the length of their log.
fn old_cluster() -> World {
    let mut world = World::new(1, 3);
    for id in 1..=3 {
        let config = world.configs.get_mut(&id).unwrap();
        (config.initial_level, config.member.supports, config.limits) = (OLD, OLD, Limits::default());
        if let basalt_core::Start::Bootstrap { others, .. } = &mut config.start {
            others.iter_mut().for_each(|other| other.supports = OLD);
        }
        world.start_empty(id);
    }
    world.wait_settled(3);
    world
}

fn upgrade(world: &mut World, id: u64) {
    world.crash(id, CrashStyle::LoseAll);
    world.configs.get_mut(&id).unwrap().member.supports = FeatureLevel::SUPPORTED;
    world.start(id).unwrap();
}

fn has_level(world: &World, level: FeatureLevel) -> bool {
    world.members.values().all(|member| member.state().level() == level)
}

#[test]
fn a_cluster_raises_itself_to_the_floor_and_each_raise_ends_with_a_snapshot() {
    let mut world = old_cluster();
    let before = world.members[&1].status().applied;
    (1..=3).for_each(|id| upgrade(&mut world, id));
    world.run_until("the floor", |world| has_level(world, FeatureLevel::FLOOR));
    assert!(world.members.values().all(|member| member.status().snapshot > before));

    let level = FeatureLevel::SUPPORTED;
    let (revision, _) = world.mutate("raise", Mutation::SetFeatureLevel { level }).unwrap();
    world.run_until("the newest level", |world| has_level(world, level));
    assert!(world.members.values().all(|member| member.status().snapshot >= revision.0));
}

#[test]
fn an_old_member_holds_everything_back_until_it_is_removed() {
    let mut world = old_cluster();
    (1..=2).for_each(|id| upgrade(&mut world, id));
    world.crash(3, CrashStyle::LoseAll);
    world.run(world.configs[&1].timing.node_timeout + Duration::from_secs(5));
    let (member, needed) = (member_id(3), FeatureLevel::FLOOR);
    let refusal = Refusal::MemberTooOld { member, supported: OLD, needed };
    assert_eq!(world.mutate("early", put_node("n1")), Err(refusal));
    let leader = world.wait_leader();
    world.say(leader, 1, hello("n1", 7));
    world.step();
    assert!(matches!(world.heard(1)[..], [ToNode::Refused(SessionRefusal::NotLeader { .. })]));
    assert!(has_level(&world, OLD));

    world.mutate("remove", Mutation::RemoveMember { id: member }).unwrap();
    world.mutate("late", put_node("n1")).unwrap();
    assert!(has_level(&world, FeatureLevel::FLOOR));
}

#[test]
fn a_daemon_from_before_the_floor_is_refused_with_a_remedy() {
    let mut world = old_cluster();
    (1..=3).for_each(|id| upgrade(&mut world, id));
    world.run_until("the floor", |world| has_level(world, FeatureLevel::FLOOR));
    world.mutate("node", put_node("n1")).unwrap();
    let NodeMessage::Hello(new) = hello("n1", 7) else { unreachable!() };
    let leader = world.wait_leader();
    world.say(leader, 1, NodeMessage::Hello(Hello { version_min: 1, version_max: 16, ..new }));
    world.step();
    let heard = world.heard(1);
    let [ToNode::Refused(refusal @ SessionRefusal::Version { min: 17, .. })] = &heard[..] else {
        panic!("{heard:?}")
    };
    assert!(refusal.to_string().contains("run the daemon with the release of the control plane"));
}

#[test]
fn a_recovery_begins_at_the_floor_although_the_lost_members_were_old() {
    let mut world = old_cluster();
    (1..=3).for_each(|id| world.crash(id, CrashStyle::LoseAll));
    world.configs.get_mut(&2).unwrap().member.supports = FeatureLevel::SUPPORTED;
    let recovered = recover(&world.configs[&2], world.disks[&2].clone(), Timestamp(1), 77).unwrap();
    assert_eq!(recovered.retired.len(), 2);
    world.start(2).unwrap();
    // The member has not led yet, so the recovery has made the raise.
    let state = world.members[&2].state();
    assert_eq!((state.level(), state.incarnation()), (FeatureLevel::FLOOR, Incarnation(2)));
    world.mutate("node", put_node("n1")).unwrap();
}
