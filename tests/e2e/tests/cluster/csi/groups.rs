//! Group snapshots while a host writes two volumes in turn.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use basalt_csi::v1::group_controller_client::GroupControllerClient;
use basalt_csi::v1::volume_capability::access_mode::Mode;
use basalt_csi::v1::{self, volume_content_source};
use basalt_e2e::cluster::Cluster;
use basalt_nvmf_tcp::host::blocking::Session;
use basalt_wait::eventually;
use serde_json::json;
use tokio::runtime::Runtime;
use tonic::Code;

use super::controller::{Client, Controller, assert_refused, claim};
use super::{add_nodes, kubectl, objects};
use crate::{ONLINE_DEADLINE, phase};

const VOLUMES: [&str; 2] = ["group-log", "group-table"];
/// Stand-in for the definition of external-snapshotter. With no such object, each group is an orphan.
const CONTENTS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumegroupsnapshotcontents.groupsnapshot.storage.k8s.io
  annotations: {api-approved.kubernetes.io: unapproved}
spec:
  group: groupsnapshot.storage.k8s.io
  scope: Cluster
  names: {plural: volumegroupsnapshotcontents, kind: VolumeGroupSnapshotContent}
  versions: [{name: v1beta2, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

pub(crate) fn keep_the_order_of_writes(cluster: &Cluster) {
    add_nodes(cluster);
    let (before, controller, runtime) =
        (objects(cluster), Controller::start(cluster), Runtime::new().unwrap());
    let mut client = runtime.block_on(GroupControllerClient::connect(controller.url())).unwrap();
    let hosts = [(VOLUMES[0], "1"), (VOLUMES[1], "2")].map(|(name, replicas)| {
        controller.create(claim(name, 16 << 20, &[("thin", "true"), ("replicas", replicas)])).unwrap();
        controller.attach(name, "a", Mode::SingleNodeWriter)
    });
    write(&hosts, 1);
    let is_done = Arc::new(AtomicBool::new(false));
    let writer = thread::spawn({
        let is_done = Arc::clone(&is_done);
        move || (2..).take_while(|_| !is_done.load(Relaxed)).for_each(|number| write(&hosts, number))
    });
    let mut create = |volumes: &[&str]| {
        let source_volume_ids = volumes.iter().map(|name| (*name).to_owned()).collect();
        let request = v1::CreateVolumeGroupSnapshotRequest {
            name: "moment".into(),
            source_volume_ids,
            ..Default::default()
        };
        runtime
            .block_on(client.create_volume_group_snapshot(request))
            .map(|answer| answer.into_inner().group_snapshot.unwrap())
    };
    let group = create(&VOLUMES);
    is_done.store(true, Relaxed);
    writer.join().unwrap();
    let group = group.unwrap();
    assert!(group.ready_to_use && group.creation_time.is_some(), "{group:?}");
    assert_eq!(create(&VOLUMES).unwrap(), group);
    assert_refused(create(&VOLUMES[..1]), Code::AlreadyExists, "moment");

    let ids = [0, 1].map(|index| group.snapshots[index].snapshot_id.clone());
    let [log, table] = ids.each_ref().map(|id| restored_number(&controller, id));
    assert!(table > 0 && (table..=table + 1).contains(&log), "the log is at {log}, and the table at {table}");
    let listed = cluster.basalt(&["snapshots", &ids[0]]).unwrap();
    assert!(listed.contains("GROUP"), "{listed}");
    let all = cluster.basalt(&["snapshot", "list"]).unwrap();
    assert!(all.contains("TAKEN") && ids.iter().all(|id| all.contains(id.as_str())), "{all}");
    assert!(cluster.basalt(&["snapshot", "--", "list"]).is_err(), "no snapshot has this name");

    let mut delete = |ids: &[String]| {
        let request = v1::DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: "moment".into(),
            snapshot_ids: ids.to_vec(),
        };
        runtime.block_on(client.delete_volume_group_snapshot(request))
    };
    assert_refused(delete(&ids[..1]), Code::InvalidArgument, "snapshot_ids");
    delete(&ids).unwrap();
    select_by_label(cluster);
    VOLUMES.iter().for_each(|name| controller.remove(name));
    assert_eq!(objects(cluster), before);
}

pub(crate) fn those_of_velero_leave_nothing_behind(cluster: &Cluster) {
    let (before, csi, runtime) = (objects(cluster), Controller::start(cluster), Runtime::new().unwrap());
    let mut client = runtime.block_on(GroupControllerClient::connect(csi.url())).unwrap();
    let folder = cluster.state().join("backups/groups");
    std::fs::create_dir_all(&folder).unwrap();
    let spec = json!({"url": format!("file://{}", folder.display())});
    cluster.apply_spec("BackupTarget", "groups", &spec).unwrap();
    let volumes = ["velero-a", "velero-b"];
    for name in volumes {
        csi.create(claim(name, 16 << 20, &[("thin", "true")])).unwrap();
    }
    let mut create = |name: &str, target: Option<&str>| {
        let request = v1::CreateVolumeGroupSnapshotRequest {
            name: name.into(),
            source_volume_ids: volumes.map(String::from).into(),
            parameters: target.map(|target| ("backupTarget".into(), target.into())).into_iter().collect(),
        };
        let answer = runtime.block_on(client.create_volume_group_snapshot(request));
        answer.map(|answer| answer.into_inner().group_snapshot.unwrap())
    };
    assert_refused(create("saved", Some("absent")), Code::FailedPrecondition, "absent");
    let (saved, kept) = (create("saved", Some("groups")).unwrap(), create("kept", None).unwrap());
    assert!(saved.ready_to_use && saved.snapshots.len() == 2, "{saved:?}");
    assert_eq!(create("saved", Some("groups")).unwrap(), saved);
    cluster.apply(CONTENTS).unwrap();
    eventually("contents are served", ONLINE_DEADLINE, || {
        kubectl(cluster, "get --raw /apis/groupsnapshot.storage.k8s.io/v1beta2/volumegroupsnapshotcontents");
    });
    // A controller collects when it starts.
    let left = || kubectl(cluster, "get bgsnap --output=jsonpath={.items[*].metadata.name}");
    let csi = csi.restart();
    eventually("only the backed-up group is gone", ONLINE_DEADLINE, || assert_eq!(left(), "kept"));
    for v1::Snapshot { snapshot_id, .. } in [saved.snapshots, kept.snapshots].concat() {
        let request = v1::ListSnapshotsRequest { snapshot_id: snapshot_id.clone(), ..Default::default() };
        let listed = csi.call(Client::list_snapshots, request).unwrap().entries.remove(0).snapshot.unwrap();
        assert!(listed.ready_to_use && listed.group_snapshot_id.is_empty(), "{listed:?}");
        csi.call(Client::delete_snapshot, v1::DeleteSnapshotRequest { snapshot_id }).unwrap();
    }
    let csi = csi.restart();
    eventually("the empty group is gone", ONLINE_DEADLINE, || assert_eq!(left(), ""));
    assert_eq!(kubectl(cluster, "get bbk --selector=basalt.storage/group-snapshot --output=name"), "");
    kubectl(cluster, "delete bbt/groups crd/volumegroupsnapshotcontents.groupsnapshot.storage.k8s.io");
    volumes.iter().for_each(|name| csi.remove(name));
    assert_eq!(objects(cluster), before);
}

fn select_by_label(cluster: &Cluster) {
    kubectl(cluster, "label bv group-log app=ledger");
    let spec = json!({"selector": {"matchLabels": {"app": "ledger"}}});
    cluster.apply_spec("GroupSnapshot", "ledger", &spec).unwrap();
    cluster
        .wait("groupsnapshots", "ledger", ONLINE_DEADLINE, "ready", |group| phase(group) == "Ready")
        .unwrap();
    assert_eq!(
        kubectl(cluster, "get bgsnap ledger --output=jsonpath={.status.members[*].volume}"),
        VOLUMES[0]
    );
    cluster.delete("bgsnap ledger", ONLINE_DEADLINE).unwrap();
}

fn write(hosts: &[Session; 2], number: u64) {
    hosts.iter().for_each(|host| host.write(1, 0, &number.to_le_bytes().repeat(512)).unwrap());
}

fn restored_number(controller: &Controller<'_>, snapshot: &str) -> u64 {
    let source = volume_content_source::SnapshotSource { snapshot_id: snapshot.into() };
    let mut request = claim(snapshot, 16 << 20, &[("thin", "true")]);
    request.volume_content_source =
        Some(v1::VolumeContentSource { r#type: Some(volume_content_source::Type::Snapshot(source)) });
    controller.create(request).unwrap();
    let block = controller.attach(snapshot, "a", Mode::SingleNodeWriter).read(1, 0, 1).unwrap();
    controller.remove(snapshot);
    u64::from_le_bytes(block[..8].try_into().unwrap())
}
