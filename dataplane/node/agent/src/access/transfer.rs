//! I/O of one call, addressed in bytes and split into requests that the disks take.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, BlockSize, IoError, Lba};
use basalt_lvol::layout::{PAGE_BYTES, UNIT_BYTES};
use basalt_lvol::{LogicalVolume, aligned_parts};
use basalt_reactor::Handle;
use futures::future::join_all;

use super::{AccessError, TRANSFER_BYTES_MAX};

/// Longest request. Longer transfers are split.
const REQUEST_BYTES_MAX: u64 = 1 << 20;
/// Time for which further calls share a channel. Opening one costs system calls for each disk.
const LINGER: Duration = Duration::from_millis(20);

/// Channel to a snapshot or a partial copy. No request is left in flight when a method returns.
pub(super) struct Transfer {
    handle: Handle,
    device: Arc<LogicalVolume>,
    channel: AsyncChannel,
    block: BlockSize,
    request_bytes: usize,
}

/// Checks that a range consists of whole pages below `size`.
pub(super) fn check_range(range: &Range<u64>, size: u64) -> Result<(), AccessError> {
    if range.start > range.end || range.end > size {
        return Err(AccessError::Invalid("the range lies outside the snapshot"));
    }
    match (range.start | range.end).is_multiple_of(UNIT_BYTES) {
        true => Ok(()),
        false => Err(AccessError::Invalid("offsets and lengths must be multiples of 4096")),
    }
}

/// Checks the range and length of a read or write.
pub(super) fn check_transfer(offset: u64, bytes: usize, size: u64) -> Result<(), AccessError> {
    if bytes > TRANSFER_BYTES_MAX {
        return Err(AccessError::Invalid("a read or write has at most 4 MiB"));
    }
    check_range(&(offset..offset.saturating_add(bytes as u64)), size)
}

impl Transfer {
    /// Opens a channel, or shares that of a recent call.
    pub(super) fn open(handle: &Handle, device: &Arc<LogicalVolume>) -> Result<Rc<Self>, AccessError> {
        let recent = handle.singleton::<RefCell<Vec<Rc<Self>>>>(Rc::default);
        if let Some(open) = recent.borrow().iter().find(|open| Arc::ptr_eq(&open.device, device)) {
            return Ok(Rc::clone(open));
        }
        let block = device.info().block_size();
        let longest = block.bytes_of(device.info().max_transfer().min(block.blocks_in(REQUEST_BYTES_MAX)));
        let channel = AsyncChannel::new(handle, device.open(handle)?);
        let (device, request_bytes) = (Arc::clone(device), 1 << longest.ilog2());
        let open = Rc::new(Self { handle: handle.clone(), device, channel, block, request_bytes });
        recent.borrow_mut().push(Rc::clone(&open));
        let lingering = Rc::clone(&open);
        // The reactor keeps the list only while such a task holds it.
        drop(handle.spawn(async move {
            lingering.handle.sleep(LINGER).await;
            recent.borrow_mut().retain(|open| !Rc::ptr_eq(open, &lingering));
        }));
        Ok(open)
    }

    /// Returns the offsets of the bad pages, and puts zeroes in their place.
    pub(super) async fn read(&self, offset: u64, data: &mut [u8]) -> Result<Vec<u64>, IoError> {
        let parts = (offset..).step_by(self.request_bytes).zip(data.chunks_mut(self.request_bytes));
        let reads = join_all(parts.map(|(at, part)| self.read_or_locate(at, part))).await;
        Ok(reads.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
    }

    pub(super) async fn write(&self, offset: u64, data: &[u8]) -> Result<(), IoError> {
        // Aligned requests do not wait for each other's extents.
        let (mut writes, mut rest) = (Vec::new(), data);
        for range in aligned_parts(offset..offset + data.len() as u64, self.request_bytes as u64) {
            let bytes = usize::try_from(range.end - range.start).map_err(|_| IoError::TooLarge)?;
            let mut buffer = self.handle.buffers().take_or_allocate(bytes);
            buffer.copy_from_slice(&rest[..bytes]);
            rest = &rest[bytes..];
            let (lba, blocks) = self.blocks(range);
            writes.push(self.channel.write(lba, blocks, buffer, false));
            self.handle.yield_now().await;
        }
        join_all(writes).await.into_iter().try_for_each(|written| written.map(drop))
    }

    pub(super) async fn zero(&self, range: Range<u64>) -> Result<(), IoError> {
        let (lba, blocks) = self.blocks(range);
        self.channel.write_zeroes(lba, blocks).await
    }

    pub(super) async fn flush(&self) -> Result<(), IoError> {
        self.channel.flush().await
    }

    /// Reads with one request, and after a media error page by page, to name the bad ones.
    async fn read_or_locate(&self, offset: u64, data: &mut [u8]) -> Result<Vec<u64>, IoError> {
        let mut bad = Vec::new();
        match self.read_once(offset, data).await {
            Err(IoError::Medium) => {}
            read => return read.map(|()| bad),
        }
        for (offset, page) in (offset..).step_by(PAGE_BYTES).zip(data.chunks_mut(PAGE_BYTES)) {
            match self.read_once(offset, page).await {
                Err(IoError::Medium) => {
                    page.fill(0);
                    bad.push(offset);
                }
                read => read?,
            }
        }
        Ok(bad)
    }

    async fn read_once(&self, offset: u64, data: &mut [u8]) -> Result<(), IoError> {
        let (lba, blocks) = self.blocks(offset..offset + data.len() as u64);
        let buffer = self.handle.buffers().take_or_allocate(data.len());
        data.copy_from_slice(&self.channel.read(lba, blocks, buffer).await?);
        Ok(())
    }

    fn blocks(&self, range: Range<u64>) -> (Lba, BlockCount) {
        (Lba(self.block.blocks_in(range.start).0), self.block.blocks_in(range.end - range.start))
    }
}
