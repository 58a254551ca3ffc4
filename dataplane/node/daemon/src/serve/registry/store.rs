//! Logical volume store: a pool on one device (docs/internals/disk-format.md, "Stores").
//!
//! All of its state is in the pool. A change of several steps has one that commits it, and the next import
//! deletes the leftovers of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use basalt_bdev::BlockDevice;
use basalt_lvol::id::{ClusterId, Epoch, Generation, Revision, VolumeId};
use basalt_lvol::layout::{DiskLayout, VolumeIdentity, VolumeRecord};
use basalt_lvol::{
    DiskContent, LogicalVolume, NewPool, NewPoolDisk, NewSnapshot, NewVolume, Pool, PoolDisk, PoolHealth,
    PoolUsage, ReadOnlyReason, ScrubSettings, VolumeError, VolumeStatus,
};
use basalt_reactor::{DiskError, Handle, Remote};
use basalt_spdk_rpc::{Errno, Error};
use uuid::Uuid;

use super::{Backend, Device, failure, label};
use crate::disks::progress;
use crate::serve::resident::{Resident, run_task};

/// Cluster id of stores. No other pool is imported: a write would bypass its mirror and its fence.
const CLUSTER: ClusterId = ClusterId(Uuid::from_bytes(*b"basaltd serve\0\0\0"));
/// Empty volume whose label is the name of a store. A store of an earlier release has it only after a rename.
const NAME_VOLUME: VolumeId = VolumeId(Uuid::from_bytes(*b"name of store\0\0\0"));
const GENERATION: Generation = Generation(1);
/// Interval at which a pool reclaims space, and retries a failed write of metadata.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Store {
    pub(crate) name: String,
    pub(crate) uuid: Uuid,
    /// Name of its device.
    pub(crate) base: String,
    /// Volumes whose metadata cannot be read. They can only be deleted.
    pub(crate) damaged: Vec<VolumeId>,
    pool: Resident<Rc<Pool>>,
}

/// Volume or snapshot of a store.
#[derive(Clone)]
pub(crate) struct Volume {
    pub(crate) store: Uuid,
    /// Id in the pool. Unlike the UUID, it changes with an inflation.
    pub(crate) id: VolumeId,
    pub(crate) uuid: Uuid,
    pub(crate) name: String,
    /// UUID of the snapshot that SPDK would read through. No data depends on it here.
    pub(crate) parent: Option<Uuid>,
    pub(crate) is_thin: bool,
    pub(crate) is_snapshot: bool,
}

impl Store {
    /// Creates a store. Only a device in memory may hold other data.
    pub(crate) fn create(
        reactor: &Remote,
        base: &Device,
        name: String,
        extent_bytes: u64,
    ) -> Result<Self, Error> {
        let (disk, device) = (disk_of(base), base.name.clone());
        let overwrite_foreign_data = matches!(base.backend, Backend::Malloc);
        let created = run_task(reactor, async move |handle| {
            examine(&handle, &disk).await?;
            let disks = vec![NewPoolDisk { disk, overwrite_foreign_data }];
            let (revision, layout) = (Revision::default(), DiskLayout::Striped);
            let name_volume = name_volume(&name);
            let new = NewPool { cluster: CLUSTER, name, revision, extent_bytes, layout, disks };
            let pool = Pool::create(&handle, new).await?;
            // The first volume brings the table of checksums, so the free space is right from the start.
            pool.create_volume(name_volume).await?;
            Ok(Self::start(&handle, pool, device).await)
        });
        let store = created.flatten().map_err(failure)?;
        store.preallocate(base)?;
        Ok(store)
    }

    /// Opens the store on a device, if there is one, and returns it with its volumes.
    pub(super) fn open(reactor: &Remote, base: &Device) -> Result<Option<(Self, Vec<Device>)>, Error> {
        let (disk, device) = (disk_of(base), base.name.clone());
        let opened = run_task(reactor, async move |handle| {
            if !examine(&handle, &disk).await? {
                return Ok(None);
            }
            let pool = Pool::import(&handle, CLUSTER, vec![disk]).await?;
            let volumes = recover(&pool).await;
            add_checksums(&pool).await;
            Ok(Some((Self::start(&handle, pool, device).await, volumes)))
        });
        let Some((store, volumes)) = opened.flatten().map_err(failure)? else { return Ok(None) };
        let uuids: BTreeSet<_> = volumes.iter().map(|(_, raw)| raw.info().uuid()).collect();
        let (mut names, mut devices) = (BTreeSet::new(), Vec::new());
        for (VolumeRecord { id, name, flags, .. }, raw) in volumes.into_iter().rev() {
            let ((name, parent), uuid) = (label::parse(&name, |it| uuids.contains(it)), raw.info().uuid());
            // A creation that failed may have reached the disk. The name belongs to its retry.
            let name = if names.insert(name.to_owned()) { name.to_owned() } else { uuid.to_string() };
            let (is_thin, is_snapshot) = (!flags.thick, flags.snapshot);
            let volume = Volume { store: store.uuid, id, uuid, name, parent, is_thin, is_snapshot };
            devices.push(store.device(volume, raw));
        }
        devices.reverse();
        Ok(Some((store, devices)))
    }

    /// Destroys the closed store on a device, and zeroes the device.
    pub(crate) fn wipe(reactor: &Remote, base: &Device) -> Result<(), Error> {
        let disk = disk_of(base);
        let wiped = run_task(reactor, async move |handle| {
            let report = |words: &str| tracing::info!(device = disk.name, "{words}");
            basalt_lvol::wipe(&handle, &disk, progress::zeroing(disk.device.info().bytes(), report)).await
        });
        wiped.map_err(failure)?.map_err(failure)
    }

    pub(super) fn close(self) {
        if let Err(error) = self.run(async |pool| Ok(pool.export().await?)) {
            tracing::warn!(store = self.name, %error, "a store was not closed cleanly");
        }
    }

    /// Makes all writes durable before the process ends.
    pub(crate) fn prepare_for_shutdown(&self) -> Result<(), Error> {
        self.run(async |pool| Ok(pool.prepare_for_shutdown().await?))
    }

    pub(crate) fn usage(&self) -> Result<PoolUsage, Error> {
        self.run(async |pool| Ok(pool.usage()))
    }

    /// Mapped space of each volume in extents, shared or not.
    pub(crate) fn allocated(&self) -> Result<BTreeMap<VolumeId, u64>, Error> {
        let (all, extent) = self.run(async |pool| Ok((pool.allocated(), pool.extent_bytes())))?;
        Ok(all
            .into_iter()
            .filter(|(id, _)| *id != NAME_VOLUME)
            .map(|(id, bytes)| (id, bytes.div_ceil(extent)))
            .collect())
    }

    pub(crate) fn grow(&self) -> Result<(), Error> {
        self.pool.run(async |pool| pool.grow_disk(0).await).map_err(failure)?.map_err(failure)
    }

    pub(crate) fn rename(&mut self, name: &str) -> Result<(), Error> {
        // An old store that is full may have no room for checksums.
        let new = NewVolume { checksums: false, ..name_volume(name) };
        self.run(async move |pool| match pool.volume(NAME_VOLUME) {
            Some(_) => pool.rename(NAME_VOLUME, &new.name).await,
            None => pool.create_volume(new).await.map(drop),
        })?;
        name.clone_into(&mut self.name);
        Ok(())
    }

    pub(crate) fn alias(&self, volume: &str) -> String {
        format!("{}/{volume}", self.name)
    }

    pub(crate) fn create_volume(&self, name: String, bytes: u64, is_thin: bool) -> Result<Device, Error> {
        let volume = Volume { is_thin, ..self.draft(name, None) };
        let new = volume.to_new(bytes);
        let raw = self.run(async move |pool| {
            pool.create_volume(NewVolume { size: whole_extents(&pool, bytes)?, ..new }).await
        })?;
        Ok(self.device(volume, raw))
    }

    /// Takes a snapshot, which becomes the parent of `origin`.
    pub(crate) fn snapshot(&self, origin: &Volume, name: String) -> Result<Device, Error> {
        let snapshot = Volume { is_snapshot: true, ..self.draft(name, origin.parent) };
        self.relabel(origin, &[Some(snapshot.uuid), origin.parent])?;
        let (id, new) = (origin.id, new_snapshot(snapshot.uuid, snapshot.label()));
        let raw = self.run(async move |pool| pool.snapshot(id, new).await)?;
        Ok(self.device(snapshot, raw))
    }

    /// Clones a snapshot or a read-only volume of so many bytes.
    pub(crate) fn create_clone(&self, source: &Volume, name: String, bytes: u64) -> Result<Device, Error> {
        let clone = self.draft(name, Some(source.uuid));
        let (id, is_snapshot, new) = (source.id, source.is_snapshot, clone.to_new(bytes));
        let raw = self.run(async move |pool| match is_snapshot {
            true => pool.clone_snapshot(id, new).await,
            false => clone_volume(&pool, id, new).await,
        })?;
        Ok(self.device(clone, raw))
    }

    /// Replaces a volume that nobody writes by a thick copy. The deletion of the original commits that.
    pub(crate) fn inflate(&self, thin: &Volume, bytes: u64) -> Result<(Volume, Arc<LogicalVolume>), Error> {
        let thick = Volume { id: VolumeId(Uuid::new_v4()), parent: None, is_thin: false, ..thin.clone() };
        let (id, new) = (thin.id, thick.to_new(bytes));
        let raw = self.run(async move |pool| {
            let copy = clone_volume(&pool, id, new).await?;
            pool.delete_volume(id, GENERATION).await.map(|()| copy)
        })?;
        Ok((thick, raw))
    }

    /// Stores the name of a volume, and the candidates for its parent.
    pub(crate) fn relabel(&self, volume: &Volume, parents: &[Option<Uuid>]) -> Result<(), Error> {
        let (id, label) = (volume.id, label::emit(&volume.name, parents));
        self.run(async move |pool| pool.rename(id, &label).await)
    }

    pub(crate) fn resize(&self, id: VolumeId, bytes: u64) -> Result<(), Error> {
        self.run(async move |pool| pool.resize(id, whole_extents(&pool, bytes)?).await)
    }

    pub(crate) fn set_read_only(&self, id: VolumeId) -> Result<(), Error> {
        self.run(async move |pool| pool.set_read_only(id, true).await)
    }

    pub(crate) fn delete_volume(&self, id: VolumeId) -> Result<(), Error> {
        self.run(async move |pool| match pool.delete_volume(id, GENERATION).await {
            // The pool has completed an earlier attempt.
            Err(VolumeError::NotFound(_)) => Ok(()),
            deleted => deleted,
        })
    }

    async fn start(handle: &Handle, pool: Pool, base: String) -> Self {
        let (mut name, mut damaged) = (pool.name().to_owned(), Vec::new());
        for (id, status) in pool.volumes() {
            match status {
                VolumeStatus::Ready(record, _) if id == NAME_VOLUME => name = record.name,
                VolumeStatus::Isolated(_, reason) => {
                    tracing::error!(device = base, volume = %id, "a volume is not served: {reason}");
                    damaged.push(id);
                }
                _ => {}
            }
        }
        if let Err(error) = pool.log_checksums().await {
            tracing::warn!(device = base, %error, "a store does not log its checksums");
        }
        let device = base.clone();
        pool.scrub_every(ScrubSettings::default(), move |found| {
            tracing::warn!(device, "the scrub of a store found: {}: {}", found.subject, found.explanation);
        });
        let pool = Rc::new(pool);
        drop(handle.spawn(upkeep(handle.clone(), Rc::downgrade(&pool), base.clone())));
        Self { name, uuid: pool.id().0, base, damaged, pool: Resident::adopt(handle, pool) }
    }

    /// Allocates the metadata area of a sparse file, so that a full file system cannot stop a deletion.
    fn preallocate(&self, base: &Device) -> Result<(), Error> {
        let bytes = self.run(async |pool| Ok(pool.disks()[0].record.data_offset))?;
        if base.file().is_some_and(|file| file.allocate(bytes) == Err(DiskError::NoSpace)) {
            tracing::warn!(store = self.name, "the file system of a store is full: free some space");
        }
        Ok(())
    }

    fn draft(&self, name: String, parent: Option<Uuid>) -> Volume {
        let uuid = Uuid::new_v4();
        Volume { store: self.uuid, id: VolumeId(uuid), uuid, name, parent, is_thin: true, is_snapshot: false }
    }

    fn device(&self, volume: Volume, raw: Arc<LogicalVolume>) -> Device {
        let alias = self.alias(&volume.name);
        let mut device = Device::new(volume.uuid.to_string(), Backend::Volume(volume), raw);
        device.alias = Some(alias);
        device
    }

    fn run<R: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(Rc<Pool>) -> Result<R, VolumeError> + Send + 'static,
    ) -> Result<R, Error> {
        self.pool.run(task).map_err(failure)?.map_err(refusal)
    }
}

impl Volume {
    fn label(&self) -> String {
        label::emit(&self.name, &[self.parent])
    }

    fn to_new(&self, bytes: u64) -> NewVolume {
        new_volume(self.id, self.uuid, self.label(), bytes, self.is_thin)
    }
}

/// Error of an operation that has begun. SPDK sends the text of an error number with this code
/// (module/bdev/lvol/vbdev_lvol_rpc.c).
fn refusal(error: VolumeError) -> Error {
    let errno = match error {
        VolumeError::Full { .. } | VolumeError::MetadataFull | VolumeError::DamagedNeighbour { .. } => {
            Errno::NoSpace
        }
        VolumeError::Shrinks { .. } => Errno::Unsupported,
        VolumeError::OutOfBounds(_) => Errno::Invalid,
        VolumeError::WrongKind(..) => Errno::NotPermitted,
        VolumeError::Busy(_) => Errno::Busy,
        _ => Errno::Io,
    };
    Error::invalid(format!("{errno}: {error}"))
}

fn disk_of(base: &Device) -> PoolDisk {
    PoolDisk { name: base.info().name().to_owned(), device: Arc::clone(&base.io) }
}

/// Returns whether a disk holds a store. A store that cannot be opened is an error. Writes nothing.
async fn examine(handle: &Handle, disk: &PoolDisk) -> anyhow::Result<bool> {
    let name = &disk.name;
    match basalt_lvol::examine(handle, disk).await? {
        DiskContent::Blank => Ok(false),
        DiskContent::Pool(found) => Ok(found.cluster == CLUSTER && found.root.is_some()),
        DiskContent::Unusable(error) => bail!("{name}: {error}"),
        DiskContent::Foreign(content) => {
            ensure!(!content.is_damaged_pool(), "{name} holds {content}{}", content.remedy(name));
            ensure!(
                !content.is_spdk_blobstore(),
                "{name} holds {content}, which Basalt cannot read. The disk was not changed: serve it with \
                 SPDK, and copy its volumes over NVMe-oF (docs/guide/spdk.md)"
            );
            Ok(false)
        }
    }
}

/// Deletes the leftovers of interrupted changes, and returns the other volumes, the oldest first.
async fn recover(pool: &Pool) -> Vec<(VolumeRecord, Arc<LogicalVolume>)> {
    let ready = pool.volumes().into_iter().filter_map(|(id, status)| match status {
        VolumeStatus::Ready(record, raw) if id != NAME_VOLUME => Some(((record.created, id), (record, raw))),
        _ => None,
    });
    let (mut uuids, mut volumes) = (BTreeSet::new(), Vec::new());
    let by_age: BTreeMap<_, _> = ready.collect();
    // An original that is thin has its UUID as its id. Of several copies, only the last can have been used.
    let last: BTreeMap<_, _> = by_age.values().map(|(record, _)| (record.identity.uuid, record.id)).collect();
    for (record, raw) in by_age.into_values() {
        let uuid = record.identity.uuid;
        let is_candidate = record.id.to_bytes() == uuid || last[&uuid] == record.id;
        if !record.name.is_empty() && is_candidate && uuids.insert(uuid) {
            volumes.push((record, raw));
        } else if let Err(error) = pool.delete_volume(record.id, GENERATION).await {
            tracing::warn!(volume = %record.id, %error, "cannot delete a temporary volume");
        }
    }
    volumes
}

/// Gives checksums to the volumes that an earlier release has made. Each block gets one when it is written.
async fn add_checksums(pool: &Pool) {
    for (id, status) in pool.volumes() {
        if matches!(status, VolumeStatus::Ready(record, _) if !record.checksums)
            && let Err(error) = pool.enable_checksums(id).await
        {
            return tracing::warn!(store = pool.name(), %error, "older volumes have no checksums");
        }
    }
}

/// Clones a volume through a temporary snapshot.
async fn clone_volume(pool: &Pool, id: VolumeId, new: NewVolume) -> Result<Arc<LogicalVolume>, VolumeError> {
    let temporary = pool.snapshot(id, new_snapshot(Uuid::new_v4(), String::new())).await?.id();
    let clone = pool.clone_snapshot(temporary, new).await;
    pool.delete_volume(temporary, GENERATION).await?;
    clone
}

async fn upkeep(handle: Handle, pool: Weak<Pool>, device: String) {
    let mut was_online = true;
    while let Some(pool) = pool.upgrade() {
        match pool.health() {
            PoolHealth::Online => pool.reclaim_idle(),
            PoolHealth::ReadOnly(ReadOnlyReason::Exported) => return,
            PoolHealth::ReadOnly(reason) => {
                if was_online {
                    tracing::error!(device, "a store is read-only: {reason}");
                }
                was_online = pool.resume().await.is_ok();
            }
        }
        drop(pool);
        handle.sleep(UPKEEP_INTERVAL).await;
    }
}

fn whole_extents(pool: &Pool, bytes: u64) -> Result<u64, VolumeError> {
    bytes.checked_next_multiple_of(pool.extent_bytes()).ok_or(VolumeError::OutOfBounds("size"))
}

fn new_volume(id: VolumeId, uuid: Uuid, name: String, size: u64, thin: bool) -> NewVolume {
    let (generation, epoch, identity) = (GENERATION, Epoch::default(), identity(id, uuid));
    NewVolume { id, generation, epoch, name, identity, size, thin, hidden: false, checksums: true, key: None }
}

fn name_volume(name: &str) -> NewVolume {
    new_volume(NAME_VOLUME, NAME_VOLUME.0, name.to_owned(), 4096, true)
}

fn new_snapshot(uuid: Uuid, name: String) -> NewSnapshot {
    let id = VolumeId(uuid);
    NewSnapshot { id, generation: GENERATION, epoch: Epoch::default(), name, identity: identity(id, uuid) }
}

fn identity(id: VolumeId, uuid: Uuid) -> VolumeIdentity {
    let (nqn, uuid) = (format!("nqn.2014-08.org.nvmexpress:uuid:{id}"), uuid.into_bytes());
    VolumeIdentity { nqn, nsid: 1, uuid, nguid: uuid, serial: [b' '; 20] }
}

#[cfg(test)]
mod tests;
