//! SPDK's counterpart of a volume: a thin logical volume on a file, or RAID 1 over a local one and others
//! behind NVMe/TCP.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use basalt_nvmf_transport::Nqn;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::DISK_BYTES;
use super::contender::sparse_file;
use crate::paused::Paused;
use crate::peers::Process;
use crate::spdk::{Spdk, free_address, listener, start_listening};
use crate::subject::{SUBSYSTEM, Subject, TARGET_CORE};

/// Subsystem, method and parameters of each call of a configuration.
type Calls = Vec<(&'static str, &'static str, Value)>;

pub(super) struct Setup<'a> {
    pub(super) program: &'a Path,
    pub(super) huge_dir: &'a Path,
    pub(super) folder: &'a Path,
    pub(super) replicas: u8,
    /// Sizes of the volumes, which become the namespaces of one subsystem.
    pub(super) sizes: &'a [u64],
}

/// Processes that never sleep, and are therefore paused except for their turn.
pub(super) struct SpdkVolumes {
    subject: Subject,
    pauses: Vec<Paused>,
    processes: Vec<(Process, Spdk)>,
    _disks: Vec<NamedTempFile>,
}

impl SpdkVolumes {
    /// Starts one process, or one for each replica if they are `apart`.
    pub(super) fn start(setup: &Setup<'_>, apart: bool) -> Result<Self> {
        let disks =
            (0..setup.replicas).map(|_| sparse_file(setup.folder, DISK_BYTES)).collect::<Result<Vec<_>>>()?;
        let (mut calls, mut names) = logical_volumes("local", disks[0].path(), setup.sizes);
        let mut processes = Vec::new();
        for (replica, disk) in disks.iter().enumerate().skip(1) {
            let (address, nqn) = (free_address()?, format!("{SUBSYSTEM}-{replica}"));
            let (mut remote, names) = logical_volumes(&format!("pool{replica}"), disk.path(), setup.sizes);
            remote.extend(export(&nqn, &names, address));
            if apart {
                processes.push(start(setup, remote, address)?);
            } else {
                calls.extend(remote);
            }
            let mut link = listener(address);
            (link["name"], link["subnqn"]) = (format!("link{replica}").into(), nqn.into());
            calls.push(("bdev", "bdev_nvme_attach_controller", link));
        }
        for (nsid, name) in (1..).zip(&mut names).filter(|_| setup.replicas > 1) {
            let mut members = vec![std::mem::replace(name, format!("raid{nsid}"))];
            members.extend((1..setup.replicas).map(|replica| format!("link{replica}n{nsid}")));
            calls.push((
                "bdev",
                "bdev_raid_create",
                json!({ "name": name, "raid_level": "raid1", "base_bdevs": members }),
            ));
        }
        let address = free_address()?;
        calls.extend(export(SUBSYSTEM, &names, address));
        processes.push(start(setup, calls, address)?);
        let pauses = processes.iter().map(|(process, _)| Paused::new(process.0.id().try_into()?));
        let subject = Subject::new(address, Nqn::new(SUBSYSTEM)?, None);
        Ok(Self { subject, pauses: pauses.collect::<Result<_>>()?, processes, _disks: disks })
    }

    /// Lets the processes run during `work`, which gets their ids.
    pub(super) fn turn<T>(&self, work: impl FnOnce(&[u32], &Subject) -> Result<T>) -> Result<T> {
        let _turns = self.pauses.iter().map(Paused::turn).collect::<Result<Vec<_>>>()?;
        work(&Vec::from_iter(self.processes.iter().map(|(process, _)| process.0.id())), &self.subject)
    }
}

/// Returns the calls that make a pool with Basalt's allocation unit, and the names of its volumes.
fn logical_volumes(pool: &str, disk: &Path, sizes: &[u64]) -> (Calls, Vec<String>) {
    let store = json!({ "bdev_name": pool, "lvs_name": pool, "cluster_sz": 1 << 20, "num_md_pages_per_cluster_ratio": 5 });
    let mut calls = vec![
        ("bdev", "bdev_aio_create", json!({ "name": pool, "filename": disk, "block_size": 4096 })),
        ("bdev", "bdev_lvol_create_lvstore", store),
    ];
    for (number, size) in sizes.iter().enumerate() {
        let name = number.to_string();
        let volume =
            json!({ "lvs_name": pool, "lvol_name": name, "size_in_mib": size >> 20, "thin_provision": true });
        calls.push(("bdev", "bdev_lvol_create", volume));
    }
    (calls, (0..sizes.len()).map(|number| format!("{pool}/{number}")).collect())
}

fn export(nqn: &str, devices: &[String], address: SocketAddr) -> Calls {
    let subsystem = json!({ "nqn": nqn, "allow_any_host": true, "max_namespaces": devices.len() });
    let mut calls = vec![("nvmf", "nvmf_create_subsystem", subsystem)];
    for (number, device) in (1..).zip(devices) {
        // With the device's own id, a link within one process would be refused as a duplicate.
        let nguid = uuid::Uuid::from_u64_pair(address.port().into(), number).simple().to_string();
        calls.push((
            "nvmf",
            "nvmf_subsystem_add_ns",
            json!({ "nqn": nqn, "namespace": { "bdev_name": device, "nguid": nguid } }),
        ));
    }
    calls.push((
        "nvmf",
        "nvmf_subsystem_add_listener",
        json!({ "nqn": nqn, "listen_address": listener(address) }),
    ));
    calls
}

fn start(setup: &Setup<'_>, calls: Calls, address: SocketAddr) -> Result<(Process, Spdk)> {
    // Links must outlast the pauses.
    let common = vec![
        ("bdev", "bdev_nvme_set_options", json!({ "keep_alive_timeout_ms": 0 })),
        ("nvmf", "nvmf_create_transport", json!({ "trtype": "TCP" })),
    ];
    let spdk = Spdk::new(setup.huge_dir)?;
    let mut command = spdk.command(setup.program, &[common, calls].concat())?;
    command.arg(format!("-m[{TARGET_CORE}]"));
    Ok((start_listening(&mut command, &spdk.folder().join("spdk.log"), address)?, spdk))
}
