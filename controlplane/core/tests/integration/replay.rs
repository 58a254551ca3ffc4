//! Events of a member that replays its log at start.

use crate::world::{World, put_node};
use basalt_core::{ClientRequest, EventKind, Limits};
use basalt_model::RequestId;
use basalt_raft::CrashStyle;

#[test]
fn a_live_burst_is_published_whole_and_its_replay_is_cut_short() {
    let mut world = World::new(1, 1);
    world.configs.get_mut(&1).unwrap().limits = Limits::default();
    world.start_empty(1);
    world.mutate("first", put_node("first")).unwrap();
    world.events.clear();
    for n in 0..600 {
        let name = format!("n{n}");
        let mutation = put_node(&name);
        world.ask(1, ClientRequest::Mutate { id: RequestId::new(name.as_str()).unwrap(), mutation });
    }
    world.run_until("the burst is applied", |world| world.members[&1].state().nodes().len() == 601);
    // The next entry makes the commit index of the burst durable.
    world.mutate("last", put_node("last")).unwrap();
    let live = world.events.remove(&1).unwrap();
    assert!(live.len() > 600 && live.iter().all(|event| event.kind != EventKind::Resync));

    world.crash(1, CrashStyle::LoseAll);
    world.start(1).unwrap();
    world.run_until("the log is replayed", |world| world.members[&1].state().nodes().len() == 602);
    let replayed = &world.events[&1];
    assert!(replayed.len() < 600, "{} events", replayed.len());
    let gap = &replayed[0];
    assert_eq!(gap.kind, EventKind::Resync);
    assert!(live.iter().all(|event| event.revision <= gap.revision || replayed.contains(event)));
}
