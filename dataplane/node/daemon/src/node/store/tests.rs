//! Tests of the files of a data directory, with their golden files.

use super::*;
use basalt_desired::{
    AllowedHosts, Content, DesiredDisk, DesiredPool, DesiredVolume, Listener, Provision, Reservation,
    Tombstone, Transport, TrashedVolume,
};
use basalt_lvol::id::{ClusterId, Epoch, Generation, PoolId, PurgeOrder, Revision, VolumeId};
use basalt_lvol::layout::DiskLayout;

pub(crate) fn desired(index: u64) -> DesiredNode {
    DesiredNode {
        cluster: ClusterId(Uuid::from_u128(5)),
        node: String::new(),
        cores: None,
        revision: Revision { incarnation: 1, index },
        listeners: Vec::new(),
        pools: Vec::new(),
        volumes: Default::default(),
        tombstones: Vec::new(),
        trash: Vec::new(),
        reservations: None,
        unsafe_no_iommu: false,
        sockets: Vec::new(),
        allocate_by_chunk: false,
        log_checksums: false,
        foreign_pools: Default::default(),
        former_access: Default::default(),
    }
}

#[test]
fn only_a_new_directory_is_sized_from_its_machine() {
    let directory = tempfile::tempdir().unwrap();
    let is_sized = || IdentityFile::open(directory.path()).unwrap().is_sized();
    assert_eq!([is_sized(), is_sized()], [true, true]);
    for (field, sized) in [("", false), (r#","sized":true"#, true)] {
        let stored = format!(r#"{{"instance_id":"{}","cluster_id":null,"cores":1{field}}}"#, Uuid::nil());
        fs::write(directory.path().join("identity"), stored).unwrap();
        assert_eq!(is_sized(), sized);
    }
}

#[test]
fn the_golden_identity_is_sized() {
    let golden = include_str!("../../../tests/golden/identity-sized");
    let identity = Identity { instance_id: Uuid::nil(), cluster_id: None, cores: None, sized: true };
    assert_eq!(serde_json::from_str::<Identity>(golden).unwrap(), identity);
}

#[test]
fn everything_survives_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let mut identity = IdentityFile::open(directory.path()).unwrap();
    let file = DesiredFile::new(directory.path());
    let instance = identity.instance_id();
    assert_eq!((identity.cluster_id(), file.load().unwrap()), (None, None));
    identity.bind_cluster("c").unwrap();
    identity.set_cores(WantedCores::Count(2)).unwrap();
    file.save(&desired(7)).unwrap();
    file.save(&desired(9)).unwrap();
    drop(identity);
    let identity = IdentityFile::open(directory.path()).unwrap();
    assert_eq!(identity.instance_id(), instance);
    assert_eq!(identity.cluster_id(), Some("c"));
    assert_eq!(identity.cores(), Some(&WantedCores::Count(2)));
    assert_eq!(file.load().unwrap(), Some(desired(9)));
}

#[test]
fn the_state_of_another_node_is_not_followed_and_stays_stored() {
    let directory = tempfile::tempdir().unwrap();
    let file = DesiredFile::new(directory.path());
    let state = DesiredNode { node: "node-3".into(), ..desired(7) };
    file.save(&state).unwrap();
    assert_eq!(file.load_for("node-4").unwrap(), None);
    assert_eq!(file.load_for("node-3").unwrap(), Some(state));
    // An early release stored no name.
    file.save(&desired(8)).unwrap();
    assert_eq!(file.load_for("node-4").unwrap(), Some(desired(8)));
}

/// Desired state in which no field has its default.
fn full() -> DesiredNode {
    let (cluster, volume) = (ClusterId(Uuid::from_u128(5)), VolumeId(Uuid::from_u128(8)));
    let served = DesiredVolume {
        key: None,
        attached: basalt_agent::AttachedHosts::default(),
        replication: None,
        id: VolumeId(Uuid::from_u128(7)),
        generation: Generation(3),
        epoch: Epoch { incarnation: 1, counter: 4 },
        name: "data".into(),
        pool: "fast".into(),
        size: 8 << 20,
        thin: true,
        policy: basalt_desired::VolumePolicy { read_only: true, ..Default::default() },
        content: Content::RestoredFrom(volume),
        provision: Provision::Expect,
        nqn: "nqn.2026-01.storage.basalt:volume:7".into(),
        expendable: false,
        in_backup: false,
        claim: None,
        provenance: None,
        nsid: 1,
        uuid: [7; 16],
        nguid: [8; 16],
        serial: "BSLT7".into(),
        serve: true,
        allowed_hosts: AllowedHosts::Listed(["nqn.2026-01.example:a".to_owned()].into()),
    };
    let snapshot = DesiredVolume {
        id: volume,
        content: Content::SnapshotOf(served.id),
        provision: Provision::Create,
        serve: false,
        allowed_hosts: AllowedHosts::Any,
        ..served.clone()
    };
    let (generation, pool) = (Generation(6), "fast".to_owned());
    DesiredNode {
        listeners: vec![Listener {
            transport: Transport::Tcp,
            bind: "0.0.0.0:4420".parse().unwrap(),
            advertise: "192.0.2.7:4420".parse().unwrap(),
        }],
        pools: vec![DesiredPool {
            renewal: None,
            name: pool.clone(),
            id: Some(PoolId(Uuid::from_u128(9))),
            layout: DiskLayout::Striped,
            extent_bytes: 64 << 10,
            disks: vec![DesiredDisk { path: "/dev/a".into(), overwrite_foreign_data: true }],
            former: vec!["/dev/b".into()],
            checkpoint: 11,
            cache: None,
            former_cache: Vec::new(),
            newer: None,
            refuses_renewal: false,
            may_shrink: false,
            driver: Default::default(),
        }],
        volumes: vec![served, snapshot].into(),
        tombstones: vec![Tombstone { cluster, volume, generation, pool: pool.clone(), replica: None }],
        trash: vec![TrashedVolume { cluster, volume, generation, pool, order: PurgeOrder(12) }],
        reservations: Some([(volume, Reservation { life: 1, number: 2, state: vec![0xab] })].into()),
        ..desired(7)
    }
}

/// Golden files: the first is from before there was trash, the second from before the desired state named
/// its node.
#[test]
fn files_of_earlier_releases_open() {
    let without_trash = DesiredNode { trash: Vec::new(), reservations: None, ..full() };
    for (name, expected) in [("desired-1", without_trash), ("desired-2", full())] {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
        let directory = tempfile::tempdir().unwrap();
        fs::copy(golden, directory.path().join("desired")).unwrap();
        assert_eq!(DesiredFile::new(directory.path()).load().unwrap(), Some(expected), "{name}");
    }
}

#[test]
fn a_state_is_written_under_a_magic_number_that_release_0_3_reads() {
    assert!(encode(&full()).unwrap().starts_with(b"BSLTDES6"));
}

#[test]
fn a_link_key_that_has_travelled_stays_marked_as_such() {
    let mut state = decode(include_bytes!("../../../tests/golden/desired-3")).unwrap();
    assert_eq!(decode(&encode(&state).unwrap()).as_ref(), Ok(&state));
    let replication = state.volumes[0].replication.as_mut().unwrap();
    assert_eq!((replication.key.0, replication.authenticated), ([0xcd; 16], false));
    replication.authenticated = true;
    assert!(!format!("{state:?}").contains("205"), "the key is shown");
    assert_eq!(decode(&encode(&state).unwrap()).as_ref(), Ok(&state));
    assert_eq!(decode(include_bytes!("../../../tests/golden/desired-12-links")), Ok(state));
}

#[test]
fn a_wrapped_key_is_stored() {
    let mut state = full();
    let (id, check) = (basalt_ids::KeyId::from_random(1), basalt_ids::KeyCheck([7; 16]));
    state.volumes[0].key = Some(basalt_ids::WrappedKey { id, check, version: 1, wrap: "secret:1".into() });
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_secrets_of_hosts_are_stored() {
    let state = decode(include_bytes!("../../../tests/golden/desired-13-logins")).unwrap();
    let hosts = &state.volumes[0].attached;
    assert_eq!(hosts.secrets["db-1"].files["chap"], "user\ntwelve bytes");
    assert_eq!(hosts.logins["nqn.a"].keys, [basalt_desired::LoginKey([0xab; 16])]);
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn present_and_former_caches_are_stored() {
    let state = decode(include_bytes!("../../../tests/golden/desired-15-cache")).unwrap();
    assert!(state.volumes[0].policy.uncached && !state.pools[0].former_cache.is_empty());
    assert_eq!(state.pools[0].cache.as_ref().unwrap().mode, basalt_desired::CacheMode::WriteBack);
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_access_from_before_a_recovery_is_kept() {
    let state = decode(include_bytes!("../../../tests/golden/desired-4")).unwrap();
    let access = &state.former_access[&state.volumes[0].id];
    assert_eq!((access.reservation.number, access.attached.revision), (2, Some(9)));
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn an_import_is_stored_with_its_base() {
    let mut state = full();
    state.volumes[1].content = Content::Imported { base: Some(state.volumes[0].id) };
    assert_eq!(decode(include_bytes!("../../../tests/golden/desired-18-import")).as_ref(), Ok(&state));
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_allocation_and_expendable_snapshots_are_stored() {
    let mut state = DesiredNode { allocate_by_chunk: true, ..full() };
    state.volumes[1].content = Content::SnapshotOf(state.volumes[0].id);
    state.volumes[1].expendable = true;
    assert_eq!(decode(include_bytes!("../../../tests/golden/desired-20-space")).as_ref(), Ok(&state));
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn provenance_and_the_notes_on_replaced_pools_are_stored() {
    let mut state = full();
    state.volumes[0].provenance = Some(basalt_ids::Provenance::new(5, 2, "{}".to_owned()));
    (state.pools[0].newer, state.pools[0].refuses_renewal) = (state.pools[0].id, true);
    assert_eq!(decode(include_bytes!("../../../tests/golden/desired-20-provenance")).as_ref(), Ok(&state));
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_protocols_of_sockets_are_stored() {
    let state = decode(include_bytes!("../../../tests/golden/desired-19-controllers")).unwrap();
    assert_eq!(state.volumes[0].policy.socket_protocol, basalt_desired::SocketProtocol::VhostScsi);
    assert_eq!(state.sockets[0].protocol, basalt_desired::SocketProtocol::VfioUser);
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_fields_of_level_21_are_stored() {
    let state = decode(include_bytes!("../../../tests/golden/desired-21")).unwrap();
    assert!(state.log_checksums && state.volumes[0].policy.unsafe_write_cache);
    assert_eq!(state.volumes[0].attached.logins["nqn.a"].proof, basalt_desired::Proof::Chap);
    assert_eq!(state.foreign_pools[&PoolId(Uuid::from_u128(10))], "node-3");
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_rules_for_full_pools_and_leaving_disks_are_stored() {
    let state = decode(include_bytes!("../../../tests/golden/desired-21-faults")).unwrap();
    assert!(state.pools[0].may_shrink && state.volumes[0].replication.as_ref().unwrap().has_replacement);
    assert_eq!(state.volumes[0].policy.min_in_sync, Some(2));
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn the_claim_of_a_volume_is_stored() {
    let mut state = full();
    state.volumes[0].claim = Some("shop/db".to_owned());
    assert_eq!(decode(include_bytes!("../../../tests/golden/desired-21-claim")).as_ref(), Ok(&state));
    assert_eq!(decode(&encode(&state).unwrap()), Ok(state));
}

#[test]
fn only_the_owner_may_read_the_state() {
    let directory = tempfile::tempdir().unwrap();
    let left = File::create(directory.path().join("desired.new")).unwrap();
    left.set_permissions(Permissions::from_mode(0o644)).unwrap();
    DesiredFile::new(directory.path()).save(&desired(7)).unwrap();
    let mode = fs::metadata(directory.path().join("desired")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_second_daemon_is_kept_out() {
    let directory = tempfile::tempdir().unwrap();
    let _first = IdentityFile::open(directory.path()).unwrap();
    assert!(matches!(IdentityFile::open(directory.path()), Err(StoreError::InUse { .. })));
}

#[test]
fn every_flipped_bit_and_every_short_file_is_found() {
    let good = encode(&desired(7)).unwrap();
    assert_eq!(decode(&good), Ok(desired(7)));
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&bad).is_err(), "bit {bit}");
    }
    for length in 0..good.len() {
        assert!(decode(&good[..length]).is_err(), "length {length}");
    }
}
