//! A pool of two disks, of which one dies.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use basalt_e2e::fabric::{DEADLINE, Fabric, Node, Writers};
use serde_json::{Value, json};

use crate::blocks::{BLOCKS, Host, Tag};

const MEMBER_BYTES: u64 = 128 << 20;
/// Data on the member that dies.
const DATA_MIB: u64 = 24;
const TAG: Tag = Tag(b"member\0\0");

/// A member dies under load, is replaced, and its successor is removed again. The only replica of one volume
/// lies on the pool's other disk, and one of three replicas of another volume on the member.
pub(crate) fn dies_and_is_replaced(fabric: &Fabric) -> Result<()> {
    let (node, name) = (Node::ALL[0], Node::ALL[0].to_string());
    let lead = fabric.disk(node);
    let [member, successor] = ["member", "successor"].map(|name| lead.with_extension(name));
    let kubeconfig = format!("--kubeconfig={}", fabric.cluster.state().join("kube/kubeconfig").display());
    let disk = |words: &[&str]| fabric.cluster.basalt(&[&["disk"], words, &[&kubeconfig]].concat());
    let spec = json!({
        "size": Writers::SIZE, "replicas": 1, "thin": false, "allowedHosts": ["*"], "reclaimPolicy": "Delete",
        "trashRetention": "0", "topology": {"node": name},
    });
    fabric.apply("Volume", "spared", &spec)?;
    let spared = fabric.healthy("spared")?;
    let mut writers = Writers::start(spared["nqn"].as_str().unwrap_or_default())?;

    File::create(&member)?.set_len(MEMBER_BYTES)?;
    disk(&["add", &name, text(&member), "--pool=pool-0"])?;
    runs_on(fabric, node, &[&lead, &member])?;
    let empty = allocated(&member)?;
    let host = Host::connect(&fabric.volume("hit", Writers::SIZE, 3)?)?;
    host.cover(DATA_MIB)?;
    host.fill(TAG)?;
    let held = allocated(&member)? - empty;
    ensure!(held >= DATA_MIB << 20, "the member holds only {held} bytes");

    writers.go_on()?;
    File::options().write(true).open(&member)?.set_len(0)?;
    host.fill(TAG)?;
    fabric.degraded("hit")?;
    eprintln!("dead member: the hosts of the other disk waited {:.2?}", writers.go_on()?);

    File::create(&successor)?.set_len(MEMBER_BYTES)?;
    disk(&["replace", &name, text(&member), text(&successor), "--wait"])?;
    fabric.healthy("hit")?;
    runs_on(fabric, node, &[&lead, &successor])?;
    let moved = allocated(&successor)? - empty;
    eprintln!("replacement: they waited {:.2?}; {moved} bytes were rebuilt for {held}", writers.go_on()?);
    ensure!((held * 9..=held * 11).contains(&(moved * 10)), "{moved} bytes were rebuilt for {held}");
    let now = fabric.healthy("spared")?;
    ensure!(now["epoch"] == spared["epoch"], "the volume on the other disk was served anew: {now}");

    disk(&["remove", &name, text(&successor), "--wait"])?;
    runs_on(fabric, node, &[&lead])?;
    eprintln!("removal: they waited {:.2?}", writers.go_on()?);
    writers.stop()?;
    fabric.healthy("hit")?;
    host.check(TAG, 0..BLOCKS)?;
    [member, successor].iter().try_for_each(fs::remove_file)?;
    ["spared", "hit"].iter().try_for_each(|volume| fabric.delete("volumes", volume))
}

/// Waits until a node is online on exactly these disks.
fn runs_on(fabric: &Fabric, node: Node, disks: &[&PathBuf]) -> Result<()> {
    let is_there = |object: &Value| {
        let listed = object["status"]["disks"].as_array().map_or(&[][..], Vec::as_slice);
        let is_online =
            |path: &&PathBuf| listed.iter().any(|it| it["path"] == json!(path) && it["state"] == "Online");
        object["status"]["phase"] == "Online" && listed.len() == disks.len() && disks.iter().all(is_online)
    };
    Ok(fabric
        .cluster
        .wait("storagenodes", &node.to_string(), DEADLINE, "on its disks", is_there)
        .map(drop)?)
}

/// Returns the bytes that a sparse file takes.
fn allocated(path: &Path) -> Result<u64> {
    Ok(fs::metadata(path)?.blocks() * 512)
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap_or_default()
}
