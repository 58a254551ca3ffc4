//! Snapshots of a file system with cached writes.

use serde_json::{Value, json};

use super::claim::MachineClaim;
use super::machine::Machine;
use super::{DEADLINE, kubectl};

pub(super) fn have_what_the_pod_wrote(machine: &Machine) {
    machine.sh("basalt-csi guard --state-dir=csi &>thaw.log & await test -e csi/watchdog");
    machine.await_label("quiesce", true);
    let claim = MachineClaim::new(machine, "fuse", "ext4");
    claim.mount();
    claim.sh("cp pattern $data");
    let copy = claim.copy();
    copy.cut_off();
    copy.admit(false);
    copy.mount();
    copy.verify();

    freeze(machine, "GroupSnapshot", &json!({"volumes": [claim.name, copy.name]}));
    ends_as(machine, "groupsnapshots", "Frozen");
    copy.delete();

    claim.sh("echo frozen >csi/crash-at");
    freeze(machine, "Snapshot", &json!({"volume": claim.name}));
    claim.sh("await grep 'ended a freeze' thaw.log");
    claim.write();
    claim.sh("stop KILL csi; start_driver");
    ends_as(machine, "snapshots", "NotFrozen");
    claim.delete();
}

fn freeze(machine: &Machine, kind: &str, spec: &Value) {
    let metadata = json!({"name": "frozen", "annotations": {"basalt.storage/quiesce": "freeze"}});
    let object =
        json!({"apiVersion": "basalt.storage/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec});
    machine.cluster.apply(&object.to_string()).unwrap();
}

#[track_caller]
fn ends_as(machine: &Machine, plural: &str, reason: &str) {
    let is_ready = |object: &Value| crate::phase(object) == "Ready";
    let object = machine.cluster.wait(plural, "frozen", DEADLINE, "ready", is_ready).unwrap();
    let mut conditions = object["status"]["conditions"].as_array().unwrap().iter();
    assert!(conditions.any(|it| it["type"] == "WritesFlushed" && it["reason"] == reason), "{object}");
    kubectl(machine.cluster, &["delete", plural, "frozen"]);
}
