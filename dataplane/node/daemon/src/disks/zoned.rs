//! Zoned disks of either driver, behind the translation layer (docs/guide/zoned-disks.md).

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{BlockCount, BlockDevice, IoError, Lba};
use basalt_desired::{Problem, Reason};
use basalt_device_nvme::{NvmeDevice, NvmeZones, ZoneDescriptor};
use basalt_device_uring::{KernelZone, KernelZones, UringDevice, ZoneLimits};
use basalt_reactor::Handle;
use basalt_zoned::{Options, TranslatedDisk, Zone, ZoneCommand, ZoneState, ZonedDisk, ZonedError};
use tokio::sync::oneshot;

/// Unit of the kernel's zone commands.
pub(super) const SECTOR_BYTES: u64 = 512;

/// A disk as its driver presents it. It may be zoned.
pub(crate) enum RawDisk {
    Kernel(Arc<UringDevice>),
    Vfio(Arc<NvmeDevice>),
}

/// A disk that takes random writes.
pub(crate) struct OrdinaryDisk {
    pub(crate) device: Arc<dyn BlockDevice>,
    /// The same device, if the disk is zoned.
    pub(crate) translated: Option<Arc<TranslatedDisk>>,
}

impl From<Arc<dyn BlockDevice>> for OrdinaryDisk {
    fn from(device: Arc<dyn BlockDevice>) -> Self {
        Self { device, translated: None }
    }
}

impl RawDisk {
    /// Returns the disk itself, or its translation on this reactor. Writes nothing.
    pub(crate) async fn ordinary(&self, handle: &Handle, read_only: bool) -> Result<OrdinaryDisk, Problem> {
        let Some(zones) = self.zones(handle)? else { return Ok(self.device().into()) };
        let translated = self.translate(handle, zones, read_only).await?;
        Ok(OrdinaryDisk { device: Arc::<TranslatedDisk>::clone(&translated), translated: Some(translated) })
    }

    /// Opens the translation layer on this disk's `zones`. Writes nothing.
    pub(crate) async fn translate(
        &self,
        handle: &Handle,
        zones: Rc<dyn ZonedDisk>,
        read_only: bool,
    ) -> Result<Arc<TranslatedDisk>, Problem> {
        let opened = TranslatedDisk::open(handle, zones, Options { read_only, ..Options::default() }).await;
        opened.map_err(|error| self.problem(&error))
    }

    /// Returns the zones, if the disk has any.
    pub(crate) fn zones(&self, handle: &Handle) -> Result<Option<Rc<dyn ZonedDisk>>, Problem> {
        match self {
            Self::Kernel(device) => {
                let Some(limits) = device.zones() else { return Ok(None) };
                let zones = KernelZones::open(device.found_at(), limits, device.disk().read_only);
                let zones = Arc::new(zones.map_err(|error| self.failure(&error))?);
                Ok(Some(Rc::new(UnderKernel { device: Arc::clone(device), zones })))
            }
            Self::Vfio(device) => {
                let zones = NvmeZones::open(handle, device).map_err(|error| self.failure(&error))?;
                let Some(zones) = zones else { return Ok(None) };
                Ok(Some(Rc::new(UnderVfio { device: Arc::clone(device), zones })))
            }
        }
    }

    /// Returns the disk without a translation.
    pub(crate) fn device(&self) -> Arc<dyn BlockDevice> {
        match self {
            Self::Kernel(device) => Arc::<UringDevice>::clone(device),
            Self::Vfio(device) => Arc::<NvmeDevice>::clone(device),
        }
    }

    fn failure(&self, error: &dyn std::fmt::Display) -> Problem {
        Problem::new(Reason::DiskFailed, format!("{}: {error}", self.device().info().name()))
    }

    fn problem(&self, error: &ZonedError) -> Problem {
        let name = self.device().info().name().to_owned();
        let wipe = format!("may be lost, wipe it: basaltd pool wipe {name} --force {name}");
        match error {
            ZonedError::Foreign => Problem::new(
                Reason::DiskHoldsForeignData,
                format!("{name} has zones with data of another system; if that {wipe}"),
            ),
            ZonedError::Version(_) | ZonedError::Damaged { .. } => {
                Problem::new(Reason::PoolDamaged, format!("{name}: {error}; only if all its data {wipe}"))
            }
            _ => self.failure(error),
        }
    }
}

/// Limits of the disk at `path`, if it is zoned.
pub(crate) fn limits_at(path: &Path) -> Option<ZoneLimits> {
    ZoneLimits::of(&path.metadata().ok()?)
}

/// State of a zone by its code, which Linux takes from NVMe unchanged (`nvme_zone_parse_entry` in
/// drivers/nvme/host/zns.c).
pub(super) fn state_of(code: u8, written: BlockCount) -> Result<ZoneState, IoError> {
    Ok(match code {
        0x0 => ZoneState::Conventional,
        0x1 => ZoneState::Empty,
        0x2..=0x4 => ZoneState::Active { written },
        0xd => ZoneState::ReadOnly,
        0xe => ZoneState::Full,
        0xf => ZoneState::Offline,
        _ => return Err(IoError::Unsupported),
    })
}

struct UnderKernel {
    device: Arc<UringDevice>,
    zones: Arc<KernelZones>,
}

impl UnderKernel {
    /// Runs a command on a thread of its own. There are few for each zone that is written, and one may take
    /// seconds, which would stall the handshakes on the reactor's helper thread.
    fn run<T: Send + 'static>(
        &self,
        command: impl FnOnce(&KernelZones) -> io::Result<T> + Send + 'static,
    ) -> ZoneCommand<'_, T> {
        // The device holds the claim, so that a late reset cannot hit the disk's next user.
        let (device, zones) = (Arc::clone(&self.device), Arc::clone(&self.zones));
        let (sender, result) = oneshot::channel();
        let work = move || {
            let outcome = command(&zones).map_err(|error| {
                tracing::error!(disk = device.info().name(), %error, "a zone command failed");
                IoError::Medium
            });
            drop((zones, device));
            drop(sender.send(outcome));
        };
        Box::pin(async {
            std::thread::Builder::new()
                .name("zones".to_owned())
                .spawn(work)
                .map_err(|_| IoError::NoMemory)?;
            result.await.unwrap_or(Err(IoError::Aborted))
        })
    }

    fn sector(&self, lba: Lba) -> u64 {
        self.device.info().block_size().offset_of(lba) / SECTOR_BYTES
    }

    fn zone(&self, zone: &KernelZone) -> Result<Zone, IoError> {
        let blocks = |sectors| self.device.info().block_size().blocks_in(sectors * SECTOR_BYTES);
        let written = zone.write_pointer.saturating_sub(zone.start).min(zone.capacity);
        let state = state_of(zone.condition, blocks(written))?;
        Ok(Zone { start: Lba(blocks(zone.start).0), capacity: blocks(zone.capacity), state })
    }
}

impl ZonedDisk for UnderKernel {
    fn device(&self) -> Arc<dyn BlockDevice> {
        Arc::<UringDevice>::clone(&self.device)
    }

    fn report(&self) -> ZoneCommand<'_, Vec<Zone>> {
        Box::pin(async { self.run(KernelZones::report).await?.iter().map(|zone| self.zone(zone)).collect() })
    }

    fn reset(&self, start: Lba) -> ZoneCommand<'_, ()> {
        let sector = self.sector(start);
        self.run(move |zones| zones.reset(sector))
    }

    fn finish(&self, start: Lba) -> ZoneCommand<'_, ()> {
        let sector = self.sector(start);
        self.run(move |zones| zones.finish(sector))
    }
}

struct UnderVfio {
    device: Arc<NvmeDevice>,
    zones: NvmeZones,
}

impl ZonedDisk for UnderVfio {
    fn device(&self) -> Arc<dyn BlockDevice> {
        Arc::<NvmeDevice>::clone(&self.device)
    }

    fn report(&self) -> ZoneCommand<'_, Vec<Zone>> {
        let zone = |zone: &ZoneDescriptor| {
            let (start, capacity) = (zone.start.get(), zone.capacity.get());
            let written = BlockCount(zone.write_pointer.get().saturating_sub(start).min(capacity));
            Ok(Zone {
                start: Lba(start),
                capacity: BlockCount(capacity),
                state: state_of(zone.state(), written)?,
            })
        };
        Box::pin(async move { self.zones.report().await?.iter().map(zone).collect() })
    }

    fn reset(&self, start: Lba) -> ZoneCommand<'_, ()> {
        Box::pin(self.zones.reset(start))
    }

    fn finish(&self, start: Lba) -> ZoneCommand<'_, ()> {
        Box::pin(self.zones.finish(start))
    }
}
