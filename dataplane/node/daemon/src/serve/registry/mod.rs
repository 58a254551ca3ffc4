//! Registry of all that `basaltd serve` has: devices, stores and targets, from flags or from JSON-RPC.
//!
//! It lives on management threads and blocks them while a reactor works. No I/O of a host passes it.

mod devices;
mod label;
mod store;

use basalt_spdk_rpc::{Errno, Error, Params};
use serde_json::Value;
use uuid::Uuid;

pub(crate) use self::devices::{Backend, Device, DeviceUse, Devices, Watch};
pub(crate) use self::label::check_name;
pub(crate) use self::store::{Store, Volume};
use super::targets::{Targets, drain};
use crate::disks::zoned::OrdinaryDisk;

/// Name and handler of a method of JSON-RPC.
pub(crate) type Method = (&'static str, fn(&mut Registry, Params) -> Result<Value, Error>);

pub(crate) struct Registry {
    pub(crate) targets: Targets,
    pub(crate) stores: Vec<Store>,
    pub(crate) devices: Devices,
    /// True if each new disk is searched for a store.
    pub(crate) auto_examine: bool,
}

/// Error of a call, with all of its causes.
pub(crate) fn failure(error: impl Into<anyhow::Error>) -> Error {
    Error::internal(basalt_telemetry::sentence(&*error.into()))
}

impl Registry {
    pub(crate) fn new(devices: Devices, targets: Targets) -> Self {
        Self { targets, stores: Vec::new(), devices, auto_examine: true }
    }

    /// Adds a disk with the store that is on it. A disk whose store cannot be opened is not added.
    pub(crate) fn add_disk(&mut self, name: &str, backend: Backend, disk: OrdinaryDisk) -> Result<(), Error> {
        self.devices.add(Device::new(name.to_owned(), backend, disk.device))?;
        if let Some(translated) = disk.translated {
            self.devices.opener.bdevs.add_zoned(name.to_owned(), &translated);
        }
        if !self.auto_examine {
            return Ok(());
        }
        self.examine(name).inspect_err(|_| drop(self.devices.remove(name)))
    }

    /// Opens the store on a device, if there is one.
    pub(crate) fn examine(&mut self, name: &str) -> Result<(), Error> {
        let Some((store, volumes)) = Store::open(&self.devices.reactor, self.devices.get(name)?)? else {
            return Ok(());
        };
        let is_copy = self.stores.iter().any(|other| other.uuid == store.uuid);
        let free = match is_copy {
            true => Err(Error::errno(Errno::Exists, format!("{name} is a copy of a store that is open"))),
            false => self.check_store_name(&store.name),
        };
        if let Err(error) = free.and_then(|()| volumes.iter().try_for_each(|it| self.devices.check_new(it))) {
            store.close();
            return Err(error);
        }
        self.add_store(store)?;
        volumes.into_iter().try_for_each(|volume| self.devices.add(volume))
    }

    pub(crate) fn add_store(&mut self, store: Store) -> Result<(), Error> {
        tracing::info!(store = store.name, device = store.base, "store opened");
        self.devices.get_mut(&store.base)?.store = Some(store.uuid);
        self.stores.push(store);
        Ok(())
    }

    pub(crate) fn check_store_name(&self, name: &str) -> Result<(), Error> {
        match self.stores.iter().find(|store| store.name == name) {
            Some(store) => Err(Error::errno(Errno::Exists, format!("{} has a store {name}", store.base))),
            None => check_name(name),
        }
    }

    pub(crate) fn store(&self, uuid: Uuid) -> Result<&Store, Error> {
        let store = self.stores.iter().find(|store| store.uuid == uuid);
        store.ok_or_else(|| Error::errno(Errno::NoDevice, format!("there is no store {uuid}")))
    }

    /// Takes a store and its volumes out of service. Its data stays.
    pub(crate) fn close_store(&mut self, uuid: Uuid) -> Result<(), Error> {
        let names: Vec<_> = self.devices.volumes_of(uuid).map(|(device, _)| device.name.clone()).collect();
        names.iter().try_for_each(|name| self.remove(name))?;
        for store in self.stores.extract_if(.., |store| store.uuid == uuid) {
            self.devices.get_mut(&store.base)?.store = None;
            store.close();
        }
        Ok(())
    }

    /// Takes a device away from its targets or its store, and closes it.
    pub(crate) fn remove(&mut self, name: &str) -> Result<(), Error> {
        self.release(name)?;
        if let Some(store) = self.devices.get(name)?.store {
            self.close_store(store)?;
        }
        self.devices.remove(name).inspect(|device| device.info().set_removed());
        Ok(())
    }

    /// Takes a device away from its targets.
    pub(crate) fn release(&mut self, name: &str) -> Result<(), Error> {
        let device = self.devices.get(name)?;
        if device.is_served() {
            self.targets.release(&device.name)?;
        }
        // An earlier removal that timed out still has its claim.
        drain(|| device.is_served())
    }
}
