//! Features of a volume with three replicas and default settings, each beside its bound: the same work
//! without the feature, or on the bare disk. Each part has a new cluster, whose daemons share one core.

mod background;
mod hosts;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_model::{
    AllowedHosts, Bytes, Mutation, RunningTime, Snapshot, Volume, VolumeName, VolumeSpec, VolumeState,
};
use basalt_nvmf_tcp::host::{Load, Work};

use super::cluster::{Cluster, Setup, until};
use crate::Arguments;
use crate::lines::{self, Part};
use crate::subject::Figures;

const PARTS: &[Part<Effort>] = &[
    Part { name: "attached device", measure: |effort| hosts::attached(&Rig::start(effort)?) },
    Part { name: "iSCSI", measure: |effort| hosts::iscsi(&Rig::start(effort)?) },
    Part { name: "encryption", measure: |effort| hosts::encrypted(&Rig::start(effort)?) },
    Part { name: "clone", measure: |effort| hosts::clones(&Rig::start(effort)?) },
    Part { name: "scrub", measure: |effort| background::scrubs(&Rig::start(effort)?) },
    Part { name: "rebuild", measure: |effort| background::rebuilds(&Rig::start(effort)?) },
    Part { name: "backup", measure: |effort| background::backups(&Rig::start(effort)?) },
    Part { name: "latency", measure: |effort| background::latencies(&Rig::start(effort)?) },
];

#[derive(Clone)]
struct Effort {
    folder: PathBuf,
    volume_mib: u32,
    pairs: u32,
    duration: Duration,
}

struct Rig {
    cluster: Cluster,
    effort: Effort,
    /// Number of the names and seeds that were given out.
    count: Cell<u64>,
}

pub(super) fn run(folder: &Path, volume_mib: u32, arguments: &Arguments, duration: Duration) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "--features attaches a volume: run it as root");
    let effort = Effort { folder: folder.canonicalize()?, volume_mib, pairs: arguments.pairs, duration };
    lines::measure(PARTS, &effort, &arguments.only, arguments.json)
}

impl Rig {
    fn start(effort: &Effort) -> Result<Self> {
        let cluster = Cluster::start(&effort.folder, Setup { nodes: 3, shares_one_core: true })?;
        cluster.change(&[Mutation::SetRetention { retention: RunningTime::default() }])?;
        Ok(Self { cluster, effort: effort.clone(), count: Cell::new(0) })
    }

    fn volume_bytes(&self) -> u64 {
        u64::from(self.effort.volume_mib) << 20
    }

    fn default_spec(&self) -> Result<VolumeSpec> {
        let (size, allowed_hosts) = (Bytes(self.volume_bytes()), AllowedHosts(["*".parse()?].into()));
        Ok(VolumeSpec { size, replicas: 3, thin: true, allowed_hosts, ..VolumeSpec::default() })
    }

    fn next_number(&self) -> u64 {
        self.count.replace(self.count.get() + 1)
    }

    /// Commits the creation of a volume.
    fn request(&self, spec: VolumeSpec) -> Result<VolumeName> {
        let name: VolumeName = format!("volume-{}", self.next_number()).parse()?;
        self.cluster.change(&[Mutation::CreateVolume {
            name: name.clone(),
            uid: None,
            adopt: None,
            spec,
        }])?;
        Ok(name)
    }

    fn volume_once(&self, name: &VolumeName, goal: impl Fn(&Volume) -> bool) -> Result<Volume> {
        let Cluster { client, runtime, .. } = &self.cluster;
        until("a change of a volume", || Ok(runtime.block_on(client.get_volume(name))?.filter(&goal)))
    }

    fn online(&self, name: &VolumeName) -> Result<Volume> {
        self.volume_once(name, |volume| volume.state == VolumeState::Online)
    }

    /// Waits until a volume is online, and writes all of it.
    fn fill(&self, name: &VolumeName) -> Result<Volume> {
        let volume = self.online(name)?;
        self.load(&volume, &Load { bytes: 128 << 10, depth: 16, ..Load::new(1, Work::Fill) })?;
        Ok(volume)
    }

    fn filled(&self) -> Result<Volume> {
        self.fill(&self.request(self.default_spec()?)?)
    }

    fn snapshot(&self, volume: &Volume) -> Result<Snapshot> {
        let suffix = format!("snapshot-{}", self.next_number());
        self.cluster.snapshot(std::slice::from_ref(volume), &suffix)?.pop().context("the snapshot is missing")
    }

    /// Returns a random load with new offsets.
    fn random(&self, read_percent: u8, bytes: u32, depth: u16) -> Load {
        let work = Work::Random { read_percent, duration: self.effort.duration };
        Load { bytes, depth, seed: self.next_number(), ..Load::new(1, work) }
    }

    /// Loads a volume by NVMe/TCP.
    fn load(&self, volume: &Volume, load: &Load) -> Result<Figures> {
        self.cluster.subject(volume)?.load(load, false, || Ok(0)).context("a load by NVMe/TCP has failed")
    }

    /// Writes 4 KiB at random offsets for a moment.
    fn scatter(&self, volume: &Volume) -> Result<()> {
        let work = Work::Random { read_percent: 0, duration: Duration::from_millis(100) };
        self.load(volume, &Load { work, ..self.random(0, 4096, 8) }).map(drop)
    }
}
