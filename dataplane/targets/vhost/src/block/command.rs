//! The meaning of a chain.

use basalt_bdev::{DeviceInfo, Operation};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
    VIRTIO_BLK_T_WRITE_ZEROES, VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};
use vm_memory::ByteValued;

use super::config::SECTOR_BYTES;
use crate::transport::Chain;

/// Size of `virtio_blk_outhdr`: type, priority, sector.
pub(super) const HEADER_BYTES: usize = 16;
/// Size of `virtio_blk_discard_write_zeroes`: sector, number of sectors, flags.
const RANGE_BYTES: usize = 16;

/// Last byte of a chain (`VIRTIO_BLK_S_*`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Ok = 0,
    IoError = 1,
    Unsupported = 2,
}

pub(super) enum Command {
    /// Work for the device: whole blocks within it, in bytes.
    Io {
        operation: Operation,
        offset: u64,
        len: usize,
    },
    Serial,
    /// A request that ends at once.
    Done(Status),
}

/// Parses a request. With `fua` every write is to be durable when it completes.
#[inline]
pub(super) fn parse(chain: &Chain, info: &DeviceInfo, fua: bool, read_only: bool) -> Command {
    let Some(sent) = chain.readable_bytes().checked_sub(HEADER_BYTES) else {
        return Command::Done(Status::IoError);
    };
    let [kind, _, low, high] = words(chain, 0);
    let (operation, [low, high], len) = match (kind, sent, chain.writable_bytes() - 1) {
        (VIRTIO_BLK_T_IN, 0, room) => (Operation::Read, [low, high], room),
        (VIRTIO_BLK_T_OUT, _, 0) => (Operation::Write { fua }, [low, high], sent),
        (VIRTIO_BLK_T_IN | VIRTIO_BLK_T_OUT, ..) => return Command::Done(Status::IoError),
        (VIRTIO_BLK_T_FLUSH, ..) => return Command::Io { operation: Operation::Flush, offset: 0, len: 0 },
        (VIRTIO_BLK_T_GET_ID, ..) => return Command::Serial,
        (VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES, RANGE_BYTES, _) => {
            let [low, high, sectors, flags] = words(chain, HEADER_BYTES);
            let operation = match (kind, flags) {
                (VIRTIO_BLK_T_DISCARD, 0) => Operation::Unmap,
                (VIRTIO_BLK_T_WRITE_ZEROES, 0 | VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP) => {
                    Operation::WriteZeroes { unmap: flags != 0, fua }
                }
                _ => return Command::Done(Status::Unsupported),
            };
            (operation, [low, high], (sectors as usize).saturating_mul(SECTOR_BYTES as usize))
        }
        _ => return Command::Done(Status::Unsupported),
    };
    let offset = (u64::from(high) << 32 | u64::from(low)).saturating_mul(SECTOR_BYTES.into());
    let whole_blocks = (offset | len as u64).trailing_zeros() >= info.block_size().shift();
    if !whole_blocks
        || offset.saturating_add(len as u64) > info.bytes()
        || (read_only && operation.modifies())
    {
        return Command::Done(Status::IoError);
    }
    if len == 0 { Command::Done(Status::Ok) } else { Command::Io { operation, offset, len } }
}

#[inline]
fn words(chain: &Chain, offset: usize) -> [u32; 4] {
    let mut words = [0_u32; 4];
    chain.read(offset, ByteValued::as_mut_slice(&mut words));
    words.map(u32::from_le)
}
