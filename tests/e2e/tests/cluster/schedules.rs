//! Schedules with a real operator and control plane. The tests with pods wait for the times of cron.

use basalt_e2e::cluster::Cluster;
use basalt_e2e::process::succeeded;
use serde_json::{Value, json};

use super::{ONLINE_DEADLINE, delete, online, phase};

pub(super) fn missed_runs_become_one(cluster: &Cluster) {
    let kubectl = |line: &str| {
        succeeded(line, &cluster.kubectl(&line.split(' ').collect::<Vec<_>>(), "").unwrap()).unwrap()
    };
    let status_with = |field: &str| {
        let has_it = |object: &Value| object["status"][field].is_string();
        cluster.wait("schedules", "yearly", ONLINE_DEADLINE, field, has_it).unwrap()["status"].take()
    };
    for name in ["labelled", "unlabelled"] {
        cluster
            .apply_spec("Volume", name, &json!({"size": "16Mi", "thin": true, "trashRetention": "0"}))
            .unwrap();
    }
    kubectl("label bv labelled snapshots=yearly");
    let spec = json!({
        "task": "Snapshot", "cron": "@yearly", "timeZone": "Asia/Tokyo",
        "selector": {"matchLabels": {"snapshots": "yearly"}}, "retention": {"count": 5},
    });
    cluster.apply_spec("Schedule", "yearly", &spec).unwrap();
    online(cluster, "labelled");
    let idle = status_with("nextRunTime");
    assert!(
        idle["nextRunTime"].as_str().unwrap().ends_with("-12-31T15:00:00Z") && idle["lastRun"].is_null(),
        "{idle}"
    );

    // An operator that was down for years finds this status.
    let patch = json!({"status": {"nextRunTime": "2019-12-31T15:00:00Z"}});
    kubectl(&format!("patch bsched yearly --subresource=status --type=merge --patch={patch}"));
    let done = status_with("lastSuccessTime");
    assert!(done["lastRun"]["number"] == 1 && done["lastRun"]["succeeded"] == 1, "{done}");
    assert_eq!(done["nextRunTime"], idle["nextRunTime"]);

    kubectl("delete bsched yearly");
    let list: Value =
        kubectl("get bsnap --selector=basalt.storage/schedule=yearly --output=json").parse().unwrap();
    let [snapshot] = &list["items"].as_array().unwrap()[..] else { panic!("{list}") };
    assert!(snapshot["spec"]["volume"] == "labelled" && phase(snapshot) == "Ready", "{snapshot}");
    cluster.delete("bsnap --selector=basalt.storage/schedule=yearly", ONLINE_DEADLINE).unwrap();
    delete(cluster, "labelled");
    delete(cluster, "unlabelled");
}
