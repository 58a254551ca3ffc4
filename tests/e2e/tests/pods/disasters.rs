//! Disasters, and the commands of `kubectl basalt` that end them.

use std::fs;

use anyhow::{Context, Result, anyhow, ensure};
use basalt_e2e::pods::{BASALT, Pods, TESTS, TestClaim, Writer, wait_until};
use serde_json::Value;

/// A pool is checked while a pod writes to it. The pod waits, and sees no error.
pub(super) fn pool_checked(pods: &Pods) -> Result<()> {
    let claim = TestClaim { class: "first", ..TestClaim::new("checked") };
    let writer = Writer::start(pods, &claim, &["node-2"])?;
    let refusal = pods.basalt(&["pool", "check", "node-1"]).err().context("it ran without consent")?;
    ensure!(format!("{refusal:#}").contains(concat!("tests", "/checked")), "{refusal:#}");
    let volume = name(&claim.volume(pods)?)?;
    let said = pods.basalt(&["pool", "check", "node-1", "--yes"])?;
    ensure!(said.contains("nothing is wrong"), "{said}");
    writer.verify()?;
    let said = pods.basalt(&["pool", "inspect", "node-1", "pool-0", "--yes", "--output=json"])?;
    ensure!(serde_json::from_str::<Value>(&said)?["volumes"].to_string().contains(&volume), "{said}");
    writer.verify()?;
    until_ready(pods)
}

/// Two members lose their directories, and the third becomes the control plane.
pub(super) fn majority_lost(pods: &Pods) -> Result<()> {
    recovered(pods, "majority", &["node-1", "node-3"], &[])
}

/// All members lose their directories, and the state is rebuilt from the pools.
pub(super) fn all_members_lost(pods: &Pods) -> Result<()> {
    recovered(pods, "from-disks", &basalt_kube::Nodes::NAMES, &["--from-disks"])
}

fn recovered(pods: &Pods, name: &str, nodes: &[&str], flags: &[&str]) -> Result<()> {
    let recover = |more: &[&str]| pods.basalt(&[&["recover"], flags, more].concat());
    until_ready(pods)?;
    let writer =
        Writer::start(pods, &TestClaim { class: "replicated", ..TestClaim::new(name) }, &["node-2"])?;
    let before = status(pods)?;
    let mut workloads = Vec::new();
    for (id, node) in members(&before)?.into_iter().filter(|(_, node)| nodes.contains(&node.as_str())) {
        // The member still writes, so its log is taken away in one step.
        let directory = pods.nodes().folder(&node).join("lib/basalt");
        fs::rename(directory.join(format!("control-{id}/log")), directory.join(format!("lost-log-{id}")))?;
        workloads.push(format!("basalt-control-{id}"));
    }
    let selector = format!("--selector=basalt.storage/workload in ({})", workloads.join(","));
    pods.kubectl(&["delete", "pods", "--namespace=basalt", &selector])?;
    wait_until("a recovery is offered", || recover(&["--dry-run"]))?;
    writer.verify()?;

    recover(&["--yes", "--wait", "--timeout=5m"])?;
    let refusal = recover(&["--yes"]).err().context("recovered twice")?;
    ensure!(format!("{refusal:#}").contains("needs no recovery"), "{refusal:#}");
    until_ready(pods)?;
    let after = status(pods)?;
    let (old, new) = (members(&before)?, members(&after)?);
    let kept = new.iter().filter(|member| old.contains(member)).count();
    ensure!(after["clusterId"] == before["clusterId"] && new.len() == 3 && kept == 1, "{after}");
    writer.verify()?;
    Writer::start(pods, &TestClaim::new(&format!("{name}-after")), &["node-3"])?.verify()
}

/// Kubernetes loses all its objects while a pod writes. After a new installation the pod finds its records,
/// on another node.
pub(super) fn kubernetes_lost(pods: &Pods) -> Result<()> {
    until_ready(pods)?;
    let claim = TestClaim { class: "replicated", ..TestClaim::new("lost") };
    let writer = Writer::start(pods, &claim, &["node-2"])?;
    let (before, volume) = (status(pods)?, claim.volume(pods)?);
    wait_until("all claims are recorded", || {
        let listed = pods.basalt(&["volumes", "--output=json"])?;
        ensure!(
            listed.contains("\"claimRecorded\": true") && !listed.contains("\"claimRecorded\": false"),
            "{listed}"
        );
        Ok(())
    })?;
    pods.xtask(&["down"])?;
    let records = writer.records()?;
    fs::remove_dir_all(pods.nodes().kubeconfig().with_file_name("etcd"))?;

    let place = |(index, (id, node))| format!("members[{index}].id={id},members[{index}].node={node}");
    let placed: Vec<_> = members(&before)?.into_iter().enumerate().map(place).collect();
    std::thread::scope(|scope| {
        // `up` waits for its StorageNodes, which are ready only once they are adopted.
        let up = scope
            .spawn(|| pods.xtask(&["up", "--pods", "--detach", "--no-example", "--set", &placed.join(",")]));
        basalt_wait::until("the installation is done", std::time::Duration::from_secs(900), || {
            let adopted = pods.basalt(&["adopt", "--all"]);
            ensure!(up.is_finished(), "{adopted:?}");
            Ok(())
        })?;
        up.join().map_err(|_| anyhow!("`up` panicked"))?
    })?;
    pods.basalt(&["adopt", "--all"])?;
    wait_until("the claim is bound to its volume", || {
        let phase = &pods.get(&format!("{TESTS}/persistentvolumeclaims"), &claim.name)?["status"]["phase"];
        let id = &claim.volume(pods)?["status"]["volumeId"];
        ensure!(*phase == "Bound" && *id == volume["status"]["volumeId"], "{phase}: {id}");
        Ok(())
    })?;
    pods.apply_classes()?;
    let writer = Writer::start(pods, &TestClaim { records, ..claim }, &["node-3"])?;
    writer.verify()?;

    pods.kubectl(&["delete", "statefulsets,pvc", "--all", "--wait=false"])?;
    let name = name(&volume)?;
    wait_until("the volume goes with its claim", || {
        ensure!(
            pods.list(&format!("{BASALT}/volumes"))?.iter().all(|volume| volume["metadata"]["name"] != *name)
        );
        Ok(())
    })
}

fn name(object: &Value) -> Result<String> {
    Ok(object["metadata"]["name"].as_str().context("no name")?.to_owned())
}

fn status(pods: &Pods) -> Result<Value> {
    Ok(pods.get(&format!("{BASALT}/storageclusters"), "basalt")?["status"].take())
}

fn members(status: &Value) -> Result<Vec<(i64, String)>> {
    let member = |member: &Value| Some((member["id"].as_i64()?, member["node"].as_str()?.to_owned()));
    status["members"].as_array().and_then(|all| all.iter().map(member).collect()).context("no members")
}

fn until_ready(pods: &Pods) -> Result<()> {
    wait_until("the StorageCluster is ready", || {
        let status = status(pods)?;
        ensure!(status["phase"] == "Ready", "{status}");
        Ok(())
    })
}
