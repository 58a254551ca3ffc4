//! Events of a member that replays its log at start, or catches up with its leader.

use crate::world::{World, put_node};
use basalt_core::{ClientRequest, Event, EventKind, Limits};
use basalt_model::RequestId;
use basalt_raft::CrashStyle;

/// Returns a cluster whose logs hold a whole burst, so that no snapshot is taken.
fn with_long_logs(size: u64) -> World {
    let mut world = World::new(1, size);
    for id in 1..=size {
        world.configs.get_mut(&id).unwrap().limits = Limits::default();
        world.start_empty(id);
    }
    world.wait_settled(world.members.len());
    world.mutate("first", put_node("first")).unwrap();
    world
}

/// Adds 600 nodes at once, and returns the leader's events.
fn burst(world: &mut World) -> Vec<Event> {
    let leader = world.wait_leader();
    world.events.clear();
    for n in 0..600 {
        let name = format!("n{n}");
        let mutation = put_node(&name);
        world.ask(leader, ClientRequest::Mutate { id: RequestId::new(name.as_str()).unwrap(), mutation });
    }
    world.run_until("the burst is applied", |world| world.members[&leader].state().nodes().len() == 601);
    // The next entry makes the commit index of the burst durable.
    world.mutate("last", put_node("last")).unwrap();
    let live = world.events.remove(&leader).unwrap();
    assert!(live.len() > 600 && live.iter().all(|event| event.kind != EventKind::Resync));
    live
}

fn assert_cut_short(world: &mut World, member: u64, live: &[Event]) {
    world.run_until("the log is applied", |world| world.members[&member].state().nodes().len() == 602);
    let events = &world.events[&member];
    assert!(events.len() < 600, "{} events", events.len());
    let gap = events.iter().find(|event| event.kind == EventKind::Resync).unwrap();
    assert!(live.iter().all(|event| event.revision <= gap.revision || events.contains(event)));
}

#[test]
fn a_live_burst_is_published_whole_and_its_replay_is_cut_short() {
    let mut world = with_long_logs(1);
    let live = burst(&mut world);
    world.crash(1, CrashStyle::LoseAll);
    world.start(1).unwrap();
    assert_cut_short(&mut world, 1, &live);
    assert_eq!(world.events[&1][0].kind, EventKind::Resync);
}

#[test]
fn a_follower_that_catches_up_cuts_its_events_short() {
    let mut world = with_long_logs(3);
    let follower = world.wait_leader() % 3 + 1;
    world.cut_off.insert(follower);
    let live = burst(&mut world);
    world.cut_off.clear();
    assert_cut_short(&mut world, follower, &live);
}
