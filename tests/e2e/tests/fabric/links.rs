//! Bytes on the links between nodes, and the rotation of their keys.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::{Capture, DEADLINE, Fabric, Node, Writers};
use basalt_e2e::pods::wait_until;
use serde_json::{Value, json};

use crate::copies;

/// Time of load after a rekey: longer than the grace period of the former key.
const LOAD: Duration = Duration::from_secs(4);

/// Captures the links of a volume in use from their first packet on, and through a rotation of their keys.
pub(crate) fn hidden_and_rotated(fabric: &Fabric) -> Result<()> {
    let (name, capture) = ("rekeyed", Capture::start(fabric.network)?);
    let mut writers = Writers::start(&fabric.volume(name, Writers::SIZE, 3)?)?;
    fabric.apply("Snapshot", name, &json!({"volume": name}))?;
    fabric
        .cluster
        .wait("snapshots", name, DEADLINE, "ready", |object| object["status"]["phase"] == "Ready")?;
    let former = wait_until("the node has stored the volume and its snapshot", || {
        let orders = stored(fabric, Node::ALL[0])?;
        ensure!(orders.len() == 2, "it has {}", orders.len());
        Ok(orders)
    })?;

    let said = fabric.cluster.basalt(&["keys", "rotate-links", name, "--wait"])?;
    ensure!(said.contains("2 link keys rotated"), "{said}");
    let orders = wait_until("the volume and its snapshot have new keys", || {
        let now = stored(fabric, Node::ALL[0])?;
        ensure!(now.iter().all(|new| former.iter().all(|old| old["key"] != new["key"])), "not yet");
        Ok(now)
    })?;
    let versions = |orders: &[Value]| orders.iter().filter_map(|order| order["set_version"].as_u64()).max();
    ensure!(versions(&orders) == versions(&former), "the rotation has changed an in-sync set");
    eprintln!("rotation: hosts waited {:.2?}", writers.go_on()?);
    let began = Instant::now();
    while began.elapsed() < LOAD {
        writers.go_on()?;
    }

    let (packets, written) = (capture.take(), writers.stop()?);
    ensure!(packets.iter().map(Vec::len).sum::<usize>() > 1 << 20, "the capture misses the writes");
    ensure!(shows_data(std::slice::from_ref(&written)), "the search misses clear text");
    ensure!(!shows_data(&packets), "a link shows data");
    for order in former.iter().chain(&orders) {
        ensure!(!shows_key(&packets, order)?, "a link shows its key");
    }
    copies::compare(fabric, name, &written)?;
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
