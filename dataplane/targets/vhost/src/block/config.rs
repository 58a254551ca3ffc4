//! Features and configuration space of a disk.

use std::mem::offset_of;

use basalt_bdev::{Capabilities, DeviceInfo};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_RO,
    VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_WRITE_ZEROES, virtio_blk_config as Config,
};

use crate::transport::QUEUES_MAX;

/// Unit of all positions and sizes, whatever the block size.
pub(super) const SECTOR_BYTES: u32 = 512;
/// Largest discard that the guest is asked for. A larger one is split.
pub(super) const DISCARD_BYTES_MAX: u32 = 1 << 30;
/// The same for zeroes, which a device may have to write.
pub(super) const ZEROES_BYTES_MAX: u32 = 32 << 20;
/// Data descriptors of a request. With header and status they fit QEMU's default ring of 128.
const SEGMENTS_MAX: u32 = 126;

/// `VIRTIO_BLK_F_CONFIG_WCE` is left out: a restarted daemon would not know that the guest has chosen
/// write-through.
pub(super) fn features(info: &DeviceInfo, read_only: bool) -> u64 {
    let can = |capability| u64::from(info.capabilities().contains(capability));
    1 << VIRTIO_BLK_F_SEG_MAX
        | 1 << VIRTIO_BLK_F_BLK_SIZE
        | 1 << VIRTIO_BLK_F_FLUSH
        | 1 << VIRTIO_BLK_F_MQ
        | u64::from(read_only || info.read_only()) << VIRTIO_BLK_F_RO
        | can(Capabilities::UNMAP) << VIRTIO_BLK_F_DISCARD
        | can(Capabilities::WRITE_ZEROES) << VIRTIO_BLK_F_WRITE_ZEROES
}

pub(super) fn space(info: &DeviceInfo) -> Vec<u8> {
    let mut space = vec![0; size_of::<Config>()];
    let mut put = |offset: usize, bytes: &[u8]| space[offset..offset + bytes.len()].copy_from_slice(bytes);
    let block_bytes = info.block_size().bytes();
    put(offset_of!(Config, capacity), &(info.bytes() / u64::from(SECTOR_BYTES)).to_le_bytes());
    put(offset_of!(Config, seg_max), &SEGMENTS_MAX.to_le_bytes());
    put(offset_of!(Config, blk_size), &block_bytes.to_le_bytes());
    put(offset_of!(Config, wce), &[1]);
    put(offset_of!(Config, num_queues), &QUEUES_MAX.to_le_bytes());
    put(offset_of!(Config, max_discard_sectors), &(DISCARD_BYTES_MAX / SECTOR_BYTES).to_le_bytes());
    put(offset_of!(Config, max_discard_seg), &1_u32.to_le_bytes());
    put(offset_of!(Config, discard_sector_alignment), &(block_bytes / SECTOR_BYTES).to_le_bytes());
    put(offset_of!(Config, max_write_zeroes_sectors), &(ZEROES_BYTES_MAX / SECTOR_BYTES).to_le_bytes());
    put(offset_of!(Config, max_write_zeroes_seg), &1_u32.to_le_bytes());
    put(offset_of!(Config, write_zeroes_may_unmap), &[1]);
    space
}
