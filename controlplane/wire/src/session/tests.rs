//! Round trips and refusals of desired states and reports.

use basalt_desired::{
    AttachedHost, DeletedVolume, DesiredReplica, DesiredReplication, DesiredSocket, DiskDriver, DiskHealth,
    HostAccess, Listener, MirrorPhase, MirrorReport, NvmeReport, PoolHealth, Reason, ReplicaReport,
    ReplicaRole, SetRequest, SocketTarget, StoredSet, Transport, TrashReport, UnlistedReplica, VolumeReport,
};
use basalt_ids::{PoolId, PoolLayout, SetVersion};
use basalt_model::{AnaState, PathObserved, VolumeObserved};
use prost::Message;

use super::*;

fn desired() -> DesiredNode {
    let (cluster, pool) = (ClusterId::from_random(1), "p1".to_owned());
    let (id, other, generation) = (VolumeId::from_random(2), VolumeId::from_random(3), Generation(9));
    let volume = DesiredVolume {
        id,
        generation: Generation(4),
        epoch: Epoch { incarnation: 1, counter: 5 },
        name: "v1".into(),
        pool: pool.clone(),
        size: 6 << 20,
        thin: true,
        key: Some(crate::keys::tests::wrapped()),
        policy: crate::policy::tests::full_policy(),
        content: Content::Blank,
        provision: Provision::Create,
        nqn: "nqn.2026-01.storage.basalt:volume:2".into(),
        expendable: true,
        in_backup: true,
        claim: Some("shop/db".to_owned()),
        provenance: Some(basalt_ids::Provenance::new(5, 2, "{}".into())),
        nsid: 1,
        uuid: [7; 16],
        nguid: [8; 16],
        serial: "BSLT2".into(),
        serve: true,
        allowed_hosts: AllowedHosts::Any,
        replication: None,
        attached: AttachedHosts {
            revision: Some(9),
            hosts: vec![AttachedHost { nqn: "nqn.2026-01.example:c".into(), id: [3; 16], read_only: true }],
            logins: crate::secrets::tests::tables().1,
            secrets: crate::secrets::tests::tables().0,
        },
    };
    let restored = DesiredVolume {
        id: other,
        content: Content::RestoredFrom(id),
        provision: Provision::Expect,
        allowed_hosts: AllowedHosts::Listed(["nqn.2026-01.example:a".to_owned()].into()),
        replication: Some(order()),
        ..volume.clone()
    };
    let snapshot = DesiredVolume { content: Content::SnapshotOf(other), serve: false, ..volume.clone() };
    DesiredNode {
        cluster,
        node: "n1".into(),
        revision: Revision { incarnation: 1, index: 10 },
        cores: Some(Cores::List(vec![0, 2])),
        listeners: vec![listener()],
        pools: vec![desired_pool(pool.clone())],
        volumes: vec![volume, restored, snapshot].into(),
        tombstones: vec![Tombstone {
            cluster,
            volume: id,
            generation,
            pool: pool.clone(),
            replica: Some(ReplicaId(2)),
        }],
        trash: vec![TrashedVolume { cluster, volume: id, generation, pool, order: PurgeOrder(12) }],
        reservations: Some([(id, Reservation { life: 1, number: 2, state: vec![3] })].into()),
        unsafe_no_iommu: true,
        sockets: vec![socket_order(id)],
        allocate_by_chunk: true,
        log_checksums: true,
        foreign_pools: [(PoolId::from_random(8), "n2".to_owned())].into(),
        former_access: Default::default(),
    }
}

fn desired_pool(name: String) -> DesiredPool {
    DesiredPool {
        renewal: Some(basalt_desired::Renewal::Replaces(PoolId::from_random(9))),
        name,
        id: Some(PoolId::from_random(11)),
        layout: PoolLayout::Striped,
        extent_bytes: 64 << 10,
        disks: vec![DesiredDisk { path: "/dev/a".into(), overwrite_foreign_data: false }],
        former: Vec::new(),
        checkpoint: 0,
        cache: Some(crate::cache::tests::spec().desired()),
        former_cache: Vec::new(),
        newer: None,
        refuses_renewal: false,
        may_shrink: true,
        driver: DiskDriver::Vfio,
    }
}

fn listener() -> Listener {
    let (bind, advertise) = ("0.0.0.0:4420".parse().unwrap(), "192.0.2.7:4420".parse().unwrap());
    Listener { transport: Transport::Tcp, bind, advertise }
}

fn portal() -> SocketAddr {
    ([192, 0, 2, 7], 3260).into()
}

fn rdma() -> SocketAddr {
    "198.51.100.7:4420".parse().unwrap()
}

fn socket_order(volume: VolumeId) -> DesiredSocket {
    let target = SocketTarget {
        node: "n2".into(),
        addresses: vec!["192.0.2.8:4420".parse().unwrap()],
        rdma_addresses: vec![rdma()],
    };
    let host = AttachedHost { nqn: "nqn.host".into(), id: [2; 16], read_only: false };
    let [name, nqn, serial] = ["data", "nqn.volume", "S1"].map(String::from);
    DesiredSocket {
        volume,
        name,
        nqn,
        nsid: 1,
        uuid: [3; 16],
        serial,
        read_only: true,
        host,
        key: Some(basalt_desired::LoginKey([4; 16])),
        targets: vec![target],
        limits: crate::policy::tests::full_policy().limits,
        protocol: basalt_desired::SocketProtocol::VfioUser,
    }
}

#[test]
fn desired_states_round_trip() {
    let bytes = encode_desired(&desired()).encode_to_vec();
    let decoded = decode_desired(proto::DesiredState::decode(&*bytes).unwrap(), 10).unwrap();
    assert_eq!(decoded, desired());
}

#[test]
fn fields_that_an_earlier_leader_does_not_send_have_defaults() {
    let mut state = encode_desired(&desired());
    (state.cores, state.reservations) = (None, None);
    (state.pools[0].allocation_unit_bytes, state.pools[0].layout) = (0, 0);
    state.volumes[0].name = String::new();
    let decoded = decode_desired(state, 10).unwrap();
    assert_eq!((decoded.cores, decoded.reservations), (None, None));
    assert_eq!((decoded.pools[0].extent_bytes, decoded.pools[0].layout), (1 << 20, PoolLayout::Concatenated));
    assert_eq!(decoded.volumes[0].name, decoded.volumes[0].id.to_string());
}

#[test]
fn foreign_desired_states_are_refused_by_field() {
    let refused = |change: fn(&mut proto::DesiredState), expected: &str| {
        let mut state = encode_desired(&desired());
        change(&mut state);
        assert_eq!(decode_desired(state, 10).unwrap_err().field(), expected);
    };
    refused(|state| state.cluster_id = "c".into(), "cluster_id");
    refused(|state| state.pools[0].id = "p".into(), "pools.id");
    refused(|state| state.volumes[0].identity = None, "volumes.identity");
    refused(|state| state.volumes[0].epoch = None, "volumes.epoch");
    refused(|state| state.volumes[0].provision = 0, "volumes.provision");
    refused(|state| state.volumes[1].snapshot_of = state.volumes[0].id.clone(), "volumes.restored_from");
    refused(|state| state.sockets[0].host = None, "sockets.host");
    refused(|state| state.listeners[0].transport = 77, "spec.listeners.transport");
}

const EPOCH: Epoch = Epoch { incarnation: 1, counter: 5 };

fn reservation() -> Reservation {
    Reservation { life: 1, number: 2, state: vec![3] }
}

fn report(id: VolumeId, address: SocketAddr) -> NodeReport {
    let problem = Problem::new(Reason::DiskMissing, "it is not there");
    NodeReport {
        revision: Revision { incarnation: 1, index: 10 },
        settled: true,
        pools: vec![PoolReport {
            name: "p1".into(),
            id: Some(PoolId::from_random(11)),
            health: PoolHealth::ReadOnly,
            capacity: 100,
            used: 10,
            reclaimable: 7,
            cache: Some(crate::cache::tests::report()),
            foreign_id: Some(PoolId::from_random(12)),
            block_size: Some(512),
            allocation_unit: 4,
            disks: vec![DiskReport {
                path: "/dev/a".into(),
                health: DiskHealth::Offline,
                capacity: 5,
                problem: Some(problem.clone()),
                nvme: Some(NvmeReport::default()),
            }],
            problem: Some(problem.clone()),
        }],
        volumes: vec![VolumeReport {
            id,
            generation: Generation(4),
            health: VolumeHealth::Faulted(problem.clone()),
            size: 6,
            allocated: 3,
            shortfall: Some(problem.clone()),
            refused_host: Some("nqn.2026-01.example:b".into()),
            integrity: Some(crate::integrity::tests::report()),
            attached_revision: Some(9),
            replica: Some(replica_report()),
            paths: vec![address],
            portals: vec![portal()],
        }],
        space: [(id, basalt_desired::SpaceReport { charged: 1, exclusive: 2, reserved: 3 })].into(),
        newer: BTreeMap::new(),
        deleted: vec![DeletedVolume { id, generation: Generation(8) }],
        trash: vec![TrashReport { id, generation: Generation(9), purged: true, reclaimable: 1 }],
        reservations: [(id, (EPOCH, reservation()))].into(),
        endpoints: vec![address],
        problems: vec![problem],
        blank_disks: [("/dev/b".into(), 7)].into(),
        vacant_disks: [("/dev/b", "M"), ("/dev/c", "new\nline")]
            .map(|(path, model)| {
                (path.into(), basalt_desired::VacantDisk { model: model.into(), paths: [].into() })
            })
            .into(),
        rdma_endpoints: vec![rdma()],
        sockets: vec![SocketReport { volume: id, path: Some("/s".into()), connected: true, problem: None }],
        portals: vec![portal()],
        unlisted: Default::default(),
        unlisted_keys: Vec::new(),
    }
}

#[test]
fn reports_arrive_whole() {
    let (id, address) = (VolumeId::from_random(2), "192.0.2.7:4420".parse().unwrap());
    let report = report(id, address);
    let bytes = encode_report("n1", &report).encode_to_vec();
    let boot = BootId::from_random(13);
    let seen = decode_report(proto::NodeReport::decode(&*bytes).unwrap(), "1.0", boot).unwrap();

    let problem = basalt_model::Problem { reason: "DiskMissing".into(), message: "it is not there".into() };
    assert_eq!(seen.space, report.space);
    let observed = seen.observed.unwrap();
    assert_eq!((observed.version.as_str(), observed.boot), ("1.0", Some(boot)));
    assert_eq!((&observed.endpoints, &observed.problems), (&vec![address], &vec![problem.clone()]));
    assert_eq!(observed.blank_disks, [("/dev/b".parse().unwrap(), Bytes(7))].into());
    assert_eq!(Vec::from_iter(observed.vacant_disks.values().map(|disk| &*disk.model)), ["M"]);
    let pool = &observed.pools[&"p1".parse().unwrap()];
    assert_eq!((pool.health, pool.capacity, pool.used), (PoolHealth::ReadOnly, Bytes(100), Bytes(10)));
    assert_eq!((pool.reclaimable, pool.allocation_unit, pool.id), (Bytes(7), Bytes(4), report.pools[0].id));
    assert_eq!(pool.cache, Some(crate::cache::tests::observed()));
    assert_eq!(pool.foreign_id, report.pools[0].foreign_id);
    let disk = &pool.disks[&"/dev/a".parse().unwrap()];
    assert_eq!((disk.health, disk.capacity), (DiskHealth::Offline, Bytes(5)));
    assert_eq!((&disk.problem, &pool.problem), (&Some(problem.clone()), &Some(problem.clone())));
    assert_eq!((&disk.nvme, pool.block_size), (&Some(NvmeReport::default()), Some(512)));
    let socket = basalt_model::SocketObserved { path: Some("/s".into()), connected: true, problem: None };
    assert_eq!(observed.portals, [portal()]);
    assert_eq!((observed.rdma_endpoints, observed.sockets), (vec![rdma()], [(id, socket)].into()));
    let volume = VolumeObserved {
        health: basalt_model::VolumeHealth::Faulted {
            reason: problem.reason.clone(),
            message: problem.message.clone(),
        },
        size: Bytes(6),
        generation: 4,
        allocated: Some(Bytes(3)),
        shortfall: Some(problem),
        refused_host: Some("nqn.2026-01.example:b".into()),
        integrity: Some(crate::integrity::tests::report()),
        attached_revision: Some(basalt_model::Revision(9)),
        replica: Some(replica_report().into()),
        paths: vec![PathObserved { node: "n1".parse().unwrap(), address, ana: AnaState::Optimized }],
        rdma_paths: vec![PathObserved {
            node: "n1".parse().unwrap(),
            address: rdma(),
            ana: AnaState::Optimized,
        }],
        portals: vec![PathObserved {
            node: "n1".parse().unwrap(),
            address: portal(),
            ana: AnaState::Optimized,
        }],
    };
    assert_eq!((seen.volumes, seen.deleted), ([(id, volume)].into(), [(id, 8)].into()));
    let trash = TrashObserved { generation: 9, purged: true, reclaimable: Bytes(1) };
    assert_eq!(
        (seen.trash, seen.reservations),
        ([(id, trash)].into(), [(id, (EPOCH, reservation()))].into())
    );
}

fn order() -> DesiredReplication {
    let replica = |id, slot, role| DesiredReplica {
        id: ReplicaId(id),
        node: format!("n{id}"),
        addresses: vec!["192.0.2.7:4420".parse().unwrap()],
        slot,
        role,
        rdma_addresses: vec![rdma()],
    };
    DesiredReplication {
        local: ReplicaId(2),
        target: Some(ReplicaId(1)),
        set_version: SetVersion(3),
        replicas: vec![replica(1, 4, ReplicaRole::InSync), replica(2, 15, ReplicaRole::Rebuilding)],
        block_size: Some(512),
        served_size: 6,
        key: basalt_desired::LinkKey([7; 16]),
        authenticated: true,
        write_through: true,
        has_replacement: true,
        rebuild_bandwidth: Some(8),
        snapshots_to_take: vec![VolumeId::from_random(9)],
        snapshots: vec![(VolumeId::from_random(10), [ReplicaId(1)].into())],
    }
}

fn replica_report() -> ReplicaReport {
    ReplicaReport {
        id: ReplicaId(1),
        block_size: Some(4096),
        silent_target: Some(Epoch { incarnation: 1, counter: 4 }),
        hosts: ["h".to_owned()].into(),
        copied_percent: Some(40),
        write_through: true,
        silent_hosts: ["s".to_owned()].into(),
        stored: Some(StoredSet {
            epoch: EPOCH,
            version: SetVersion(7),
            members: [ReplicaId(2)].into(),
            access: Some(HostAccess {
                reservation: Reservation { life: 1, number: 2, state: vec![3] },
                attached: desired().volumes[0].attached.clone(),
            }),
            named: [ReplicaId(2), ReplicaId(5)].into(),
        }),
        mirror: Some(MirrorReport {
            epoch: EPOCH,
            phase: MirrorPhase::Serving,
            stored_version: SetVersion(2),
            request: Some(SetRequest { from: SetVersion(3), members: [ReplicaId(1)].into() }),
            rebuilds: [(ReplicaId(2), 100)].into(),
            failures: [(ReplicaId(3), "f".to_owned())].into(),
            snapshots: [(VolumeId::from_random(9), [ReplicaId(1)].into())].into(),
            awaited: [ReplicaId(3)].into(),
        }),
    }
}

#[test]
fn orders_that_no_mirror_could_follow_are_refused_by_field() {
    let refused = |change: fn(&mut proto::DesiredReplication), expected: &str| {
        let mut order = replication::encode_order(&order());
        change(&mut order);
        assert_eq!(replication::decode_order(order).unwrap_err().field(), expected);
    };
    refused(|order| order.local = 3, "replication.local");
    refused(|order| order.target = Some(3), "replication.target");
    refused(|order| order.replicas[0].id = 2, "replication.replicas");
    refused(|order| order.replicas[0].slot = 16, "replicas.slot");
    refused(|order| order.replicas[0].role = 9, "replicas.role");
    refused(|order| order.block_size_bytes = Some(520), "replication.block_size_bytes");
    refused(|order| order.key.clear(), "replication.key");
}

#[test]
fn an_unlisted_replica_arrives() {
    let found = UnlistedReplica { pool: "p".into(), id: ReplicaId(7), block_size: 512, size: 9 };
    let unlisted = [(VolumeId::from_random(1), found)].into();
    let report = NodeReport { unlisted, ..NodeReport::default() };
    let arrived = decode_report(encode_report("n", &report), "1", BootId::from_random(1)).unwrap();
    assert_eq!(arrived.observed.unwrap().unlisted, report.unlisted);
}

#[test]
fn a_request_for_an_empty_set_is_refused() {
    let mut report = replication::encode_report(&replica_report());
    report.mirror.as_mut().unwrap().request.as_mut().unwrap().members.clear();
    assert_eq!(replication::decode_report(report).unwrap_err().field(), "mirror.request.members");
}
