//! Devices of `basaltd serve`, with their identities and reservations.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use basalt_bdev::BlockDevice;
use basalt_device_mem::{NullDevice, RamDevice};
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_target::{GuestDevice, NamespaceIdentity, Nsid, ReservationStore, Target};
use basalt_nvmf_transport::Nqn;
use basalt_reactor::{DiskOptions, Handle};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Reservations, UnitConfig};
use uuid::Uuid;

use crate::disks::claims::{self, refusal};
use crate::disks::nvme::NvmeDisks;
use crate::disks::spec::{DeviceKind, DeviceSpec, named_uuid};
use crate::disks::zoned::{self, OrdinaryDisk, RawDisk};
use crate::metrics::device_meters::DeviceMeters;
use crate::metrics::serve::CacheMeters;
use crate::serve::caches::Cached;
use crate::serve::reservation_files;

/// Model number of NVMe, and product identification of SCSI.
pub(super) const MODEL: &str = "Basalt";

/// A device that is served.
#[derive(Clone)]
pub(super) struct Disk {
    /// Name for JSON-RPC.
    pub(super) name: String,
    pub(super) device: Arc<dyn BlockDevice>,
    /// The device for frontends without reservation commands. It obeys the reservation of `unit`.
    pub(super) for_guests: Arc<dyn BlockDevice>,
    /// UUID and NGUID of the namespace.
    pub(super) uuid: [u8; 16],
    /// The device without its meter, if it is a file or a disk of the kernel.
    pub(super) file: Option<Arc<UringDevice>>,
    /// The device as a SCSI disk. It shares its reservation with the namespace, if there is one.
    pub(super) unit: Arc<LogicalUnit>,
}

/// Opener of devices.
#[derive(Clone)]
pub(super) struct Disks {
    /// Name from which identities follow.
    pub(super) name: String,
    pub(super) nvme: Arc<NvmeDisks>,
    pub(super) meters: Arc<DeviceMeters>,
    pub(super) caches: CacheMeters,
    /// Folder and store of reservations.
    pub(super) state: Option<(PathBuf, Arc<dyn ReservationStore>)>,
}

impl Disks {
    /// Opens the device with this number: its NSID, and one more than its LUN. It becomes a namespace of
    /// `subsystem`, if there is one.
    pub(super) async fn open(
        &self,
        handle: &Handle,
        spec: &DeviceSpec,
        number: u32,
        subsystem: Option<(&Target, &Nqn)>,
    ) -> anyhow::Result<Disk> {
        // The same command line gives the same identity after a restart (docs/reference/volume-identity.md).
        let name = format!("{}#{number}", self.name);
        let (uuid, mut file) = (named_uuid(&name), None);
        let OrdinaryDisk { device, translated } = open(handle, spec, uuid, &self.nvme, &mut file).await?;
        if let Some(translated) = translated {
            self.meters.add_zoned(number.to_string(), &translated);
        }
        let device =
            self.meters.metered(number.to_string(), self.with_cache(handle, spec, number, device).await?);
        let uuid = uuid.into_bytes();
        let reservations = match subsystem {
            Some((target, nqn)) => {
                let identity = NamespaceIdentity { uuid, nguid: uuid };
                let added = target.add_namespace(
                    nqn,
                    Nsid(number),
                    identity,
                    Arc::clone(&device),
                    AnaState::Optimized,
                );
                added.map(|namespace| Arc::clone(namespace.reservations())).map_err(anyhow::Error::from)
            }
            None => {
                let store = self.state.as_ref().map(|(_, store)| Arc::clone(store));
                Reservations::open(uuid, store, false).map_err(anyhow::Error::from)
            }
        };
        let reservations = reservations.with_context(|| match &self.state {
            Some((folder, _)) => format!(
                "cannot serve namespace {number}, whose reservation is stored in {}: if that file is damaged, \
                 restore a copy, or delete it to continue without a reservation",
                reservation_files::path(folder, uuid).display()
            ),
            None => format!("cannot serve namespace {number}"),
        })?;
        // Namespaces share their subsystem's serial number, but each SCSI disk needs its own.
        let serial = serial(if number == 1 { &self.name } else { &name });
        let for_guests = Arc::new(GuestDevice::new(Arc::clone(&device), Arc::clone(&reservations)));
        let unit = LogicalUnit::new(UnitConfig {
            identity: Identity { uuid, serial, model: MODEL.to_owned() },
            device: Arc::clone(&device),
            reservations,
            port_group: 1,
            access: AccessState::Optimized,
        });
        Ok(Disk { name: format!("Device{number}"), device, for_guests, uuid, file, unit })
    }

    async fn with_cache(
        &self,
        handle: &Handle,
        spec: &DeviceSpec,
        number: u32,
        device: Arc<dyn BlockDevice>,
    ) -> anyhow::Result<Arc<dyn BlockDevice>> {
        let DeviceKind::File { path, cache, .. } = &spec.kind else { return Ok(device) };
        let Some((state, _)) = &self.state else {
            anyhow::ensure!(
                cache.is_none(),
                "a cache needs a folder that ties it to its disk: add --state DIR"
            );
            return Ok(device);
        };
        let opened = Cached { handle, state, path, wanted: cache.as_ref() }.open(device).await;
        let (device, meter) = opened.with_context(|| format!("cannot serve {}", path.display()))?;
        self.caches.send_modify(|all| all.extend(meter.map(|meter| (number.to_string(), meter))));
        Ok(device)
    }
}

/// Serial number that is derived from a name.
pub(super) fn serial(name: &str) -> String {
    let name = named_uuid(name).simple().to_string();
    format!("BSLT{}", &name[..16]).to_ascii_uppercase()
}

/// Opens a device; one that is a file or disk is put into `file` too.
async fn open(
    handle: &Handle,
    spec: &DeviceSpec,
    uuid: Uuid,
    nvme: &NvmeDisks,
    file: &mut Option<Arc<UringDevice>>,
) -> anyhow::Result<OrdinaryDisk> {
    let plain = |device: Arc<dyn BlockDevice>| Ok(device.into());
    let raw = match &spec.kind {
        DeviceKind::Ram { bytes } => {
            return plain(Arc::new(RamDevice::new("ram", uuid, spec.block, *bytes)?));
        }
        DeviceKind::Null { bytes } => {
            return plain(Arc::new(NullDevice::new("null", uuid, spec.block, spec.block.blocks_in(*bytes))?));
        }
        DeviceKind::Nvme { name, unsafe_no_iommu } => {
            RawDisk::Vfio(claims::nvme(|| nvme.open_bound(&name.to_string(), *unsafe_no_iommu, uuid))?)
        }
        DeviceKind::EmulatedNvme { socket, nsid } => {
            RawDisk::Vfio(nvme.open_emulated(socket, nsid.get(), uuid).map_err(refusal)?)
        }
        DeviceKind::File { path, bytes, .. } => {
            refuse_to_grow(path, *bytes)?;
            let options = UringOptions {
                name: path.display().to_string(),
                uuid,
                // The translation layer has a block size of its own.
                block_size: zoned::limits_at(path).is_none().then_some(spec.block),
                disk: DiskOptions { create_with_length: *bytes, ..DiskOptions::default() },
            };
            let device = Arc::new(claims::open(handle, path, &options)?);
            let disk = device.disk();
            tracing::info!(
                path = %path.display(),
                bytes = disk.length,
                direct = disk.direct,
                polled = disk.polled,
                "disk opened"
            );
            if let Some(warning) = super::growth::unserved_tail(&device) {
                tracing::warn!("{warning}");
            }
            *file = Some(Arc::clone(&device));
            RawDisk::Kernel(device)
        }
    };
    raw.ordinary(handle, false).await.map_err(refusal)
}

/// A file that exists keeps its size: only a person who knows its content should grow it.
fn refuse_to_grow(path: &Path, wanted: Option<u64>) -> anyhow::Result<()> {
    let Some(wanted) = wanted else { return Ok(()) };
    let found = match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => metadata.len(),
        // Not a regular file, missing, or not accessible: the open reports what is wrong.
        Ok(_) | Err(_) => return Ok(()),
    };
    let path = path.display();
    anyhow::ensure!(
        found >= wanted,
        "{path} exists with {found} bytes, and size= asks for {wanted}: omit size= to serve it as it is; or grow it first, \
         with truncate --size {wanted} {path}; or name another path for a new file"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_exists_is_not_grown() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        refuse_to_grow(&path, Some(1 << 30)).unwrap();
        std::fs::write(&path, [0; 4096]).unwrap();
        refuse_to_grow(&path, None).unwrap();
        refuse_to_grow(&path, Some(4096)).unwrap();
        refuse_to_grow(&path, Some(512)).unwrap();
        let error = refuse_to_grow(&path, Some(8192)).unwrap_err().to_string();
        assert!(
            error.contains("exists with 4096 bytes") && error.contains("truncate --size 8192"),
            "{error}"
        );
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 4096);
    }
}
