//! Reply to `Call::Hashes`. The data is read for each call; no hash is stored.

use std::fmt::Display;
use std::ops::Range;

use basalt_bdev::{AsyncChannel, BlockDevice, Lba};
use basalt_reactor::Handle;
use basalt_replica_wire::{CallError, LocalFuture, PageHash, Reply};

/// Reads a range through the device of a session, and hashes its pages. `channel` is opened if it is `None`,
/// and is for the session's next calls too: opening one takes several system calls for each disk.
pub(crate) fn hashes(
    handle: &Handle,
    device: &dyn BlockDevice,
    channel: &mut Option<AsyncChannel>,
    range: Range<u64>,
) -> Result<LocalFuture<Result<Reply, CallError>>, CallError> {
    let (block, bytes) = (device.info().block_size(), range.end.saturating_sub(range.start));
    let (lba, blocks) = (Lba(block.blocks_in(range.start).0), block.blocks_in(bytes));
    let is_aligned = block.offset_of(lba) == range.start && block.bytes_of(blocks) == bytes;
    let length = usize::try_from(bytes)
        .ok()
        .filter(|length| is_aligned && (1..=PageHash::PER_CALL_MAX * PageHash::PAGE_BYTES).contains(length))
        .ok_or_else(|| failed("the range to hash must be whole blocks, and at most 128 KiB"))?;
    let channel = match channel {
        Some(channel) => channel.clone(),
        None => channel.insert(AsyncChannel::new(handle, device.open(handle).map_err(failed)?)).clone(),
    };
    let buffer = handle.buffers().take_or_allocate(length);
    Ok(Box::pin(handle.spawn(async move {
        let data = channel.read(lba, blocks, buffer).await.map_err(failed)?;
        Ok(Reply::Hashes(PageHash::of_pages(&data)))
    })))
}

pub(crate) fn failed(cause: impl Display) -> CallError {
    CallError::Failed(cause.to_string())
}
