//! The systems that take turns under a load.

use std::path::Path;

use anyhow::{Context, Result};
use basalt_nvmf_tcp::host::Load;
use tempfile::NamedTempFile;

use super::ceph::Ceph;
use super::cluster::Cluster;
use super::fio;
use super::spdk_volumes::{self, SpdkVolumes};
use crate::cpu_time;
use crate::subject::{Figures, Subject};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// With `writeCache: Unsafe`, because SPDK's volumes have no durable writes.
    Basalt,
    /// All replicas in one process.
    Spdk,
    /// A process for each replica.
    SpdkApart,
    Disk,
    /// Default settings, and a host that is attached like a pod's node.
    Attached,
    Ceph,
    SynchronousDisk,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Basalt => "Basalt, Unsafe",
            Self::Spdk => "SPDK",
            Self::SpdkApart => "SPDK in three processes",
            Self::Disk => "fio",
            Self::Attached => "Basalt, attached",
            Self::Ceph => "Ceph",
            Self::SynchronousDisk => "fio, synchronous",
        }
    }

    fn writes_through(self) -> bool {
        matches!(self, Self::Attached | Self::Ceph | Self::SynchronousDisk)
    }
}

/// A running system with numbered volumes.
pub(super) struct Contender {
    pub(super) kind: Kind,
    system: System,
}

enum System {
    Basalt(Box<Cluster>, Vec<Subject>),
    Spdk(SpdkVolumes),
    Ceph(Ceph),
    Files(Vec<NamedTempFile>),
}

impl Contender {
    pub(super) fn basalt(kind: Kind, cluster: Cluster, sizes: &[u64]) -> Result<Self> {
        let volumes = cluster.create(sizes, kind.writes_through())?;
        let subjects = volumes.iter().map(|volume| cluster.subject(volume)).collect::<Result<_>>()?;
        Ok(Self { kind, system: System::Basalt(Box::new(cluster), subjects) })
    }

    pub(super) fn spdk(kind: Kind, setup: &spdk_volumes::Setup<'_>) -> Result<Self> {
        Ok(Self { kind, system: System::Spdk(SpdkVolumes::start(setup, kind == Kind::SpdkApart)?) })
    }

    pub(super) fn ceph(folder: &Path, sizes: &[u64]) -> Result<Self> {
        Ok(Self { kind: Kind::Ceph, system: System::Ceph(Ceph::start(folder, sizes)?) })
    }

    pub(super) fn disk(kind: Kind, folder: &Path, sizes: &[u64]) -> Result<Self> {
        let files = sizes.iter().map(|size| sparse_file(folder, *size)).collect::<Result<_>>()?;
        Ok(Self { kind, system: System::Files(files) })
    }

    pub(super) fn run(&self, volume: usize, load: &Load) -> Result<Figures> {
        match &self.system {
            System::Basalt(cluster, subjects) => metered(&cluster.daemon_pids(), &subjects[volume], load),
            System::Spdk(spdk) => {
                let load = Load { nsid: u32::try_from(volume)? + 1, ..load.clone() };
                spdk.turn(|pids, subject| metered(pids, subject, &load))
            }
            System::Ceph(ceph) => ceph.run(volume, load),
            System::Files(files) => fio::run(files[volume].path(), load, self.kind.writes_through()),
        }
        .with_context(|| format!("the load on {} failed", self.kind.name()))
    }
}

pub(super) fn sparse_file(folder: &Path, bytes: u64) -> Result<NamedTempFile> {
    let file = NamedTempFile::new_in(folder)?;
    file.as_file().set_len(bytes)?;
    Ok(file)
}

/// Runs a load, and takes the CPU time of these processes for the target's busy time.
fn metered(pids: &[u32], subject: &Subject, load: &Load) -> Result<Figures> {
    let meter = cpu_time::Meter::start(pids)?;
    subject.load(load, false, || Ok(meter.elapsed()?.as_nanos().try_into()?))
}
