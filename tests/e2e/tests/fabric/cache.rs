//! Loss of a write-back cache under load.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result};
use basalt_e2e::fabric::{DEADLINE, Fabric, Fault, Writers};
use basalt_e2e::process;
use basalt_e2e::programs::program;
use serde_json::{Value, json};

use crate::copies;

/// Takes the dirty cache of a volume's target away, and then gives its pool up. No node is spare, so the
/// replica is rebuilt in the new pool.
pub(crate) fn lost(fabric: &Fabric) -> Result<()> {
    let name = "cached";
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 3)?)?;
    let node = fabric.target(name)?;
    let (node_name, fast) = (node.to_string(), fabric.cluster.state().join("cache.img"));
    let wait = |what, holds: fn(&Value) -> bool| {
        fabric.cluster.wait("storagenodes", &node_name, DEADLINE, what, |object| holds(&object["status"]))
    };
    let uncached = wait("online", |status| status["phase"] == "Online")?["spec"].take();
    let nodes: Value =
        serde_json::from_str(&fabric.cluster.basalt(&["--output=json", "nodes", &node_name])?)?;
    let pool = nodes["nodes"][0]["pools"][0]["id"].as_str().context("the pool has no id")?;

    File::create(&fast)?.set_len(32 << 20)?;
    let mut cached = uncached.clone();
    cached["pools"][0]["cache"] = json!({"disks": [fast], "mode": "WriteBack"});
    fabric.apply("StorageNode", &node_name, &cached)?;
    wait("dirty", |status| {
        status["pools"][0]["cache"]["dirty"].as_str().is_some_and(|dirty| !dirty.starts_with('0'))
    })?;

    Fault::Kill.strike(fabric, node)?;
    fs::remove_file(&fast)?;
    Fault::Kill.heal(fabric, node)?;
    wait("without its dirty cache", |status| {
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        status["pools"][0]["cache"]["state"] == "Lost" && conditions.any(|it| it["reason"] == "CacheLost")
    })?;
    fabric.degraded(name)?;
    writers.go_on()?;

    fabric.apply("StorageNode", &node_name, &uncached)?;
    fabric.cluster.basalt(&["abandon-pool", &node_name, "pool-0", "--disks-are-lost"])?;
    Fault::Kill.strike(fabric, node)?;
    let mut wipe = Command::new(program("basaltd")?);
    wipe.args(["pool", "wipe", "--destroy-pool", pool]).arg(fabric.disk(node));
    process::succeeded("basaltd pool wipe", &process::run(wipe, "")?)?;
    Fault::Kill.heal(fabric, node)?;
    fabric.healthy(name)?;
    copies::compare(fabric, name, &writers.stop()?)?;
    fabric.delete("volumes", name)
}
