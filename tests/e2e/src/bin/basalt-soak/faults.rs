//! Faults, and the wait until the cluster is whole again.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_clock::{Random, SeededRandom};
use basalt_e2e::pods::{BASALT, OUT_OF_SERVICE, Pods, TestClaim, wait_until};
use basalt_kube::Nodes;
use basalt_wait::pause;
use rustix::fs::{Mode, OFlags};
use serde_json::{Value, json};

use crate::schedule::Fault;
use crate::{database, pools, samples};

/// Time for a rollout or a rebuild.
const DEADLINE: Duration = Duration::from_secs(600);
/// Blocks that rot at once. Twice as many may rot between two upgrades, and 64 would evacuate the disk.
const ROTTEN_BLOCKS: usize = 24;
/// Most blocks that are read in search of those.
const SEARCHED_BLOCKS_MAX: usize = 200_000;
const GROWTH_MIB: u64 = 128;

/// Buffer for direct I/O. The page cache could write back old neighbours of a block.
#[repr(align(4096))]
struct Block([u8; 4096]);

/// Chooses a node: the database's, the target's, or any.
pub(crate) fn victim(pods: &Pods, random: &mut SeededRandom) -> Result<String> {
    Ok(match random.below(3) {
        0 => database::node(pods)?,
        1 => database::status(pods)?["targetNode"].as_str().context("no target")?.to_owned(),
        _ => format!("node-{}", random.within(1..4)),
    })
}

/// Causes a fault and ends it. Returns false if it had no effect that could be judged.
pub(crate) fn strike(pods: &Pods, fault: Fault, node: &str, random: &mut SeededRandom) -> Result<bool> {
    match fault {
        Fault::KillDaemon => pods.kill_program(node, "basaltd")?,
        Fault::KillServices => {
            pods.kill_program(node, "basalt-control")?;
            pods.kill_program("node-1", "basalt-operator")?;
            for node in BTreeSet::from(["node-1", node]) {
                pods.kill_program(node, "basalt-csi")?;
            }
        }
        Fault::KillNode => outage(pods, node, Nodes::kill, Nodes::boot, random)?,
        Fault::Cut => outage(pods, node, Nodes::cut_off, Nodes::reconnect, random)?,
        Fault::Drain => {
            let drain = ["drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=30s"];
            wait_until("the node is drained", || pods.kubectl(&drain))?;
            database::until_committing(pods)?;
            pods.kubectl(&["uncordon", node])?;
        }
        Fault::Rot => return rot(pods, node, random),
        Fault::ReplaceDisk => replace_disk(pods, node, &format!("disk-{:x}.img", random.next_u64()))?,
        Fault::DeadMember => pools::kill_member(pods, node, random.next_u64())?,
        Fault::FullPool => pools::fill(pods, node)?,
        Fault::Grow => grow(pods)?,
        Fault::Upgrade => upgrade(pods, &format!("soak-{:x}", random.next_u64()))?,
    }
    Ok(true)
}

/// Undoes all that a failed fault may have left of its outage.
pub(crate) fn undo(pods: &Pods, node: &str) -> Result<()> {
    pods.nodes().boot(node)?;
    pods.nodes().reconnect(node)?;
    pods.kubectl(&["uncordon", node])?;
    if pods.get("/api/v1/nodes", node)?["spec"]["taints"].to_string().contains("out-of-service") {
        pods.kubectl(&["taint", "node", node, &format!("{OUT_OF_SERVICE}-")])?;
    }
    Ok(())
}

/// Waits until the cluster is whole and the database commits.
pub(crate) fn settle(pods: &Pods) -> Result<()> {
    pause("the load between two faults", Duration::from_secs(10));
    database::until_committing(pods)?;
    Ok(basalt_wait::until("the cluster is whole", DEADLINE, || {
        let volume = database::status(pods)?;
        ensure!(volume["phase"] == "Online" && volume["inSync"] == "3/3", "{volume}");
        for (kind, phase) in [("storageclusters", "Ready"), ("storagenodes", "Online")] {
            for object in pods.list(&format!("{BASALT}/{kind}"))? {
                ensure!(object["status"]["phase"] == phase, "{}", object["status"]);
            }
        }
        // The statuses are stale while no operator leads.
        let gauges = Vec::from_iter(Nodes::NAMES.iter().flat_map(|node| samples::gauges(pods, node)));
        for (name, least) in [("basalt_operator_leader", 1.0), ("basalt_volume_replicas_in_sync", 3.0)] {
            let is_there = gauges.iter().any(|(gauge, value)| gauge.ends_with(name) && *value >= least);
            ensure!(is_there, "{name} is below {least}: {gauges:?}");
        }
        anyhow::Ok(())
    })?)
}

/// Scrubs the volume, which must leave no damage, and returns its `status.integrity`.
pub(crate) fn scrub(pods: &Pods) -> Result<Value> {
    let before = database::status(pods)?["integrity"]["lastScrubbed"].clone();
    pods.basalt(&["volume", "scrub", database::CLAIM, "--wait", "--timeout=10m"])?;
    wait_until("the status shows a scrub that left no damage", || {
        let integrity = database::status(pods)?["integrity"].clone();
        let is_sound = ["badBlocks", "lostBlocks", "conflictingBlocks"].iter().all(|it| integrity[*it] == 0);
        ensure!(is_sound && integrity["lastScrubbed"] != before, "{integrity}");
        Ok(integrity)
    })
}

type Switch = fn(&Nodes, &str) -> Result<(), basalt_kube::Error>;

/// Takes a node away until the database has worked without it. If the database ran there, it is moved.
fn outage(pods: &Pods, node: &str, off: Switch, on: Switch, random: &mut SeededRandom) -> Result<()> {
    let has_database = database::node(pods)? == node;
    // Earlier errors must not be excused with those of the outage.
    let earlier = if has_database { database::no_errors(pods) } else { Ok(()) };
    off(pods.nodes(), node)?;
    if has_database {
        pods.kubectl(&["taint", "node", node, OUT_OF_SERVICE])?;
        let on_node = format!("--field-selector=spec.nodeName={node}");
        pods.kubectl(&["delete", "pods", &on_node, "--force", "--wait=false"])?;
    }
    pause("the least length of the outage", Duration::from_secs(random.within(5..25)));
    database::until_committing(pods)?;
    on(pods.nodes(), node)?;
    if has_database {
        wait_until(&format!("{node} has let go of the volume"), || {
            let mut held = pods.inventory()?;
            held.retain(|line| line.starts_with(node) || line.contains(&format!("/nodes/{node}:")));
            // The daemon keeps connections to the other replicas.
            held.retain(|line| !line.contains("connection to"));
            ensure!(held.is_empty(), "{held:#?}");
            Ok(())
        })?;
        database::excuse(pods, node)?;
        undo(pods, node)?;
    }
    earlier
}

/// Flips a bit in random blocks of data under the running daemon. Returns false if none was found again,
/// as happens when all were free or are overwritten first.
fn rot(pods: &Pods, node: &str, random: &mut SeededRandom) -> Result<bool> {
    let found = database::status(pods)?["integrity"]["foundBlocks"].as_u64();
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(disk(pods, node)?, flags, Mode::empty())?);
    let (blocks, mut block, mut rotten) = (file.metadata()?.len() / 4096, Block([0; 4096]), BTreeSet::new());
    for _ in 0..SEARCHED_BLOCKS_MAX {
        let offset = random.below(blocks) * 4096;
        file.read_exact_at(&mut block.0, offset)?;
        // Holes, metadata and tables of checksums have runs of equal bytes, and ciphertext has none.
        if block.0.windows(4).all(|run| run[1..] != run[..3]) && rotten.insert(offset) {
            block.0[1000] ^= 1;
            file.write_all_at(&block.0, offset)?;
        }
        if rotten.len() == ROTTEN_BLOCKS {
            break;
        }
    }
    ensure!(!rotten.is_empty(), "the disk holds no ciphertext");
    println!("rot at the disk's offsets {rotten:?}");
    let integrity = scrub(pods)?;
    println!("after the scrub: {integrity}");
    Ok(integrity["foundBlocks"].as_u64() > found || integrity["repairedBlocks"].as_u64() > Some(0))
}

/// Destroys a node's disk, and names a blank one, as docs/operate/disks.md says.
fn replace_disk(pods: &Pods, node: &str, name: &str) -> Result<()> {
    let (dead, path) = (disk(pods, node)?, format!("/var/lib/basalt/{name}"));
    File::create(dead.with_file_name(name))?.set_len(fs::metadata(&dead)?.len())?;
    fs::remove_file(dead)?;
    // The daemon serves a deleted file for as long as it runs.
    pods.kill_program(node, "basaltd")?;
    let nodes = format!("{BASALT}/storagenodes");
    let patch = json!([{"op": "replace", "path": "/spec/pools/0/disks/0", "value": path}]).to_string();
    wait_until("the dead disk is replaced in the spec", || {
        let disk = &pods.get(&nodes, node)?["status"]["disks"][0];
        ensure!(disk["state"] != "Online" && disk["state"] != "Suspected", "{disk}");
        pods.kubectl(&["patch", "bsn", node, "--type=json", "--patch", &patch])
    })?;
    wait_until("the node is online on its new disk", || {
        let status = &pods.get(&nodes, node)?["status"];
        ensure!(status["phase"] == "Online" && status["disks"][0]["path"] == path.as_str(), "{status}");
        Ok(())
    })
}

fn grow(pods: &Pods) -> Result<()> {
    let size = || database::file_system_mib(pods, database::POD, "%b");
    let before = wait_until("the pod answers", size)?;
    let size_mib = database::mib(&database::status(pods)?["size"])? + GROWTH_MIB;
    pods.apply(&[TestClaim { size_mib, ..database::claim() }.manifest()])?;
    wait_until("the file system has grown", || {
        let after = size()?;
        ensure!(after >= before + GROWTH_MIB * 9 / 10, "it had {before} MiB, and has {after} MiB");
        Ok(())
    })
}

/// Rolls out the same programs under another tag.
fn upgrade(pods: &Pods, tag: &str) -> Result<()> {
    pods.tag_images(tag)?;
    crate::change_release(pods, &format!("--set=image.tag={tag}"))?;
    Ok(basalt_wait::until("the upgrade is done", DEADLINE, || {
        let status = &pods.get(&format!("{BASALT}/storageclusters"), "basalt")?["status"];
        ensure!(status["phase"] == "Ready" && status["version"] == tag, "{status}");
        anyhow::Ok(())
    })?)
}

/// Returns the file on this machine that is a node's disk.
pub(crate) fn disk(pods: &Pods, node: &str) -> Result<PathBuf> {
    let object = pods.get(&format!("{BASALT}/storagenodes"), node)?;
    let path = object["spec"]["pools"][0]["disks"][0].as_str().and_then(|path| path.strip_prefix("/var/"));
    Ok(pods.nodes().folder(node).join(path.context("the node has no disk below /var")?))
}
