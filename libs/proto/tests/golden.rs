//! Golden bytes: what older builds put on the wire must be read for ever, and must be what this build writes.

use std::{collections::BTreeMap, fmt::Debug};

use basalt_proto::{api, node, peer};
use prost::Message;

/// The bytes that `message` must encode to, as lower-case hexadecimal, and back.
#[track_caller]
fn golden<M: Message + Default + PartialEq + Debug>(message: &M, expected: &str) {
    let bytes = message.encode_to_vec();
    let text = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(text, expected);
    assert_eq!(M::decode(bytes.as_slice()).expect("own bytes decode"), *message);
}

#[test]
fn node_hello() {
    let message = node::NodeMessage {
        term: 3,
        revision: 300,
        body: Some(node::node_message::Body::Hello(node::NodeHello {
            node_name: "n1".into(),
            cluster_id: "c".into(),
            version_min: 1,
            version_max: 2,
            features: vec!["f".into()],
            instance_id: "i".into(),
            boot_id: "b".into(),
            software_version: "0.1.0".into(),
            urgent: false,
        })),
    };
    golden(&message, "080310ac021a1b0a026e31120163180120022a01663201693a01624205302e312e30");
}

#[test]
fn desired_state_with_tombstone() {
    let message = node::ControlMessage {
        term: 1,
        revision: 9,
        body: Some(node::control_message::Body::DesiredState(node::DesiredState {
            tombstones: vec![api::VolumeTombstone {
                cluster_id: "c".into(),
                volume_id: "v".into(),
                generation: 2,
                node: "n".into(),
                pool: "p".into(),
                replica: None,
            }],
            ..node::DesiredState::default()
        })),
    };
    golden(&message, "080110092a10220e0a0163120176180222016e2a0170");
}

#[test]
fn trash_is_ordered_and_reported() {
    let order = node::TrashedVolume { volume_id: "v".into(), pool: "p".into(), generation: 2, order: 300 };
    golden(
        &node::DesiredState { trash: vec![order], ..node::DesiredState::default() },
        "520b0a0176120170180220ac02",
    );
    let seen = node::TrashReport { volume_id: "v".into(), generation: 2, purged: true, reclaimable_bytes: 5 };
    golden(&node::NodeReport { trash: vec![seen], ..node::NodeReport::default() }, "3a090a0176100218012005");
    golden(&api::PoolStatus { reclaimable_bytes: 1, ..api::PoolStatus::default() }, "5801");
    golden(
        &api::DeleteVolumeRequest { retention_ms: Some(0), ..api::DeleteVolumeRequest::default() },
        "1800",
    );
}

#[test]
fn create_volume() {
    let message = api::CreateVolumeRequest {
        context: Some(api::MutationContext { request_id: "r".into(), owner_uid: "u".into() }),
        name: "v".into(),
        spec: Some(api::VolumeSpec {
            namespace: String::new(),
            size_bytes: 1 << 30,
            replicas: 1,
            replicas_rise: false,
            thin: false,
            encrypted: false,
            allowed_hosts: vec!["*".into()],
            selector: Some(api::VolumeSelector {
                preferred_node: String::new(),
                labels: BTreeMap::from([("b".into(), "2".into()), ("a".into(), "1".into())]),
                ..api::VolumeSelector::default()
            }),
            reclaim_policy: api::ReclaimPolicy::Retain.into(),
            source_snapshot: String::new(),
            read_only: false,
            iscsi: false,
            policy: None,
            replica_policy: None,
        }),
        adopt_volume_id: String::new(),
    };
    golden(
        &message,
        "0a060a01721201751201761a1f088080808004100122012a2a101a060a01611201311a060a01621201323002",
    );
}

#[test]
fn append_message() {
    let message = peer::PeerMessage {
        cluster_id: "c".into(),
        from: 1,
        from_disk: "d1".into(),
        to: 2,
        to_disk: "d2".into(),
        body: Some(peer::peer_message::Body::Raft(peer::RaftMessage {
            kind: peer::MessageKind::Append.into(),
            term: 5,
            log_term: 4,
            index: 127,
            entries: vec![peer::LogEntry {
                kind: peer::EntryKind::Command.into(),
                term: 5,
                index: 128,
                data: vec![0xff],
                context: vec![1],
            }],
            commit: 127,
            ..peer::RaftMessage::default()
        })),
    };
    golden(&message, "0a016310011a02643120022a0264323219080110051804207f2a0d080110051880012201ff2a0101307f");
}

#[test]
fn a_field_of_a_newer_build_is_ignored() {
    let mut bytes = node::Heartbeat { sequence: 7 }.encode_to_vec();
    bytes.extend_from_slice(&[0xfa, 0x01, 0x01, b'x']);
    assert_eq!(node::Heartbeat::decode(bytes.as_slice()).expect("unknown fields are skipped").sequence, 7);
}

#[test]
fn a_watch_says_where_its_revision_is_from() {
    let message = api::WatchRequest { from_revision: 1, cluster_id: "c".into(), incarnation: 2 };
    golden(&message, "08011201631802");
    golden(&api::WatchProgress { cluster_id: "c".into(), incarnation: 2 }, "0a01631002");
}

#[test]
fn a_founder_and_a_refusal() {
    golden(&peer::Announcement { id: 1, founds: true, ..peer::Announcement::default() }, "08013801");
    let refusal = peer::PeerMessage { from: 1, to: 2, ..peer::PeerMessage::default() };
    golden(&peer::SendResponse { received: 1, refusal: Some(refusal) }, "0801120410012002");
}

#[test]
fn a_replica_is_ordered() {
    let role = api::ReplicaRole::Rebuilding.into();
    let replication = Some(node::DesiredReplication {
        local: 1,
        target: Some(2),
        set_version: 3,
        replicas: vec![node::DesiredReplica {
            id: 1,
            node: "n".into(),
            addresses: vec!["a".into()],
            slot: 4,
            role,
            rdma_addresses: Vec::new(),
        }],
        block_size_bytes: Some(512),
        served_size_bytes: 6,
        key: vec![7],
        rebuild_bytes_per_second: Some(8),
        snapshots_to_take: vec!["t".into()],
        snapshots: vec![node::SnapshotHolders { snapshot_id: "s".into(), replicas: vec![2] }],
        write_through: false,
        has_replacement: false,
        authenticated: false,
    });
    golden(
        &node::DesiredVolume { replication, ..node::DesiredVolume::default() },
        "8a0129080110021803220c080112016e1a01612004280328800430063a010740084a017452060a0173120102",
    );
    golden(&node::DesiredReplication { has_replacement: true, ..Default::default() }, "6801");
    golden(&node::DesiredReplication { authenticated: true, ..node::DesiredReplication::default() }, "6001");
    golden(&api::VolumeTombstone { replica: Some(2), ..api::VolumeTombstone::default() }, "3002");
}

#[test]
fn a_mirror_is_reported() {
    let epoch = Some(api::Epoch { incarnation: 1, counter: 2 });
    let mirror = Some(node::MirrorReport {
        epoch,
        phase: node::MirrorPhase::Serving.into(),
        stored_version: 3,
        request: Some(node::SetRequest { from_version: 4, members: vec![1] }),
        rebuild_percent: [(2, 5)].into(),
        failures: [(3, "f".into())].into(),
        snapshots: vec![node::SnapshotHolders::default()],
        awaited: Default::default(),
    });
    let replica = Some(node::ReplicaReport {
        id: 1,
        block_size_bytes: Some(512),
        silent_target: epoch,
        hosts: vec!["h".into()],
        copied_percent: None,
        mirror,
        stored: Some(node::StoredSet {
            epoch,
            version: 6,
            members: vec![7],
            access: Default::default(),
            named: Default::default(),
        }),
        write_through: false,
        silent_hosts: Default::default(),
    });
    golden(
        &node::VolumeReport { replica, ..node::VolumeReport::default() },
        "1a3d08011080041a04080110022201682a200a040801100210021803220508041201012a0408021005320508031201663a00\
         320b0a040801100210061a0107",
    );
}

#[test]
fn sockets_rdma_and_drivers() {
    let text = String::from;
    let socket = node::DesiredSocket {
        volume_id: text("v"),
        name: text("d"),
        nqn: text("q"),
        nsid: 1,
        uuid: text("u"),
        serial: text("s"),
        read_only: true,
        host: Some(node::AttachedHost::default()),
        key: None,
        limits: None,
        protocol: 0,
        targets: vec![node::SocketTarget {
            node: text("n"),
            addresses: vec![text("t")],
            rdma_addresses: vec![text("r")],
        }],
    };
    golden(&socket, "0a01761201641a017120012a0175320173380142004a090a016e1201741a0172");
    let state = node::DesiredState {
        listeners: vec![api::Listener { transport: api::Transport::Rdma.into(), ..Default::default() }],
        pools: vec![node::DesiredPool { driver: api::DiskDriver::Vfio.into(), ..Default::default() }],
        unsafe_no_iommu: true,
        sockets: vec![Default::default()],
        ..Default::default()
    };
    golden(&state, "0a0208021202300160016a00");
    let status = api::SocketStatus { path: Some(text("p")), connected: true, problem: None };
    let report = node::NodeReport {
        rdma_endpoints: vec![text("r")],
        sockets: [(text("v"), status)].into(),
        ..Default::default()
    };
    golden(&report, "5201725a0a0a017612050a01701001");
}

#[test]
fn iscsi() {
    let listener = api::Listener { transport: api::Transport::Iscsi.into(), ..Default::default() };
    golden(&listener, "0803");
    golden(&api::VolumeSpec { iscsi: true, ..Default::default() }, "5001");
    golden(&api::UpdateVolumeRequest { iscsi: Some(false), ..Default::default() }, "4800");
    golden(&api::VolumeObserved { portals: vec![Default::default()], ..Default::default() }, "5a00");
    golden(&api::NodeStatus { portals: vec!["p".into()], ..Default::default() }, "82010170");
    golden(&node::DesiredVolume { iscsi: true, ..Default::default() }, "900101");
    golden(&node::NodeReport { portals: vec!["p".into()], ..Default::default() }, "620170");
}

#[test]
fn policies() {
    let policy = Some(api::VolumePolicy { read_only: Some(true), ..Default::default() });
    golden(&api::VolumeSpec { policy, ..Default::default() }, "5a020801");
    let policy = Some(api::VolumePolicy { iscsi: Some(false), ..Default::default() });
    golden(&api::UpdateVolumeRequest { policy, ..Default::default() }, "52021000");
    golden(&node::DesiredVolume { policy: Some(Default::default()), ..Default::default() }, "9a0100");
}

#[test]
fn recoveries() {
    let found = node::UnlistedReplica { pool: "p".into(), id: 2, block_size_bytes: 3, size_bytes: 4 };
    let report = node::NodeReport { unlisted: [("v".into(), found)].into(), ..Default::default() };
    golden(&report, "a2010e0a017612090a0170100218032004");
    let access = node::HostAccess { attached_revision: Some(5), ..Default::default() };
    golden(&node::StoredSet { named: vec![1], access: Some(access), ..Default::default() }, "2201012a021805");
    golden(&node::MirrorReport { awaited: vec![2], ..Default::default() }, "520102");
}

#[test]
fn secrets_and_logins() {
    let text = String::from;
    let secret =
        api::HostSecret { host: text("h"), version: text("v"), files: [(text("k"), text("t"))].into() };
    golden(&secret, "0a01681201761a060a016b120174");
    let (keys, addresses) = (vec![vec![7]], vec![text("a")]);
    let login = api::Login { version: 9, proof: 2, keys, addresses, any_address: true };
    golden(&login, "080910021a01072201612801");
    let (secrets, logins) =
        ([(text("s"), Default::default())].into(), [(text("l"), Default::default())].into());
    golden(&api::HostProofs { secrets, logins }, "0a030a017312030a016c");
    let proofs = || Some(Default::default());
    golden(&api::Attachments { proofs: proofs(), ..Default::default() }, "3200");
    let removed_secrets = vec![text("s")];
    golden(
        &api::SetAttachmentsRequest { proofs: proofs(), removed_secrets, ..Default::default() },
        "3a00420173",
    );
    golden(&node::DesiredVolume { proofs: proofs(), ..Default::default() }, "aa0100");
    golden(&node::HostAccess { proofs: proofs(), ..Default::default() }, "2200");
    golden(&node::DesiredSocket { key: Some(vec![7]), ..Default::default() }, "520107");
}

#[test]
fn caches() {
    let cache = Some(api::CacheSpec {
        disks: vec!["c".into()],
        mode: api::CacheMode::WriteBack.into(),
        sequential_cutoff_bytes: Some(0),
        dirty_limit_percent: Some(20),
        allow_single_replicas: true,
    });
    golden(&api::PoolSpec { cache: cache.clone(), ..Default::default() }, "420b0a01631001180020142801");
    golden(&node::DesiredPool { cache, ..Default::default() }, "3a0b0a01631001180020142801");
    let cache = Some(api::CacheStatus {
        state: api::CacheState::Lost.into(),
        mode: api::CacheMode::WriteAround.into(),
        capacity_bytes: 3,
        used_bytes: 4,
        dirty_bytes: 5,
        hit_percent: Some(0),
        cleaned_bytes_per_second: 7,
        problem: Some(api::Problem::default()),
    });
    golden(&api::PoolStatus { cache, ..Default::default() }, "6a1008041002180320042805300038074200");
    golden(&api::VolumePolicy { uncached: Some(true), ..Default::default() }, "1801");
    golden(&api::VolumePolicy { min_in_sync: Some(2), ..Default::default() }, "5002");
    golden(&api::VolumePolicy { unsafe_write_cache: Some(true), ..Default::default() }, "4801");
}

#[test]
fn checksums() {
    let (checksums, scrub_interval_seconds, scrub_request) = (Some(false), Some(0), Some(6));
    let policy = api::VolumePolicy { checksums, scrub_interval_seconds, scrub_request, ..Default::default() };
    golden(&policy, "200028003006");
    golden(&api::ScrubVolumeRequest { context: None, name: "v".into() }, "120176");
    let integrity = Some(api::IntegrityReport {
        unverified_blocks: Some(0),
        bad_blocks: 2,
        bad_offsets: vec![3],
        found_blocks: 4,
        adopted_blocks: 5,
        scrub_percent: Some(6),
        scrubbed_at_seconds: Some(7),
        scrubbed_request: 8,
        repaired_blocks: 9,
        conflicting_blocks: 10,
    });
    golden(
        &api::VolumeObserved { integrity, ..Default::default() },
        "6215080010021a0103200428053006380740084809500a",
    );
    let (snapshot, node) = ("s".into(), "n".into());
    let summary = api::Integrity {
        state: api::IntegrityState::Damaged.into(),
        since_ms: 2,
        scrub_percent: Some(3),
        scrub_requested: true,
        scrubbed_at_ms: Some(5),
        overdue_at_ms: Some(6),
        found_blocks: 7,
        repaired_blocks: 8,
        unverified_blocks: 9,
        conflicting_blocks: 10,
        bad_blocks: 11,
        lost_blocks: 12,
        damage: vec![api::Damage { snapshot, node, blocks: 3, offsets: vec![4], lost_offsets: vec![5] }],
    };
    golden(&summary, "080510021803200128053006380740084809500a580b600c6a0e0a017312016e18032201042a0105");
    let (policy, integrity) = (Some(api::VolumePolicy::default()), || Some(api::Integrity::default()));
    golden(
        &api::VolumeStatus { integrity: integrity(), scrub_request, ..Default::default() },
        "8a0100900106",
    );
    golden(&api::SnapshotStatus { policy, integrity: integrity(), ..Default::default() }, "6a007200");
}

#[test]
fn limits() {
    let all = api::IoLimits {
        iops: 1,
        read_iops: 2,
        write_iops: 3,
        bandwidth: 4,
        read_bandwidth: 5,
        write_bandwidth: 6,
        burst_seconds: 7,
    };
    golden(&all, "0801100218032004280530063807");
    golden(&node::DesiredSocket { limits: Some(api::IoLimits::default()), ..Default::default() }, "5a00");
    golden(&api::VolumePolicy { limits: Some(api::IoLimits::default()), ..Default::default() }, "3a00");
}

#[test]
fn calls_and_imports() {
    let body = Some(node::control_message::Body::Call(node::NodeCall { id: 1, call: vec![2] }));
    golden(&node::ControlMessage { body, ..Default::default() }, "42050801120102");
    let body = Some(node::node_message::Body::Answer(node::NodeAnswer { id: 1, answer: vec![2] }));
    golden(&node::NodeMessage { body, ..Default::default() }, "32050801120102");
    golden(&node::DesiredVolume { import_base: Some(String::new()), ..Default::default() }, "b20100");
    golden(&api::CallNodeRequest { node: "a".into(), call: vec![2] }, "0a0161120102");
    golden(&api::Snapshot { imported: Some(Default::default()), ..Default::default() }, "6200");
    golden(&api::Key { imported_check: Some(vec![1]), ..Default::default() }, "520101");
    let ranges = vec![api::ChangedRange { start: 1, end: 2 }];
    golden(&api::ListChangesResponse { size_bytes: 4, ranges, next: Some(3) }, "08041204080110021803");
}

#[test]
fn socket_protocols() {
    let protocol = api::SocketProtocol::VhostScsi.into();
    golden(&node::DesiredSocket { protocol, ..Default::default() }, "6001");
    let socket_protocol = Some(api::SocketProtocol::VfioUser.into());
    golden(&api::VolumePolicy { socket_protocol, ..Default::default() }, "4002");
}

#[test]
fn space() {
    golden(&node::DesiredState { allocate_by_chunk: true, ..Default::default() }, "7801");
    golden(&node::DesiredState { log_checksums: true, ..Default::default() }, "800101");
    let foreign_pools = [("p".to_owned(), "n".to_owned())].into();
    golden(&node::DesiredState { foreign_pools, ..Default::default() }, "8a01060a017012016e");
    golden(&api::PoolStatus { foreign_id: "p".to_owned(), ..Default::default() }, "720170");
    golden(&node::DesiredVolume { expendable: true, ..Default::default() }, "b80101");
    golden(&node::DesiredVolume { in_backup: true, ..Default::default() }, "c80101");
    golden(&node::DesiredVolume { claim: Some("a/b".into()), ..Default::default() }, "d20103612f62");
    let report = node::SpaceReport { charged_bytes: 1, exclusive_bytes: 2, reserved_bytes: 3 };
    let space = [("v".into(), report)].into();
    golden(&node::NodeReport { space, ..Default::default() }, "ba010b0a01761206080110021803");
    golden(&node::NodeReport { partial: true, ..Default::default() }, "c80101");
    golden(&node::NodeReport { gone: vec!["a".into()], ..Default::default() }, "d2010161");
    golden(&api::MarkExpendableRequest { context: None, snapshot_id: "s".into() }, "120173");
    let entry = api::SpaceUse {
        id: "v".into(),
        placement: Some(Default::default()),
        charged_bytes: 1,
        exclusive_bytes: 2,
        reserved_bytes: 3,
        with_snapshots_bytes: 4,
        expendable: true,
    };
    golden(&entry, "0a0176120018012002280330043801");
}

#[test]
fn newer_disks() {
    let provenance = Some(node::Provenance { reverts: 2, text: "{}".into(), adopted: 5 });
    golden(
        &node::DesiredVolume { provenance: provenance.clone(), ..Default::default() },
        "c20108080212027b7d1805",
    );
    let copy = node::NewerCopy { generation: 1, size_bytes: 2, name: "n".into(), provenance };
    let report = node::NodeReport { newer: [("v".into(), copy)].into(), ..Default::default() };
    golden(&report, "c201160a01761211080110021a016e2208080212027b7d1805");
}
