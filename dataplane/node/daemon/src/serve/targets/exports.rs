//! Devices that iSCSI targets and vhost controllers share, with one reservation for all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use basalt_bdev::BlockDevice;
use basalt_nvmf_target::{GuestDevice, ReservationStore};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Reservations, UnitConfig};

use super::{Result, drain_holding, invalid};
use crate::serve::disks::{self, Disk};
use crate::serve::registry::{DeviceUse, Devices, failure};

/// A claimed device, as a SCSI disk and as a guest's disk.
pub(crate) struct Export {
    pub(super) claim: DeviceUse,
    pub(crate) unit: Arc<LogicalUnit>,
    pub(crate) for_guests: Arc<dyn BlockDevice>,
}

impl Export {
    /// Gives up one use. The last one waits for the disk's commands.
    pub(super) fn drain(self: Arc<Self>, closed: Result<()>) -> Result<()> {
        let Some(Self { claim, unit, .. }) = Arc::into_inner(self) else { return closed };
        drain_holding(claim, closed, move || unit.is_in_use())
    }
}

/// Exports by the names of their devices.
pub(crate) struct Exports {
    all: BTreeMap<String, Weak<Export>>,
    pub(super) store: Option<Arc<dyn ReservationStore>>,
}

impl Exports {
    pub(crate) fn new(store: Option<Arc<dyn ReservationStore>>) -> Self {
        Self { all: BTreeMap::new(), store }
    }

    /// Exports a device of the flags, which has its identity and reservation already.
    pub(in crate::serve) fn adopt(&mut self, devices: &Devices, disk: &Disk) -> Result<Arc<Export>> {
        let (unit, for_guests) = (Arc::clone(&disk.unit), Arc::clone(&disk.for_guests));
        Ok(self.insert(Export { claim: devices.claim(&disk.name)?, unit, for_guests }))
    }

    pub(super) fn find(&self, device: &str) -> Option<Arc<Export>> {
        self.all.get(device)?.upgrade()
    }

    /// Returns the export of a device, which is made at its first use.
    pub(super) fn share(&mut self, devices: &Devices, name: &str) -> Result<Arc<Export>> {
        let (was_claimed, claim) = (devices.is_claimed(name), devices.claim(name).map_err(invalid)?);
        if let Some(export) = self.find(&claim.name) {
            return Ok(export);
        }
        // A namespace has a reservation of its own, which would not bind these initiators.
        if was_claimed {
            let remedy = "remove it there first, or wait for the I/O of an earlier removal";
            return Err(invalid(format!("bdev {name} is a namespace of a subsystem: {remedy}")));
        }
        let (uuid, device) = (claim.uuid.into_bytes(), Arc::clone(&claim.device));
        let reservations = Reservations::open(uuid, self.store.clone(), false).map_err(failure)?;
        let for_guests = Arc::new(GuestDevice::new(Arc::clone(&device), Arc::clone(&reservations)));
        let serial = disks::serial(&claim.uuid.to_string());
        let identity = Identity { uuid, serial, model: claim.product.to_owned() };
        let access = AccessState::Optimized;
        let unit = LogicalUnit::new(UnitConfig { identity, device, reservations, port_group: 1, access });
        Ok(self.insert(Export { claim, unit, for_guests }))
    }

    fn insert(&mut self, export: Export) -> Arc<Export> {
        let export = Arc::new(export);
        self.all.retain(|_, other| other.strong_count() > 0);
        self.all.insert(export.claim.name.clone(), Arc::downgrade(&export));
        export
    }
}
