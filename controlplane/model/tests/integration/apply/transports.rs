//! Sockets, RDMA, iSCSI and user-space disks: orders and reports.

use super::played::{Played, number, replicated};
use super::*;

/// Three nodes that serve volume 0 from node 0 on.
fn serving(replicas: u8) -> Played {
    Played::serving(3, replicas)
}

fn volume(played: &Played) -> &Volume {
    played.state.volume_named(&name(0)).unwrap()
}

/// Asks for sockets on these nodes. No daemon has answered yet.
fn ask_sockets(played: &mut Played, nodes: &[u8]) {
    let change = attachments::change(volume(played).attachments.version, nodes);
    played.apply(Body::SetAttachments { name: name(0), uid: None, change }).unwrap();
}

/// Runs a step, and returns the orders that a node is sent because of it.
#[track_caller]
fn sent(played: &mut Played, n: u8, step: impl FnOnce(&mut Played)) -> DesiredNode {
    let before = played.state.revision();
    step(played);
    assert!(played.state.nodes()[&node(n)].desired > before, "node {n} is told nothing");
    played.state.desired(&node(n)).unwrap()
}

fn report_of(n: u8, change: impl FnOnce(&mut NodeObserved)) -> Body {
    let Body::ReportNode(mut said) = report(n, n, 1, 1_000, BTreeMap::new()) else { unreachable!() };
    change(said.observed.as_mut().unwrap());
    Body::ReportNode(said)
}

fn with_nvme(seen: &mut NodeObserved) {
    let nvme =
        NvmeReport { driver: DiskDriver::Vfio, health: Some(NvmeHealth::default()), ..NvmeReport::default() };
    let disk =
        DiskObserved { health: DiskHealth::Online, capacity: Bytes(1), problem: None, nvme: Some(nvme) };
    let pool = seen.pools.get_mut(&pool()).unwrap();
    pool.disks.insert("serial:S1".parse().unwrap(), disk);
    pool.block_size = Some(512);
}

fn rdma() -> std::net::SocketAddr {
    ([198, 51, 100, 1], 4420).into()
}

fn listening() -> SocketObserved {
    SocketObserved { path: Some("/run/v.sock".into()), connected: true, problem: None }
}

/// Settings of a node that level 8 has brought.
const SETTINGS: [fn(&mut NodeSpec); 4] = [
    |spec| spec.unsafe_no_iommu = true,
    |spec| spec.listeners.push(Listener { transport: Transport::Rdma, bind: rdma(), advertise: rdma() }),
    |spec| spec.pools.get_mut(&pool()).unwrap().driver = DiskDriver::Vfio,
    |spec| spec.pools.get_mut(&pool()).unwrap().disks.push("serial:S1".parse().unwrap()),
];

fn put(change: impl FnOnce(&mut NodeSpec)) -> Mutation {
    let mut spec = node_spec(false);
    change(&mut spec);
    Mutation::PutNode { name: node(0), uid: None, spec }
}

#[test]
fn a_socket_moves_only_after_the_target_has_cut_its_predecessor_off() {
    for replicas in [1, 2] {
        let mut played = serving(replicas);
        let orders = sent(&mut played, 2, |played| ask_sockets(played, &[2]));
        assert_eq!(
            played.state.desired(&node(0)).unwrap().volumes[0].attached.hosts,
            [orders.sockets[0].host.clone()]
        );
        assert!(!volume(&played).blank, "a guest may have written");
        played.pass(0);
        assert_eq!(sent(&mut played, 2, |played| ask_sockets(played, &[1])).sockets, []);
        assert_eq!(played.state.desired(&node(1)).unwrap().sockets, []);
        assert_eq!(sent(&mut played, 1, |played| played.pass(0)).sockets.len(), 1);
    }
}

#[test]
fn a_socket_stays_open_while_another_is_detached() {
    let mut played = serving(1);
    ask_sockets(&mut played, &[1, 2]);
    assert_eq!(sent(&mut played, 2, |played| ask_sockets(played, &[2])).sockets.len(), 1);
}

#[test]
fn a_node_without_a_copy_learns_new_addresses_replicas_and_write_protection() {
    let mut played = serving(1);
    ask_sockets(&mut played, &[2]);
    let listens = |played: &mut Played| {
        played.apply(report_of(0, |seen| seen.rdma_endpoints = vec![rdma()])).unwrap();
    };
    assert_eq!(sent(&mut played, 2, listens).sockets[0].targets[0].rdma_addresses, [rdma()]);
    let orders = sent(&mut played, 2, |played| played.count(2).unwrap());
    assert_eq!(
        orders.sockets[0].targets.iter().map(|target| number(&target.node)).collect::<Vec<_>>(),
        [0, 1]
    );
    let orders = sent(&mut played, 1, listens);
    assert_eq!(orders.volumes[0].replication.as_ref().unwrap().replicas[0].rdma_addresses, [rdma()]);
    let protect = VolumeChange { read_only: Some(true), ..VolumeChange::default() };
    assert!(sent(&mut played, 2, |played| played.change(protect).unwrap()).sockets[0].read_only);
}

#[test]
fn the_state_of_a_socket_follows_its_node() {
    let mut played = serving(1);
    ask_sockets(&mut played, &[2]);
    let id = volume(&played).id;
    played.apply(report_of(2, |seen| seen.sockets = [(id, listening())].into())).unwrap();
    assert_eq!(volume(&played).sockets, [(node(2), listening())].into());
    let reason = |played: &Played| volume(played).sockets[&node(2)].problem.clone().unwrap().reason;
    played.lose(2);
    assert_eq!(reason(&played).as_str(), "NodeNotConnected");
    played.apply(Body::DeleteNode { name: node(2), uid: None }).unwrap();
    assert_eq!(reason(&played).as_str(), "NoSuchNode");
}

#[test]
fn rdma_paths_have_the_ana_states_of_their_nodes() {
    let mut played = serving(2);
    played.deviate(|_, seen| seen.rdma_paths = seen.paths.clone());
    played.ask(Mutation::MoveTarget { name: name(0), to: None }).unwrap();
    let paths = volume(&played).observed.iter().flat_map(|seen| &seen.rdma_paths);
    let states: Vec<_> = paths.map(|path| (number(&path.node), path.ana)).collect();
    assert_eq!(states, [(1, AnaState::Optimized), (0, AnaState::Inaccessible)]);
}

#[test]
fn a_pool_with_data_changes_its_driver_both_ways() {
    let mut played = serving(1);
    for driver in [DiskDriver::Vfio, DiskDriver::Kernel] {
        let change = put(|spec| spec.pools.get_mut(&pool()).unwrap().driver = driver);
        let orders = sent(&mut played, 0, |played| played.ask(change).unwrap());
        assert_eq!((orders.pools[0].driver, orders.pools[0].id), (driver, Some(PoolId::from_random(1))));
    }
}

#[test]
fn a_node_keeps_a_tcp_listener() {
    let refusal = serving(1).ask(put(|spec| spec.listeners[0].transport = Transport::Rdma)).unwrap_err();
    assert!(refusal.to_string().contains("one with transport tcp is needed"), "{refusal}");
}

#[test]
fn level_7_stores_no_field_that_its_members_did_not_know() {
    let mut played = Played::of_level(FeatureLevel(7), 2);
    played.create(0, replicated(2)).unwrap();
    played.deviate(|_, seen| {
        let replica = seen.replica.as_mut().unwrap();
        (replica.write_through, replica.silent_hosts) = (true, ["nqn.host".into()].into());
    });
    played.apply(report_of(0, with_nvme)).unwrap();
    assert_eq!(played.state.nodes()[&node(0)].observed.pools[&pool()].block_size, None);
    let stored = String::from_utf8(played.state.encode().unwrap()).unwrap();
    for field in ["\"nvme\"", "write_through", "silent_hosts"] {
        assert!(!stored.contains(field), "{field} in {stored}");
    }
}

#[test]
fn a_state_of_level_8_stays_readable() {
    let mut state = ready_at(FeatureLevel(8));
    let mut spec = node_spec(false);
    SETTINGS.iter().for_each(|set| set(&mut spec));
    let said = report_of(1, |seen| {
        with_nvme(seen);
        (seen.rdma_endpoints, seen.sockets) =
            (vec![rdma()], [(VolumeId::from_random(1), listening())].into());
    });
    let rdma_paths = vec![PathObserved { node: node(1), address: rdma(), ana: AnaState::Optimized }];
    for body in [
        Body::PutNode { name: node(1), uid: uid(1), spec },
        create(1, 1, 1, 1, 10, false),
        report(
            1,
            1,
            1,
            100,
            [(VolumeId::from_random(1), VolumeObserved { rdma_paths, ..seen_online() })].into(),
        ),
        Body::SetAttachments { name: name(1), uid: uid(1), change: attachments::change(0, &[1]) },
        said,
    ] {
        apply(&mut state, body).result.unwrap();
    }
    check_golden("state-8", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}

fn portal(spec: &mut NodeSpec) {
    let address = ([198, 51, 100, 1], 3260).into();
    spec.listeners.push(Listener { transport: Transport::Iscsi, bind: address, advertise: address });
}

fn by_iscsi(iscsi: bool) -> VolumeChange {
    VolumeChange { iscsi: Some(iscsi), ..VolumeChange::default() }
}

#[test]
fn iscsi_is_ordered_at_every_replica() {
    let mut played = serving(2);
    for iscsi in [true, false] {
        let orders = sent(&mut played, 1, |played| played.change(by_iscsi(iscsi)).unwrap());
        assert_eq!(orders.volumes[0].policy.iscsi, iscsi);
    }
    played.deviate(|_, seen| seen.portals = seen.paths.clone());
    played.ask(Mutation::MoveTarget { name: name(0), to: None }).unwrap();
    let portals = volume(&played).observed.iter().flat_map(|seen| &seen.portals);
    let states: Vec<_> = portals.map(|path| (number(&path.node), path.ana)).collect();
    assert_eq!(states, [(1, AnaState::Optimized), (0, AnaState::Inaccessible)]);
}

fn with_portals(nodes: u8, portals: [u8; 2]) -> Played {
    let mut played = Played::new(nodes);
    for n in portals {
        let mut spec = node_spec(false);
        portal(&mut spec);
        played.ask(Mutation::PutNode { name: node(n), uid: None, spec }).unwrap();
    }
    played
}

#[test]
fn the_target_of_an_iscsi_volume_keeps_to_nodes_with_portals() {
    let mut played = with_portals(3, [1, 2]);
    played.create(0, replicated(3)).unwrap();
    assert_eq!(played.target(), Some(0));
    played.change(by_iscsi(true)).unwrap();
    assert_eq!(played.cause(), "NoPortal");
    let (first, second) = if played.target() == Some(1) { (1, 2) } else { (2, 1) };
    played.lose(first);
    assert_eq!((played.target(), played.cause()), (Some(second), "TargetDown"));
    played.lose(second);
    assert_eq!(played.target(), Some(0), "NVMe hosts are still served");
    played.revive(first);
    assert_eq!((played.target(), played.cause()), (Some(first), "NoPortal"));
}

#[test]
fn a_lower_count_keeps_the_copies_with_portals() {
    let mut played = with_portals(3, [1, 2]);
    played.create(0, VolumeSpec { iscsi: true, ..replicated(3) }).unwrap();
    played.count(2).unwrap();
    assert_eq!(played.replicas(), [1, 2]);
}

#[test]
fn a_portal_that_cannot_listen_gets_no_volume() {
    let mut played = with_portals(3, [1, 2]);
    let problem = Problem { reason: "ListenFailed".into(), message: String::new() };
    played.apply(report_of(1, |seen| seen.problems = vec![problem])).unwrap();
    played.create(0, VolumeSpec { iscsi: true, ..replicated(1) }).unwrap();
    assert_eq!(volume(&played).placement.node, node(2));
}

#[test]
fn copies_of_an_iscsi_volume_go_to_nodes_with_portals_first() {
    let mut played = with_portals(4, [2, 3]);
    // Node 0 is preferred, and has no portal.
    played.create(0, VolumeSpec { iscsi: true, ..replicated(1) }).unwrap();
    assert_eq!(volume(&played).placement.node, node(2));
    played.count(2).unwrap();
    assert_eq!(played.replicas(), [2, 3]);
    played.count(3).unwrap();
    assert_eq!(played.replicas(), [0, 2, 3], "a copy without a portal is better than none");
}

#[test]
fn a_state_of_level_9_stays_readable() {
    let mut state = ready_at(FeatureLevel(9));
    let mut spec = node_spec(false);
    portal(&mut spec);
    let address = spec.listeners[1].advertise;
    let portals = vec![PathObserved { node: node(1), address, ana: AnaState::Optimized }];
    for body in [
        Body::PutNode { name: node(1), uid: uid(1), spec },
        create(1, 1, 1, 1, 10, false),
        Body::UpdateVolume { name: name(1), uid: uid(1), change: by_iscsi(true) },
        report(
            1,
            1,
            1,
            100,
            [(VolumeId::from_random(1), VolumeObserved { portals, ..seen_online() })].into(),
        ),
        report_of(1, |seen| seen.portals = vec![address]),
    ] {
        apply(&mut state, body).result.unwrap();
    }
    check_golden("state-9", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}

#[test]
fn a_socket_learns_the_limits_of_its_volume() {
    let mut played = Played::of(3);
    played.create(0, replicated(1)).unwrap();
    ask_sockets(&mut played, &[2]);
    let limits = IoLimits { iops: 500, ..IoLimits::default() };
    let change = VolumeChange::from(PolicyPatch { limits: Some(limits), ..PolicyPatch::default() });
    assert_eq!(sent(&mut played, 2, |played| played.change(change).unwrap()).sockets[0].limits, limits);
}

fn speaking(protocol: SocketProtocol) -> VolumeChange {
    VolumeChange::from(PolicyPatch { socket_protocol: Some(protocol), ..PolicyPatch::default() })
}

#[test]
fn no_protocol_of_sockets_is_stored_below_its_level() {
    let mut played = Played::of_level(FeatureLevel(18), 1);
    played.create(0, replicated(1)).unwrap();
    played.change(speaking(SocketProtocol::VhostBlk)).unwrap();
    for change in [SocketProtocol::VhostScsi, SocketProtocol::VfioUser].map(speaking) {
        caches::assert_refused(played.create(1, replicated(1).merged(change.clone())), "raise-level 19");
        caches::assert_refused(played.change(change), "raise-level 19");
    }
    assert!(!String::from_utf8(played.state.encode().unwrap()).unwrap().contains("socket_protocol"));
}

#[test]
fn golden_protocols_reach_a_socket_and_stay_readable() {
    let mut played = Played::of_level(FeatureLevel(19), 3);
    played.create(0, replicated(1).merged(speaking(SocketProtocol::VhostScsi))).unwrap();
    let desired = sent(&mut played, 2, |played| ask_sockets(played, &[2]));
    assert_eq!(desired.sockets[0].protocol, SocketProtocol::VhostScsi);
    let desired = sent(&mut played, 2, |played| played.change(speaking(SocketProtocol::VfioUser)).unwrap());
    assert_eq!(desired.sockets[0].protocol, SocketProtocol::VfioUser);
    let mut commands = played
        .log
        .iter()
        .filter(|command| matches!(command.body, Body::CreateVolume(_) | Body::UpdateVolume { .. }));
    for kind in ["create", "change"] {
        check_golden(&format!("command-19-{kind}"), &commands.next().unwrap().encode().unwrap());
    }
    check_golden("state-19-controllers", &played.state.encode().unwrap());
    played.change_leader();
}

#[test]
fn a_node_is_not_released_under_its_vfio_user_guests() {
    for (path, connected, waits) in
        [("/a.nvme", true, true), ("/a.nvme", false, false), ("/a.sock", true, false)]
    {
        let mut played = Played::with_blocks(&[512; 3]);
        played.pass(10);
        played.create(0, super::played::replicated(1)).unwrap();
        ask_sockets(&mut played, &[2]);
        let socket =
            (volume(&played).id, SocketObserved { path: Some(path.into()), connected, problem: None });
        played.apply(report_of(2, |seen| seen.sockets = [socket.clone()].into())).unwrap();
        let cordon =
            Some(CordonRequest { policy: DrainPolicy::Standard, members: [].into(), unguarded: false });
        played.apply(Body::SetCordon { node: node(2), cordon }).unwrap();
        let (voters, absent_voters, silent_nodes) = Default::default();
        let review = played.state.review_cordons(Presence { voters, absent_voters, silent_nodes }).unwrap();
        played.apply(Body::ReviewCordons(review)).unwrap();
        let cordon = &played.state.cordons()[&node(2)];
        let is_named = cordon.summary().message.contains("vfio-user guests of the volumes v0");
        assert_eq!((cordon.may_stop(), is_named), (!waits, waits), "{cordon:?}");
        if waits {
            let stopped = (socket.0, SocketObserved { connected: false, ..socket.1 });
            played.apply(report_of(2, |seen| seen.sockets = [stopped.clone()].into())).unwrap();
            let (voters, absent_voters, silent_nodes) = Default::default();
            let review =
                played.state.review_cordons(Presence { voters, absent_voters, silent_nodes }).unwrap();
            played.apply(Body::ReviewCordons(review)).unwrap();
            assert!(played.state.cordons()[&node(2)].may_stop(), "the guest has stopped");
        }
    }
}
