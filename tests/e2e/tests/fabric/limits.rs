//! I/O limits, as fio measures them on Linux's host.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::Fabric;
use basalt_e2e::guest::{Guest, Image};
use serde_json::json;

// Low enough for an emulated guest.
const WRITE_IOPS: u64 = 150;
const READ_BANDWIDTH: u64 = 10_000_000;

/// Runs guest/limits.sh. The target has two reactors, and gives each I/O queue to the one with fewer.
pub(crate) fn hold_under_fio(fabric: &Fabric) -> Result<()> {
    let name = "limited";
    let limits = json!({"writeIops": WRITE_IOPS, "readBandwidth": READ_BANDWIDTH});
    let spec = json!({"size": "16Mi", "replicas": 1, "limits": limits, "allowedHosts": ["*"], "reclaimPolicy": "Delete"});
    fabric.apply("Volume", name, &spec)?;
    let (image, address) = (Image::ensure(&mut |_| ())?, fabric.target(name)?.address());
    let outcome = Guest::new(&image)
        .env("ADDRESS", &address.ip().to_string())
        .env("PORT", &address.port().to_string())
        .env("NQN", fabric.healthy(name)?["nqn"].as_str().context("no NQN")?)
        .env("WRITE_IOPS", &WRITE_IOPS.to_string())
        .env("READ_BANDWIDTH", &READ_BANDWIDTH.to_string())
        .deadline(Duration::from_secs(420))
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/limits.sh")))?;
    eprintln!("{}", outcome.output);
    ensure!(outcome.status == 0, "the guest's script failed");
    fabric.delete("volumes", name)
}
