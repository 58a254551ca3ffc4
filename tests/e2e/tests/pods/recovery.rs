//! Pods that recover without a person, by the switches of the production values.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{Pods, TESTS, TestClaim, Writer, wait_until};

use crate::moving::Plugin;

/// Longest time from a node's `NotReady` until its pod runs elsewhere.
const MOVE_TIME_MAX: Duration = Duration::from_secs(60);

/// Sets the values of `values-production.yaml` that need no Prometheus operator.
pub(super) fn switch(pods: &Pods, on: bool) -> Result<()> {
    let values = format!("--set=deletePodsOfDeadNodes={on},restartPodsOfFailedMounts={on}");
    pods.xtask(&["up", "--pods", "--detach", &values])
}

/// Checks that a pod's container has started in time after the node `dead` went silent.
pub(super) fn moved_in_time(pods: &Pods, pod: &str, dead: &str) -> Result<()> {
    let time = |value: &serde_json::Value| {
        anyhow::Ok(value.as_str().context("no time")?.parse::<k8s_openapi::jiff::Timestamp>()?)
    };
    let node = pods.get("/api/v1/nodes", dead)?;
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions.find(|it| it["type"] == "Ready" && it["status"] == "Unknown");
    let silent_at = time(&ready.context("the node is not silent")?["lastTransitionTime"])?;
    let pod = pods.get(&format!("{TESTS}/pods"), pod)?;
    let started_at = time(&pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"])?;
    let taken = started_at.duration_since(silent_at).unsigned_abs();
    eprintln!("the pod ran elsewhere {taken:?} after its node's NotReady");
    ensure!(taken <= MOVE_TIME_MAX, "the pod has taken {taken:?} to move");
    Ok(())
}

/// The pod's ext4 goes read-only, and its successor has only the same node to go to.
pub(super) fn a_read_only_mount(pods: &Pods) -> Result<()> {
    const NODE: &str = "node-2";
    switch(pods, true)?;
    let claim = TestClaim::new("read-only");
    let writer = Writer::start(pods, &claim, &[NODE])?;
    writer.verify()?;
    let uid = || anyhow::Ok(pods.get(&format!("{TESTS}/pods"), &writer.pod())?["metadata"]["uid"].take());
    let first = uid()?;
    let point = format!("/var/lib/kubelet/pods/{}/volumes/*csi/*/mount", first.as_str().context("no UID")?);
    pods.nodes().run(NODE, &["sh", "-c", &format!("mount -o remount,abort {point}")])?;
    let has_event = |reason: &str| {
        wait_until(&format!("the claim has the event {reason}"), || {
            let described = pods.kubectl(&["describe", "pvc", &claim.name])?;
            ensure!(described.contains(reason), "{described}");
            Ok(())
        })
    };
    has_event("MountFailed")?;
    // The pod is too young for a restart, so the problem lasts.
    let home = tempfile::tempdir()?;
    let found = Plugin { pods, home: home.path() }.shell("! kubectl-basalt doctor")?;
    ensure!(found.contains("MountFailed"), "{found}");
    has_event("PodRestarted")?;
    writer.next_record(&[NODE])?;
    ensure!(uid()? != first, "the pod was not replaced");
    writer.excuse(NODE)?;
    writer.verify()?;
    wait_until("the problem is gone", || {
        let conditions = claim.volume(pods)?["status"]["conditions"].to_string();
        ensure!(!conditions.contains("MountFailed"), "{conditions}");
        Ok(())
    })?;
    switch(pods, false)
}
