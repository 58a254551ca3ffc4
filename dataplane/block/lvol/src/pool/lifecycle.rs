//! Lifecycle of a pool in service: resume after a failure, shutdown, export.

use std::sync::Arc;

use super::{Pool, Volume};
use crate::error::ReadOnlyReason;
use crate::id::VolumeId;
use crate::volume::LogicalVolume;

impl Pool {
    /// Tries to make the pool writable again after a failed write of metadata. Interrupted creations and
    /// deletions are complete then.
    ///
    /// # Errors
    /// The pool is still read-only, perhaps for another reason.
    pub async fn resume(&self) -> Result<(), ReadOnlyReason> {
        self.inner.resume().await?;
        self.complete_table().await;
        Ok(())
    }

    /// Prepares for the process to exit, which a power-off may follow: makes everything durable, and from
    /// then on allows only flushed journal groups. Host I/O may continue meanwhile.
    ///
    /// # Errors
    /// A write failed. Data that hosts have flushed is durable nevertheless.
    pub async fn prepare_for_shutdown(&self) -> Result<(), ReadOnlyReason> {
        self.inner.shared.allow_unflushed_groups(false);
        let synced = self.inner.sync().await;
        self.inner.close_regions().await;
        synced
    }

    /// Writes a checkpoint, so that older copies of the disks have a lower [`Pool::last_checkpoint`].
    ///
    /// # Errors
    /// The pool is read-only.
    pub async fn outdate_copies(&self) -> Result<(), ReadOnlyReason> {
        self.inner.checkpoint().await
    }

    /// Exports the pool: removes all volumes, and writes everything into a checkpoint. The pool is read-only
    /// afterwards.
    ///
    /// # Errors
    /// A write failed. The pool is read-only, and its next import is as after a crash.
    pub async fn export(&self) -> Result<(), ReadOnlyReason> {
        let devices: Vec<Arc<LogicalVolume>> = {
            let state = self.inner.state.borrow();
            state.volumes.values().filter_map(Volume::data).filter_map(|data| data.device.clone()).collect()
        };
        let ids: Vec<VolumeId> = devices.iter().map(|device| device.id()).collect();
        devices.iter().for_each(|device| device.remove());
        for id in ids {
            self.inner.retry_waiting(id);
            self.inner.quiesce(id).await;
        }
        self.inner.stop_compaction().await;
        self.inner.close_regions().await;
        self.inner.export_checkpoint().await
    }
}
