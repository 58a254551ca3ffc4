//! Data that moves under load: to a disk that replaces a dead one, and by a rebalance.

use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::{DEADLINE, Fabric, Fault, MEMBERS, Node, Writers};
use basalt_e2e::pods::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::copies;

/// Replaces a disk twice, so that the node ends with its usual path.
pub(crate) fn replaced_disk(fabric: &Fabric) -> Result<()> {
    // A replacement waits while the disk has the last copy of something that an earlier scenario has deleted.
    fabric.cluster.basalt(&["trash", "purge", "--all", "--wait"])?;
    let name = "replaced";
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 3)?)?;
    let node = fabric.target(name)?;
    let (usual, spare) = (fabric.disk(node), fabric.disk(node).with_extension("spare"));
    let length = fs::metadata(&usual)?.len();
    for (dead, blank) in [(&usual, &spare), (&spare, &usual)] {
        Fault::Kill.strike(fabric, node)?;
        fs::remove_file(dead)?;
        File::create(blank)?.set_len(length)?;
        writers.go_on()?;
        fabric.degraded(name)?;
        Fault::Kill.heal(fabric, node)?;
        let spec = json!({
            "address": node.address().ip(),
            "listeners": [{"name": "tcp", "bind": node.address()}],
            "pools": [{"name": "pool-0", "disks": [blank]}],
        });
        fabric.apply("StorageNode", &node.to_string(), &spec)?;
        fabric.cluster.wait("storagenodes", &node.to_string(), DEADLINE, "on its new disk", |object| {
            object["status"]["phase"] == "Online" && object["status"]["disks"][0]["path"] == json!(blank)
        })?;
        fabric.healthy(name)?;
    }
    copies::compare(fabric, name, &writers.stop()?)?;
    fabric.delete("volumes", name)
}

/// Evens out volumes that were created while a node was drained, and restarts all members meanwhile.
pub(crate) fn rebalanced(fabric: &Fabric) -> Result<()> {
    let (empty, names) = (Node::ALL[2].to_string(), ["even-1", "even-2", "even-3"]);
    let rebalance = |options: &[&str]| -> Result<Value> {
        let arguments = [&["--output=json", "rebalance"], options].concat();
        Ok(serde_json::from_str(&fabric.cluster.basalt(&arguments)?)?)
    };
    fabric.cluster.basalt(&["drain", &empty])?;
    for name in names {
        let spec = json!({"size": Writers::SIZE, "replicas": 2, "thin": false, "allowedHosts": ["*"], "reclaimPolicy": "Delete"});
        fabric.apply("Volume", name, &spec)?;
    }
    let statuses = names.iter().map(|name| fabric.healthy(name)).collect::<Result<Vec<_>>>()?;
    // Among equal volumes, the one with the lowest id moves first.
    let loaded = statuses.iter().min_by_key(|status| status["volumeId"].as_str()).context("no volume")?;
    // A plan gives no target to a standby that has yet to report the hosts. A target that is alone on its
    // node never needs its standby, so the plan does not depend on those reports.
    for (name, status) in names.into_iter().zip(&statuses) {
        serve_from(fabric, name, if status == loaded { Node::ALL[0] } else { Node::ALL[1] })?;
    }
    fabric.cluster.basalt(&["drain", &empty, "--cancel"])?;
    wait_until("the volumes are free to move", || check_copies(&rebalance(&["--dry-run"])?, loaded))?;
    let mut writers = Writers::start(loaded["nqn"].as_str().context("no NQN")?)?;
    writers.go_on()?;
    let started = rebalance(&["--bandwidth=16Mi"])?;
    ensure!(started["rebalance"]["state"] == "Running", "{started:#}");
    check_copies(&started, loaded)?;
    MEMBERS.iter().try_for_each(|member| fabric.signal(member, Signal::KILL))?;
    MEMBERS.iter().try_for_each(|member| fabric.restart(member))?;
    eprintln!("{}", fabric.cluster.basalt(&["rebalance", "--status", "--wait"])?);
    writers.go_on()?;
    writers.stop()?;
    let after = rebalance(&["--dry-run"])?;
    ensure!(after["plan"]["moves"] == json!([]), "the next plan is not empty: {after:#}");
    let nodes = after["plan"]["nodes"].as_array().context("no nodes")?;
    ensure!(nodes.iter().all(|node| node["targets"] == 1), "the targets are uneven: {after:#}");
    for name in names {
        fabric.healthy(name)?;
    }
    let on_empty = |pool: &&Value| pool["node"] == empty && pool["takenBytes"].as_u64() >= Some(32 << 20);
    ensure!(after["plan"]["pools"].as_array().into_iter().flatten().any(|pool| on_empty(&pool)), "{after:#}");
    names.iter().try_for_each(|name| fabric.delete("volumes", name))
}

/// Brings the target of a volume with two replicas to the node of one of them.
fn serve_from(fabric: &Fabric, name: &str, node: Node) -> Result<()> {
    if fabric.target(name)? != node {
        fabric.cluster.basalt(&["volume", "move", name])?;
    }
    wait_until("the target has moved", || {
        ensure!(fabric.target(name)? == node, "{name} is not served by {node}");
        Ok(())
    })
}

/// Checks that a plan moves two replicas, and that one belongs to the volume with this status.
fn check_copies(output: &Value, status: &Value) -> Result<()> {
    let moves = output["plan"]["moves"].as_array().context("no plan")?;
    let replicas = || moves.iter().filter(|planned| planned["move"] == "replica");
    let has_volume = replicas().any(|planned| planned["volumeId"] == status["volumeId"]);
    ensure!(replicas().count() == 2 && has_volume, "other moves are planned: {output:#}");
    Ok(())
}
