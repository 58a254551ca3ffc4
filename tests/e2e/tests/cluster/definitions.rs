//! `kubectl delete crd` under volumes in use, and the way back.

use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::process::succeeded;
use basalt_wait::until;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{ONLINE_DEADLINE, condition, delete, host, online, restarted, signal, verify, volume};

const KINDS: [&str; 3] = ["storagenodes", "volumes", "snapshots"];
/// Time until the apiserver has removed the objects of a definition; it looks every 5 s.
const GONE_DEADLINE: Duration = Duration::from_secs(90);

/// Manifests of all objects, as a user would apply them again.
fn manifests(cluster: &Cluster) -> Vec<Value> {
    let kinds = KINDS.map(|kind| format!("{kind}.basalt.storage")).join(",");
    let output = cluster.kubectl(&["get", &kinds, "--output=json"], "").unwrap();
    let list: Value = serde_json::from_slice(&output.stdout).unwrap();
    let as_applied = |object: &Value| {
        json!({ "apiVersion": object["apiVersion"], "kind": object["kind"], "spec": object["spec"],
            "metadata": { "name": object["metadata"]["name"] } })
    };
    list["items"].as_array().unwrap().iter().map(as_applied).collect()
}

fn kubectl(cluster: &Cluster, args: &[&str]) {
    let output = cluster.kubectl(args, "").unwrap();
    assert!(output.status.success(), "kubectl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Adopts with the command that messages name; returns its answer for each object.
fn adopt(cluster: &Cluster, which: &str) -> Vec<Value> {
    let announced = cluster.announced().iter().find_map(|line| line.strip_prefix("KUBECONFIG="));
    let args = ["adopt", which, "--kubeconfig", announced.unwrap(), "--output=json"];
    let said: Value = serde_json::from_str(&cluster.basalt(&args).unwrap()).unwrap();
    said["objects"].as_array().unwrap().clone()
}

pub(super) fn deleted_definitions_take_no_data(cluster: &Cluster) {
    cluster.apply(&volume("kept", "64Mi")).unwrap();
    let before = online(cluster, "kept");
    verify(cluster, &before).unwrap();
    let manifests = manifests(cluster);

    let definitions = KINDS.map(|kind| format!("crd/{kind}.basalt.storage"));
    let definitions = definitions.each_ref().map(String::as_str);
    kubectl(cluster, &[["delete", "--wait=false"].as_slice(), &definitions[..]].concat());
    let get = [["get", "--ignore-not-found", "--output=name"].as_slice(), &definitions[..]].concat();
    until("the definitions are gone", GONE_DEADLINE, || {
        let left = succeeded("kubectl get", &cluster.kubectl(&get, "").unwrap()).unwrap();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .unwrap();
    // An operator that starts now finds no objects, and must not take that for a deletion.
    let killed = cluster.pid("operator").unwrap();
    signal(cluster, "operator", Signal::KILL);
    restarted(cluster, "operator", killed);
    host(cluster, &before, &["--seed=1", "--check-only"]).unwrap();
    host(cluster, &before, &["--seed=2", "--overwrite"]).unwrap();

    cluster.define_resources().unwrap();
    for manifest in &manifests {
        cluster.apply(&manifest.to_string()).unwrap();
    }
    let taken =
        |object: &Value| condition(object, "Ready").is_some_and(|ready| ready["reason"] == "NameTaken");
    cluster.wait("volumes", "kept", ONLINE_DEADLINE, "told that its name is taken", taken).unwrap();
    assert_eq!(adopt(cluster, "kept").len(), 1);
    let adopted = adopt(cluster, "--all");
    assert_eq!(adopted.len(), manifests.len() - 1, "{adopted:?}");
    assert!(adopted.iter().all(|object| object["adopted"] == true), "{adopted:?}");

    let after = online(cluster, "kept");
    assert_eq!(after["status"]["volumeId"], before["status"]["volumeId"]);
    host(cluster, &after, &["--seed=2", "--check-only"]).unwrap();
    online(cluster, "data");
    assert!(adopt(cluster, "--all").is_empty());
    delete(cluster, "kept");
}
