//! Block device below the files: a whole disk, or a volume of a pool that belongs to no cluster.

use anyhow::{Context, bail, ensure};
use basalt_lvol::id::{ClusterId, Epoch, Generation, Revision, VolumeId};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES, VolumeIdentity};
use basalt_lvol::{
    DiskContent, NewPool, NewPoolDisk, NewVolume, Pool, PoolDisk, VolumeStatus, examine, inspect,
};
use basalt_reactor::Handle;
use uuid::Uuid;

/// Cluster id of the pools that this command makes; it is stored on their disks. No other pool is imported: a
/// write to a cluster's volume would bypass its mirror, its fence and its encryption.
const NO_CLUSTER: ClusterId = ClusterId(Uuid::from_bytes(*b"basaltd files\0\0\0"));

pub(super) struct Storage {
    /// The disk or the volume.
    pub(super) disk: PoolDisk,
    pool: Option<Pool>,
}

impl Storage {
    pub(super) async fn open(
        handle: &Handle,
        disks: Vec<PoolDisk>,
        volume: Option<&str>,
    ) -> anyhow::Result<Self> {
        let Some(name) = volume else { return Self::whole(&disks) };
        Self::volume(import(handle, disks).await?, name)
    }

    /// Like `open`, but first creates the volume of that name and size, and its pool, unless they exist.
    pub(super) async fn create(
        handle: &Handle,
        disks: Vec<PoolDisk>,
        volume: Option<(&str, u64)>,
    ) -> anyhow::Result<Self> {
        let Some((name, size)) = volume else { return Self::whole(&disks) };
        let pool = match examine(handle, &disks[0]).await? {
            DiskContent::Pool(_) => import(handle, disks).await?,
            _ => Pool::create(handle, new_pool(disks)).await?,
        };
        if find(&pool, name).is_none() {
            let created = pool.create_volume(new_volume(name, size)).await;
            created.with_context(|| format!("cannot create the volume {name}"))?;
        }
        let storage = Self::volume(pool, name)?;
        let found = storage.disk.device.info().bytes();
        ensure!(found == size, "the volume {name} exists with {found} bytes: choose another name");
        Ok(storage)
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
        let Some(pool) = self.pool else { return Ok(()) };
        pool.export().await.context("cannot close the pool")
    }

    fn whole(disks: &[PoolDisk]) -> anyhow::Result<Self> {
        let [disk] = disks else { bail!("several disks form a pool: add --volume NAME") };
        Ok(Self { disk: disk.clone(), pool: None })
    }

    fn volume(pool: Pool, name: &str) -> anyhow::Result<Self> {
        let disk = find(&pool, name).with_context(|| {
            format!("the pool has no intact volume {name:?}: `basaltd pool inspect` lists its volumes")
        })?;
        Ok(Self { disk, pool: Some(pool) })
    }
}

async fn import(handle: &Handle, disks: Vec<PoolDisk>) -> anyhow::Result<Pool> {
    let found = inspect(handle, disks.clone()).await.context("found no pool for --volume")?;
    ensure!(
        found.cluster == NO_CLUSTER,
        "the pool {} belongs to a cluster: attach the volume to this machine, and name its device",
        found.name
    );
    let is_whole = found.disks.iter().all(|disk| disk.name.is_some());
    ensure!(is_whole, "the pool has {} disks: name all of them", found.disks.len());
    Ok(Pool::import(handle, NO_CLUSTER, disks).await?)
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
