//! Disks of a pool that is not in service, as they are through its cache.

use basalt_cache::{Cache, CacheError, FastDisk};
use basalt_lvol::layout::Superblock;
use basalt_lvol::{DiskContent, DiskFault, PoolDisk, examine};
use basalt_reactor::Handle;
use thiserror::Error;

use super::{PoolCache, anchor, setup};

/// Reason why a pool cannot be read through its cache.
#[derive(Debug, Error)]
pub enum OfflineError {
    /// Disk of the pool that cannot be read.
    #[error(transparent)]
    Disk(#[from] DiskFault),
    /// Cache that may have dirty data, and does not open.
    #[error("the pool's newest data is in its cache, which cannot be used: {0}")]
    Cache(CacheError),
}

/// Disks of a pool for the offline tools and for an inventory. They fail all requests once this is dropped.
#[derive(Debug)]
pub struct OfflineDisks {
    /// The pool's disks, in the order in which they were given.
    pub disks: Vec<PoolDisk>,
    cache: Option<Cache>,
}

impl OfflineDisks {
    /// Puts `disks` behind their cache, if their lead names one and `fast` disks are given. With `read_only`
    /// nothing is written, and a cache without dirty data is not needed.
    ///
    /// # Errors
    /// A disk cannot be read, or a cache with dirty data does not open.
    pub async fn open(
        handle: &Handle,
        disks: Vec<PoolDisk>,
        fast: Vec<PoolDisk>,
        read_only: bool,
    ) -> Result<Self, OfflineError> {
        let mut found: Vec<(&str, Box<Superblock>)> = Vec::new();
        for disk in disks.iter().filter(|_| !fast.is_empty()) {
            if let DiskContent::Pool(superblock) = examine(handle, disk).await? {
                found.push((&disk.name, superblock));
            }
        }
        let switches = PoolCache::default();
        let behind: Vec<_> = disks.iter().map(|disk| switches.wrap(disk.clone())).collect();
        let labelled = switches.labelled(found.iter().map(|(path, found)| (*path, &**found)).collect());
        let Some((label, slow)) = labelled.filter(|(label, _)| label.dirty || !read_only) else {
            return Ok(Self { disks, cache: None });
        };
        let fast = fast.into_iter().map(|PoolDisk { name, device }| FastDisk { name, device }).collect();
        let (setup, label) = (setup(handle, fast, slow), anchor::for_cache(label));
        let cache = match read_only {
            true => Cache::view(handle, setup, label).await.map(Some),
            false => Cache::open(handle, setup, label).await,
        };
        Ok(Self { disks: behind, cache: cache.map_err(OfflineError::Cache)? })
    }

    /// Waits until the cache uses no disk any more. It stays attached.
    pub async fn close(self) {
        if let Some(cache) = self.cache {
            cache.close().await;
        }
    }
}
