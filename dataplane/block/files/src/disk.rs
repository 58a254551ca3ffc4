//! The device, addressed in bytes.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, DeviceInfo, IoError, Lba};
use basalt_dma::Buffer;
use basalt_reactor::Handle;

use crate::BLOCK_BYTES;
use crate::error::{FilesError, Result};
use crate::format::{MIB, index};

pub(crate) struct Disk {
    pub(crate) handle: Handle,
    device: Arc<dyn BlockDevice>,
    channel: AsyncChannel,
    transfer_bytes_max: usize,
}

impl Disk {
    pub(crate) fn open(handle: &Handle, device: Arc<dyn BlockDevice>) -> Result<Self> {
        let (info, block_size) = (device.info(), device.info().block_size());
        let transfer = block_size.bytes_of(info.max_transfer()).min(MIB) / BLOCK_BYTES * BLOCK_BYTES;
        if info.bytes() < MIB || transfer == 0 || u64::from(block_size.bytes()) > BLOCK_BYTES {
            return Err(FilesError::UnsuitableDevice);
        }
        let channel = AsyncChannel::new(handle, device.open(handle)?);
        Ok(Self { handle: handle.clone(), device, channel, transfer_bytes_max: index(transfer) })
    }

    pub(crate) fn info(&self) -> &DeviceInfo {
        self.device.info()
    }

    pub(crate) fn usable_bytes(&self) -> u64 {
        self.info().bytes() / MIB * MIB
    }

    /// Buffer of whole blocks that is zeroed from `length` on.
    pub(crate) fn buffer(&self, length: usize) -> Buffer {
        let mut buffer = self.handle.buffers().take_or_allocate(length.next_multiple_of(index(BLOCK_BYTES)));
        buffer[length..].fill(0);
        buffer
    }

    pub(crate) fn padded(&self, bytes: &[u8]) -> Buffer {
        let mut buffer = self.buffer(bytes.len());
        buffer[..bytes.len()].copy_from_slice(bytes);
        buffer
    }

    /// Reads at any address.
    pub(crate) async fn read(&self, mut address: u64, mut target: &mut [u8]) -> Result<(), IoError> {
        while !target.is_empty() {
            let skip = index(address % BLOCK_BYTES);
            let length = target.len().min(self.transfer_bytes_max - skip);
            let buffer = self.buffer(skip + length);
            let (lba, blocks) = self.blocks(address - skip as u64, buffer.len() as u64);
            let buffer = self.channel.read(lba, blocks, buffer).await?;
            target[..length].copy_from_slice(&buffer[skip..][..length]);
            target = &mut target[length..];
            address += length as u64;
        }
        Ok(())
    }

    /// Reads the sectors after the last whole block, which [`Disk::read`] cannot reach.
    pub(crate) async fn read_tail(&self) -> Result<Buffer, IoError> {
        let bytes = self.info().bytes();
        let length = bytes % BLOCK_BYTES;
        if length == 0 {
            return Ok(Buffer::default());
        }
        let (lba, blocks) = self.blocks(bytes - length, length);
        self.channel.read(lba, blocks, self.handle.buffers().take_or_allocate(index(length))).await
    }

    /// Writes whole blocks.
    pub(crate) async fn write(&self, mut address: u64, mut buffer: Buffer, fua: bool) -> Result<(), IoError> {
        while !buffer.is_empty() {
            let chunk = split_front(&mut buffer, self.transfer_bytes_max);
            let (lba, blocks) = self.blocks(address, chunk.len() as u64);
            address += chunk.len() as u64;
            self.channel.write(lba, blocks, chunk, fua).await?;
        }
        Ok(())
    }

    pub(crate) async fn flush(&self) -> Result<(), IoError> {
        self.channel.flush().await
    }

    pub(crate) async fn discard(&self, range: &Range<u64>) -> Result<(), IoError> {
        let (lba, blocks) = self.blocks(range.start, range.end - range.start);
        self.channel.unmap(lba, blocks).await
    }

    fn blocks(&self, address: u64, length: u64) -> (Lba, BlockCount) {
        let size = self.info().block_size();
        (Lba(size.blocks_in(address).0), size.blocks_in(length))
    }
}

/// Takes up to `length` bytes from the start of a buffer.
pub(crate) fn split_front(buffer: &mut Buffer, length: usize) -> Buffer {
    let rest = if length < buffer.len() { buffer.split_off(length) } else { Buffer::default() };
    mem::replace(buffer, rest)
}
