//! Creation, expansion, restores and clones.

use basalt_csi::v1;
use basalt_csi::v1::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use basalt_e2e::cluster::Cluster;
use serde_json::json;
use tonic::Code;

use super::controller::{Client, Controller, MIB, ONCE, assert_refused, claim, read, write};
use super::{add_nodes, objects};
use crate::online;

/// Size that no pool of the cluster holds.
const TOO_LARGE: i64 = 1 << 40;

pub(crate) fn a_claim_gets_its_volume_or_leaves_nothing(cluster: &Cluster) {
    let (csi, before) = (Controller::start(cluster), objects(cluster));
    for (request, code, words) in [
        (claim("refused", TOO_LARGE, &[]), Code::ResourceExhausted, "too little free space"),
        (claim("refused", MIB, &[("zone", "mars")]), Code::ResourceExhausted, "check the names and labels"),
        (claim("refused", MIB, &[("poolLabels", "a b=c")]), Code::InvalidArgument, "poolLabels"),
        (claim("data", MIB, &[]), Code::AlreadyExists, "not made by the CSI driver"),
        (copy(claim("refused", MIB, &[]), volume("../data")), Code::NotFound, "../data"),
    ] {
        assert_refused(csi.create(request), code, words);
    }
    assert_eq!(objects(cluster), before);

    for node in ["node-1", "node-3", "without-storage"] {
        let mut request = claim(&format!("near-{node}"), 5_000_000, &[]);
        let preferred = vec![v1::Topology { segments: [("basalt.storage/node".into(), node.into())].into() }];
        request.accessibility_requirements =
            Some(v1::TopologyRequirement { requisite: preferred.clone(), preferred });
        let made = csi.create(request.clone()).unwrap();
        assert_eq!(made.capacity_bytes, 5 * MIB);
        assert_eq!(csi.create(request).unwrap(), made);
        assert!(
            node == "without-storage" || online(cluster, &made.volume_id)["status"]["targetNode"] == node
        );
    }

    // Velero leaves out the driver's objects, also those of a version that did not say so.
    let excluded =
        || super::kubectl(cluster, "get bv --selector=velero.io/exclude-from-backup=true --output=name");
    assert!(excluded().contains("near-node-1") && !excluded().contains("/data"));
    super::kubectl(cluster, "label bv near-node-1 velero.io/exclude-from-backup-");
    let csi = csi.restart();
    basalt_wait::eventually("the label is back", crate::ONLINE_DEADLINE, || {
        assert!(excluded().contains("near-node-1"))
    });

    let expand = |required_bytes| {
        let request = v1::ControllerExpandVolumeRequest {
            volume_id: "near-node-3".into(),
            capacity_range: Some(v1::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capability: None,
        };
        csi.call(Client::controller_expand_volume, request).map(|grown| grown.capacity_bytes / MIB)
    };
    assert_refused(expand(TOO_LARGE), Code::ResourceExhausted, "pool");
    assert_eq!([9_000_000, 9_000_000, 1].map(|bytes| expand(bytes).unwrap()), [9; 3]);

    // A page token outlives the volume that ends its page.
    let mut request = v1::ListVolumesRequest { max_entries: 1, starting_token: String::new() };
    loop {
        let page = csi.call(Client::list_volumes, request.clone()).unwrap();
        let [v1::list_volumes_response::Entry { volume: Some(volume), .. }] = &page.entries[..] else {
            panic!("{page:?}")
        };
        if volume.volume_id.starts_with("near-") {
            csi.delete(&volume.volume_id).unwrap();
        }
        if page.next_token.is_empty() {
            break;
        }
        request.starting_token = page.next_token;
    }
    assert_eq!(objects(cluster), before);

    let room = |parameters| {
        let request =
            v1::GetCapacityRequest { parameters: claim("", 0, parameters).parameters, ..Default::default() };
        csi.call(Client::get_capacity, request).unwrap().available_capacity
    };
    let single = [("replicas", "1"), ("thin", "true")];
    let rooms = [&[("zone", "mars")][..], &[], &single[..1], &single].map(room);
    assert!(rooms[0] == 0 && rooms.is_sorted_by(|less, more| less < more), "{rooms:?}");
    assert_eq!(room(&[("thin", "yes")]), i64::MAX, "the scheduler lets the claim through to its refusal");
}

pub(crate) fn a_class_changes_limits_and_replicas(cluster: &Cluster) {
    let csi = Controller::start(cluster);
    let class = |parameters: &[(&str, &str)]| claim("", 0, parameters).parameters;
    let mut request = claim("tiered", MIB, &[("iopsLimit", "1k"), ("bandwidthLimit", "100M")]);
    request.mutable_parameters = class(&[("iopsLimit", "2k")]);
    assert_eq!(csi.create(request.clone()).unwrap(), csi.create(request.clone()).unwrap());
    request.mutable_parameters.clear();
    assert_refused(csi.create(request), Code::AlreadyExists, "other parameters");

    let modify = |parameters: &[(&str, &str)]| {
        let request = v1::ControllerModifyVolumeRequest {
            volume_id: "tiered".into(),
            mutable_parameters: class(parameters),
        };
        csi.call(Client::controller_modify_volume, request)
    };
    let spec = || online(cluster, "tiered")["spec"].clone();
    assert_refused(modify(&[("iopsLimit", "3k"), ("thin", "true")]), Code::InvalidArgument, "thin");
    assert_eq!(spec()["limits"], json!({"iops": 2000, "bandwidth": "100M"}));
    for _ in 0..2 {
        modify(&[("iopsLimit", "0"), ("limitBurst", "5s"), ("replicas", "2")]).unwrap();
    }
    assert_eq!(spec()["limits"], json!({"bandwidth": "100M", "burst": "5s"}));
    assert_eq!(spec()["replicas"], 2);
    csi.delete("tiered").unwrap();
}

pub(crate) fn restores_and_clones_outlive_their_source(cluster: &Cluster) {
    add_nodes(cluster);
    let (csi, before) = (Controller::start(cluster), objects(cluster));
    for thin in [true, false] {
        let class = [("thin", if thin { "true" } else { "false" })];
        csi.create(claim("original", 4 * MIB, &class)).unwrap();
        let host = csi.attach("original", "a", ONCE);
        write(&host, 1).unwrap();
        let request = v1::CreateSnapshotRequest {
            source_volume_id: "original".into(),
            name: "earlier".into(),
            ..Default::default()
        };
        let snapshot_id = csi.call(Client::create_snapshot, request).unwrap().snapshot.unwrap().snapshot_id;
        write(&host, 2).unwrap();
        let refused = csi.create(copy(claim("refused", TOO_LARGE, &class), volume("original")));
        assert_refused(refused, Code::ResourceExhausted, "pool");
        let request = copy(claim("cloned", MIB, &class), volume("original"));
        let clone = csi.create(request.clone()).unwrap();
        assert_eq!((clone.capacity_bytes, &clone.content_source), (4 * MIB, &request.volume_content_source));
        for temporary in ["clone-refused", "clone-cloned"] {
            cluster.wait_gone("snapshots", temporary, crate::ONLINE_DEADLINE).unwrap();
        }
        write(&host, 3).unwrap();
        csi.remove("original");
        assert_eq!(csi.create(request).unwrap(), clone);

        let source = Source::Snapshot(SnapshotSource { snapshot_id: snapshot_id.clone() });
        assert_eq!(
            csi.create(copy(claim("restored", 8 * MIB, &class), source)).unwrap().capacity_bytes,
            8 * MIB
        );
        csi.call(Client::delete_snapshot, v1::DeleteSnapshotRequest { snapshot_id }).unwrap();
        for (name, byte) in [("restored", 1), ("cloned", 2)] {
            let object = online(cluster, name);
            assert_eq!(object["spec"]["thin"], thin);
            assert_ne!(object["status"]["blank"], true, "{name} would be formatted");
            assert_eq!(read(&csi.attach(name, "b", ONCE)), byte);
            csi.remove(name);
        }
    }
    assert_eq!(objects(cluster), before);
}

pub(super) fn volume(name: &str) -> Source {
    Source::Volume(VolumeSource { volume_id: name.into() })
}

pub(super) fn copy(claim: v1::CreateVolumeRequest, source: Source) -> v1::CreateVolumeRequest {
    v1::CreateVolumeRequest {
        volume_content_source: Some(v1::VolumeContentSource { r#type: Some(source) }),
        ..claim
    }
}
