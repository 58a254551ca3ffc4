//! Full copies of snapshots: thick volumes that begin with a snapshot's data and share nothing with it.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::IoError;
use basalt_clock::mark;
use basalt_dma::Buffer;
use basalt_replica_wire::PageCheck;
use futures::{StreamExt, stream};

use super::volumes::NewVolume;
use super::{Inner, Pool};
use crate::checksums::length;
use crate::disk::{DiskIo, PoolDisk};
use crate::error::{DiskFault, VolumeError};
use crate::extent_allocator::ExtentRun;
use crate::id::VolumeId;
use crate::layout::PAGE_BYTES;
use crate::layout::checksums::Entry;
use crate::slow_path::Verifier;
use crate::volume::LogicalVolume;

/// Most extents that one copy has in flight. Bounds its memory and its share of the disks' queues.
const COPY_DEPTH: usize = 4;

/// Snapshot that is being copied.
struct Source {
    name: String,
    has_checksums: bool,
    data: DiskIo,
    /// Present if both have checksums. Bad units are then copied as poison.
    verifier: Option<Verifier>,
    copy: VolumeId,
}

impl Source {
    /// Error for a failed read without a verifier.
    fn unreadable(&self, fault: DiskFault) -> VolumeError {
        if self.has_checksums && fault.source == IoError::Medium.into() {
            VolumeError::SnapshotDamaged(self.name.clone())
        } else {
            fault.into()
        }
    }
}

impl Pool {
    /// Creates a thick volume with the data of a snapshot. No checkpoint names the volume before all of its
    /// data is durable.
    pub(super) async fn copy_snapshot(
        &self,
        snapshot: VolumeId,
        new: NewVolume,
    ) -> Result<Arc<LogicalVolume>, VolumeError> {
        let (name, device) = {
            let mut state = self.inner.state.borrow_mut();
            let data = state.snapshot_to_clone(snapshot, &new)?;
            (data.record.name.clone(), data.device.clone().ok_or(VolumeError::NotFound(snapshot))?)
        };
        let has_checksums = device.has_checksums();
        let verifier = (new.checksums && has_checksums).then(|| device.verifier(&self.inner.handle));
        let data = DiskIo::open(&self.inner.handle, &PoolDisk { name: format!("snapshot {name}"), device })?;
        let source = Source { name, has_checksums, data, verifier, copy: new.id };
        let copy =
            self.create_filled(new, async |runs| self.inner.copy(snapshot, &source, runs).await).await?;
        mark!("lvol-snapshot-copied");
        Ok(copy)
    }
}

impl Inner {
    /// Copies a snapshot durably into zeroed extents. After an error it waits for the writes in flight: their
    /// space is freed next.
    async fn copy(
        self: &Rc<Self>,
        snapshot: VolumeId,
        source: &Source,
        runs: &[ExtentRun],
    ) -> Result<(), VolumeError> {
        let targets = runs.iter().flat_map(|run| {
            (0..u64::from(run.extents)).map(|at| ExtentRun { first: run.first + at, extents: 1, ..*run })
        });
        let result = RefCell::new(Ok(()));
        let copies = (0..source.data.bytes().div_ceil(self.shared.extent_bytes))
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
        self: &Rc<Self>,
        snapshot: VolumeId,
        source: &Source,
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
        let count = bytes.min(source.data.bytes() - from);
        let (content, checks) = match &source.verifier {
            Some(verifier) => {
                verifier.salvage_with_checks(from..from + count).await.map_err(source.data.fault("read"))?
            }
            None => {
                let content =
                    source.data.read(from, count).await.map_err(|fault| source.unreadable(fault))?;
                (Buffer::copy_of(&content), Vec::new())
            }
        };
        disk.write(offset, &content).await?;
        if self.records_checksums(source.copy) {
            let first = self.units_of(&target).start;
            let entry = |nth| match (content.chunks(PAGE_BYTES).nth(nth), checks.get(nth)) {
                (Some(_), None | Some(PageCheck::Unverified(_))) => Entry::UNKNOWN,
                (page, _) => self.shared.checksums.entry_of(page.unwrap_or(&[0; PAGE_BYTES])),
            };
            self.set_entries(vec![self.units_of(&target)], |unit| entry(length(unit - first))).await?;
        }
        Ok(())
    }
}
