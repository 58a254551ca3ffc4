//! Data that moves under load: to a disk that replaces a dead one, and by a rebalance.

use std::fs::{self, File};

use anyhow::{Result, ensure};
use basalt_e2e::fabric::{DEADLINE, Fabric, Fault, MEMBERS, Node, Writers};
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
    fabric.cluster.basalt(&["drain", &empty, "--cancel"])?;
    let plan = rebalance(&["--dry-run"])?;
    let moved = statuses.iter().find(|status| status["volumeId"] == plan["plan"]["moves"][0]["volumeId"]);
    let Some(nqn) = moved.and_then(|status| status["nqn"].as_str()) else {
        anyhow::bail!("no move: {plan:#}")
    };
    let mut writers = Writers::start(nqn)?;
    writers.go_on()?;
    let started = rebalance(&["--bandwidth=16Mi"])?;
    ensure!(started["rebalance"]["state"] == "Running", "{started:#}");
    MEMBERS.iter().try_for_each(|member| fabric.signal(member, Signal::KILL))?;
    MEMBERS.iter().try_for_each(|member| fabric.restart(member))?;
    eprintln!("{}", fabric.cluster.basalt(&["rebalance", "--status", "--wait"])?);
    writers.go_on()?;
    writers.stop()?;
    let after = rebalance(&["--dry-run"])?;
    ensure!(after["plan"]["moves"] == json!([]), "the next plan is not empty: {after:#}");
    for name in names {
        fabric.healthy(name)?;
    }
    let on_empty = |pool: &&Value| pool["node"] == empty && pool["takenBytes"].as_u64() >= Some(32 << 20);
    ensure!(after["plan"]["pools"].as_array().into_iter().flatten().any(|pool| on_empty(&pool)), "{after:#}");
    names.iter().try_for_each(|name| fabric.delete("volumes", name))
}
