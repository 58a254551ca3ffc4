//! Creation of a pool.

use std::rc::Rc;

use basalt_bdev::BlockSize;
use basalt_clock::mark;
use basalt_reactor::Handle;
use uuid::Builder;

use super::Pool;
use super::page_encoder::{PageBytes, PageEncoder};
use crate::disk::{DiskContent, DiskIo, PoolDisk};
use crate::error::{CreateError, DiskRefusal, ImportError, MixedBlocks};
use crate::id::{ClusterId, DiskId, PoolId, Revision};
use crate::layout::{
    AllocationBitmap, BitmapSpans, DISKS_MAX, DiskGeometry, DiskLayout, DiskRecord, EXTENT_BYTES_MAX,
    EXTENT_BYTES_MIN, PAGE_BYTES, POOL_NAME_BYTES_MAX, Role, Root, Superblock,
};
use crate::page_allocator::PageAllocator;

/// Description of a new pool.
#[derive(Clone, Debug)]
pub struct NewPool {
    /// Cluster that it belongs to.
    pub cluster: ClusterId,
    /// Name, at most 64 bytes.
    pub name: String,
    /// Revision of the desired state that asks for it.
    pub revision: Revision,
    /// Size of an extent in bytes: a power of two from 64 KiB to 1 MiB.
    pub extent_bytes: u64,
    /// Layout of the disks.
    pub layout: DiskLayout,
    /// Disks, the lead first: 1 to 64 with the same block size.
    pub disks: Vec<NewPoolDisk>,
}

/// Disk for a new pool.
#[derive(Clone, Debug)]
pub struct NewPoolDisk {
    /// Device and name.
    pub disk: PoolDisk,
    /// Allows foreign data to be overwritten, but never a disk of a pool.
    pub overwrite_foreign_data: bool,
}

/// Disk that was checked and may be written.
pub(super) struct PreparedDisk {
    pub(super) io: DiskIo,
    pub(super) geometry: DiskGeometry,
    pub(super) id: DiskId,
    pub(super) wipe: bool,
}

impl Pool {
    /// Creates a pool. Its disks must be blank, hold foreign data that may be overwritten, or be left from a
    /// creation that was interrupted. A disk of another pool is always refused: it must be wiped first.
    ///
    /// # Errors
    /// The disk that was refused or failed. After a refusal nothing was written; after a fault the creation
    /// can be repeated.
    pub async fn create(handle: &Handle, new: NewPool) -> Result<Self, CreateError> {
        Self::create_with(handle, new, true).await
    }

    /// Same as [`Self::create`], but release 0.3.0 can write the pool too. Until [`Self::log_checksums`], a
    /// crash leaves all data of open regions unverified.
    ///
    /// # Errors
    /// As for [`Self::create`].
    pub async fn create_without_checksum_log(handle: &Handle, new: NewPool) -> Result<Self, CreateError> {
        Self::create_with(handle, new, false).await
    }

    async fn create_with(handle: &Handle, new: NewPool, logs_checksums: bool) -> Result<Self, CreateError> {
        if new.disks.is_empty() || new.disks.len() > DISKS_MAX {
            return Err(CreateError::DiskCount(new.disks.len()));
        }
        if new.name.len() > POOL_NAME_BYTES_MAX {
            return Err(CreateError::NameTooLong(new.name.len()));
        }
        let fits = new.extent_bytes.is_power_of_two()
            && (EXTENT_BYTES_MIN..=EXTENT_BYTES_MAX).contains(&new.extent_bytes);
        if !fits {
            return Err(CreateError::ExtentBytes(new.extent_bytes));
        }
        let mut disks = Vec::with_capacity(new.disks.len());
        for (index, disk) in new.disks.iter().enumerate() {
            disks.push(prepare_disk(handle, disk, new.cluster, new.extent_bytes, index == 0).await?);
        }
        for disk in &disks {
            same_blocks(&disk.io, disks[0].io.block())?;
        }
        let pool = PoolId(random_uuid(handle));
        write_pool(&new, pool, &disks, logs_checksums).await?;
        drop(disks);
        let members = new.disks.into_iter().map(|disk| disk.disk).collect();
        Self::import(handle, new.cluster, members).await.map_err(|error| match error {
            ImportError::Disk(refusal) => CreateError::Disk(refusal),
            ImportError::LeadMissing | ImportError::UnlistedDisk(_) | ImportError::Damaged(_) => {
                CreateError::NotReadBack(Box::new(error))
            }
        })
    }
}

pub(super) async fn prepare_disk(
    handle: &Handle,
    new: &NewPoolDisk,
    cluster: ClusterId,
    extent_bytes: u64,
    lead: bool,
) -> Result<PreparedDisk, DiskRefusal> {
    let io = DiskIo::open(handle, &new.disk)?;
    let block_bytes = io.block().bytes();
    let geometry = match lead {
        true => DiskGeometry::lead(io.bytes(), block_bytes, extent_bytes),
        false => DiskGeometry::member(io.bytes(), block_bytes, extent_bytes),
    };
    let geometry = geometry.filter(|_| io.can_transfer_chunk()).ok_or_else(|| io.unsuitable())?;
    let disk = io.name.clone();
    let wipe = match io.examine().await? {
        DiskContent::Blank => false,
        DiskContent::Foreign(_) if new.overwrite_foreign_data => true,
        DiskContent::Foreign(content) => return Err(DiskRefusal::Foreign { disk, content }),
        DiskContent::Unusable(source) => return Err(DiskRefusal::Unusable { disk, source }),
        DiskContent::Pool(found) if found.cluster != cluster => {
            return Err(DiskRefusal::OtherCluster { disk, cluster: found.cluster });
        }
        DiskContent::Pool(found) if found.role == Role::MemberInCreation => {
            mark!("lvol-creation-resumed");
            true
        }
        DiskContent::Pool(found) => return Err(DiskRefusal::OtherPool { disk, pool: found.pool }),
    };
    Ok(PreparedDisk { io, geometry, id: DiskId(random_uuid(handle)), wipe })
}

/// Refuses a disk whose logical block differs from the pool's.
pub(super) fn same_blocks(disk: &DiskIo, pool: BlockSize) -> Result<(), MixedBlocks> {
    if disk.block() == pool {
        return Ok(());
    }
    let (block_bytes, pool_block_bytes) = (disk.block().bytes(), pool.bytes());
    Err(MixedBlocks { disk: disk.name.clone(), block_bytes, pool_block_bytes })
}

/// Writes the members with [`Role::MemberInCreation`], then the lead. The import makes them full members.
async fn write_pool(
    new: &NewPool,
    pool: PoolId,
    disks: &[PreparedDisk],
    logs_checksums: bool,
) -> Result<(), CreateError> {
    for disk in disks.iter().filter(|disk| disk.wipe) {
        disk.io.remove_labels().await?;
    }
    for (index, disk) in (0..).zip(disks).skip(1) {
        let superblock = superblock_of(new.cluster, pool, disk, index, Role::MemberInCreation);
        disk.io.write_superblock(&superblock).await?;
    }
    let lead = &disks[0];
    let superblock = superblock_of(new.cluster, pool, lead, 0, Role::Lead);
    let pages = Rc::new(PageAllocator::default());
    pages.add_area(lead.geometry.metadata_pages());
    let sequence = superblock.sequence;
    let mut encoder = PageEncoder { pages: &pages, pool, sequence, encoded: PageBytes::new() };
    let extents: Vec<u64> = disks.iter().map(|disk| disk.geometry.extents).collect();
    let root = Root {
        name: new.name.clone(),
        layout: new.layout,
        import_count: 0,
        revision: new.revision,
        disks: disks.iter().map(PreparedDisk::record).collect(),
        volumes: 0,
        directory: None,
        first_group: 1,
        allocation_bitmap: Some(AllocationBitmap::new(BitmapSpans::of(&extents), std::iter::empty())),
    };
    let (twin, _guards) = encoder.root(&root).expect("an empty area has room for a root");
    for (number, bytes) in encoder.encoded {
        let offset = lead.geometry.metadata_offset + number.index() * PAGE_BYTES as u64;
        lead.io.write(offset, &bytes).await?;
    }
    lead.io.flush().await?;
    lead.io.write_superblock(&Superblock { root: Some(twin), logs_checksums, ..superblock }).await?;
    Ok(())
}

pub(super) fn superblock_of(
    cluster: ClusterId,
    pool: PoolId,
    disk: &PreparedDisk,
    index: u32,
    role: Role,
) -> Superblock {
    Superblock {
        cluster,
        pool,
        disk: disk.id,
        sequence: 1,
        role,
        disk_index: index,
        geometry: disk.geometry,
        root: None,
        exported: false,
        last_import: 0,
        has_replicas: false,
        has_keys: false,
        has_checksums: false,
        allocates_by_chunk: role == Role::Lead,
        logs_checksums: false,
        allows_intents: false,
        cache: None,
        read_only: false,
    }
}

impl PreparedDisk {
    pub(super) fn record(&self) -> DiskRecord {
        DiskRecord {
            id: self.id,
            device_bytes: self.geometry.device_bytes,
            data_offset: self.geometry.data_offset,
            extents: self.geometry.extents,
            metadata_pages: self.geometry.metadata_pages(),
            last_import: 0,
        }
    }
}

/// Makes a random UUID (RFC 9562, version 4) from the reactor's randomness.
fn random_uuid(handle: &Handle) -> uuid::Uuid {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&handle.random_u64().to_le_bytes());
    bytes[8..].copy_from_slice(&handle.random_u64().to_le_bytes());
    Builder::from_random_bytes(bytes).into_uuid()
}
