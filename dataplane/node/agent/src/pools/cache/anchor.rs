//! The lead of a pool as the store of its cache's label.

use std::ops::Range;

use basalt_bdev::IoError;
use basalt_cache::{Anchor, Label, Stored};
use basalt_lvol::layout::{CacheLabel, RESERVED_BYTES, SLOT_OFFSETS, UNIT_BYTES};
use basalt_lvol::{FaultCause, PoolDisk, patch_cache_label, store_cache_label};
use basalt_reactor::Handle;

pub(super) struct LeadAnchor {
    pub(super) handle: Handle,
    /// The lead below its switch.
    pub(super) lead: PoolDisk,
}

impl Anchor for LeadAnchor {
    fn store(&self, label: Option<Label>) -> Stored<'_> {
        Box::pin(async move {
            store_cache_label(&self.handle, &self.lead, label.map(for_pool)).await.map_err(
                |fault| match fault.source {
                    FaultCause::Io(error) => error,
                    FaultCause::Open(_) => IoError::DeviceGone,
                },
            )
        })
    }

    fn reserved_bytes(&self) -> u64 {
        RESERVED_BYTES
    }

    /// Only the superblocks pass the cache by. Writes wait for the checksum log between them.
    fn is_uncached(&self, bytes: Range<u64>) -> bool {
        SLOT_OFFSETS.iter().any(|slot| bytes.start < slot + UNIT_BYTES && *slot < bytes.end)
    }

    fn patch(&self, offset: u64, data: &mut [u8], label: Option<Label>) {
        patch_cache_label(offset, data, label.map(for_pool));
    }
}

pub(super) fn for_cache(CacheLabel { id, generation, dirty }: CacheLabel) -> Label {
    Label { id, generation, dirty }
}

fn for_pool(Label { id, generation, dirty }: Label) -> CacheLabel {
    CacheLabel { id, generation, dirty }
}
