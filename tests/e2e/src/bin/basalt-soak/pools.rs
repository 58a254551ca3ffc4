//! Faults of a pool that the database shares: a member disk dies, or a neighbour fills it.

use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{BASALT, Pods, TestClaim, wait_until};
use serde_json::json;

use crate::{database, faults};

/// Volume that takes its space at once, on one node.
const BALLAST: &str = "ballast";

/// Adds a member disk, and lets it die with a neighbour's data on it. Then replaces it, and removes its
/// successor, so that the pool ends with its one disk.
pub(crate) fn kill_member(pods: &Pods, node: &str, tag: u64) -> Result<()> {
    let lead = faults::disk(pods, node)?;
    let [member, successor] = ["member", "successor"].map(|name| format!("{name}-{tag:x}.img"));
    let path = |name: &str| format!("/var/lib/basalt/{name}");
    for name in [&member, &successor] {
        File::create(lead.with_file_name(name))?.set_len(fs::metadata(&lead)?.len())?;
    }
    let pool = pods.get(&format!("{BASALT}/storagenodes"), node)?["spec"]["pools"][0]["name"].take();
    let pool = format!("--pool={}", pool.as_str().context("the node has no pool")?);
    pods.basalt(&["disk", "add", node, &path(&member), &pool, "--wait"])?;
    add_ballast(pods, node, 64)?;

    File::options().write(true).open(lead.with_file_name(&member))?.set_len(0)?;
    until_phase(pods, "Unavailable")?;
    database::until_committing(pods)?;
    pods.kubectl(&["delete", "bv", BALLAST, "--wait=false"])?;
    pods.basalt(&["disk", "replace", node, &path(&member), &path(&successor), "--wait", "--timeout=10m"])?;
    faults::settle(pods)?;
    pods.basalt(&["disk", "remove", node, &path(&successor), "--wait", "--timeout=10m"])?;
    [member, successor].iter().try_for_each(|name| Ok(fs::remove_file(lead.with_file_name(name))?))
}

/// Lets a pod write to a thin volume until the pool of a node refuses it, and deletes that volume once the
/// database has lost its replica there.
pub(crate) fn fill(pods: &Pods, node: &str) -> Result<()> {
    let capacity_mib = fs::metadata(faults::disk(pods, node)?)?.len() >> 20;
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "neighbour"},
        "provisioner": "basalt.storage",
        "parameters": {"attach": "fuse", "thin": "true", "replicas": "1", "node": node, "trashRetention": "0"},
    });
    pods.apply(&[class])?;
    let claim = TestClaim {
        class: "neighbour",
        size_mib: capacity_mib / 2,
        block: true,
        ..TestClaim::new("neighbour")
    };
    let pod = claim.hold(pods, node)?;
    // The ballast only spares the time of writing that much.
    add_ballast(pods, node, capacity_mib * 6 / 10)?;
    // Each call ends within the time that a command may take.
    let refused = (0..capacity_mib / 2).step_by(256).find_map(|mib| {
        let write = format!("dd if=/dev/urandom of=/dev/data bs=1M seek={mib} count=256 conv=fsync");
        pods.kubectl(&["exec", &pod, "--", "sh", "-c", &write]).err()
    });
    println!("the neighbour was refused: {:#}", refused.context("the neighbour has not filled the pool")?);
    wait_until("the database goes on without its replica in the full pool", || {
        let status = database::status(pods)?;
        ensure!(status["inSync"] == "2/3", "{status}");
        Ok(())
    })?;
    database::until_committing(pods)?;
    let objects =
        [&format!("pod/{pod}"), "pvc/neighbour", "storageclass/neighbour", &format!("bv/{BALLAST}")];
    objects.iter().try_for_each(|object| pods.kubectl(&["delete", object]).map(drop))
}

fn add_ballast(pods: &Pods, node: &str, mib: u64) -> Result<()> {
    pods.apply(&[json!({
        "apiVersion": "basalt.storage/v1alpha1", "kind": "Volume", "metadata": {"name": BALLAST},
        "spec": {
            "size": format!("{mib}Mi"), "replicas": 1, "thin": false, "topology": {"node": node},
            "reclaimPolicy": "Delete", "trashRetention": "0",
        },
    })])?;
    until_phase(pods, "Online")
}

fn until_phase(pods: &Pods, phase: &str) -> Result<()> {
    wait_until(&format!("the neighbour is {phase}"), || {
        let status = &pods.get(&format!("{BASALT}/volumes"), BALLAST)?["status"];
        ensure!(status["phase"] == phase, "{status}");
        Ok(())
    })
}
