//! Moves of a controller between the kernel's driver and vfio-pci, by `driver_override`
//! (Documentation/ABI/testing/sysfs-bus-pci).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use basalt_desired::{Problem, Reason};
use basalt_lvol::id::ClusterId;
use rustix::fs::Access;
use serde::{Deserialize, Serialize};

use super::names::{Place, is_nvme_name};
use super::sysfs::{Function, Machine, NVME, VFIO};
use super::{requirements, vacancy};
use crate::disks::folders::entries;

/// Folder of the records. Like the bindings, it ends with the boot.
const RECORDS: &str = "run/basalt/disks";
/// Longest wait for the kernel and udev to show a disk that was given back.
const RETURN_MAX: Duration = Duration::from_secs(30);
const RETURN_INTERVAL: Duration = Duration::from_millis(20);

/// Node that has bound a controller, and gives it back once no pool names it.
pub(super) type Owner = (ClusterId, String);

/// Permission to bind disks.
#[derive(Clone, Debug)]
pub(super) struct Permit {
    /// Node that has it; `None` for a person's command.
    pub(super) owner: Option<Owner>,
    pub(super) disks: Vec<String>,
    pub(super) unsafe_no_iommu: bool,
}

/// Record of a controller that Basalt has bound, with the names that the kernel no longer shows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) owner: Option<Owner>,
    /// Value of [`Function::instance`] at the binding.
    instance: Option<u64>,
    pub(super) serial: String,
    /// Namespaces that were checked.
    pub(super) namespaces: Vec<u32>,
    /// Namespace of each link that led to one.
    pub(super) links: BTreeMap<String, u32>,
    pub(super) unsafe_no_iommu: bool,
}

impl Record {
    /// Record of a controller. It is void once the kernel has the controller again, and after a hot plug.
    pub(super) fn of(function: &Function) -> Option<Self> {
        let bytes = fs::read(Self::path(function)).ok()?;
        serde_json::from_slice(&bytes)
            .ok()
            .filter(|record: &Self| record.instance == function.instance() && !function.has_driver(NVME))
    }

    pub(super) fn all(machine: &Machine) -> Vec<(Function, Self)> {
        let functions = machine.functions(&machine.path(RECORDS)).into_iter();
        functions.filter_map(|function| Self::of(&function).map(|record| (function, record))).collect()
    }

    fn path(function: &Function) -> PathBuf {
        function.machine.path(RECORDS).join(&function.address)
    }

    fn save(&self, function: &Function) -> Result<(), Problem> {
        let path = Self::path(function);
        let saved =
            serde_json::to_vec(self).map_err(io::Error::from).and_then(|bytes| fs::write(&path, bytes));
        saved.map_err(|error| unwritable(&path, &error))
    }
}

/// Checks all that [`bind`] does but the permitted namespaces themselves, which their pools may still have
/// open.
pub(super) fn check(name: &str, place: &Place, permit: &Permit) -> Result<(), Problem> {
    let function = &place.function;
    if needs_binding(name, place, permit)? {
        let (named, mut others) = (function.named(&permit.disks), function.namespaces());
        others.retain(|namespace| !named.contains(&namespace.nsid));
        vacancy::claim(function, &others, &[], permit)?;
    }
    Ok(())
}

/// Binds the controller of a disk to vfio-pci, unless somebody may need it. Idempotent.
pub(super) fn bind(name: &str, place: &Place, permit: &Permit) -> Result<(), Problem> {
    let function = &place.function;
    if function.driver().is_none() && Record::of(function).is_some() {
        // A process ended between the two drivers.
        release(function)?;
    }
    if !needs_binding(name, place, permit)? {
        return Ok(());
    }
    let namespaces = function.namespaces();
    let claims = vacancy::claim(function, &namespaces, &function.named(&permit.disks), permit)?;
    let links = entries(&function.machine.path("dev/disk/by-id"), "nvme-").into_iter();
    let links = links.chain(permit.disks.iter().map(PathBuf::from)).filter(|link| link.is_symlink());
    let record = Record {
        owner: permit.owner.clone(),
        instance: function.instance(),
        serial: function.serial(),
        namespaces: namespaces.iter().map(|namespace| namespace.nsid).collect(),
        links: links.filter_map(|link| Some((link.to_str()?.to_owned(), function.nsid_at(&link)?))).collect(),
        unsafe_no_iommu: permit.unsafe_no_iommu,
    };
    record.save(function)?;
    write(&function.path("driver/unbind"), &function.address)?;
    drop(claims);
    if let Err(problem) = write(&function.path("driver_override"), VFIO).and_then(|()| probe(function, VFIO))
    {
        release(function)?;
        return Err(problem);
    }
    tracing::info!(pci = function.address, serial = record.serial, "bound a disk to vfio-pci");
    Ok(())
}

/// Gives a controller back to the kernel, and waits for its block devices. Idempotent.
pub(super) fn release(function: &Function) -> Result<(), Problem> {
    if function.has_driver(NVME) {
        return Ok(());
    }
    let (record, is_bound) = (Record::of(function), function.has_driver(VFIO));
    if is_bound {
        check_unused(function)?;
    } else if let Some(driver) = function.driver() {
        return Err(not_bound(format!(
            "the disk has the driver {driver}: unbind it by the tool that bound it"
        )));
    }
    write(&function.path("driver_override"), "\n")?;
    if is_bound {
        write(&function.path("driver/unbind"), &function.address)?;
    }
    probe(function, NVME)?;
    tracing::info!(pci = function.address, "gave a disk back to the kernel");
    let deadline = Instant::now() + RETURN_MAX;
    while !is_back(function, record.as_ref()) && Instant::now() < deadline {
        sleep(RETURN_INTERVAL);
    }
    let path = Record::path(function);
    record.map_or(Ok(()), |_| fs::remove_file(&path).map_err(|error| unwritable(&path, &error)))
}

/// Problem of a controller that the kernel's driver should have.
pub(super) fn not_with_kernel(function: &Function) -> Problem {
    let driver = function.driver().map_or("no driver".to_owned(), |driver| format!("the driver {driver}"));
    not_bound(format!(
        "the disk has {driver}: if nothing else needs it, run `modprobe nvme` and `basaltd disk release pci:{}`",
        function.address
    ))
}

/// Checks the requirements of a binding; false if there is one already.
fn needs_binding(name: &str, place: &Place, permit: &Permit) -> Result<bool, Problem> {
    let function = &place.function;
    requirements::check_machine(function, permit.unsafe_no_iommu)?;
    if function.has_driver(VFIO) {
        return Ok(false);
    }
    if !function.has_driver(NVME) {
        return Err(not_with_kernel(function));
    }
    if !is_nvme_name(name) && !Path::new(name).is_symlink() {
        let (serial, nsid) = (function.serial(), place.nsid);
        return Err(not_bound(format!("this name may pass to another disk: write serial:{serial}/{nsid}")));
    }
    place.block_device()?;
    let records = function.machine.path(RECORDS);
    fs::create_dir_all(&records).map_err(|error| unwritable(&records, &error))?;
    for path in [function.path("driver_override"), records] {
        rustix::fs::access(&path, Access::WRITE_OK).map_err(|error| unwritable(&path, &error.into()))?;
    }
    Ok(true)
}

/// Refuses a controller that a process drives: the kernel would take it from that process. A group opens only
/// once (drivers/vfio/group.c).
fn check_unused(function: &Function) -> Result<(), Problem> {
    let prefix = if function.has_iommu() { "" } else { "noiommu-" };
    let path = function.machine.path(&format!("dev/vfio/{prefix}{}", function.group().unwrap_or_default()));
    File::open(&path).map(drop).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => Problem::new(
            Reason::DiskInUse,
            format!("the disk is in use by the process that has {} open: stop it first", path.display()),
        ),
        _ => unwritable(&path, &error),
    })
}

fn is_back(function: &Function, record: Option<&Record>) -> bool {
    let shown = function.namespaces().iter().filter(|namespace| namespace.path.exists()).count();
    record.map_or(shown > 0, |record| {
        shown >= record.namespaces.len() && record.links.keys().all(|link| Path::new(link).exists())
    })
}

fn probe(function: &Function, driver: &str) -> Result<(), Problem> {
    write(&function.machine.path("sys/bus/pci/drivers_probe"), &function.address)?;
    match function.has_driver(driver) {
        true => Ok(()),
        false => Err(not_bound(format!("{driver} did not take the disk: load that module, or see `dmesg`"))),
    }
}

fn write(path: &Path, text: &str) -> Result<(), Problem> {
    fs::write(path, text).map_err(|error| unwritable(path, &error))
}

fn unwritable(path: &Path, error: &io::Error) -> Problem {
    not_bound(format!(
        "{}: {error}; run as root, with the host's /dev, /sys and /{RECORDS} writable",
        path.display()
    ))
}

pub(super) fn not_bound(message: impl std::fmt::Display) -> Problem {
    Problem::new(Reason::DiskNotBound, message)
}
