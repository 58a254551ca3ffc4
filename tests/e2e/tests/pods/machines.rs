//! Machines that are destroyed or get new addresses, under a pod that writes to three replicas.

use std::fs;

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{BASALT, Pods, TestClaim, Writer, wait_until};
use basalt_kube::Nodes;
use serde_json::{Value, json};

/// A member's machine dies, its Node is deleted, and it returns without the member's directory. The fixture
/// has no fourth node, so the successor runs on the same one.
pub(super) fn member_destroyed(pods: &Pods) -> Result<()> {
    const NODE: &str = "node-3";
    if !cluster(pods)?["spec"]["members"].is_null() {
        pods.helm(&[
            "upgrade",
            "basalt",
            "deploy/helm/basalt",
            "--reset-then-reuse-values",
            "--set-json=members=[]",
        ])?;
        wait_until("the operator places the members", || {
            ensure!(cluster(pods)?["spec"]["members"].is_null());
            Ok(())
        })?;
    }
    let (claim, writer) = start(pods, "destroyed")?;
    let old = member_on(pods, NODE)?;
    pods.nodes().kill(NODE)?;
    pods.kubectl(&["delete", "node", NODE])?;
    fs::remove_dir_all(pods.nodes().folder(NODE).join(format!("lib/basalt/control-{old}")))?;
    wait_until("the operator asks for a node", || {
        let conditions = cluster(pods)?["status"]["conditions"].to_string();
        ensure!(conditions.contains("no node can take its place"), "{conditions}");
        Ok(())
    })?;
    writer.verify()?;

    pods.nodes().boot(NODE)?;
    wait_until("the Node is back", || {
        pods.kubectl(&["label", "node", NODE, "--overwrite", "basalt.storage/storage=true"])
    })?;
    wait_until("a successor is chosen", || {
        ensure!(member_on(pods, NODE)? > old, "{}", cluster(pods)?["status"]);
        Ok(())
    })?;
    until_whole(pods, &claim, "10.77.0.1")?;
    writer.verify()
}

/// All listeners move to a second network and back, while the pod stays attached.
pub(super) fn network_named(pods: &Pods) -> Result<()> {
    let (claim, writer) = start(pods, "networked")?;
    let second_address = |verb: &str| {
        Nodes::NAMES.into_iter().try_for_each(|node| {
            let address = node.replace("node-", "10.78.0.1") + "/24";
            pods.nodes().run(node, &["ip", "address", verb, &address, "dev", "eth0"]).map(drop)
        })
    };
    second_address("add")?;
    state_addresses(pods, false)?;
    for (network, prefix) in [(json!("10.78.0.0/24"), "10.78.0.1"), (Value::Null, "10.77.0.1")] {
        patch(pods, "bsc/basalt", &json!({"nodes": {"network": network}}))?;
        until_whole(pods, &claim, prefix)?;
        writer.verify()?;
    }
    second_address("delete")?;
    state_addresses(pods, true)?;
    writer.verify()
}

/// All machines boot with other addresses, and then with their first ones again.
pub(super) fn renumbered(pods: &Pods) -> Result<()> {
    let (claim, writer) = start(pods, "renumbered")?;
    state_addresses(pods, false)?;
    for (is_renumbered, prefix) in [(true, "10.77.0.2"), (false, "10.77.0.1")] {
        Nodes::NAMES.into_iter().try_for_each(|node| pods.nodes().kill(node))?;
        writer.excuse("node-2")?;
        pods.nodes().renumber(is_renumbered)?;
        Nodes::NAMES.into_iter().try_for_each(|node| pods.nodes().boot(node))?;
        until_whole(pods, &claim, prefix)?;
        let members = cluster(pods)?["status"]["members"].to_string();
        ensure!(members.matches(prefix).count() == 3, "{members}");
        writer.verify()?;
    }
    // Else the example's mounts would come back during the next scenario, and count as its leftovers.
    if pods.get("/api/v1/namespaces/default/pods", "example").is_ok() {
        wait_until("the example runs", || {
            pods.kubectl(&["exec", "example", "--namespace=default", "--", "true"])
        })?;
    }
    state_addresses(pods, true)
}

fn start<'a>(pods: &'a Pods, name: &str) -> Result<(TestClaim, Writer<'a>)> {
    let claim = TestClaim { class: "replicated", ..TestClaim::new(name) };
    let writer = Writer::start(pods, &claim, &["node-2"])?;
    until_whole(pods, &claim, "10.77.0.1")?;
    Ok((claim, writer))
}

/// Takes address and listeners out of all StorageNodes, or puts those of `up --pods` back.
fn state_addresses(pods: &Pods, are_stated: bool) -> Result<()> {
    Nodes::NAMES.into_iter().try_for_each(|node| {
        let address = Some(Nodes::address(node)).filter(|_| are_stated);
        let listeners =
            address.as_ref().map(|address| json!([{"name": "tcp", "bind": format!("{address}:4420")}]));
        patch(pods, &format!("bsn/{node}"), &json!({"address": address, "listeners": listeners}))
    })
}

fn patch(pods: &Pods, object: &str, spec: &Value) -> Result<()> {
    pods.kubectl(&["patch", object, "--type=merge", "--patch", &json!({"spec": spec}).to_string()]).map(drop)
}

fn cluster(pods: &Pods) -> Result<Value> {
    pods.get(&format!("{BASALT}/storageclusters"), "basalt")
}

fn member_on(pods: &Pods, node: &str) -> Result<i64> {
    let cluster = cluster(pods)?;
    let mut members = cluster["status"]["members"].as_array().into_iter().flatten();
    members
        .find(|member| member["node"] == node)
        .and_then(|member| member["id"].as_i64())
        .context("no member")
}

/// Waits until the volume has three in-sync replicas at addresses with this prefix, and the cluster is ready.
fn until_whole(pods: &Pods, claim: &TestClaim, prefix: &str) -> Result<()> {
    wait_until(&format!("the volume is whole at {prefix}x"), || {
        let status = claim.volume(pods)?["status"].take();
        let has_moved = status["paths"].to_string().matches(prefix).count() == 3;
        ensure!(status["phase"] == "Online" && status["inSync"] == "3/3" && has_moved, "{status}");
        Ok(())
    })?;
    wait_until("the cluster is ready", || {
        let status = cluster(pods)?["status"].take();
        ensure!(status["phase"] == "Ready" && status["replacement"].is_null(), "{status}");
        Ok(())
    })
}
