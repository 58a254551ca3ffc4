//! Disk discovery: opens the disks for an import, and finds the index of each in its pool.

use std::collections::BTreeMap;
use std::rc::Rc;

use basalt_bdev::BlockSize;
use basalt_reactor::Handle;

use crate::disk::{DiskContent, DiskIo, PoolDisk};
use crate::error::{DiskRefusal, ImportError};
use crate::id::ClusterId;
use crate::layout::{DiskRecord, Superblock, SuperblockError};

/// Open disk of a pool of this cluster.
pub(super) struct DiscoveredDisk {
    pub(super) io: Rc<DiskIo>,
    pub(super) superblock: Superblock,
}

impl DiscoveredDisk {
    pub(super) async fn read(
        handle: &Handle,
        disk: &PoolDisk,
        cluster: ClusterId,
    ) -> Result<Self, DiskRefusal> {
        let io = DiskIo::open(handle, disk)?;
        // Flush first: the previous process's last writes may still be in a volatile cache, and nothing that
        // is read here may be lost later.
        io.flush().await?;
        let disk = io.name.clone();
        let mut superblock = match io.examine().await? {
            DiskContent::Pool(superblock) => *superblock,
            DiskContent::Blank => return Err(DiskRefusal::Blank { disk }),
            DiskContent::Foreign(content) => return Err(DiskRefusal::Foreign { disk, content }),
            DiskContent::Unusable(source) => return Err(DiskRefusal::Unusable { disk, source }),
        };
        if superblock.cluster != cluster {
            return Err(DiskRefusal::OtherCluster { disk, cluster: superblock.cluster });
        }
        if superblock.cache.is_some_and(|label| label.dirty) {
            return Err(DiskRefusal::Unusable { disk, source: SuperblockError::DirtyCache });
        }
        superblock.read_only |= superblock.cache.is_some();
        if io.bytes() < superblock.geometry.device_bytes {
            let (bytes, expected) = (io.bytes(), superblock.geometry.device_bytes);
            return Err(DiskRefusal::Shrunk { disk, bytes, expected });
        }
        // Metadata and volumes use the pool's block, also on a device with smaller ones.
        let pool_block_bytes = superblock.geometry.block_bytes;
        let block = BlockSize::new(pool_block_bytes).filter(|block| *block >= io.block());
        let Some(block) = block else {
            return Err(DiskRefusal::BlocksTooLarge {
                disk,
                block_bytes: io.block().bytes(),
                pool_block_bytes,
            });
        };
        if !io.can_transfer_chunk() {
            return Err(io.unsuitable());
        }
        Ok(Self { io: Rc::new(io.in_blocks_of(handle, block)?), superblock })
    }
}

/// Checks that all disks belong to one pool, and each is there once. If a member and a stale copy of it are
/// both there, the copy is dropped.
pub(super) fn check_same_pool(found: &mut Vec<DiscoveredDisk>) -> Result<(), ImportError> {
    let mut latest = BTreeMap::new();
    for DiscoveredDisk { superblock, .. } in found.iter() {
        let last_import = latest.entry(superblock.disk).or_insert(0);
        *last_import = superblock.last_import.max(*last_import);
    }
    found.retain(|DiscoveredDisk { superblock, .. }| {
        latest.get(&superblock.disk) == Some(&superblock.last_import)
    });
    for (index, disk) in found.iter().enumerate() {
        let pool = found[0].superblock.pool;
        if disk.superblock.pool != pool {
            let refusal = DiskRefusal::OtherPool { disk: disk.io.name.clone(), pool: disk.superblock.pool };
            return Err(refusal.into());
        }
        let twin = found[..index].iter().find(|other| other.superblock.disk == disk.superblock.disk);
        if let Some(twin) = twin {
            let (first, second) = (twin.io.name.clone(), disk.io.name.clone());
            return Err(DiskRefusal::Duplicate { first, second }.into());
        }
    }
    Ok(())
}

/// Puts the disks at the indexes that the root lists for them.
pub(super) fn assign_disks(
    found: Vec<DiscoveredDisk>,
    records: &[DiskRecord],
) -> Result<Vec<Option<DiscoveredDisk>>, ImportError> {
    let mut present: Vec<Option<DiscoveredDisk>> = records.iter().map(|_| None).collect();
    for disk in found {
        let superblock = &disk.superblock;
        let index = records.iter().position(|record| record.id == superblock.disk);
        let agrees = |index: usize| {
            let (record, geometry) = (&records[index], &superblock.geometry);
            superblock.disk_index as usize == index
                && record.data_offset == geometry.data_offset
                && record.metadata_pages == geometry.metadata_pages()
                && record.extents <= geometry.extents
        };
        match index {
            Some(index) if agrees(index) => present[index] = Some(disk),
            Some(_) | None => return Err(ImportError::UnlistedDisk(disk.io.name.clone())),
        }
    }
    Ok(present)
}
