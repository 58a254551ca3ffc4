//! Full copies of snapshots: thick volumes that begin with a snapshot's data and share nothing with it.

use std::cell::RefCell;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_clock::mark;
use futures::{StreamExt, stream};

use super::volumes::NewVolume;
use super::{Inner, Pool};
use crate::disk::{DiskIo, PoolDisk};
use crate::error::VolumeError;
use crate::extent_allocator::ExtentRun;
use crate::id::VolumeId;
use crate::volume::LogicalVolume;

/// Most extents that one copy has in flight. Bounds its memory and its share of the disks' queues.
const COPY_DEPTH: usize = 4;

impl Pool {
    /// Creates a thick volume with the data of a snapshot. No checkpoint names the volume before all of its
    /// data is durable.
    pub(super) async fn copy_snapshot(
        &self,
        snapshot: VolumeId,
        new: NewVolume,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let source = {
            let mut state = self.inner.state.borrow_mut();
            let data = state.snapshot_to_clone(snapshot, &new)?;
            let device: Arc<dyn BlockDevice> = data.device.clone().ok_or(VolumeError::NotFound(snapshot))?;
            PoolDisk { name: format!("snapshot {}", data.record.name), device }
        };
        let source = DiskIo::open(&self.inner.handle, &source)?;
        let copy =
            self.create_filled(new, async |runs| self.inner.copy(snapshot, &source, runs).await).await?;
        mark!("lvol-snapshot-copied");
        Ok(copy)
    }
}

impl Inner {
    /// Copies a snapshot durably into zeroed extents. After an error it waits for the writes in flight: their
    /// space is freed next.
    async fn copy(&self, snapshot: VolumeId, source: &DiskIo, runs: &[ExtentRun]) -> Result<(), VolumeError> {
        let targets = runs.iter().flat_map(|run| {
            (0..u64::from(run.extents)).map(|at| ExtentRun { first: run.first + at, extents: 1, ..*run })
        });
        let result = RefCell::new(Ok(()));
        let copies = (0..source.bytes().div_ceil(self.shared.extent_bytes))
            .zip(targets)
            .take_while(|_| result.borrow().is_ok())
            .map(|(extent, target)| self.copy_extent(snapshot, source, extent, target));
        let mut running = stream::iter(copies).buffer_unordered(COPY_DEPTH);
        while let Some(copied) = running.next().await {
            if result.borrow().is_ok() {
                *result.borrow_mut() = copied;
            }
        }
        result.replace(Ok(()))?;
        Ok(self.flush_disks_of(runs).await?)
    }

    /// Copies one extent, unless the snapshot maps nothing of it.
    async fn copy_extent(
        &self,
        snapshot: VolumeId,
        source: &DiskIo,
        extent: u64,
        target: ExtentRun,
    ) -> Result<(), VolumeError> {
        let chunks = self.state.borrow_mut().ready_mut(snapshot).map(|data| data.map.get(extent).0);
        if chunks.ok_or(VolumeError::NotFound(snapshot))?.is_unmapped() {
            return Ok(());
        }
        let (disk, offset, bytes) =
            self.locate(&target).expect("only disks that are present have free extents");
        let from = extent * bytes;
        let content = source.read(from, bytes.min(source.bytes() - from)).await?;
        Ok(disk.write(offset, &content).await?)
    }
}
