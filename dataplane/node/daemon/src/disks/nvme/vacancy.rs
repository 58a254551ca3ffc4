//! Proof that nobody needs a controller under the kernel's driver. Unbinding asks nobody: it removes mounted
//! disks too.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use basalt_desired::{Problem, Reason};
use basalt_device_uring::{UringError, UringOptions};
use basalt_lvol::id::ClusterId;
use basalt_lvol::{DiskContent, DiskRefusal, PoolDisk, examine};
use basalt_reactor::{DiskError, DiskOptions, Handle};
use uuid::Uuid;

use super::binding::Permit;
use super::sysfs::{Function, Machine, Namespace, attribute, last_name};
use crate::disks::claims;
use crate::disks::folders::entries;
use crate::disks::zoned::RawDisk;
use crate::reactors::on_this_thread;

/// Claims and reads namespaces. The `named` ones may hold a pool of the owner's cluster, or of any for a
/// command; the others must be blank. Nothing can be mounted while the result lives.
pub(super) fn claim(
    function: &Function,
    namespaces: &[Namespace],
    named: &[u32],
    permit: &Permit,
) -> Result<Vec<PoolDisk>, Problem> {
    check_ports(function)?;
    let (cluster, is_command) = (permit.owner.as_ref().map(|(cluster, _)| *cluster), permit.owner.is_none());
    let mut claims = Vec::new();
    for Namespace { nsid, path } in namespaces {
        let disk = format!("namespace {nsid} ({})", path.display());
        let (path, name) = (path.clone(), disk.clone());
        let (claim, content) =
            on_this_thread(async move |handle| read(&handle, &path, &name, is_command).await)
                .map_err(failed)??;
        match content {
            DiskContent::Blank => {}
            content if named.contains(nsid) => check_content(claim.name.clone(), content, cluster)?,
            DiskContent::Pool(_) => return Err(bystander(Reason::DiskOfAnotherPool, &disk, "a pool")),
            DiskContent::Unusable(_) => return Err(bystander(Reason::DiskHoldsForeignData, &disk, "data")),
            DiskContent::Foreign(data) => return Err(bystander(Reason::DiskHoldsForeignData, &disk, data)),
        }
        claims.push(claim);
    }
    let nodes = device_nodes(function);
    match loop_over(&function.machine, &nodes).or_else(|| process_with(&function.machine, &nodes)) {
        Some(user) => {
            Err(Problem::new(Reason::DiskInUse, format!("the disk is in use by {user}: end that first")))
        }
        None => Ok(claims),
    }
}

async fn read(
    handle: &Handle,
    path: &Path,
    name: &str,
    is_command: bool,
) -> Result<(PoolDisk, DiskContent), Problem> {
    let disk = DiskOptions { read_only: true, ..DiskOptions::default() };
    let options =
        UringOptions { name: path.display().to_string(), uuid: Uuid::nil(), block_size: None, disk };
    let opened = match is_command {
        true => claims::open(handle, path, &options),
        false => claims::open_later(handle, path, &options).await,
    };
    let device = opened.map_err(|error| match error {
        UringError::Disk { source: DiskError::InUse, .. } => Problem::new(
            Reason::DiskInUse,
            format!("{name} is mounted or in use: `lsblk` and `fuser` show by what; end that, or name another disk"),
        ),
        error => failed(error),
    })?;
    let device = Arc::new(device);
    let ordinary = RawDisk::Kernel(Arc::clone(&device)).ordinary(handle, true).await?;
    let disk = PoolDisk { name: options.name, device: ordinary.device };
    let content = examine(handle, &disk).await.map_err(failed)?;
    // A translation layer ends with this reactor, so the claim is the disk below.
    Ok((PoolDisk { name: disk.name, device }, content))
}

fn check_content(disk: String, content: DiskContent, cluster: Option<ClusterId>) -> Result<(), Problem> {
    Err(match content {
        DiskContent::Foreign(content) => {
            let reason =
                if content.is_damaged_pool() { Reason::PoolDamaged } else { Reason::DiskHoldsForeignData };
            Problem::new(reason, DiskRefusal::Foreign { disk, content })
        }
        DiskContent::Unusable(source) => {
            Problem::new(Reason::PoolDamaged, DiskRefusal::Unusable { disk, source })
        }
        DiskContent::Pool(found) if cluster.is_some_and(|own| own != found.cluster) => Problem::new(
            Reason::DiskOfAnotherCluster,
            DiskRefusal::OtherCluster { disk, cluster: found.cluster },
        ),
        DiskContent::Pool(_) | DiskContent::Blank => return Ok(()),
    })
}

fn bystander(reason: Reason, disk: &str, content: impl std::fmt::Display) -> Problem {
    let message = format!(
        "{disk} of the same controller holds {content}, and would leave the kernel too: use one driver for all namespaces"
    );
    Problem::new(reason, message)
}

/// Refuses a disk with a second port, through which the kernel would keep its namespaces unclaimed.
fn check_ports(function: &Function) -> Result<(), Problem> {
    let subsystem = function.nvme_attribute("subsysnqn");
    let is_twin = |other: &Function| {
        other.address != function.address && other.nvme_attribute("subsysnqn") == subsystem
    };
    let Some(twin) = function.machine.controllers().into_iter().find(is_twin) else { return Ok(()) };
    let message =
        format!("the kernel also reaches the disk at {}: use the driver kernel for it", twin.address);
    Err(Problem::new(Reason::DiskInUse, message))
}

/// Block and character devices of a controller and its namespaces.
fn device_nodes(function: &Function) -> Vec<PathBuf> {
    let blocks = function.namespaces().into_iter().filter_map(|namespace| last_name(&namespace.path));
    let names = blocks.flat_map(|name| [name.replace("nvme", "ng"), name]);
    let controller = function.kernel_controller().and_then(|folder| last_name(&folder));
    names.chain(controller).map(|name| function.machine.path("dev").join(name)).collect()
}

/// Loop device over one of the nodes. It makes no claim below.
fn loop_over(machine: &Machine, nodes: &[PathBuf]) -> Option<String> {
    let is_over = |folder: &PathBuf| nodes.contains(&attribute(&folder.join("loop/backing_file")).into());
    last_name(&entries(&machine.path("sys/block"), "loop").into_iter().find(is_over)?)
}

/// Other process that has one of the nodes open without a claim, as QEMU and databases do.
fn process_with(machine: &Machine, nodes: &[PathBuf]) -> Option<String> {
    let number = |path: &PathBuf| fs::metadata(path).ok().map(|found| (found.file_type(), found.rdev()));
    let numbers: Vec<_> = nodes.iter().filter_map(number).collect();
    // The link is read first: a stat of the file may hang with its file system.
    let is_node = |descriptor: &PathBuf| {
        descriptor.read_link().is_ok_and(|target| target.starts_with("/dev"))
            && number(descriptor).is_some_and(|found| numbers.contains(&found))
    };
    entries(&machine.path("proc"), "").into_iter().find_map(|folder| {
        let pid = last_name(&folder)?.parse::<u32>().ok().filter(|pid| *pid != std::process::id())?;
        let holds = entries(&folder.join("fd"), "").iter().any(is_node);
        holds.then(|| format!("process {pid} ({})", attribute(&folder.join("comm"))))
    })
}

fn failed(error: impl std::fmt::Display) -> Problem {
    Problem::new(Reason::DiskFailed, format!("the disk cannot be checked for data: {error}"))
}
