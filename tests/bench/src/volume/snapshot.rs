//! Overwrites of an attached volume just after a snapshot, beside those just before it.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use basalt_nvmf_tcp::host::{Load, Work};

use super::cluster::{Cluster, Setup};
use crate::lines::{self, Line, Part};

const VOLUME_BYTES: u64 = 512 << 20;
const DURATION: Duration = Duration::from_secs(2);

pub(super) fn run(folder: &Path, pairs: u32, json: bool) -> Result<()> {
    lines::measure(&[Part { name: "snapshot", measure }], &(folder, pairs), "", json)
}

fn measure(&(folder, pairs): &(&Path, u32)) -> Result<Vec<Line>> {
    let cluster = Cluster::start(folder, Setup { nodes: 3, shares_one_core: true })?;
    let volume = cluster.create(&[VOLUME_BYTES], true)?.remove(0);
    let subject = cluster.subject(&volume)?;
    let iops = |load: &Load| anyhow::Ok(subject.load(load, false, || Ok(0))?.per_second);
    let overwrites = Load::new(1, Work::Random { read_percent: 0, duration: DURATION });
    let mut rates = Vec::new();
    for pair in 0..pairs {
        // Afterwards the volume shares nothing with earlier snapshots.
        iops(&Load { bytes: 128 << 10, depth: 16, ..Load::new(1, Work::Fill) })?;
        let before = iops(&overwrites)?;
        cluster.snapshot(std::slice::from_ref(&volume), &pair.to_string())?;
        rates.push((iops(&overwrites)?, before));
    }
    Ok(vec![Line::of_pairs("4 KiB overwrites in the 2 s after a snapshot, QD32, to before", 0.4, &rates)?])
}
