//! The systems that take turns under a load.

use std::path::Path;

use anyhow::{Context, Result};
use basalt_model::Volume;
use basalt_nvmf_tcp::host::Load;
use tempfile::NamedTempFile;

use super::ceph::Ceph;
use super::cluster::Cluster;
use super::fio;
use super::spdk_volumes::{self, SpdkVolumes};
use super::vitastor::Vitastor;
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
    /// Without any sync.
    VitastorUnsynced,
    Disk,
    /// Default settings, and a host that is attached like a pod's node.
    Attached,
    Vitastor,
    Ceph,
    SynchronousDisk,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Basalt => "Basalt, Unsafe",
            Self::Spdk => "SPDK",
            Self::SpdkApart => "SPDK in three processes",
            Self::VitastorUnsynced => "Vitastor, no syncs",
            Self::Vitastor => "Vitastor",
            Self::Disk => "fio",
            Self::Attached => "Basalt, attached",
            Self::Ceph => "Ceph",
            Self::SynchronousDisk => "fio, synchronous",
        }
    }

    fn writes_through(self) -> bool {
        matches!(self, Self::Attached | Self::Vitastor | Self::Ceph | Self::SynchronousDisk)
    }
}

/// A running system with numbered volumes.
pub(super) struct Contender {
    pub(super) kind: Kind,
    system: System,
}

enum System {
    Basalt(Box<Cluster>, Vec<(Volume, Subject)>),
    Spdk(SpdkVolumes),
    Vitastor(Vitastor),
    Ceph(Ceph),
    Files(Vec<NamedTempFile>),
}

impl Contender {
    pub(super) fn basalt(kind: Kind, cluster: Cluster, sizes: &[u64]) -> Result<Self> {
        let volumes = cluster.create(sizes, kind.writes_through())?;
        let with_subject = |volume| cluster.subject(&volume).map(|subject| (volume, subject));
        let volumes = volumes.into_iter().map(with_subject).collect::<Result<_>>()?;
        Ok(Self { kind, system: System::Basalt(Box::new(cluster), volumes) })
    }

    pub(super) fn spdk(kind: Kind, setup: &spdk_volumes::Setup<'_>) -> Result<Self> {
        Ok(Self { kind, system: System::Spdk(SpdkVolumes::start(setup, kind == Kind::SpdkApart)?) })
    }

    pub(super) fn vitastor(
        kind: Kind,
        tree: &Path,
        folder: &Path,
        sizes: &[u64],
        osd_bytes: u64,
    ) -> Result<Self> {
        let started = Vitastor::start(tree, folder, sizes, osd_bytes, kind.writes_through())?;
        Ok(Self { kind, system: System::Vitastor(started) })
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
            System::Basalt(cluster, volumes) => metered(&cluster.daemon_pids(), &volumes[volume].1, load),
            System::Spdk(spdk) => {
                let load = Load { nsid: u32::try_from(volume)? + 1, ..load.clone() };
                spdk.turn(|pids, subject| metered(pids, subject, &load))
            }
            System::Vitastor(vitastor) => vitastor.run(volume, load),
            System::Ceph(ceph) => ceph.run(volume, load),
            System::Files(files) => fio::run(files[volume].path(), load, self.kind.writes_through()),
        }
        .with_context(|| format!("the load on {} failed", self.kind.name()))
    }

    pub(super) fn is_spdk(&self) -> bool {
        matches!(self.system, System::Spdk(_))
    }

    /// Takes a snapshot of a volume. The bare disk has none, and SPDK is not measured after one.
    pub(super) fn snapshot(&self, volume: usize, name: &str) -> Result<()> {
        match &self.system {
            System::Basalt(cluster, volumes) => {
                cluster.snapshot(std::slice::from_ref(&volumes[volume].0), name).map(drop)
            }
            System::Vitastor(vitastor) => vitastor.snapshot(volume, name),
            System::Ceph(ceph) => ceph.snapshot(volume, name),
            System::Spdk(_) | System::Files(_) => Ok(()),
        }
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
