//! Reader of a committed snapshot: its data, and its changes since another one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::BlockSize;
use basalt_ids::VolumeId;
use basalt_lvol::layout::{PAGE_BYTES, VolumeRecord};
use basalt_lvol::{Change, LogicalVolume, PoolClient, VolumeStatus};
use basalt_replica_wire::LOST_AFTER;

use super::transfer::{Transfer, check_transfer};
use super::{AccessError, SnapshotAccess, listed};
use crate::integrity::mismatched_pages;
use crate::node::Node;
use crate::replication::{ReplicaSpec, holds};

/// Most changes in a page, whatever the caller asks for.
const PAGE_CHANGES_MAX: usize = 1 << 16;
/// Leaves of the extent map after which a page ends. The reactor does other work between any two.
const PAGE_LEAVES_MAX: usize = 256;

/// Page of changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// Changes in ascending order. Any page may be empty.
    pub changes: Vec<Change>,
    /// Offset of the next page; `None` after the last one.
    pub next: Option<u64>,
}

/// Reader of a snapshot. It does not keep the snapshot from being deleted.
#[derive(Clone, Debug)]
pub struct SnapshotReader {
    access: SnapshotAccess,
    id: VolumeId,
    size: u64,
    block_size: u32,
}

impl SnapshotAccess {
    /// Opens a snapshot.
    ///
    /// # Errors
    /// [`AccessError::NotHere`] unless this node has all of its committed content.
    pub async fn open(&self, id: VolumeId) -> Result<SnapshotReader, AccessError> {
        let access = self.clone();
        self.call(move |node| async move {
            let Held { record, block, .. } = Held::find(&node, id)?;
            Ok(SnapshotReader { access, id, size: record.size, block_size: block.bytes() })
        })
        .await
    }
}

impl SnapshotReader {
    /// Size of the snapshot in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Block size in bytes that the hosts of its volume see.
    #[must_use]
    pub fn block_size(&self) -> u32 {
        self.block_size
    }

    /// Lists up to `count_max` changes since `base`, beginning at the byte `from`. Without a base it lists
    /// the allocated ranges. A smaller base counts as padded with zeroes.
    ///
    /// # Errors
    /// [`AccessError::BaseAbsent`] unless the base is in the same pool.
    pub async fn changes(
        &self,
        base: Option<VolumeId>,
        from: u64,
        count_max: usize,
    ) -> Result<Changes, AccessError> {
        let (id, count_max) = (self.id, count_max.clamp(1, PAGE_CHANGES_MAX));
        self.access.call(move |node| async move { page(&node, id, base, from, count_max).await }).await
    }

    /// Reads whole pages of 4 KiB, and verifies their checksums if they have any. Ciphertext stays as it is.
    /// Returns the data with zeroes in place of lost pages, and the offsets of those.
    ///
    /// A page is lost if it stays bad for [`LOST_AFTER`], and no other holder has it. So is an unverified
    /// page on which the holders are tied.
    ///
    /// # Errors
    /// [`AccessError::BadBlock`]; [`AccessError::NotHere`] once the snapshot is deleted.
    pub async fn read(&self, offset: u64, bytes: usize) -> Result<(Vec<u8>, Vec<u64>), AccessError> {
        self.read_into(offset, bytes, Vec::new()).await
    }

    /// Same as [`Self::read`], in the memory of an earlier read.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub async fn read_into(
        &self,
        offset: u64,
        bytes: usize,
        mut data: Vec<u8>,
    ) -> Result<(Vec<u8>, Vec<u64>), AccessError> {
        check_transfer(offset, bytes, self.size)?;
        // Memory that is filled here causes no page faults on the reactor. Zeroes would be mapped lazily.
        data.resize(bytes, u8::MAX);
        let id = self.id;
        let read = self.access.call(move |node| async move {
            let tied = compare_unverified(&node, id, offset..offset + bytes as u64).await?;
            let mut bad = read(&node, id, offset, &mut data).await?;
            for pause in [Duration::ZERO, LOST_AFTER] {
                if bad.is_empty() {
                    break;
                }
                node.handle.sleep(pause).await;
                repair(&node, id, &bad).await?;
                let (before, pages) = (
                    std::mem::take(&mut bad),
                    (offset..).step_by(PAGE_BYTES).zip(data.chunks_mut(PAGE_BYTES)),
                );
                for (at, page) in pages.filter(|(at, _)| before.binary_search(at).is_ok()) {
                    bad.extend(read(&node, id, at, page).await?);
                }
            }
            for (at, page) in (offset..).step_by(PAGE_BYTES).zip(data.chunks_mut(PAGE_BYTES)) {
                if let (true, Err(place)) = (tied.contains(&at), bad.binary_search(&at)) {
                    page.fill(0);
                    bad.insert(place, at);
                }
            }
            Ok((data, bad))
        });
        read.await
    }
}

async fn read(node: &Node, id: VolumeId, offset: u64, data: &mut [u8]) -> Result<Vec<u64>, AccessError> {
    let transfer = Transfer::open(&node.handle, &Held::find(node, id)?.device)?;
    match transfer.read(offset, data).await {
        Ok(bad) => Ok(bad),
        Err(error) => Held::find(node, id).and(Err(error.into())),
    }
}

/// Compares the pages that a crash has left unverified with the other holders. Returns those that are tied.
async fn compare_unverified(node: &Node, id: VolumeId, range: Range<u64>) -> Result<Vec<u64>, AccessError> {
    let device = Held::find(node, id)?.device;
    if !device.has_checksums() || !has_other_holders(node, id)? {
        return Ok(Vec::new());
    }
    match mismatched_pages(&device.verifier(&node.handle), range).await {
        Ok(pages) => repair(node, id, &pages).await,
        Err(error) => Held::find(node, id).and(Err(error.into())),
    }
}

/// Fetches pages from the other holders, if there are any, and returns those that none can settle. Without
/// checksums that fails, and the backup goes on at another holder.
async fn repair(node: &Node, id: VolumeId, pages: &[u64]) -> Result<Vec<u64>, AccessError> {
    if pages.is_empty() || !has_other_holders(node, id)? {
        return Ok(Vec::new());
    }
    node.integrity.repair(id, pages).await.map_err(|cause| AccessError::BadBlock { offset: pages[0], cause })
}

fn has_other_holders(node: &Node, id: VolumeId) -> Result<bool, AccessError> {
    Ok(ReplicaSpec::of(&listed(node, id)?.0).is_some_and(|spec| !spec.is_last_in_sync()))
}

/// Committed snapshot in a pool of this node.
pub(super) struct Held {
    pub(super) record: VolumeRecord,
    pool: PoolClient,
    device: Arc<LogicalVolume>,
    block: BlockSize,
}

impl Held {
    pub(super) fn find(node: &Node, id: VolumeId) -> Result<Self, AccessError> {
        let (wanted, pool) = listed(node, id)?;
        let spec = ReplicaSpec::of(&wanted);
        let is_committed = spec.is_none_or(|spec| holds(&pool, spec));
        match pool.volume(id) {
            Some(VolumeStatus::Ready(record, device)) if record.flags.snapshot && is_committed => {
                let block = spec.and_then(ReplicaSpec::block_size).unwrap_or(pool.block_size());
                Ok(Self { record, pool, device, block })
            }
            _ => Err(AccessError::NotHere(id)),
        }
    }

    /// Finds the base for a snapshot in `pool`.
    pub(super) fn base(node: &Node, id: VolumeId, pool: &PoolClient) -> Result<Self, AccessError> {
        Self::find(node, id).ok().filter(|base| base.pool.id() == pool.id()).ok_or(AccessError::BaseAbsent)
    }
}

async fn page(
    node: &Node,
    id: VolumeId,
    base: Option<VolumeId>,
    from: u64,
    count_max: usize,
) -> Result<Changes, AccessError> {
    let (mut changes, mut next) = (Vec::new(), Some(from));
    for _ in 0..PAGE_LEAVES_MAX {
        let Some(from) = next.filter(|_| changes.len() <= count_max) else { break };
        let pool = Held::find(node, id)?.pool;
        if let Some(base) = base {
            Held::base(node, base, &pool)?;
        }
        // The pool may delete an expendable base at any moment, from any thread.
        next = pool.next_snapshot_changes(id, base, from, &mut changes).await.map_err(|error| {
            base.and_then(|base| Held::base(node, base, &pool).err()).unwrap_or_else(|| error.into())
        })?;
        node.handle.yield_now().await;
    }
    let next = changes.get(count_max).map(|change| change.range.start).or(next);
    changes.truncate(count_max);
    Ok(Changes { changes, next })
}
