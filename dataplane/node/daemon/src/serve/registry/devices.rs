//! Block devices by name, and the claims of targets on them.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_bdev::{BlockDevice, DeviceInfo, IoStats, LimitedDevice, MeteredDevice, Rates};
use basalt_device_uring::UringDevice;
use basalt_nvmf_target::Target;
use basalt_reactor::Remote;
use basalt_spdk_rpc::{Call, Errno, Error};
use tokio::task::AbortHandle;
use uuid::Uuid;

use super::store::Volume;
use crate::serve::disks::{Disk, Disks, MODEL};
use crate::serve::growth::Growth;

/// All devices, in the order of their creation.
pub(crate) struct Devices {
    all: BTreeMap<u64, Device>,
    /// Keys of `all` by name, UUID and alias.
    names: BTreeMap<String, u64>,
    /// Reactor that owns the stores.
    pub(crate) reactor: Remote,
    pub(in crate::serve) opener: Disks,
    target: Arc<Target>,
}

pub(crate) struct Device {
    /// Name that never changes. That of a logical volume is its UUID.
    pub(crate) name: String,
    pub(crate) uuid: Uuid,
    /// `STORE/VOLUME`, for a logical volume.
    pub(super) alias: Option<String>,
    pub(crate) backend: Backend,
    /// The device with its meter and its limiter.
    pub(crate) io: Arc<dyn BlockDevice>,
    pub(crate) stats: Arc<IoStats>,
    /// Bytes, requests and nanoseconds of reads, writes and unmaps at the last reset of the statistics.
    pub(crate) baseline: [[u64; 3]; 3],
    /// Store that is open on it.
    pub(crate) store: Option<Uuid>,
    /// Reference count of its claims.
    claims: Arc<()>,
}

/// Origin of a device.
pub(crate) enum Backend {
    /// A `--device` flag, with its file or disk of the kernel.
    Flag(Option<Arc<UringDevice>>),
    Malloc,
    Null,
    Aio(Watch),
    Uring(Watch),
    /// Namespace of the controller that this call has attached.
    Nvme {
        attach: Call,
        nsid: u32,
    },
    Volume(Volume),
}

/// File whose length is polled until this is dropped.
pub(crate) struct Watch {
    pub(crate) file: Arc<UringDevice>,
    task: AbortHandle,
}

/// A target's use of a device. It keeps a store off the device.
#[derive(Clone)]
pub(crate) struct DeviceUse {
    pub(crate) name: String,
    pub(crate) uuid: Uuid,
    pub(crate) product: &'static str,
    pub(crate) device: Arc<dyn BlockDevice>,
    _count: Arc<()>,
}

impl Devices {
    /// Begins with the disks of the flags.
    pub(in crate::serve) fn new(
        opener: &Disks,
        reactor: &Remote,
        target: &Arc<Target>,
        disks: &[Disk],
    ) -> Self {
        let mut devices = Self {
            all: BTreeMap::new(),
            names: BTreeMap::new(),
            reactor: reactor.clone(),
            opener: opener.clone(),
            target: Arc::clone(target),
        };
        for (disk, number) in disks.iter().zip(1_u32..) {
            devices.insert(Device {
                uuid: Uuid::from_bytes(disk.uuid),
                io: Arc::clone(&disk.device),
                stats: opener.meters.stats(number.to_string()),
                ..Device::new(disk.name.clone(), Backend::Flag(disk.file.clone()), Arc::clone(&disk.device))
            });
        }
        devices
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Device> {
        self.all.values()
    }

    pub(crate) fn volumes_of(&self, store: Uuid) -> impl Iterator<Item = (&Device, &Volume)> {
        self.iter().filter_map(move |device| Some((device, device.volume().filter(|it| it.store == store)?)))
    }

    /// Finds a device by name, UUID or alias.
    pub(crate) fn get(&self, name: &str) -> Result<&Device, Error> {
        self.names.get(name).and_then(|key| self.all.get(key)).ok_or_else(|| missing(name))
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Result<&mut Device, Error> {
        self.names.get(name).and_then(|key| self.all.get_mut(key)).ok_or_else(|| missing(name))
    }

    /// Claims a device for a target. Targets may share it with each other, but not with a store.
    pub(crate) fn claim(&self, name: &str) -> Result<DeviceUse, Error> {
        let device = self.get(name)?;
        if device.store.is_some() {
            return Err(Error::errno(Errno::Busy, format!("{name} holds a store: serve one of its volumes")));
        }
        Ok(DeviceUse {
            name: device.name.clone(),
            uuid: device.uuid,
            product: device.backend.product(),
            device: Arc::clone(&device.io),
            _count: Arc::clone(&device.claims),
        })
    }

    pub(crate) fn is_claimed(&self, name: &str) -> bool {
        self.get(name).is_ok_and(|device| device.is_served() || device.store.is_some())
    }

    pub(crate) fn check_free(&self, name: &str) -> Result<(), Error> {
        let Some(other) = self.names.get(name).and_then(|key| self.all.get(key)) else { return Ok(()) };
        let cause = match other.backend {
            Backend::Nvme { .. } if other.name != name => {
                format!("{} has the same UUID, which follows from its model and serial number", other.name)
            }
            _ => format!("another device is named {name}"),
        };
        Err(Error::errno(Errno::Exists, cause))
    }

    pub(super) fn check_new(&self, device: &Device) -> Result<(), Error> {
        device.names().try_for_each(|name| self.check_free(&name))
    }

    pub(crate) fn add(&mut self, device: Device) -> Result<(), Error> {
        self.check_new(&device)?;
        self.opener.bdevs.insert(device.name.clone(), &device.stats);
        self.insert(device);
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Device> {
        let device = self.all.remove(self.names.get(name)?)?;
        self.opener.bdevs.remove(&device.name);
        for name in device.names() {
            self.names.remove(&name);
        }
        Some(device)
    }

    /// Gives a device another alias, which must be free.
    pub(crate) fn set_alias(&mut self, name: &str, alias: String) -> Result<(), Error> {
        let former = self.get_mut(name)?.alias.replace(alias.clone());
        self.names.insert(alias, self.names[name]);
        if let Some(former) = former {
            self.names.remove(&former);
        }
        Ok(())
    }

    /// Starts to poll the length of a file.
    pub(crate) fn watch(&self, file: Arc<UringDevice>) -> Watch {
        let growth = Growth::new(vec![Arc::clone(&file)], self.reactor.clone(), Arc::clone(&self.target));
        Watch { file, task: tokio::spawn(growth.watch()).abort_handle() }
    }

    fn insert(&mut self, device: Device) {
        let key = self.all.last_key_value().map_or(0, |(last, _)| last + 1);
        self.names.extend(device.names().map(|name| (name, key)));
        self.all.insert(key, device);
    }
}

impl Device {
    pub(crate) fn new(name: String, backend: Backend, raw: Arc<dyn BlockDevice>) -> Self {
        let (uuid, stats) = (raw.info().uuid(), Arc::<IoStats>::default());
        let metered = Arc::new(MeteredDevice::new(raw, Arc::clone(&stats)));
        let io = Arc::new(LimitedDevice::new(metered, Arc::default()));
        let (baseline, claims) = Default::default();
        Self { name, uuid, alias: None, backend, io, stats, baseline, store: None, claims }
    }

    /// Puts another device under the same meter and limiter.
    pub(crate) fn replace(&mut self, backend: Backend, raw: Arc<dyn BlockDevice>) {
        assert!(!self.is_served(), "a target would keep the former device");
        let metered = Arc::new(MeteredDevice::new(raw, Arc::clone(&self.stats)));
        self.io = Arc::new(LimitedDevice::new(metered, self.io.limiter().cloned().unwrap_or_default()));
        self.backend = backend;
    }

    pub(crate) fn info(&self) -> &DeviceInfo {
        self.io.info()
    }

    pub(crate) fn alias(&self) -> String {
        self.alias.clone().unwrap_or_else(|| self.uuid.to_string())
    }

    pub(crate) fn rates(&self) -> Rates {
        self.io.limiter().map(|limiter| limiter.counts().rates).unwrap_or_default()
    }

    pub(crate) fn is_served(&self) -> bool {
        Arc::strong_count(&self.claims) > 1
    }

    pub(crate) fn volume(&self) -> Option<&Volume> {
        if let Backend::Volume(volume) = &self.backend { Some(volume) } else { None }
    }

    pub(crate) fn file(&self) -> Option<&Arc<UringDevice>> {
        match &self.backend {
            Backend::Aio(watch) | Backend::Uring(watch) => Some(&watch.file),
            Backend::Flag(file) => file.as_ref(),
            _ => None,
        }
    }

    fn names(&self) -> impl Iterator<Item = String> {
        [self.name.clone(), self.uuid.to_string()].into_iter().chain(self.alias.clone())
    }
}

impl Backend {
    pub(crate) const MALLOC: &str = "Malloc disk";
    pub(crate) const NULL: &str = "Null disk";
    pub(crate) const AIO: &str = "AIO disk";
    pub(crate) const URING: &str = "URING bdev";

    /// The `product_name` of the same kind in SPDK's module/bdev.
    pub(crate) fn product(&self) -> &'static str {
        match self {
            Self::Flag(_) => MODEL,
            Self::Malloc => Self::MALLOC,
            Self::Null => Self::NULL,
            Self::Aio(_) => Self::AIO,
            Self::Uring(_) => Self::URING,
            Self::Nvme { .. } => "NVMe disk",
            Self::Volume(_) => "Logical Volume",
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn missing(name: &str) -> Error {
    Error::errno(Errno::NoDevice, format!("bdev_get_bdevs lists no {name:?}"))
}
