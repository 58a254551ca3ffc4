//! Calls while the storage nodes are slow. Nothing here repeats a call: each must succeed at once.

use std::sync::mpsc::{self, TryRecvError};
use std::thread::scope;
use std::time::Duration;

use basalt_csi::v1;
use basalt_csi::v1::volume_content_source::{SnapshotSource, Type as Source};
use basalt_e2e::cluster::Cluster;
use basalt_wait::{eventually, pause};
use rustix::process::Signal;

use super::controller::{Client, Controller, MIB, ONCE, claim, read, write};
use super::provisioning::{copy, volume};
use super::{add_nodes, objects, sanity};
use crate::{ONLINE_DEADLINE, condition, online, signal};

const DAEMONS: [&str; 3] = ["basaltd-node-1", "basaltd-node-2", "basaltd-node-3"];
/// Length of one stall. It is too short for a failover, and long enough for the operator to publish a status
/// in which one node is behind.
const STALL: Duration = Duration::from_millis(150);

pub(crate) fn make_five_clones_at_once(cluster: &Cluster) {
    add_nodes(cluster);
    let (csi, before) = (&Controller::start(cluster), objects(cluster));
    let class = &[("replicas", "3"), ("thin", "true")];
    csi.create(claim("original", MIB, class)).unwrap();
    write(&csi.attach("original", "a", ONCE), 1).unwrap();
    let clones = ["one", "two", "three", "four", "five"];
    slowly(cluster, || {
        at_once(clones, |name| drop(csi.create(copy(claim(name, MIB, class), volume("original"))).unwrap()));
    });
    at_once(clones, |name| {
        assert_eq!(read(&csi.attach(name, "b", ONCE)), 1);
        assert_eq!(online(cluster, name)["spec"]["replicas"], 3);
        csi.remove(name);
    });
    csi.remove("original");
    assert_eq!(objects(cluster), before);
}

/// Each call follows the one before without a pause, and so meets the states that it leaves.
pub(crate) fn fail_no_call(cluster: &Cluster) {
    add_nodes(cluster);
    let (csi, before) = (&Controller::start(cluster), objects(cluster));
    slowly(cluster, || {
        at_once([("1", "true"), ("2", "true"), ("3", "true"), ("3", "false")], |(replicas, thin)| {
            life_of_a_claim(
                csi,
                &format!("slow-{replicas}-{thin}"),
                &[("replicas", replicas), ("thin", thin)],
            );
        });
    });
    a_claim_waits_for_its_node(cluster, csi);
    eventually("nothing is left", ONLINE_DEADLINE, || assert_eq!(objects(cluster), before));
}

/// csi-sanity makes every call of the controller and of the node service, and repeats none that fails.
pub(crate) fn pass_csi_sanity(cluster: &Cluster) {
    slowly(cluster, || sanity::passes(cluster));
}

fn life_of_a_claim(csi: &Controller<'_>, name: &str, class: &[(&str, &str)]) {
    let [snapshot_id, restored, cloned] =
        ["snapshot", "restored", "cloned"].map(|end| format!("{name}-{end}"));
    csi.create(claim(name, MIB, class)).unwrap();
    write(&csi.attach(name, "a", ONCE), 1).unwrap();
    // The control plane refuses to grow a volume while its snapshot is being taken.
    scope(|scope| {
        scope.spawn(|| {
            let (source_volume_id, name) = (name.into(), snapshot_id.clone());
            let request = v1::CreateSnapshotRequest { source_volume_id, name, ..Default::default() };
            csi.call(Client::create_snapshot, request).unwrap();
            let source = Source::Snapshot(SnapshotSource { snapshot_id: snapshot_id.clone() });
            csi.create(copy(claim(&restored, MIB, class), source)).unwrap();
            let request = v1::DeleteSnapshotRequest { snapshot_id: snapshot_id.clone() };
            csi.call(Client::delete_snapshot, request).unwrap();
        });
        for mebibytes in 2..5 {
            let request = v1::ControllerExpandVolumeRequest {
                volume_id: name.into(),
                capacity_range: Some(v1::CapacityRange { required_bytes: mebibytes * MIB, limit_bytes: 0 }),
                volume_capability: None,
            };
            csi.call(Client::controller_expand_volume, request).unwrap();
        }
    });
    csi.create(copy(claim(&cloned, MIB, class), volume(&restored))).unwrap();
    csi.delete(&restored).unwrap();
    let request = v1::ControllerModifyVolumeRequest {
        volume_id: cloned.clone(),
        mutable_parameters: claim("", 0, &[("replicas", "2"), ("iopsLimit", "5k")]).parameters,
    };
    csi.call(Client::controller_modify_volume, request).unwrap();
    csi.unpublish(name, "a").unwrap();
    for name in [name, &cloned] {
        assert_eq!(read(&csi.attach(name, "b", ONCE)), 1);
        csi.remove(name);
    }
}

/// A call outlasts the refusal of the control plane while the only suitable node is away.
fn a_claim_waits_for_its_node(cluster: &Cluster, csi: &Controller<'_>) {
    let stopped = Stopped::new(cluster, DAEMONS[2]);
    let is_away = |node: &serde_json::Value| node["status"]["phase"] == "Offline";
    cluster.wait("storagenodes", "node-3", ONLINE_DEADLINE, "offline", is_away).unwrap();
    scope(|scope| {
        scope.spawn(|| csi.create(claim("waiting", MIB, &[("node", "node-3")])).unwrap());
        let is_refused = |it: &serde_json::Value| {
            condition(it, "Synced").is_some_and(|it| it["reason"] == "WaitingForPool")
        };
        cluster.wait("volumes", "waiting", ONLINE_DEADLINE, "refused", is_refused).unwrap();
        drop(stopped);
    });
    csi.delete("waiting").unwrap();
}

/// Runs `work` while the daemons stall in turn.
fn slowly(cluster: &Cluster, work: impl FnOnce()) {
    let (working, ended) = mpsc::channel::<()>();
    scope(|scope| {
        scope.spawn(move || {
            for daemon in DAEMONS.iter().cycle().take_while(|_| ended.try_recv() == Err(TryRecvError::Empty))
            {
                let _stopped = Stopped::new(cluster, daemon);
                pause("the daemon stalls", STALL);
            }
        });
        let _working = working;
        work();
    });
}

fn at_once<T: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) + Sync) {
    scope(|scope| {
        for item in items {
            scope.spawn(|| work(item));
        }
    });
}

/// Stopped process, which continues when this is dropped.
struct Stopped<'a>(&'a Cluster, &'a str);

impl<'a> Stopped<'a> {
    fn new(cluster: &'a Cluster, process: &'a str) -> Self {
        signal(cluster, process, Signal::STOP);
        Self(cluster, process)
    }
}

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        signal(self.0, self.1, Signal::CONT);
    }
}
