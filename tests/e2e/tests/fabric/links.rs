//! Bytes on the links between nodes, before and after an upgrade.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::{Capture, DEADLINE, Fabric, Node, Writers};
use basalt_e2e::pods::wait_until;
use basalt_model::FeatureLevel;
use serde_json::{Value, json};

use crate::copies;

/// Time of load after a rekey: longer than the grace period of the former key.
const LOAD: Duration = Duration::from_secs(4);

/// Raises the level under a volume in use. The capture first finds key and data, which shows that it can.
pub(crate) fn upgraded(fabric: &Fabric) -> Result<()> {
    let (name, capture) = ("rekeyed", Capture::start(fabric.network)?);
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 3)?)?;
    fabric.apply("Snapshot", name, &json!({"volume": name}))?;
    fabric
        .cluster
        .wait("snapshots", name, DEADLINE, "ready", |object| object["status"]["phase"] == "Ready")?;
    let (former, clear) = (stored(fabric, Node::ALL[0])?, capture.take());
    ensure!(shows_key(&clear, &former[0])? && shows_data(&clear), "the capture misses clear text");

    let epoch = fabric.healthy(name)?["epoch"].take();
    fabric.cluster.basalt(&["members", "raise-level", &FeatureLevel::SUPPORTED.to_string()])?;
    for node in Node::ALL {
        wait_until("all keys are replaced", || {
            ensure!(
                stored(fabric, node)?.iter().all(|order| order["authenticated"] == true),
                "not on {node}"
            );
            Ok(())
        })?;
    }
    // A daemon stores a key before it uses it.
    let is_rekeyed = |object: &Value| object["status"]["epoch"] != epoch;
    fabric.cluster.wait("volumes", name, DEADLINE, "at a new epoch", is_rekeyed)?;
    fabric.healthy(name)?;
    eprintln!("rekey: hosts waited {:.2?}", writers.go_on()?);
    // Packets from before the rekey may still be on their way to the capture.
    writers.go_on()?;
    let (switch, began) = (capture.take(), Instant::now());
    // A volume that is made now has authenticated links from its first packet on.
    let other = Writers::start(&fabric.volume("born-safe", Writers::SIZE, 3)?)?;
    while began.elapsed() < LOAD {
        writers.go_on()?;
    }
    other.stop()?;
    let (orders, packets) = (stored(fabric, Node::ALL[0])?, capture.take());
    ensure!(packets.iter().map(Vec::len).sum::<usize>() > 1 << 20, "the capture misses the writes");
    ensure!(!shows_data(&packets), "a link shows data");
    ensure!(orders.len() == 3, "{} volumes and snapshots are replicated", orders.len());
    for order in &orders {
        ensure!(order["key"] != former[0]["key"], "a key that has travelled is still in use");
        ensure!(!shows_key(&switch, order)? && !shows_key(&packets, order)?, "a link shows its key");
    }
    let versions = |orders: &[Value]| orders.iter().filter_map(|order| order["set_version"].as_u64()).max();
    ensure!(versions(&orders) == versions(&former), "the rekey has changed an in-sync set");
    let said = fabric.cluster.basalt(&["keys", "rotate-links", name, "--wait"])?;
    ensure!(said.contains("2 link keys rotated"), "{said}");
    wait_until("the volume and its snapshot have new keys", || {
        let is_kept = |new: &&Value| orders.iter().any(|old| old["key"] == new["key"]);
        let now = stored(fabric, Node::ALL[0])?;
        ensure!(now.iter().filter(is_kept).count() == 1 && versions(&now) == versions(&former), "not yet");
        Ok(())
    })?;
    eprintln!("rotation: hosts waited {:.2?}", writers.go_on()?);
    fabric.delete("volumes", "born-safe")?;
    copies::compare(fabric, name, &writers.stop()?)?;
    fabric.delete("snapshots", name)?;
    fabric.delete("volumes", name)
}

/// Replication of each volume and snapshot, from a daemon's stored desired state.
fn stored(fabric: &Fabric, node: Node) -> Result<Vec<Value>> {
    const HEADER_BYTES: usize = 16;
    let bytes = std::fs::read(fabric.cluster.state().join(node.to_string()).join("desired"))?;
    let desired: Value = serde_json::from_slice(&bytes[HEADER_BYTES..])?;
    let volumes = desired["volumes"].as_array().context("no volumes")?;
    Ok(volumes.iter().map(|volume| volume["replication"].clone()).collect())
}

fn shows_key(packets: &[Vec<u8>], order: &Value) -> Result<bool> {
    let text = order["key"].as_str().context("no key")?;
    let forms = [hex::decode(text)?, text.as_bytes().to_vec()];
    Ok(forms
        .iter()
        .any(|form| packets.iter().any(|packet| packet.windows(form.len()).any(|part| part == form))))
}

/// True if a packet has a part of a writer's sector, which repeats 8 bytes that are not all zero.
fn shows_data(packets: &[Vec<u8>]) -> bool {
    let is_stamped = |part: &[u8; 64]| part[..8] != [0; 8] && part[..56] == part[8..];
    packets.iter().any(|packet| packet.as_chunks().0.iter().any(is_stamped))
}
