//! Pods that move between node-2 and node-3, by plan or because their node fails.

use anyhow::{Result, ensure};
use basalt_e2e::pods::{OUT_OF_SERVICE, Pods, TESTS, TestClaim, Writer, wait_until};

use crate::recovery;

pub(super) const WORKERS: [&str; 2] = ["node-2", "node-3"];

pub(super) fn deleted_and_cordoned(pods: &Pods) -> Result<()> {
    let claim = TestClaim { access: "ReadWriteOncePod", ..TestClaim::new("moving") };
    let writer = Writer::start(pods, &claim, &WORKERS)?;
    ensure!(claim.volume(pods)?["status"]["targetNode"] == "node-1");
    pods.kubectl(&["delete", "pod", &writer.pod()])?;
    writer.verify()?;
    drain(pods, &writer)
}

/// The node runs on with a write in its queue, comes back, and later gets the volume again.
pub(super) fn cut_off(pods: &Pods) -> Result<()> {
    let writer = Writer::start(pods, &TestClaim::new("cut-off"), &WORKERS)?;
    writer.verify()?;
    let (node, spare) = place(&writer)?;
    pods.nodes().cut_off(node)?;
    evict(pods, &writer, node)?;
    writer.next_record(&[spare])?;
    let known = writer.records()?.len();
    pods.nodes().reconnect(node)?;
    readmit(pods, &writer, node)?;
    ensure!(!writer.records()?[known..].contains(node), "{node} has written after it was cut off");
    drain(pods, &writer)
}

pub(super) fn killed(pods: &Pods) -> Result<()> {
    dies(pods, "killed", evict)
}

pub(super) fn tainted(pods: &Pods) -> Result<()> {
    dies(pods, "tainted", |pods, _, node| pods.kubectl(&["taint", "node", node, OUT_OF_SERVICE]).map(drop))
}

pub(super) fn released_by_the_operator(pods: &Pods) -> Result<()> {
    recovery::switch(pods, true)?;
    let writer = Writer::start(pods, &TestClaim::new("released"), &WORKERS)?;
    writer.verify()?;
    writer.stop()?;
    // The operator spares a pod with a hostPath volume, so this one only holds its claim for a while, without
    // the ledger.
    let idle = r#"[{"op": "replace", "path": "/spec/template/spec/volumes/0", "value": {"name": "ledgers", "emptyDir": {}}},
        {"op": "remove", "path": "/spec/template/spec/containers/0/command"}, {"op": "add", "path": "/spec/replicas", "value": 1}]"#;
    pods.kubectl(&["patch", "statefulset/released", "--type=json", "--patch", idle])?;
    let runs_beside = |dead: &str| {
        wait_until("the pod runs on a living node", || {
            let pod = pods.get(&format!("{TESTS}/pods"), &writer.pod())?;
            let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
            ensure!(pod["status"]["phase"] == "Running" && node != dead, "{node}: {}", pod["status"]);
            Ok(node.to_owned())
        })
    };
    let node = runs_beside("")?;
    pods.nodes().kill(&node)?;
    runs_beside(&node)?;
    recovery::moved_in_time(pods, &writer.pod(), &node)?;
    pods.kubectl(&["rollout", "undo", "statefulset/released"])?;
    writer.next_record(&WORKERS)?;
    pods.nodes().boot(&node)?;
    readmit(pods, &writer, &node)?;
    recovery::switch(pods, false)
}

/// The node with the volume, the operator and the CSI controller dies. The pod waits, and sees no error.
pub(super) fn storage_node_killed(pods: &Pods) -> Result<()> {
    let writer = Writer::start(pods, &TestClaim { class: "single", ..TestClaim::new("waiting") }, &WORKERS)?;
    writer.verify()?;
    pods.nodes().kill("node-1")?;
    pods.nodes().boot("node-1")?;
    writer.verify()?;
    drain(pods, &writer)
}

pub(super) fn down_and_up(pods: &Pods) -> Result<()> {
    let claims = [TestClaim::new("rebooted"), TestClaim { block: true, ..TestClaim::new("rebooted-block") }];
    let writers: Vec<_> =
        claims.iter().map(|claim| Writer::start(pods, claim, &["node-2"])).collect::<Result<_>>()?;
    pods.xtask(&["down"])?;
    writers.iter().try_for_each(|writer| writer.excuse("node-2"))?;
    pods.xtask(&["up", "--pods", "--detach"])?;
    writers.iter().try_for_each(Writer::verify)
}

/// Kills a writer's node, and boots it again after `release` has made the pod move.
fn dies(pods: &Pods, name: &str, release: fn(&Pods, &Writer<'_>, &str) -> Result<()>) -> Result<()> {
    let writer = Writer::start(pods, &TestClaim::new(name), &WORKERS)?;
    writer.verify()?;
    let (node, spare) = place(&writer)?;
    pods.nodes().kill(node)?;
    release(pods, &writer, node)?;
    writer.next_record(&[spare])?;
    pods.nodes().boot(node)?;
    readmit(pods, &writer, node)
}

/// Returns the writer's node, and the other one.
pub(super) fn place(writer: &Writer<'_>) -> Result<(&'static str, &'static str)> {
    let [first, second] = WORKERS;
    Ok(if writer.next_record(&WORKERS)? == first { (first, second) } else { (second, first) })
}

/// Moves the pod to the other node.
pub(super) fn drain(pods: &Pods, writer: &Writer<'_>) -> Result<()> {
    let (node, spare) = place(writer)?;
    pods.kubectl(&["cordon", node])?;
    pods.kubectl(&["delete", "pod", &writer.pod()])?;
    writer.next_record(&[spare])?;
    pods.kubectl(&["uncordon", node])?;
    writer.verify()
}

/// Takes pod and volume from a node at once, as a hasty administrator would: Kubernetes still takes the node
/// for ready.
pub(super) fn evict(pods: &Pods, writer: &Writer<'_>, node: &str) -> Result<()> {
    pods.kubectl(&["taint", "node", node, OUT_OF_SERVICE])?;
    let on_node = format!("--field-selector=metadata.name={},spec.nodeName={node}", writer.pod());
    pods.kubectl(&["delete", "pods", &on_node, "--force", "--wait=false"]).map(drop)
}

/// Waits until a node that is back has let go of the volume, takes it into service, and verifies.
pub(super) fn readmit(pods: &Pods, writer: &Writer<'_>, node: &str) -> Result<()> {
    wait_until(&format!("{node} has let go of the volume"), || {
        let mut held = pods.inventory()?;
        held.retain(|line| line.starts_with(node) || line.contains(&format!("/nodes/{node}:")));
        ensure!(held.is_empty(), "{held:#?}");
        Ok(())
    })?;
    if pods.get("/api/v1/nodes", node)?["spec"]["taints"].to_string().contains("out-of-service") {
        pods.kubectl(&["taint", "node", node, &format!("{OUT_OF_SERVICE}-")])?;
    }
    writer.excuse(node)?;
    writer.verify()
}
