//! Members of a spread group that are created at the same moment.

use crate::world::*;
use basalt_core::{ClientRequest, NodeMessage, Reply};
use basalt_model::*;
use std::collections::BTreeSet;
use std::time::Duration;

#[test]
fn members_that_are_proposed_together_get_different_nodes() {
    let mut world = World::new(1, 3);
    world.wait_settled(3);
    let leader = world.wait_leader();
    // Without its group, each volume would go to the node with by far the most room.
    for (session, name, mib) in [(1, "n1", 10_000), (2, "n2", 100), (3, "n3", 100)] {
        world.mutate(name, put_node(name)).unwrap();
        connect(&mut world, session, name, session.into());
        let mut report = full_report(mib);
        for pool in report.observed.iter_mut().flat_map(|it| it.pools.values_mut()) {
            pool.id = Some(PoolId::from_random(session.into()));
        }
        world.say(leader, session, NodeMessage::Report(report));
        (1..session).for_each(|other| world.say(leader, other, NodeMessage::Heartbeat));
    }
    world.run(Duration::from_millis(200));
    let asked = ["a", "b", "c"].map(|name| {
        let mut mutation = create_volume(name, 10);
        let Mutation::CreateVolume { spec, .. } = &mut mutation else { panic!() };
        spec.replica_policy.group = "shop/data-db".parse().ok();
        world.ask(leader, ClientRequest::Mutate { id: RequestId::new(name).unwrap(), mutation })
    });
    for reply_to in asked {
        let reply = world.wait_reply(reply_to);
        assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    }
    let volumes = world.members[&leader].state().volumes().values();
    assert_eq!(BTreeSet::from_iter(volumes.map(|volume| &volume.placement.node)).len(), 3);
}
