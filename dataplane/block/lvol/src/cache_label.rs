//! Label of a pool's cache in the superblocks of its lead (docs/internals/cache.md).
//!
//! The cache lies below the pool, and keeps the label with these functions. A pool that is imported through
//! its cache never sees it. So a label that an import does see means that the cache is absent.

use basalt_reactor::Handle;

use crate::disk::{DiskIo, PoolDisk};
use crate::error::DiskFault;
use crate::layout::{CacheLabel, SLOT_OFFSETS, SUPERBLOCK_BYTES, Superblock};

/// Sets or removes the label in both slots of a lead, durably. Nobody else may write them meanwhile.
///
/// # Errors
/// A read or write failed, or no slot is intact.
pub async fn store_cache_label(
    handle: &Handle,
    lead: &PoolDisk,
    label: Option<CacheLabel>,
) -> Result<(), DiskFault> {
    let io = DiskIo::open(handle, lead)?;
    let current = io.read_superblock().await?.ok().filter(|found| !found.read_only);
    let current = current.ok_or_else(|| io.fault("read")(basalt_bdev::IoError::Medium))?;
    // A damaged or unreadable slot is written too, so that it cannot come back with the former label.
    for (slot, offset) in (0..).zip(SLOT_OFFSETS) {
        let mut page = io.read_slot(slot).await?.as_ref().unwrap_or(&current).encode(slot);
        patch_cache_label(offset, &mut page, label);
        io.write_durably(offset, &page).await?;
    }
    Ok(())
}

/// Sets or removes the label in the intact superblocks among `data`, which lies at `offset` of a lead.
pub fn patch_cache_label(offset: u64, data: &mut [u8], label: Option<CacheLabel>) {
    for at in SLOT_OFFSETS.iter().filter_map(|slot| usize::try_from(slot.checked_sub(offset)?).ok()) {
        if let Some(sector) = data.get_mut(at..at + SUPERBLOCK_BYTES) {
            Superblock::set_cache_label(sector, label);
        }
    }
}
