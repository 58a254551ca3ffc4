//! Block device below the files: a whole disk, or a volume of a pool that belongs to no cluster.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use basalt_files::{Files, FilesError, LockError, MountLock, Takeover};
use basalt_lvol::id::{ClusterId, Epoch, Generation, Revision, VolumeId};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES, Role, VolumeIdentity};
use basalt_lvol::{
    DiskContent, NewPool, NewPoolDisk, NewVolume, Pool, PoolDisk, VolumeStatus, examine, inspect,
};
use basalt_reactor::Handle;
use uuid::Uuid;

use super::holder;

/// Cluster id of the pools that this command makes; it is stored on their disks. No other pool is imported: a
/// write to a cluster's volume would bypass its mirror, its fence and its encryption.
const NO_CLUSTER: ClusterId = ClusterId(Uuid::from_bytes(*b"basaltd files\0\0\0"));

pub(super) struct Storage {
    /// The disk or the volume.
    pub(super) disk: PoolDisk,
    pool: Option<Pool>,
    /// `None` for a whole disk that is to be formatted, which no machine can have mounted.
    lock: Option<MountLock>,
}

impl Storage {
    /// Opens a disk or volume that holds files, and keeps other machines away from it.
    pub(super) async fn open(
        handle: &Handle,
        mut disks: Vec<PoolDisk>,
        volume: Option<&str>,
        takeover: Takeover,
    ) -> anyhow::Result<Self> {
        let Some(name) = volume else {
            Self::whole(&disks)?.probe(handle).await?;
            let lock = Some(lock(handle, &mut disks, 0, takeover).await?);
            return Ok(Self { lock, ..Self::whole(&disks)? });
        };
        let storage = Self::volume(handle, disks, takeover, async |pool| {
            find(pool, name).with_context(|| {
                format!("the pool has no intact volume {name:?}: `basaltd pool inspect` lists its volumes")
            })
        })
        .await?;
        match storage.probe(handle).await {
            Ok(()) => Ok(storage),
            Err(error) => Err(after_closing(error, storage.close().await)),
        }
    }

    /// Opens a disk or volume that is to be formatted. It creates the volume of that name and size, and its
    /// pool, unless they exist.
    pub(super) async fn create(
        handle: &Handle,
        disks: Vec<PoolDisk>,
        volume: Option<(&str, u64)>,
    ) -> anyhow::Result<Self> {
        let Some((name, size)) = volume else { return Self::whole(&disks) };
        if !matches!(examine(handle, &disks[0]).await?, DiskContent::Pool(_)) {
            Pool::create(handle, new_pool(disks.clone())).await?.export().await?;
        }
        Self::volume(handle, disks, Takeover::Refuse, async |pool| {
            if find(pool, name).is_none() {
                let created = pool.create_volume(new_volume(name, size)).await;
                created.with_context(|| format!("cannot create the volume {name}"))?;
            }
            let disk = find(pool, name).with_context(|| format!("the volume {name} is damaged"))?;
            let found = disk.device.info().bytes();
            ensure!(found == size, "the volume {name} exists with {found} bytes: choose another name");
            Ok(disk)
        })
        .await
    }

    /// Describes content other than files, for a message.
    pub(super) async fn content(&self, handle: &Handle) -> anyhow::Result<String> {
        Ok(match examine(handle, &self.disk).await? {
            DiskContent::Foreign(content) if self.pool.is_none() => {
                format!("{content}{}", content.remedy(&self.disk.name))
            }
            DiskContent::Foreign(_) | DiskContent::Blank => "other data than files".to_owned(),
            DiskContent::Pool(_) => "a pool: name all its disks, and add --volume NAME".to_owned(),
            DiskContent::Unusable(error) => format!("a pool that cannot be used ({error})"),
        })
    }

    pub(super) async fn close(self) -> anyhow::Result<()> {
        close(self.pool, self.lock).await
    }

    async fn probe(&self, handle: &Handle) -> anyhow::Result<()> {
        let PoolDisk { name, device } = self.disk.clone();
        match Files::probe(handle, device).await {
            Err(FilesError::NotFormatted) => bail!("{name} is blank: run `basaltd files format` first"),
            Err(FilesError::Foreign) => bail!("{name} holds {}", self.content(handle).await?),
            probed => probed.with_context(|| format!("cannot open the files on {name}")),
        }
    }

    fn whole(disks: &[PoolDisk]) -> anyhow::Result<Self> {
        let [disk] = disks else { bail!("several disks form a pool: add --volume NAME") };
        Ok(Self { disk: disk.clone(), pool: None, lock: None })
    }

    /// Locks and imports a pool, and lets `choose` name its volume.
    async fn volume(
        handle: &Handle,
        mut disks: Vec<PoolDisk>,
        takeover: Takeover,
        choose: impl AsyncFnOnce(&Pool) -> anyhow::Result<PoolDisk>,
    ) -> anyhow::Result<Self> {
        let lead = lead(handle, &disks).await?;
        let lock = Some(lock(handle, &mut disks, lead, takeover).await?);
        let pool = match import(handle, disks).await {
            Ok(pool) => pool,
            Err(error) => return Err(after_closing(error, close(None, lock).await)),
        };
        match choose(&pool).await {
            Ok(disk) => Ok(Self { disk, pool: Some(pool), lock }),
            Err(error) => Err(after_closing(error, close(Some(pool), lock).await)),
        }
    }
}

/// Returns the index of the disk that has the mount lock of a pool. Writes nothing.
async fn lead(handle: &Handle, disks: &[PoolDisk]) -> anyhow::Result<usize> {
    for (index, disk) in disks.iter().enumerate() {
        if let DiskContent::Pool(found) = examine(handle, disk).await?
            && found.role == Role::Lead
        {
            ensure!(
                found.cluster == NO_CLUSTER,
                "the pool on {} belongs to a cluster: attach the volume to this machine, and name its device",
                disk.name
            );
            return Ok(index);
        }
    }
    inspect(handle, disks.to_vec()).await.context("found no pool for --volume")?;
    bail!("found no pool for --volume: name all its disks")
}

/// Takes the mount lock on one of the disks, and puts all of them under it.
async fn lock(
    handle: &Handle,
    disks: &mut [PoolDisk],
    index: usize,
    takeover: Takeover,
) -> anyhow::Result<MountLock> {
    let PoolDisk { name, device } = disks[index].clone();
    let lock = match MountLock::acquire(handle, device, holder::of(&name), takeover).await {
        Err(error @ LockError::Abandoned(_)) => bail!(
            "cannot use {name}: {error}. If that machine is off or cannot reach this disk again, \
             mount it with --take-over"
        ),
        acquired => acquired.with_context(|| format!("cannot use {name}"))?,
    };
    disks.iter_mut().for_each(|disk| disk.device = lock.guard(Arc::clone(&disk.device)));
    Ok(lock)
}

async fn import(handle: &Handle, disks: Vec<PoolDisk>) -> anyhow::Result<Pool> {
    let found = inspect(handle, disks.clone()).await.context("found no pool for --volume")?;
    let is_whole = found.disks.iter().all(|disk| disk.name.is_some());
    ensure!(is_whole, "the pool has {} disks: name all of them", found.disks.len());
    let pool = Pool::import(handle, NO_CLUSTER, disks).await?;
    if let Err(error) = pool.log_checksums().await {
        tracing::warn!(%error, "the pool does not log its checksums");
    }
    Ok(pool)
}

async fn close(pool: Option<Pool>, lock: Option<MountLock>) -> anyhow::Result<()> {
    let exported = match pool {
        Some(pool) => pool.export().await.context("cannot close the pool"),
        None => Ok(()),
    };
    let Some(lock) = lock else { return exported };
    exported.and(lock.release().await.context("cannot release the mount lock"))
}

/// Returns the error that led to a closing, and logs the closing's own.
fn after_closing(error: anyhow::Error, closed: anyhow::Result<()>) -> anyhow::Error {
    if let Err(error) = closed {
        tracing::warn!("{error:#}");
    }
    error
}

fn find(pool: &Pool, name: &str) -> Option<PoolDisk> {
    pool.volumes().into_iter().find_map(|(_, status)| match status {
        VolumeStatus::Ready(record, device) if record.name == name => {
            Some(PoolDisk { name: format!("the volume {name}"), device })
        }
        _ => None,
    })
}

fn new_pool(disks: Vec<PoolDisk>) -> NewPool {
    NewPool {
        cluster: NO_CLUSTER,
        name: "files".to_owned(),
        revision: Revision::default(),
        extent_bytes: EXTENT_BYTES,
        layout: DiskLayout::Striped,
        disks: disks.into_iter().map(|disk| NewPoolDisk { disk, overwrite_foreign_data: false }).collect(),
    }
}

/// A thick volume, so that the free space of its files is real.
fn new_volume(name: &str, size: u64) -> NewVolume {
    let id = Uuid::new_v4();
    let (nqn, uuid) = (format!("nqn.2014-08.org.nvmexpress:uuid:{id}"), id.into_bytes());
    NewVolume {
        id: VolumeId(id),
        generation: Generation(1),
        epoch: Epoch::default(),
        name: name.to_owned(),
        identity: VolumeIdentity { nqn, nsid: 1, uuid, nguid: uuid, serial: [b' '; 20] },
        size,
        thin: false,
        hidden: false,
        checksums: true,
        key: None,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn a_pool_of_an_earlier_release_gains_the_checksum_log() {
        let folder = tempfile::tempdir().unwrap();
        let paths = [folder.path().join("disk")];
        std::fs::File::create(&paths[0]).unwrap().set_len(64 << 20).unwrap();
        let is_logging = crate::pool::on_disks(&paths, false, |handle, disks| async move {
            let old = Pool::create_without_checksum_log(&handle, new_pool(disks.clone())).await.unwrap();
            old.export().await.unwrap();
            let pool = import(&handle, disks).await.unwrap();
            let is_logging = pool.logs_checksums();
            pool.export().await.unwrap();
            Ok::<_, Infallible>(is_logging)
        });
        assert!(is_logging.unwrap());
    }
}
