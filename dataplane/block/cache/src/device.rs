//! A device as the engine uses it: byte offsets and futures.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use basalt_bdev::{
    AsyncChannel, BlockDevice, DeviceInfo, IoError, Lba, OpenError, Operation, Request, zero_range,
};
use basalt_dma::Payload;
use basalt_reactor::Handle;

use crate::to_usize;

pub(crate) struct Device {
    pub(crate) inner: Arc<dyn BlockDevice>,
    handle: Handle,
    channel: AsyncChannel,
}

impl Device {
    pub(crate) fn open(handle: &Handle, inner: &Arc<dyn BlockDevice>) -> Result<Self, OpenError> {
        let channel = AsyncChannel::new(handle, inner.open(handle)?);
        Ok(Self { inner: Arc::clone(inner), handle: handle.clone(), channel })
    }

    pub(crate) fn info(&self) -> &DeviceInfo {
        self.inner.info()
    }

    pub(crate) async fn run(
        &self,
        operation: Operation,
        bytes: Range<u64>,
        payload: Payload,
    ) -> Result<Payload, IoError> {
        let block = self.info().block_size();
        let (lba, blocks) = (Lba(block.blocks_in(bytes.start).0), block.blocks_in(bytes.end - bytes.start));
        let completion = self.channel.run(Request { tag: 0, operation, lba, blocks, payload }).await;
        completion.result.map(|()| completion.payload)
    }

    pub(crate) async fn read(&self, mut offset: u64, target: &mut [u8]) -> Result<(), IoError> {
        for part in target.chunks_mut(self.transfer_bytes()) {
            let (buffer, end) =
                (self.handle.buffers().take_or_allocate(part.len()), offset + part.len() as u64);
            self.run(Operation::Read, offset..end, buffer.into()).await?.copy_to(0, part);
            offset = end;
        }
        Ok(())
    }

    pub(crate) async fn write(&self, mut offset: u64, data: &[u8], fua: bool) -> Result<(), IoError> {
        for part in data.chunks(self.transfer_bytes()) {
            let mut buffer = self.handle.buffers().take_or_allocate(part.len());
            buffer.copy_from_slice(part);
            let end = offset + part.len() as u64;
            self.run(Operation::Write { fua }, offset..end, buffer.into()).await?;
            offset = end;
        }
        Ok(())
    }

    /// Zeroes a range durably.
    pub(crate) async fn zero(
        &self,
        bytes: Range<u64>,
        progress: impl FnMut(u64) -> ControlFlow<()>,
    ) -> Result<(), IoError> {
        zero_range(&self.channel, self.info(), bytes, progress).await?;
        self.flush().await
    }

    pub(crate) async fn flush(&self) -> Result<(), IoError> {
        self.channel.flush().await
    }

    pub(crate) fn transfer_bytes(&self) -> usize {
        to_usize(self.info().block_size().bytes_of(self.info().max_transfer()))
    }
}
