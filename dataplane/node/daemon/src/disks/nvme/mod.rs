//! Local NVMe disks under either driver (docs/guide/user-space-disks.md).
//!
//! A disk is named by PCI address, serial number or link (`names`). Before its controller moves from the
//! kernel's driver to vfio-pci (`binding`), the machine must support VFIO (`requirements`), and nobody may be
//! using any of its namespaces (`vacancy`). A record under `/run` remembers who bound it, so that it can be
//! given back.
//!
//! These functions may wait for a disk, so they must not run on a reactor that serves.

mod binding;
pub(crate) mod command;
pub(crate) mod health;
mod names;
mod requirements;
mod sysfs;
#[cfg(test)]
mod tests;
mod vacancy;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use basalt_agent::DiskBinding;
use basalt_desired::{DiskDriver, NvmeReport, Problem, Reason};
use basalt_device_nvme::{
    Controller, ControllerOptions, ControllerState, Location, NvmeDevice, NvmeError, locked_bytes_min,
};
use uuid::Uuid;

use self::binding::{Permit, Record, not_bound, not_with_kernel};
use self::names::Place;
use self::sysfs::{Function, Machine, NVME, VFIO};
use crate::disks::spec::named_uuid;

/// NVMe controllers that this process drives. They are shut down when it is dropped.
pub(crate) struct NvmeDisks {
    machine: Machine,
    reactors: usize,
    /// The lock is held for a whole step, so that none sees a controller between two drivers.
    controllers: Mutex<Controllers>,
}

/// Open controllers, by PCI address or socket.
type Controllers = BTreeMap<String, Driven>;

struct Driven {
    controller: Controller,
    devices: Vec<Weak<NvmeDevice>>,
}

/// Access to a disk.
pub(crate) enum Access {
    /// Path for io_uring.
    Kernel(PathBuf),
    /// Device of our own driver.
    Vfio(Arc<NvmeDevice>),
}

/// Access to a disk, and its identity unless it is named by a plain path.
pub(crate) type Found = (Access, Option<NvmeReport>);

/// Namespaces of a controller, with their identifiers.
pub(crate) type Namespaces = Vec<(u32, Arc<NvmeDevice>)>;

impl NvmeDisks {
    /// Creates the disks of this machine for the given number of reactors.
    pub(crate) fn new(reactors: usize) -> Self {
        Self { machine: Machine::this(), reactors, controllers: Mutex::default() }
    }

    /// Finds a disk under the driver that it has.
    pub(crate) fn open(&self, name: &str) -> Result<Found, Problem> {
        if self.machine.is_plain_path(name) {
            return Ok((Access::Kernel(name.into()), None));
        }
        self.at(name, |controllers, place| {
            if !place.function.has_driver(VFIO) {
                return under_kernel(place);
            }
            let unsafe_no_iommu = Record::of(&place.function).is_some_and(|record| record.unsafe_no_iommu);
            let device = self.drive(controllers, place, unsafe_no_iommu, name, named_uuid(name))?;
            Ok(under_vfio(place, device))
        })
    }

    /// Binds a disk to the desired driver, and opens it.
    pub(crate) fn open_as(&self, name: &str, wanted: &DiskBinding) -> Result<Found, Problem> {
        if wanted.driver == DiskDriver::Kernel && self.machine.is_plain_path(name) {
            return Ok((Access::Kernel(name.into()), None));
        }
        self.at(name, |controllers, place| {
            if wanted.driver == DiskDriver::Kernel {
                check_release(&place.function, wanted)?;
                release(controllers, &place.function)?;
                return under_kernel(place);
            }
            self.check_memory(wanted)?;
            binding::bind(name, place, &permit(wanted))?;
            let device = self.drive(controllers, place, wanted.unsafe_no_iommu, name, named_uuid(name))?;
            if has_unchecked_namespace(&place.function, device.controller()) {
                drop(device);
                release(controllers, &place.function)?;
                return Err(not_bound("the disk has a namespace that the kernel did not show, and that may hold data: see `dmesg`"));
            }
            Ok(under_vfio(place, device))
        })
    }

    /// Checks what can be known of [`Self::open_as`] while the disk is in service.
    pub(crate) fn check(&self, name: &str, wanted: &DiskBinding) -> Result<(), Problem> {
        self.at(name, |_, place| match wanted.driver {
            DiskDriver::Kernel => check_release(&place.function, wanted),
            DiskDriver::Vfio => {
                self.check_memory(wanted).and_then(|()| binding::check(name, place, &permit(wanted)))
            }
        })
    }

    /// Opens a disk that is bound to vfio-pci already.
    pub(crate) fn open_bound(
        &self,
        name: &str,
        unsafe_no_iommu: bool,
        uuid: Uuid,
    ) -> Result<Arc<NvmeDevice>, Problem> {
        self.at(name, |controllers, place| {
            check_bound(&place.function, name, unsafe_no_iommu)?;
            self.drive(controllers, place, unsafe_no_iommu, name, uuid)
        })
    }

    /// Opens a namespace of an emulated controller.
    pub(crate) fn open_emulated(
        &self,
        socket: &Path,
        nsid: u32,
        uuid: Uuid,
    ) -> Result<Arc<NvmeDevice>, Problem> {
        let (name, location) =
            (socket.display().to_string(), Location::VfioUser { socket: socket.to_owned() });
        self.controller(&mut self.lock(), &name, &location)
            .and_then(|driven| driven.device(nsid, &name, uuid))
            .map_err(about(&name))
    }

    /// Opens all namespaces of a controller that is bound to vfio-pci already.
    pub(crate) fn open_all_bound(&self, name: &str) -> Result<Namespaces, Problem> {
        self.at(name, |controllers, Place { function, .. }| {
            let allow_no_iommu = Record::of(function).is_some_and(|record| record.unsafe_no_iommu);
            check_bound(function, name, allow_no_iommu)?;
            self.bound_controller(controllers, function, allow_no_iommu)?.all_devices(name)
        })
    }

    /// Opens all namespaces of an emulated controller.
    pub(crate) fn open_all_emulated(&self, socket: &Path) -> Result<Namespaces, Problem> {
        let (name, location) =
            (socket.display().to_string(), Location::VfioUser { socket: socket.to_owned() });
        self.controller(&mut self.lock(), &name, &location)
            .and_then(|driven| driven.all_devices(&name))
            .map_err(about(&name))
    }

    /// Shuts down the controllers that have no open namespace. They stay bound.
    pub(crate) fn shut_down_idle(&self) {
        self.lock().retain(|_, driven| driven.is_in_use());
    }

    /// Shuts down idle controllers, so that `basaltd pool` can have them. Gives back those that the node has
    /// bound and no longer names.
    pub(crate) fn release_unwanted(&self, wanted: &DiskBinding) -> Result<(), Problem> {
        let mut controllers = self.lock();
        controllers.retain(|_, driven| driven.is_in_use());
        let (owner, mut outcome) = (permit(wanted).owner, Ok(()));
        for (function, record) in Record::all(&self.machine) {
            let is_idle = record.owner == owner && !controllers.contains_key(&function.address);
            if is_idle && function.named(&wanted.vfio_disks).is_empty() {
                outcome = outcome.and(binding::release(&function).map_err(about(&function.address)));
            }
        }
        outcome
    }

    /// Sends all controllers the shutdown notification, side by side, and waits for them. They stay bound.
    pub(crate) fn shut_down(&self) {
        let controllers = std::mem::take(&mut *self.lock());
        std::thread::scope(|scope| {
            for driven in controllers.into_values() {
                scope.spawn(move || drop(driven));
            }
        });
    }

    /// Locates a disk, and runs a step on it.
    fn at<T>(
        &self,
        name: &str,
        step: impl FnOnce(&mut Controllers, &Place) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        let mut controllers = self.lock();
        self.machine.locate(name).and_then(|place| step(&mut controllers, &place)).map_err(about(name))
    }

    fn lock(&self) -> MutexGuard<'_, Controllers> {
        let mut controllers = self.controllers.lock().unwrap_or_else(PoisonError::into_inner);
        controllers.retain(|_, driven| !matches!(driven.controller.state(), ControllerState::Gone(_)));
        controllers
    }

    fn check_memory(&self, wanted: &DiskBinding) -> Result<(), Problem> {
        requirements::check_memory(locked_bytes_min(self.reactors) * wanted.vfio_disks.len() as u64)
    }

    fn drive(
        &self,
        controllers: &mut Controllers,
        Place { function, nsid }: &Place,
        allow_no_iommu: bool,
        name: &str,
        uuid: Uuid,
    ) -> Result<Arc<NvmeDevice>, Problem> {
        self.bound_controller(controllers, function, allow_no_iommu)?.device(*nsid, name, uuid)
    }

    fn bound_controller<'a>(
        &self,
        controllers: &'a mut Controllers,
        function: &Function,
        allow_no_iommu: bool,
    ) -> Result<&'a mut Driven, Problem> {
        let location = Location::Vfio { address: function.address.clone(), allow_no_iommu };
        let driven = self.controller(controllers, &function.address, &location)?;
        if Record::of(function)
            .is_some_and(|record| record.serial != driven.controller.identity().serial.trim())
        {
            return Err(not_bound(format!(
                "another disk has taken the slot: run `basaltd disk release pci:{}`",
                function.address
            )));
        }
        Ok(driven)
    }

    fn controller<'a>(
        &self,
        controllers: &'a mut Controllers,
        key: &str,
        location: &Location,
    ) -> Result<&'a mut Driven, Problem> {
        match controllers.entry(key.to_owned()) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let options = ControllerOptions { reactors: self.reactors, ..ControllerOptions::default() };
                let controller = Controller::open(location, &options).map_err(|error| problem_of(&error))?;
                Ok(entry.insert(Driven { controller, devices: Vec::new() }))
            }
        }
    }
}

impl Driven {
    fn device(&mut self, nsid: u32, name: &str, uuid: Uuid) -> Result<Arc<NvmeDevice>, Problem> {
        let device = Arc::new(self.controller.device(nsid, name, uuid).map_err(|error| problem_of(&error))?);
        self.devices.retain(|device| device.strong_count() > 0);
        self.devices.push(Arc::downgrade(&device));
        Ok(device)
    }

    /// Opens each namespace, with a UUID that follows from the model and the serial number.
    fn all_devices(&mut self, name: &str) -> Result<Namespaces, Problem> {
        let (identity, mut all) = (self.controller.identity().clone(), Vec::new());
        for id in self.controller.namespaces().iter().map(|namespace| namespace.id) {
            let uuid = named_uuid(&format!("{}/{}#{id}", identity.model, identity.serial));
            all.push((id, self.device(id, &format!("{name}/{id}"), uuid)?));
        }
        Ok(all)
    }

    fn is_in_use(&self) -> bool {
        self.devices.iter().any(|device| device.strong_count() > 0)
    }
}

impl Drop for Driven {
    fn drop(&mut self) {
        let (serial, state) = (&self.controller.identity().serial, self.controller.state());
        match (state, self.controller.shutdown()) {
            (ControllerState::Gone(cause), _) => tracing::warn!(serial, "a disk is gone: {cause}"),
            (_, Ok(())) => tracing::info!(serial, "shut down a disk"),
            (_, Err(error)) => tracing::warn!(serial, %error, "a disk did not confirm its shutdown"),
        }
    }
}

fn permit(wanted: &DiskBinding) -> Permit {
    let owner = Some((wanted.cluster, wanted.node.clone()));
    Permit { owner, disks: wanted.vfio_disks.clone(), unsafe_no_iommu: wanted.unsafe_no_iommu }
}

/// Checks that the kernel has a controller, or may get it back.
fn check_release(function: &Function, wanted: &DiskBinding) -> Result<(), Problem> {
    if function.has_driver(NVME) {
        return Ok(());
    }
    if !function.named(&wanted.vfio_disks).is_empty() {
        return Err(not_bound(
            "a pool with the driver vfio names the same controller: use one driver for all namespaces",
        ));
    }
    Record::of(function).map(drop).ok_or_else(|| not_with_kernel(function))
}

fn release(controllers: &mut Controllers, function: &Function) -> Result<(), Problem> {
    if controllers.get(&function.address).is_some_and(Driven::is_in_use) {
        return Err(Problem::new(
            Reason::DiskInUse,
            "a pool still uses the controller from user space; the daemon keeps retrying",
        ));
    }
    controllers.remove(&function.address);
    binding::release(function)
}

/// True if a namespace has escaped the checks. The kernel finds them one by one after a hot plug.
fn has_unchecked_namespace(function: &Function, controller: &Controller) -> bool {
    let Some(record) = Record::of(function) else { return false };
    controller.namespaces().iter().any(|found| found.bytes > 0 && !record.namespaces.contains(&found.id))
}

fn under_kernel(place: &Place) -> Result<Found, Problem> {
    let function = &place.function;
    if !function.has_driver(NVME) {
        return Err(not_with_kernel(function));
    }
    let [serial, model, firmware] =
        ["serial", "model", "firmware_rev"].map(|name| function.nvme_attribute(name));
    let report = identity(DiskDriver::Kernel, place, [&serial, &model, &firmware]);
    Ok((Access::Kernel(place.block_device()?), Some(report)))
}

fn under_vfio(place: &Place, device: Arc<NvmeDevice>) -> Found {
    let found = device.controller().identity();
    let report = identity(DiskDriver::Vfio, place, [&found.serial, &found.model, &found.firmware]);
    (Access::Vfio(device), Some(report))
}

fn identity(driver: DiskDriver, place: &Place, texts: [&str; 3]) -> NvmeReport {
    // The control plane would refuse the whole report for a text that it cannot show.
    let [serial, model, firmware] = texts.map(|text| text.replace(char::is_control, ""));
    NvmeReport { driver, pci: place.function.address.clone(), serial, model, firmware, health: None }
}

fn problem_of(error: &NvmeError) -> Problem {
    let reason = match error {
        NvmeError::NoDevice => Reason::DiskMissing,
        NvmeError::NotBound => Reason::DiskNotBound,
        NvmeError::NoModule(_) => Reason::VfioMissing,
        NvmeError::NoIommu => Reason::IommuMissing,
        NvmeError::GroupNotViable(_) => Reason::IommuGroupShared,
        NvmeError::InUse | NvmeError::NamespaceInUse(_) => Reason::DiskInUse,
        NvmeError::MemoryLimit | NvmeError::NoHugePages => Reason::VfioMemoryLimit,
        _ => Reason::DiskFailed,
    };
    Problem::new(reason, basalt_telemetry::sentence(error))
}

/// Puts the name of a disk before a message.
fn about(name: &str) -> impl Fn(Problem) -> Problem {
    move |Problem { reason, message }| Problem::new(reason, format!("{name}: {message}"))
}

fn check_bound(function: &Function, name: &str, unsafe_no_iommu: bool) -> Result<(), Problem> {
    requirements::check_machine(function, unsafe_no_iommu)?;
    if function.has_driver(VFIO) {
        return Ok(());
    }
    Err(not_bound(format!("the disk is not bound to vfio-pci: run `basaltd disk bind {name}`")))
}
