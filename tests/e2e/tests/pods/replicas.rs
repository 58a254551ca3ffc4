//! A pod on a volume with three replicas.

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim, Writer, wait_until};
use serde_json::Value;

use crate::failover::{WORKERS, evict, place, readmit};
use crate::upgrade;

/// The pod's node dies, then the target's node; then the cluster is upgraded.
pub(super) fn killed_and_upgraded(pods: &Pods) -> Result<()> {
    let claim = TestClaim { class: "replicated", ..TestClaim::new("replicated") };
    let writer = Writer::start(pods, &claim, &WORKERS)?;
    until(pods, &claim, "Online", "3/3")?;

    let (node, spare) = place(&writer)?;
    pods.nodes().kill(node)?;
    evict(pods, &writer, node)?;
    writer.next_record(&[spare])?;
    until(pods, &claim, "Degraded", "2/3")?;
    pods.nodes().boot(node)?;
    readmit(pods, &writer, node)?;

    let status = until(pods, &claim, "Online", "3/3")?;
    let target = status["targetNode"].as_str().context("no target")?;
    if target == spare {
        // A cordon would move the target too.
        pods.kubectl(&["taint", "node", spare, "avoided:NoSchedule"])?;
        pods.kubectl(&["delete", "pod", &writer.pod()])?;
        writer.next_record(&[node])?;
        pods.kubectl(&["taint", "node", spare, "avoided:NoSchedule-"])?;
        writer.verify()?;
    }
    // The operator may die with this node. The failover does not need it.
    pods.nodes().kill(target)?;
    writer.next_record(&WORKERS)?;
    writer.verify()?;
    pods.nodes().boot(target)?;
    let epoch = after_epoch(pods, &claim, &status["epoch"])?;

    upgrade::to_tag(pods, "replicated")?;
    after_epoch(pods, &claim, &epoch)?;
    writer.verify()
}

/// Waits until the volume is whole at another epoch, and returns that.
fn after_epoch(pods: &Pods, claim: &TestClaim, epoch: &Value) -> Result<Value> {
    wait_until("the target has changed", || {
        let status = &claim.volume(pods)?["status"];
        ensure!(status["epoch"] != *epoch, "{status}");
        Ok(())
    })?;
    Ok(until(pods, claim, "Online", "3/3")?["epoch"].take())
}

fn until(pods: &Pods, claim: &TestClaim, phase: &str, in_sync: &str) -> Result<Value> {
    wait_until(&format!("the volume is {phase} with {in_sync} replicas"), || {
        let status = claim.volume(pods)?["status"].take();
        ensure!(
            status["phase"] == phase && status["inSync"] == in_sync && status["targetNode"].is_string(),
            "{status}"
        );
        Ok(status)
    })
}
