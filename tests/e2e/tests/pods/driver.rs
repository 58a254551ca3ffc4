//! Death of the CSI driver in the middle of its calls.
//!
//! A development build of the node service exits after each step that its file `crash-at` names, and strikes
//! the name out. A call is hit once per round, because kubelet doubles its pause after each failure.

use std::fs;

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim, Writer, wait_until};

const NODE: &str = "node-2";

pub(super) fn killed_in_each_call(pods: &Pods) -> Result<()> {
    round(pods, &TestClaim::new("crashing"), &["formatted", "bound", "unbound", "unmounted"])
}

pub(super) fn killed_at_each_step(pods: &Pods) -> Result<()> {
    let rounds: [&[&str]; 7] = [
        &["recorded", "target-made", "target-removed", "forgotten"],
        &["connected", "bound", "unbound", "disconnected"],
        &["announced"],
        &["formatted", "unmounted"],
        &["initialized"],
        &["checked"],
        &["mounted"],
    ];
    for steps in rounds {
        round(pods, &TestClaim::new(steps[0]), steps)?;
    }
    round(pods, &TestClaim { class: "xfs", size_mib: 320, ..TestClaim::new("xfs") }, rounds[3])?;
    rounds[..2].iter().try_for_each(|steps| {
        round(pods, &TestClaim { block: true, ..TestClaim::new(&format!("block-{}", steps[0])) }, steps)
    })
}

/// Replaces the controller's pod while it waits in publish, and in unpublish. With the operator away, neither
/// call can end.
pub(super) fn controller_killed(pods: &Pods) -> Result<()> {
    let claim = TestClaim::new("controller");
    let writer = Writer::start(pods, &claim, &[NODE])?;
    let on = |component: &str, args: &[&str]| {
        pods.kubectl(
            &[args, &["--namespace=basalt", &format!("--selector=app.kubernetes.io/component={component}")]]
                .concat(),
        )
    };
    for replicas in [0, 1] {
        on("operator", &["scale", "deployments", "--replicas=0"])?;
        on("operator", &["delete", "pods", "--ignore-not-found"])?;
        pods.kubectl(&["scale", "statefulset", &claim.name, &format!("--replicas={replicas}")])?;
        wait_until("the controller has changed the Volume", || {
            ensure!(claim.volume(pods)?["spec"]["attachments"].as_array().map_or(0, Vec::len) == replicas);
            Ok(())
        })?;
        on("csi-controller", &["delete", "pods", "--now"])?;
        on("operator", &["scale", "deployments", "--replicas=1"])?;
        if replicas == 0 { writer.stop()? } else { writer.verify()? }
    }
    Ok(())
}

/// Starts, stops and resumes a writer on a new claim, with a crash after each of the `steps`.
fn round(pods: &Pods, claim: &TestClaim, steps: &[&str]) -> Result<()> {
    let plan = pods.nodes().folder(NODE).join("run/csi/crash-at");
    fs::write(&plan, steps.join("\n"))?;
    let writer = Writer::start(pods, claim, &[NODE])?;
    writer.stop()?;
    writer.resume()?;
    let missed = fs::read_to_string(&plan)?;
    ensure!(missed.trim().is_empty(), "the driver never came to {missed:?}");
    writer.stop()
}
