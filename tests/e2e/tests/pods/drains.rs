//! `kubectl drain` on the storage nodes.

use std::fs;

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim, Writer, wait_until};
use basalt_kube::Nodes;
use serde_json::json;

use crate::failover::WORKERS;

const BUDGETS: &str = "/apis/policy/v1/namespaces/basalt/poddisruptionbudgets";

/// One node is released, and the eviction of the next one's guard is refused with the reason.
pub(super) fn second_node_waits(pods: &Pods) -> Result<()> {
    until_guarded(pods)?;
    pods.kubectl(&["cordon", "node-2"])?;
    wait_until("node-2 is released", || {
        ensure!(pods.list(BUDGETS)?.iter().all(|budget| budget["metadata"]["name"] != "basalt-guard-node-2"));
        Ok(())
    })?;
    pods.kubectl(&["drain", "node-2", "--pod-selector=app.kubernetes.io/component=guard", "--timeout=300s"])?;
    pods.kubectl(&["cordon", "node-3"])?;
    let (name, file) = ("basalt-guard-node-3", pods.nodes().shared().join("eviction.json"));
    fs::write(
        &file,
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}).to_string(),
    )?;
    let path = format!("--raw=/api/v1/namespaces/basalt/pods/{name}/eviction");
    wait_until("the refusal has its reason", || {
        let refusal = pods.kubectl(&["create", &path, &format!("--filename={}", file.display())]).err();
        let said = format!("{:#}", refusal.context("the guard was evicted")?);
        ensure!(said.contains("MajorityNeeded") && said.contains("node-2, and uncordon it"), "{said}");
        Ok(())
    })?;
    pods.kubectl(&["uncordon", "node-3", "node-2"])?;
    until_guarded(pods)
}

/// Drains and reboots each node under volumes with two and three replicas. The next drain begins at once, so
/// only the guard makes it wait. Records are written and verified while the node is off, which takes an
/// in-sync replica elsewhere, and a majority to drop the node's.
pub(super) fn rolling_reboot(pods: &Pods) -> Result<()> {
    let claims = [("paired", "drained-two"), ("replicated", "drained-three")]
        .map(|(class, name)| TestClaim { class, ..TestClaim::new(name) });
    let writers: Vec<_> =
        claims.iter().map(|claim| Writer::start(pods, claim, &WORKERS)).collect::<Result<_>>()?;
    until_whole(pods, &claims)?;
    until_guarded(pods)?;
    // The example's pod has no controller, and later scenarios expect it.
    pods.kubectl(&["label", "pods", "--all", "--namespace=default", "--overwrite", "stays=true"])?;
    for node in Nodes::NAMES {
        let flags =
            ["--ignore-daemonsets", "--delete-emptydir-data", "--pod-selector=!stays", "--timeout=30s"];
        wait_until(&format!("{node} is drained"), || pods.kubectl(&[&["drain", node], &flags[..]].concat()))?;
        let others: Vec<_> = WORKERS.into_iter().filter(|worker| *worker != node).collect();
        writers.iter().try_for_each(|writer| writer.next_record(&others).map(drop))?;
        pods.nodes().kill(node)?;
        writers.iter().try_for_each(Writer::verify)?;
        pods.nodes().boot(node)?;
        pods.kubectl(&["uncordon", node])?;
    }
    until_guarded(pods)?;
    until_whole(pods, &claims)?;
    writers.iter().try_for_each(Writer::verify)
}

/// Waits until each node has a running guard, and a budget that Kubernetes has seen.
fn until_guarded(pods: &Pods) -> Result<()> {
    wait_until("all nodes are guarded", || {
        for name in Nodes::NAMES.map(|node| format!("basalt-guard-{node}")) {
            let (pod, budget) =
                (pods.get("/api/v1/namespaces/basalt/pods", &name)?, pods.get(BUDGETS, &name)?);
            ensure!(pod["status"]["phase"] == "Running", "{pod}");
            ensure!(
                budget["status"]["currentHealthy"] == 1 && budget["status"]["disruptionsAllowed"] == 0,
                "{budget}"
            );
        }
        Ok(())
    })
}

fn until_whole(pods: &Pods, claims: &[TestClaim; 2]) -> Result<()> {
    wait_until("all replicas are in sync", || {
        for (claim, in_sync) in claims.iter().zip(["2/2", "3/3"]) {
            let status = &claim.volume(pods)?["status"];
            ensure!(status["phase"] == "Online" && status["inSync"] == in_sync, "{status}");
        }
        Ok(())
    })
}
