//! Repair of a pool that is not in service.

use basalt_reactor::Handle;

use super::{Inspection, Remedy, cluster_of, inspect};
use crate::disk::{DiskIo, PoolDisk};
use crate::error::{DiskRefusal, ImportError, ReadOnlyReason};
use crate::pool::{Inner, Pool, PoolHealth, Volume};

/// Repairs a pool: rewrites damaged copies from intact ones, and accepts the loss of a damaged journal.
///
/// Returns the findings that are left. Writes nothing if no finding can be repaired, or the pool has features
/// that this program does not know.
///
/// # Errors
/// As for [`inspect`], or a write failed.
pub async fn repair(handle: &Handle, disks: Vec<PoolDisk>) -> Result<Inspection, ImportError> {
    let before = inspect(handle, disks.clone()).await?;
    if before.findings.iter().all(|finding| finding.remedy == Remedy::ByHand) {
        return Ok(before);
    }
    let cluster = cluster_of(handle, &disks).await?;
    for disk in &disks {
        let io = DiskIo::open(handle, disk).map_err(DiskRefusal::Fault)?;
        // Rewrites both slots. The checkpoint below does so for the lead only.
        if let Ok(superblock) = io.read_superblock().await?
            && !superblock.read_only
        {
            io.write_superblock(&superblock).await?;
        }
    }
    let pool = Pool::import(handle, cluster, disks.clone()).await?;
    if let PoolHealth::ReadOnly(ReadOnlyReason::JournalDamaged) = pool.health() {
        pool.inner.accept_loss();
    }
    if let PoolHealth::Online = pool.health() {
        // The inspection below reports a failure.
        match before.exported {
            true => drop(pool.export().await),
            false => drop(pool.inner.checkpoint().await),
        }
    }
    drop(pool);
    inspect(handle, disks).await
}

impl Inner {
    /// Makes a pool with a damaged journal writable. The lost changes stay lost. Replicas lose their records,
    /// as any region may differ now.
    fn accept_loss(&self) {
        let mut state = self.state.borrow_mut();
        state.read_only = None;
        for data in state.volumes.values_mut().filter_map(Volume::data_mut) {
            if data.record.replica.pages.take().is_some() {
                data.record_pages = None;
                data.touch();
            }
        }
    }
}
