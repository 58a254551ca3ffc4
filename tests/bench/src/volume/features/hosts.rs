//! Features on the path of a host's requests, each beside a plain volume by NVMe/TCP.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use basalt_model::{
    DataKey, KeyChange, Listener, Mutation, Transport, Volume, VolumeSpec, WrappedKey, target_iqn,
};
use basalt_nvmf_tcp::host::Load;

use super::{Rig, until};
use crate::iscsi::number_after;
use crate::lines::Line;
use crate::local::output;
use crate::ratio::{in_pairs, median};
use crate::spdk::free_address;
use crate::subject::LOAD_CORE;
use crate::volume::attached::{Attached, Initiator};
use crate::volume::cluster::Cluster;
use crate::volume::{fio, reads};

/// Percent of reads, bytes and depth of each load.
const LOADS: [(u8, u32, u16); 5] =
    [(100, 4096, 32), (0, 4096, 32), (0, 4096, 1), (100, 1 << 20, 2), (0, 1 << 20, 2)];
/// Largest command of NVMe/TCP.
const COMMAND_BYTES_MAX: u32 = 128 << 10;
const GENERATIONS: usize = 8;
const BAR: f64 = 0.8;

macro_rules! names {
    ($subject:literal) => {
        [
            concat!($subject, ": read, depth 32"),
            concat!($subject, ": write, depth 32"),
            concat!($subject, ": write, depth 1"),
            concat!($subject, ": 1 MiB read, depth 2"),
            concat!($subject, ": 1 MiB write, depth 2"),
        ]
    };
}

impl Rig {
    /// Compares the requests per second of `run` with those of a volume by NVMe/TCP.
    fn compare(
        &self,
        names: [&'static str; LOADS.len()],
        plain: &Volume,
        run: impl Fn(&Load) -> Result<f64>,
    ) -> Result<Vec<Line>> {
        let line = |(name, (read_percent, bytes, depth))| {
            let pairs = in_pairs(self.effort.pairs, |_, side| {
                let load = self.random(read_percent, bytes, depth);
                if side == 0 { run(&load) } else { self.rate(plain, &load) }
            })?;
            Line::of_pairs(name, BAR, &pairs)
        };
        names.into_iter().zip(LOADS).map(line).collect()
    }

    /// Requests per second by NVMe/TCP. A large request is several commands.
    fn rate(&self, volume: &Volume, load: &Load) -> Result<f64> {
        let parts = load.bytes.div_ceil(COMMAND_BYTES_MAX);
        let split =
            Load { bytes: load.bytes / parts, depth: load.depth * u16::try_from(parts)?, ..load.clone() };
        Ok(self.load(volume, &split)?.per_second / f64::from(parts))
    }
}

pub(super) fn attached(rig: &Rig) -> Result<Vec<Line>> {
    let (volume, initiator) = (rig.filled()?, Initiator::start(rig.cluster.folder.path())?);
    let attach = |_| {
        let began = Instant::now();
        Attached::new(&initiator, &rig.cluster, &volume).map(|_| began.elapsed().as_secs_f64())
    };
    let times = (0..rig.effort.pairs).map(attach).collect::<Result<Vec<_>>>()?;
    let attached = Attached::new(&initiator, &rig.cluster, &volume)?;
    let (device, method) = (&attached.attachment.device, attached.attachment.method);
    let run = |load: &Load| Ok(fio::run_on_device(device, load)?.per_second);
    let mut lines = rig.compare(names!("attached device"), &volume, run)?;
    let time = median(&times).unwrap_or_default();
    lines.push(Line::below("attached device: time to attach", 0.1, time, "s", format!("by {method}")));
    Ok(lines)
}

pub(super) fn iscsi(rig: &Rig) -> Result<Vec<Line>> {
    let Cluster { client, runtime, .. } = &rig.cluster;
    let mut portals = Vec::new();
    for node in runtime.block_on(client.nodes().all())?.items {
        let (mut spec, portal) = (node.spec, free_address()?);
        spec.listeners.push(Listener { transport: Transport::Iscsi, bind: portal, advertise: portal });
        rig.cluster.change(&[Mutation::PutNode { name: node.name.clone(), uid: None, spec }])?;
        until("the start of a portal", || Ok(std::net::TcpStream::connect(portal).ok()))?;
        portals.push((node.name, portal));
    }
    let volume = rig.fill(&rig.request(VolumeSpec { iscsi: true, ..rig.default_spec()? })?)?;
    let (_, portal) = portals.iter().find(|(node, _)| *node == volume.placement.node).context("no portal")?;
    rig.compare(names!("iSCSI"), &volume, |load| {
        // qemu-img takes a count and no time, and no random offsets: it strides, and wraps around.
        let count = (rig.rate(&volume, load)? * rig.effort.duration.as_secs_f64()).ceil();
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", &LOAD_CORE.to_string(), "qemu-img", "bench", "-f", "raw", "-t", "none"]);
        command.args([format!("-d{}", load.depth), format!("-s{}", load.bytes), format!("-c{count}")]);
        command.arg(format!("-S{}", load.bytes * 101)).args((!reads(load)).then_some("-w"));
        let said = output(command.arg(format!("iscsi://{portal}/{}/0", target_iqn(volume.id))))?;
        Ok(count / number_after(&said, "Run completed in")?)
    })
}

/// Plays the operator's key service for one volume.
pub(super) fn encrypted(rig: &Rig) -> Result<Vec<Line>> {
    let name = rig.request(VolumeSpec { encrypted: true, ..rig.default_spec()? })?;
    let id = rig.volume_once(&name, |_| true)?.key.context("the volume has no key")?;
    let key = DataKey::new(&Vec::from_iter(0..64)).context("the key is invalid")?;
    let change = KeyChange::Wrapped(WrappedKey { id, check: key.check(), version: 1, wrap: "bench".into() });
    rig.cluster.runtime.block_on(rig.cluster.client.supply_keys(&[(id, Ok(key))]))?;
    rig.cluster.change(&[Mutation::ChangeKey { id, change }])?;
    let volume = rig.fill(&name)?;
    rig.compare(names!("encryption"), &rig.filled()?, |load| rig.rate(&volume, load))
}

/// Each generation has scattered writes of its own. The last clone shares most of its blocks, so only its
/// reads are compared.
pub(super) fn clones(rig: &Rig) -> Result<Vec<Line>> {
    let (plain, mut volume, mut times) = (rig.filled()?, rig.filled()?, Vec::new());
    for _ in 0..GENERATIONS {
        let began = Instant::now();
        let source = Some(rig.snapshot(&volume)?.name);
        volume = rig.online(&rig.request(VolumeSpec { source, ..rig.default_spec()? })?)?;
        times.push(began.elapsed().as_secs_f64());
        rig.scatter(&volume)?;
    }
    let pairs = in_pairs(rig.effort.pairs, |_, side| {
        let rate = |bytes, depth| rig.rate([&volume, &plain][side], &rig.random(100, bytes, depth));
        Ok([rate(4096, 32)?, rate(1 << 20, 2)?])
    })?;
    let names = ["clone of generation 8: read, depth 32", "clone of generation 8: 1 MiB read, depth 2"];
    let mut lines = Line::of_each(names, BAR, &pairs)?;
    let time = median(&times).unwrap_or_default();
    lines.push(Line::below("clone: time with its snapshot", 1.0, time, "s", String::new()));
    Ok(lines)
}
