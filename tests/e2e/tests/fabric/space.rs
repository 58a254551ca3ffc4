//! A neighbour that fills one pool.

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::{DEADLINE, Fabric, Writers};
use basalt_nvme_wire::Status;
use basalt_nvmf_tcp::host::blocking::BlockingError;
use serde_json::{Value, json};

use crate::blocks::Host;
use crate::copies;

/// Fills the pool of a volume's target. Its hosts see no error, and with `minInSync: 3` they wait for room.
pub(crate) fn filled_by_a_neighbour(fabric: &Fabric) -> Result<()> {
    let (name, neighbour) = ("crowded", "neighbour");
    let nqn = fabric.volume(name, Writers::SIZE, 3)?;
    let spec = json!({
        "size": "256Mi", "replicas": 1, "thin": true, "allowedHosts": ["*"], "reclaimPolicy": "Delete",
        "trashRetention": "0", "writeCache": "Unsafe", "topology": {"node": fabric.target(name)?.to_string()},
    });
    fabric.apply("Volume", neighbour, &spec)?;
    let refusal = Host::connect(fabric.healthy(neighbour)?["nqn"].as_str().context("no NQN")?)?.flood();
    let is_full = matches!(&refusal, BlockingError::Status { status, .. } if status.bare() == Status::CAPACITY_EXCEEDED);
    ensure!(is_full, "the neighbour has not filled its pool: {refusal}");

    let mut writers = Writers::start(&nqn)?;
    fabric.degraded(name)?;
    eprintln!("full pool: hosts waited {:.2?}", writers.go_on()?);
    let spec = json!({
        "size": Writers::SIZE, "replicas": 3, "thin": true, "allowedHosts": ["*"], "reclaimPolicy": "Delete",
        "minInSync": 3,
    });
    fabric.apply("Volume", name, &spec)?;
    fabric.cluster.wait("volumes", name, DEADLINE, "below its minimum", |object| {
        let conditions = object["status"]["conditions"].as_array().map_or(&[][..], Vec::as_slice);
        conditions.iter().any(|condition: &Value| condition["reason"] == "BelowMinInSync")
    })?;
    fabric.delete("volumes", neighbour)?;
    fabric.healthy(name)?;
    eprintln!("below minInSync: hosts waited {:.2?}", writers.go_on()?);
    copies::compare(fabric, name, &writers.stop()?)?;
    fabric.delete("volumes", name)
}
