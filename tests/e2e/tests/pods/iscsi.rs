//! A class with `transport: iscsi`, as far as nodes without Linux's initiator can show it.
//! `cluster/node/iscsi.rs` does the rest in a guest.

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim, wait_until};

const NODE: &str = "node-2";

pub(super) fn a_class_reaches_the_node(pods: &Pods) -> Result<()> {
    let claim = TestClaim { class: "iscsi", ..TestClaim::new("iscsi") };
    let pod = claim.ask_for(pods, NODE)?;
    wait_until("the pod is told what its node lacks", || {
        let events = pods.kubectl(&["events", &format!("--for=pod/{pod}")])?;
        ensure!(events.contains("systemctl enable --now"), "{events}");
        Ok(())
    })?;
    ensure!(claim.volume(pods)?["spec"]["transport"] == "iscsi");

    let driver = pods.kubectl(&[
        "get",
        "pods",
        "--namespace=basalt",
        "--selector=app.kubernetes.io/component=csi-node",
        &format!("--field-selector=spec.nodeName={NODE}"),
        "--output=name",
    ])?;
    // The driver's way to iscsiadm. Its image has no `ip`.
    let enter = "nsenter --mount=/host/proc/1/ns/mnt --net=/host/proc/1/ns/net -- ip address";
    let line = format!("exec --namespace=basalt {} -- {enter}", driver.trim());
    let addresses = pods.kubectl(&Vec::from_iter(line.split(' ')))?;
    ensure!(addresses.contains("10.77.0.12/"), "{addresses}");
    Ok(())
}
