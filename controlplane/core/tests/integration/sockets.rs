//! The leader rotates the keys of sockets by itself.

use crate::world::*;
use basalt_core::*;
use basalt_model::*;
use std::time::Duration;

#[test]
fn the_key_of_a_socket_is_replaced_within_a_week() {
    const STEP: Duration = Duration::from_secs(7 * 12 * 3_600);
    let mut world = World::new(41, 1);
    world.wait_settled(1);
    world.mutate("n", put_node("n1")).unwrap();
    connect(&mut world, 1, "n1", 7);
    world.say(1, 1, NodeMessage::Report(full_report(100)));
    world.run(Duration::from_secs(1));
    world.mutate("v", create_volume("v", 10)).unwrap();
    let name = VolumeName::new("v").unwrap();
    let uid = world.members[&1].state().volume_named(&name).unwrap().uid.clone();
    let socket = Attachment {
        node: node_name("n1"),
        host_nqn: HostNqn::new(format!("{}n1", Attachment::SOCKET_NQN_PREFIX)).unwrap(),
        host_id: HostId::from_bytes([1; 16]),
        read_only: false,
        vhost: true,
    };
    let change = AttachmentChange::next(0, [socket].into());
    world.mutate("a", Mutation::SetAttachments { name, uid, change }).unwrap();
    let mut keys = Vec::new();
    for leap in [Duration::ZERO, STEP, STEP / 2, STEP / 2] {
        world.wall_ahead += leap;
        for _ in 0..125 {
            let desired = world.members[&1].state().desired(&node_name("n1")).unwrap();
            let mut volumes = online(&desired);
            let revision = desired.volumes[0].attached.revision.map(Revision);
            volumes.values_mut().for_each(|seen| seen.attached_revision = revision);
            world.say(1, 1, NodeMessage::Report(Report { volumes, ..full_report(100) }));
            world.run(Duration::from_secs(1));
        }
        keys.push(world.members[&1].state().desired(&node_name("n1")).unwrap().sockets[0].key.unwrap());
    }
    assert!(keys[..3] == [keys[0]; 3] && keys[3] != keys[0]);
}
