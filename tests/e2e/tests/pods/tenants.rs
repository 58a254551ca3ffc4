//! Quotas, and the placement of workloads that replicate themselves.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{Pods, TESTS, TestClaim, until_running, wait_until};
use basalt_kube::Nodes;
use serde_json::json;

use crate::moving::Plugin;

/// A claim over its namespace's quota waits with an event, and is provisioned once the quota is raised.
pub(super) fn a_quota(pods: &Pods) -> Result<()> {
    let [first, second] =
        ["within", "beyond"].map(|name| TestClaim { class: "replicated", ..TestClaim::new(name) });
    pods.basalt(&["quota", "set", "tests", "512Mi"])?;
    first.hold(pods, "node-2")?;
    let pod = second.ask_for(pods, "node-2")?;
    wait_until("the claim is told of the quota", || {
        let described = pods.kubectl(&["describe", "pvc", &second.name])?;
        ensure!(described.contains("uses 384Mi of its quota of 512Mi"), "{described}");
        Ok(())
    })?;
    let table = pods.basalt(&["quota"])?;
    ensure!(
        table.lines().any(|line| line.trim_start().starts_with("tests") && line.contains("384")),
        "{table}"
    );
    pods.basalt(&["quota", "remove", "tests"])?;
    until_running(pods, &pod)
}

/// The single replicas of one claim template get a node each, although all their pods share one.
pub(super) fn apart(pods: &Pods) -> Result<()> {
    let claims = [0, 1, 2].map(|n| TestClaim { class: "lone", ..TestClaim::new(&format!("data-db-{n}")) });
    let held = claims.iter().map(|claim| claim.ask_for(pods, "node-2")).collect::<Result<Vec<_>>>()?;
    held.iter().try_for_each(|pod| until_running(pods, pod))?;
    let node = |claim: &TestClaim| Ok(claim.volume(pods)?["status"]["replicas"][0]["node"].to_string());
    let nodes = claims.iter().map(node).collect::<Result<BTreeSet<_>>>()?;
    ensure!(nodes.len() == 3, "the replicas are on {nodes:?}");
    Ok(())
}

/// The claims of one template are migrated one by one, and each is pinned to a node of its own.
pub(super) fn migrated_apart(pods: &Pods) -> Result<()> {
    let home = tempfile::tempdir()?;
    let (plugin, mut nodes) = (Plugin { pods, home: home.path() }, BTreeSet::new());
    for name in ["data-kafka-0", "data-kafka-1", "data-kafka-2"] {
        let claim = TestClaim { class: "lone", block: true, ..TestClaim::new(name) };
        pods.kubectl(&["delete", "pod", &claim.hold(pods, "node-2")?])?;
        let former = claim.volume(pods)?["metadata"]["name"].take();
        // As the volume of another driver, the former one is in no group.
        let (former, change) =
            (former.as_str().context("no name")?, r#"{"spec":{"replication":{"spreadGroup":"none"}}}"#);
        pods.kubectl(&["patch", "bv", former, "--type=merge", "-p", change])?;
        plugin.shell(&format!("kubectl-basalt migrate $NAMESPACE/{name} --class=pinned"))?;
        pods.kubectl(&[
            "patch",
            "pv",
            former,
            "-p",
            r#"{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#,
        ])?;
        nodes.insert(claim.volume(pods)?["spec"]["replication"]["pinnedNode"].to_string());
    }
    ensure!(nodes.len() == 3, "the volumes are pinned to {nodes:?}");
    Ok(())
}

/// With strict locality, the replica is on the first pod's node, and later pods can go nowhere else.
pub(super) fn strictly_local(pods: &Pods) -> Result<()> {
    let claim = TestClaim { class: "pinned", ..TestClaim::new("local") };
    let first = claim.hold(pods, "node-3")?;
    let status = &claim.volume(pods)?["status"];
    ensure!(status["replicas"][0]["node"] == "node-3", "{status}");
    pods.kubectl(&["delete", "pod", &first])?;
    let elsewhere = claim.ask_for(pods, "node-2")?;
    wait_until("the scheduler refuses another node", || {
        let pod = pods.get(&format!("{TESTS}/pods"), &elsewhere)?;
        let why = pod["status"]["conditions"][0]["message"].as_str().context("it was not judged yet")?;
        ensure!(why.to_lowercase().contains("volume") && why.contains("affinity"), "{why}");
        Ok(())
    })?;
    let spec = claim.pod(&Nodes::NAMES);
    pods.apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "free"}, "spec": spec})])?;
    until_running(pods, "free")?;
    let node = &pods.get(&format!("{TESTS}/pods"), "free")?["spec"]["nodeName"];
    ensure!(node == "node-3", "the pod runs on {node}");
    Ok(())
}

/// With one of three nodes down, a claim with three replicas begins with two, and is completed later.
pub(super) fn degraded(pods: &Pods) -> Result<()> {
    let claim = TestClaim { class: "replicated", ..TestClaim::new("degraded") };
    let has_in_sync = |count: &str| {
        wait_until(&format!("{count} replicas are in sync"), || {
            let status = &claim.volume(pods)?["status"];
            ensure!(status["inSync"] == count, "{status}");
            Ok(())
        })
    };
    pods.nodes().kill("node-3")?;
    claim.hold(pods, "node-2")?;
    has_in_sync("2/3")?;
    pods.nodes().boot("node-3")?;
    has_in_sync("3/3")
}
