//! Publishing and unpublishing, judged by the I/O of NVMe hosts.

use basalt_csi::v1;
use basalt_csi::v1::volume_capability::access_mode::Mode;
use basalt_e2e::cluster::Cluster;
use rustix::process::Signal;
use serde_json::Value;
use tonic::Code;

use super::controller::{Client, Controller, MIB, ONCE, assert_refused, claim, read, write};
use super::{add_nodes, kubectl};
use crate::{ONLINE_DEADLINE, is_online, online, signal};

pub(crate) fn a_node_that_is_cut_off_never_writes_again(cluster: &Cluster) {
    add_nodes(cluster);
    let csi = Controller::start(cluster);
    // With more replicas, another target would take over from the one that hangs.
    csi.create(claim("moved", MIB, &[("node", "node-2"), ("replicas", "1")])).unwrap();
    let context = csi.publish("moved", "a", ONCE).unwrap();
    assert_eq!(context["hostId"], kubectl(cluster, "get node a --output=jsonpath={.metadata.uid}"));
    let first = csi.connect("moved", &context).unwrap();
    write(&first, 1).unwrap();
    assert_refused(csi.publish("moved", "b", ONCE), Code::FailedPrecondition, "attached to node a");
    assert_refused(csi.delete("moved"), Code::FailedPrecondition, "attached to node a");

    // A target that hangs confirms no drain, and a new controller process knows that too.
    signal(cluster, "basaltd-node-2", Signal::STOP);
    let unpublished = csi.unpublish("moved", "a");
    let csi = csi.restart();
    let published = csi.publish("moved", "b", ONCE);
    signal(cluster, "basaltd-node-2", Signal::CONT);
    assert_refused(unpublished, Code::Unavailable, "waiting for storage node node-2");
    assert_refused(published, Code::Unavailable, "waiting for storage node node-2");

    let drained = |object: &Value| is_online(object) && object["status"]["attachments"].is_null();
    cluster.wait("volumes", "moved", ONLINE_DEADLINE, "detached", drained).unwrap();
    csi.unpublish("moved", "a").unwrap();
    write(&first, 2).unwrap_err();
    assert!(csi.connect("moved", &context).is_err());
    let second = csi.attach("moved", "b", ONCE);
    assert_eq!(read(&second), 1);

    // A new machine under the old name takes the place of the old one.
    kubectl(cluster, "delete node b");
    add_nodes(cluster);
    let published = || {
        let request = v1::ControllerGetVolumeRequest { volume_id: "moved".into() };
        csi.call(Client::controller_get_volume, request).unwrap().status.unwrap().published_node_ids
    };
    assert!(published().is_empty(), "the attacher would not publish again");
    let third = csi.attach("moved", "b", ONCE);
    assert_eq!(published(), ["b"]);
    write(&second, 3).unwrap_err();
    kubectl(cluster, "delete node b");
    csi.unpublish("moved", "b").unwrap();
    write(&third, 4).unwrap_err();

    kubectl(cluster, "annotate node a connected.basalt.storage/moved=");
    assert_refused(csi.publish("moved", "a", ONCE), Code::Unavailable, "old connection");
    kubectl(cluster, "annotate node a connected.basalt.storage/moved-");
    assert_eq!(read(&csi.attach("moved", "a", ONCE)), 1);
    csi.remove("moved");
}

pub(crate) fn the_access_mode_decides_who_shares(cluster: &Cluster) {
    add_nodes(cluster);
    let csi = &Controller::start(cluster);
    assert_refused(csi.publish("data", "a", ONCE), Code::FailedPrecondition, "spec.allowedHosts");
    csi.create(claim("shared", MIB, &[])).unwrap();
    let race = std::thread::scope(|scope| {
        let calls = ["a", "b"].map(|node| scope.spawn(move || csi.publish("shared", node, ONCE)));
        calls.map(|call| call.join().unwrap().map_or_else(|refusal| refusal.code(), |_| Code::Ok))
    });
    assert!(race.contains(&Code::Ok) && race.contains(&Code::FailedPrecondition), "{race:?}");
    csi.unpublish("shared", "").unwrap();

    let [a, b] = ["a", "b"].map(|node| csi.attach("shared", node, Mode::MultiNodeMultiWriter));
    write(&a, 1).unwrap();
    assert_eq!(read(&b), 1);
    csi.unpublish("shared", "a").unwrap();
    write(&b, 2).unwrap();
    write(&a, 3).unwrap_err();
    csi.unpublish("shared", "b").unwrap();

    for node in ["a", "b"] {
        let reader = csi.attach("shared", node, Mode::MultiNodeReaderOnly);
        write(&reader, 4).unwrap_err();
        assert_eq!(read(&reader), 2);
    }
    online(cluster, "shared");
    let entries = csi.call(Client::list_volumes, v1::ListVolumesRequest::default()).unwrap().entries;
    let entry = entries.into_iter().find(|entry| entry.volume.as_ref().unwrap().volume_id == "shared");
    let listed = entry.unwrap().status.unwrap();
    assert_eq!(listed.published_node_ids, ["a", "b"]);
    assert!(!listed.volume_condition.unwrap().abnormal);

    // A Volume that somebody deletes by hand is served until its last node is unpublished.
    kubectl(cluster, "delete bv shared --wait=false");
    csi.unpublish("shared", "a").unwrap();
    assert_eq!(read(&csi.attach("shared", "b", Mode::MultiNodeReaderOnly)), 2);
    csi.remove("shared");
}
