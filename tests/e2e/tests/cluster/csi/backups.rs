//! Backups by the calls that the snapshotter and the provisioner make for Velero.

use basalt_csi::v1;
use basalt_csi::v1::volume_content_source::{SnapshotSource, Type as Source};
use basalt_e2e::cluster::Cluster;
use basalt_wait::until;
use serde_json::json;
use tonic::{Code, Status};

use super::controller::{Client, Controller, MIB, ONCE, assert_refused, claim, read, write};
use super::{add_nodes, kubectl};
use crate::{ONLINE_DEADLINE, delete, online};

const OWN_BACKUPS: &str = "bbk --selector=app.kubernetes.io/managed-by=basalt-csi --output=name";

pub(crate) fn a_handle_outlives_all_objects(cluster: &Cluster) {
    add_nodes(cluster);
    let csi = Controller::start(cluster);
    let folder = cluster.state().join("backups/csi");
    std::fs::create_dir_all(&folder).unwrap();
    cluster
        .apply_spec("BackupTarget", "csi", &json!({"url": format!("file://{}", folder.display())}))
        .unwrap();
    csi.create(claim("saved", 16 * MIB, &[])).unwrap();
    let host = csi.attach("saved", "a", ONCE);
    write(&host, 1).unwrap();
    assert_refused(back_up(&csi, "absent"), Code::FailedPrecondition, "absent");
    let handle = back_up(&csi, "csi").unwrap().snapshot_id;
    write(&host, 2).unwrap();
    let done = until("the backup is ready", ONLINE_DEADLINE, || {
        Some(back_up(&csi, "csi").unwrap()).filter(|backup| backup.ready_to_use).ok_or("it is being sent")
    });
    assert_eq!(done.unwrap().snapshot_id, handle);
    drop(host);
    csi.remove("saved");
    kubectl(cluster, r#"patch bbk of-saved --type=merge --patch={"spec":{"reclaimPolicy":"Retain"}}"#);
    kubectl(cluster, &format!("delete {OWN_BACKUPS}"));

    let list = || {
        let request = v1::ListSnapshotsRequest { snapshot_id: handle.clone(), ..Default::default() };
        csi.call(Client::list_snapshots, request).unwrap().entries.pop().and_then(|entry| entry.snapshot)
    };
    assert!(list().is_some_and(|backup| backup.ready_to_use && backup.size_bytes == 16 * MIB));
    assert_refused(restore(&csi, &handle, &[("encrypted", "true")]), Code::InvalidArgument, "encrypted");
    let restored = restore(&csi, &handle, &[]).unwrap();
    assert_eq!((restored.capacity_bytes, &restore(&csi, &handle, &[]).unwrap()), (16 * MIB, &restored));
    assert_ne!(online(cluster, "back")["status"]["blank"], true);
    assert_eq!(read(&csi.attach("back", "a", ONCE)), 1);
    csi.remove("back");

    let follows = json!({"target": "csi", "backupId": handle.split_once('/').unwrap().1, "standby": true});
    cluster.apply_spec("Volume", "follower", &json!({"size": "16Mi", "restore": follows})).unwrap();
    assert_refused(csi.publish("follower", "a", ONCE), Code::FailedPrecondition, "standby");
    delete(cluster, "follower");

    kubectl(cluster, &format!("delete {OWN_BACKUPS}"));
    for _ in 0..2 {
        csi.call(Client::delete_snapshot, v1::DeleteSnapshotRequest { snapshot_id: handle.clone() }).unwrap();
    }
    assert_eq!(list(), None);
    assert_eq!(restore(&csi, &handle, &[]).unwrap_err().code(), Code::NotFound);
    assert_eq!(kubectl(cluster, &format!("get {OWN_BACKUPS}")), "");
    kubectl(cluster, "delete bbt csi");
}

fn back_up(csi: &Controller<'_>, target: &str) -> Result<v1::Snapshot, Status> {
    let request = v1::CreateSnapshotRequest {
        name: "of-saved".into(),
        source_volume_id: "saved".into(),
        parameters: [("backupTarget".into(), target.into())].into(),
    };
    Ok(csi.call(Client::create_snapshot, request)?.snapshot.unwrap())
}

fn restore(csi: &Controller<'_>, handle: &str, parameters: &[(&str, &str)]) -> Result<v1::Volume, Status> {
    let source = Source::Snapshot(SnapshotSource { snapshot_id: handle.into() });
    let volume_content_source = Some(v1::VolumeContentSource { r#type: Some(source) });
    csi.create(v1::CreateVolumeRequest { volume_content_source, ..claim("back", MIB, parameters) })
}
