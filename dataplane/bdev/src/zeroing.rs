//! Zeroing of long ranges, so that their former data cannot be read.

use std::ops::{ControlFlow, Range};

use basalt_dma::{Buffer, Payload};

use crate::async_channel::AsyncChannel;
use crate::device::{Capabilities, DeviceInfo};
use crate::error::IoError;
use crate::request::{Operation, Request};
use crate::units::Lba;

/// Longest request without data. It bounds the time between two reports of progress.
const RANGE_BYTES_MAX: u64 = 64 << 20;
/// Longest write, for a device that cannot make zeroes itself.
const WRITE_BYTES_MAX: u64 = 1 << 20;

/// Zeroes whole blocks in the fastest way that the device promises zeroes for. They are durable after the
/// next flush. `progress` gets the offset that was reached, and may stop the work.
///
/// # Errors
/// The device's error, or [`IoError::Aborted`] if `progress` has stopped the work.
pub async fn zero_range(
    channel: &AsyncChannel,
    info: &DeviceInfo,
    mut bytes: Range<u64>,
    mut progress: impl FnMut(u64) -> ControlFlow<()>,
) -> Result<(), IoError> {
    let offered = [
        (Capabilities::UNMAP | Capabilities::UNMAP_ZEROES, Operation::Unmap),
        (Capabilities::WRITE_ZEROES, Operation::WriteZeroes { unmap: true, fua: false }),
    ];
    let mut offloads = offered.into_iter().filter(|(needed, _)| info.capabilities().contains(*needed));
    let (block, mut offload) = (info.block_size(), offloads.next());
    let write_bytes = block.bytes_of(info.max_transfer()).min(WRITE_BYTES_MAX);
    while !bytes.is_empty() {
        let length = (bytes.end - bytes.start).min(offload.map_or(write_bytes, |_| RANGE_BYTES_MAX));
        let (lba, blocks) = (Lba(block.blocks_in(bytes.start).0), block.blocks_in(length));
        let request = match offload {
            Some((_, operation)) => Request { tag: 0, operation, lba, blocks, payload: Payload::None },
            None => {
                Request::write(0, lba, blocks, Buffer::zeroed(usize::try_from(length).expect("a MiB fits")))
            }
        };
        match channel.run(request).await.result {
            Ok(()) => bytes.start += length,
            Err(IoError::Unsupported) if offload.is_some() => offload = offloads.next(),
            Err(error) => return Err(error),
        }
        if progress(bytes.start).is_break() {
            return Err(IoError::Aborted);
        }
    }
    Ok(())
}
