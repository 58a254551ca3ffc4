//! Healthy operations give no warning, neither in a log nor as an event.
//!
//! Whole scenarios run first, so that no fault of another one still has effects. Later scenarios check their
//! healthy parts.

use std::fs::File;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::warnings::Warnings;
use serde_json::{Value, json};

use crate::disks::{NODE, patch};
use crate::{ONLINE_DEADLINE, is_online, online, phase};

/// Runs a scenario, and fails if it has caused a warning.
pub(super) fn without_warnings(cluster: &Cluster, scenario: impl FnOnce(&Cluster)) {
    let before = Warnings::of(cluster).unwrap();
    scenario(cluster);
    Warnings::of(cluster).unwrap().check_since(&before).unwrap();
}

/// Checks the cluster's first start, and then stops and starts it. Events count only for the first start: in
/// the second, the operator may rightly find nodes that have not connected yet.
pub(super) fn start_and_stop(cluster: &Cluster) {
    Warnings::of(cluster).unwrap().check_since(&Warnings::default()).unwrap();
    cluster.down().unwrap();
    cluster.up_again().unwrap();
    online(cluster, "data");
    Warnings::in_logs(cluster).unwrap().check_since(&Warnings::default()).unwrap();
}

/// Grows a pool, and takes volumes through their life.
pub(super) fn everyday(cluster: &Cluster) {
    grow_a_pool(cluster);
    let mut spec = json!({"size": "16Mi", "thin": true, "trashRetention": "0"});
    let names = ["quiet-1", "quiet-2", "quiet-3"];
    for name in names {
        cluster.apply_spec("Volume", name, &spec).unwrap();
    }
    for name in names {
        online(cluster, name);
        cluster.apply_spec("Snapshot", name, &json!({"volume": name})).unwrap();
    }
    for name in names {
        cluster.wait("snapshots", name, ONLINE_DEADLINE, "ready", |it| phase(it) == "Ready").unwrap();
    }
    spec["size"] = json!("32Mi");
    cluster.apply_spec("Volume", "quiet-2", &spec).unwrap();
    spec["source"] = json!({"snapshot": "quiet-1"});
    cluster.apply_spec("Volume", "quiet-clone", &spec).unwrap();
    cluster.basalt(&["volume", "move", "quiet-3"]).unwrap();
    cluster
        .wait("volumes", "quiet-2", ONLINE_DEADLINE, "grown", |it| it["status"]["size"] == "32Mi")
        .unwrap();
    online(cluster, "quiet-clone");
    cluster.delete("bv quiet-clone", ONLINE_DEADLINE).unwrap();
    let names = names.join(" ");
    cluster.delete(&format!("snapshots.basalt.storage {names}"), ONLINE_DEADLINE).unwrap();
    cluster.delete(&format!("bv {names}"), ONLINE_DEADLINE).unwrap();
}

/// Adds a pool with a cache, removes the cache, adds a disk, drains the pool, and removes it.
fn grow_a_pool(cluster: &Cluster) {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, fast] = [("first", 256), ("second", 256), ("fast", 32)].map(|(name, mebibytes)| {
        let path = dir.path().join(name);
        File::create(&path).unwrap().set_len(mebibytes << 20).unwrap();
        path
    });
    let before = cluster.get("storagenodes", NODE).unwrap().unwrap();
    let (pools, had) = (&before["spec"]["pools"], online_disks(&before));
    let set = |pools: &Value, added: usize, cached: usize| {
        patch(cluster, pools);
        let is_done =
            |node: &Value| is_online(node) && online_disks(node) == had + added && caches(node) == cached;
        cluster.wait("storagenodes", NODE, ONLINE_DEADLINE, "on its disks", is_done).unwrap();
    };
    set(&json!([pools[0], {"name": "quiet", "disks": [first], "cache": {"disks": [fast]}}]), 1, 1);
    set(&json!([pools[0], {"name": "quiet", "disks": [first]}]), 1, 0);
    set(&json!([pools[0], {"name": "quiet", "disks": [first, second]}]), 2, 0);
    cluster.basalt(&["drain", NODE, "--pool=quiet", "--wait"]).unwrap();
    cluster.basalt(&["drain", NODE, "--pool=quiet", "--cancel"]).unwrap();
    set(pools, 0, 0);
    // The files must stay until the daemon has closed them.
    let is_closed = |node: &Value| node["status"]["capacity"] == before["status"]["capacity"];
    cluster.wait("storagenodes", NODE, ONLINE_DEADLINE, "without the pool", is_closed).unwrap();
}

fn online_disks(node: &Value) -> usize {
    node["status"]["disks"].as_array().unwrap().iter().filter(|disk| disk["state"] == "Online").count()
}

fn caches(node: &Value) -> usize {
    node["status"]["pools"].as_array().unwrap().iter().filter(|pool| !pool["cache"].is_null()).count()
}
