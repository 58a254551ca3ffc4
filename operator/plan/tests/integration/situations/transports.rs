//! Sockets, RDMA listeners and user-space disks.

use basalt_crds::nvme::DiskDriver;
use basalt_crds::storage_node::{self, Listener};
use basalt_crds::vhost::Vhost;
use basalt_crds::volume::Transport;
use basalt_model::{Bytes, DiskHealth, DiskObserved, NvmeHealth, NvmeReport};

use super::*;

/// Asks for sockets; each letter is a node.
fn ask(world: &mut World, nodes: Option<&str>) {
    let vhost = nodes.map(|nodes| Vhost { nodes: nodes.chars().map(String::from).collect() });
    world.change_volume("v", |spec| (spec.transport, spec.vhost) = (Transport::Vhost, vhost));
}

/// Volume on node n with a socket on node a.
fn with_socket() -> World {
    let mut world = online();
    world.create_node("a");
    ask(&mut world, Some("a"));
    world.come_to_rest();
    world
}

/// Nodes that are ordered to offer a socket.
fn ordered(world: &World) -> String {
    let state = &world.control.state;
    state
        .nodes()
        .keys()
        .filter(|node| !state.desired(node).unwrap().sockets.is_empty())
        .map(NodeName::as_str)
        .collect()
}

fn problem(reason: &str) -> Problem {
    Problem { reason: reason.into(), message: "the remedy".to_owned() }
}

fn warned(world: &World, object: &str, reason: &str) -> bool {
    world.events[object].iter().any(|event| event.kind == EventKind::Warning && event.reason == reason)
}

#[test]
fn the_node_that_asks_gets_a_socket_with_its_qemu_line() {
    let world = with_socket();
    let status = volume(&world);
    let id = &status.volume_id.as_ref().unwrap()[..8];
    let qemu = format!(
        "-chardev socket,id=basalt-{id},path=/run/v.sock,reconnect=1 -device vhost-user-blk-pci,chardev=basalt-{id}"
    );
    assert_eq!((status.sockets[0].node.as_str(), &status.sockets[0].qemu), ("a", &Some(qemu)));
    assert_eq!((condition(&status.conditions, "SocketsReady").0, status.blank), ("True", false));
    let host = world.control.state.volumes().values().flat_map(|volume| volume.attachments.sockets()).next();
    assert_eq!(
        host.unwrap().host_id.to_string(),
        "1d84f781-67fe-4582-a256-6bd26722221f",
        "it outlives upgrades"
    );
}

#[test]
fn a_socket_is_ready_once_it_speaks_the_new_protocol() {
    let mut world = with_socket();
    for (transport, words) in [
        (Transport::VhostScsi, "v.scsi,reconnect=1 -device vhost-user-scsi-pci,"),
        (Transport::VfioUser, r#""vfio-user-pci","socket":{"type":"unix","path":"/run/v.nvme"}}"#),
        (Transport::Vhost, "v.sock,reconnect=1 -device vhost-user-blk-pci,"),
    ] {
        world.change_volume("v", |spec| spec.transport = transport);
        world.reconcile_volume("v", Crash::Never);
        assert_eq!(condition(&volume(&world).conditions, "SocketsReady").0, "False");
        world.come_to_rest();
        assert_eq!(condition(&volume(&world).conditions, "SocketsReady").0, "True");
        assert!(volume(&world).sockets[0].qemu.as_ref().unwrap().contains(words));
    }
}

#[test]
fn a_socket_is_ordered_again_if_its_target_knows_a_step_that_a_recovery_forgot() {
    let mut world = with_socket();
    let forgotten = Some(world.control.state.revision());
    let revision =
        |world: &World| world.control.state.volumes().values().next().unwrap().attachments.revision;
    assert!(revision(&world) < forgotten);
    world.control.remembered = forgotten;
    world.come_to_rest();
    assert!(revision(&world) > forgotten && ordered(&world) == "a");
}

#[test]
fn without_a_list_a_socket_is_made_at_the_volume_or_stays() {
    for (mut world, expected) in [(online(), "n"), (with_socket(), "a")] {
        ask(&mut world, None);
        world.come_to_rest();
        assert_eq!(ordered(&world), expected);
        world.change_volume("v", |spec| spec.transport = Transport::Tcp);
        world.come_to_rest();
        assert!(ordered(&world).is_empty() && volume(&world).sockets.is_empty());
    }
}

#[test]
fn a_deletion_waits_until_the_target_has_cut_the_socket_off() {
    let mut world = with_socket();
    world.control.lose("n");
    world.delete_volume("v");
    world.reconcile_volume("v", Crash::Never);
    assert_eq!(condition(&volume(&world).conditions, "AttachmentsSynced").1, "TargetUnavailable");
    assert_eq!((ordered(&world).as_str(), world.control.state.volumes().len()), ("", 1));
    world.come_to_rest();
    assert!(world.volumes.is_empty() && world.control.state.volumes().is_empty());
}

#[test]
fn the_removal_of_the_definitions_closes_no_socket() {
    let mut world = with_socket();
    world.remove_definitions();
    world.come_to_rest();
    assert_eq!((ordered(&world).as_str(), world.volumes.len()), ("a", 0));
}

#[test]
fn a_socket_that_cannot_be_made_says_why() {
    let mut world = World::new();
    world.create_node("n");
    world.create_volume("v", ReclaimPolicy::Delete);
    world.come_to_rest();
    ask(&mut world, Some("x"));
    world.reconcile_volume("v", Crash::Never);
    world.control.report(&NodeName::new("n").unwrap());
    world.reconcile_volume("v", Crash::Never);
    let (status, reason, message) = condition(&volume(&world).conditions, "SocketsReady");
    assert!(status == "False" && warned(&world, "v", reason), "{message}");
    assert!(message.contains("there is no StorageNode x"), "{message}");
    world.delete_volume("v");
    world.come_to_rest();
    assert!(world.volumes.is_empty());
}

#[test]
fn missing_rdma_is_told_and_tcp_goes_on() {
    let mut world = online();
    let tcp_paths = volume(&world).paths.clone();
    let transport = storage_node::Transport::Rdma;
    world.change_node("n", |spec| {
        spec.listeners.push(Listener { name: "rdma".into(), transport, ..spec.listeners[0].clone() })
    });
    world.change_volume("v", |spec| spec.transport = Transport::Rdma);
    world.control.machine = |seen| seen.problems.push(problem("RdmaGidMissing"));
    world.come_to_rest();
    assert_eq!(condition(&node(&world).conditions, "RdmaReady"), ("False", "RdmaGidMissing", "the remedy"));
    assert_eq!(node(&world).phase, Some(NodePhase::Online));
    assert!(warned(&world, "n", "RdmaGidMissing") && warned(&world, "v", "TcpOnly"));

    world.control.machine = |seen| seen.rdma_endpoints.push("127.0.0.1:4420".parse().unwrap());
    world.come_to_rest();
    for conditions in [&node(&world).conditions, &volume(&world).conditions] {
        assert_eq!(condition(conditions, "RdmaReady").0, "True");
    }
    assert_eq!((&volume(&world).paths, &volume(&world).rdma_paths), (&tcp_paths, &tcp_paths));
}

#[test]
fn iscsi_names_the_node_without_a_portal_and_then_the_target() {
    let mut world = online();
    world.change_volume("v", |spec| spec.transport = Transport::Iscsi);
    world.come_to_rest();
    assert!(warned(&world, "v", "NoPortal"));

    let transport = storage_node::Transport::Iscsi;
    let listener = Listener { name: "iscsi".into(), transport, bind: "127.0.0.1".into(), advertise: None };
    world.change_node("n", |spec| spec.listeners.push(listener));
    world.control.machine = |seen| seen.portals.push("127.0.0.1:3260".parse().unwrap());
    world.come_to_rest();
    let ordered = world.control.state.nodes().values().next().unwrap().spec.listeners[1];
    assert_eq!(node(&world).portals, [ordered.advertise.to_string()]);
    let status = volume(&world);
    assert_eq!((condition(&status.conditions, "IscsiReady").0, status.portals[0].port), ("True", 3260));
    assert_eq!(status.iqn, status.nqn.as_ref().map(|nqn| nqn.replacen("nqn", "iqn", 1)));

    world.change_volume("v", |spec| spec.transport = Transport::Tcp);
    world.come_to_rest();
    assert_eq!((&volume(&world).iqn, volume(&world).portals.len()), (&None, 0));
}

#[test]
fn a_disk_in_user_space_shows_what_is_missing_and_then_its_health() {
    let mut world = World::new();
    world.create_node("n");
    world.change_node("n", |spec| {
        (spec.pools[0].disks, spec.pools[0].driver) = (vec!["5E:00.0".into()], DiskDriver::Vfio)
    });
    world.control.machine =
        |seen| seen.pools.values_mut().for_each(|pool| pool.problem = Some(problem("IommuMissing")));
    world.come_to_rest();
    assert_eq!(condition(&node(&world).conditions, "DriversReady"), ("False", "IommuMissing", "the remedy"));

    world.control.machine = |seen| {
        let health =
            Some(NvmeHealth { critical_warning: 1, temperature_kelvin: 313, ..NvmeHealth::default() });
        let nvme =
            Some(NvmeReport { driver: basalt_model::DiskDriver::Vfio, health, ..NvmeReport::default() });
        let disk = DiskObserved { health: DiskHealth::Online, capacity: Bytes(1), problem: None, nvme };
        seen.pools.values_mut().next().unwrap().disks.insert("pci:0000:5e:00.0".parse().unwrap(), disk);
    };
    world.come_to_rest();
    assert_eq!(condition(&node(&world).conditions, "DriversReady").0, "True");
    let health = node(&world).disks[0].nvme.clone().unwrap().health.unwrap();
    assert_eq!((health.temperature_celsius, health.warnings), (Some(40), vec!["SpareLow".to_owned()]));

    world.change_node("n", |spec| spec.pools[0].driver = DiskDriver::Kernel);
    world.come_to_rest();
    assert_eq!(condition(&node(&world).conditions, "DriversReady").1, "Applying");
}
