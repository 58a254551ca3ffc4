//! Encryption at rest: a [`Layer`] that encrypts each sector with AES-256-XTS (docs/internals/encryption.md).
//!
//! A sector of zeroes maps to itself both ways, so holes, unmaps and writes of zeroes pass unchanged. The
//! cipher is deterministic, so a compare works on ciphertext. The crate neither stores nor fetches keys.

mod sectors;

use std::{fmt, mem};

use basalt_bdev::{Completion, DeviceInfo, Filter, Layer, Operation, Request};
use basalt_cipher::Direction;
use basalt_dma::{BufferPool, Payload};
use basalt_ids::DataKey;
use basalt_reactor::Handle;

pub use self::sectors::SECTOR_BYTES;
use self::sectors::SectorCipher;

/// Layer that encrypts a device.
#[derive(Debug)]
pub struct Encryption(DataKey);

impl Encryption {
    /// Makes the layer.
    #[must_use]
    pub fn new(key: DataKey) -> Self {
        Self(key)
    }

    /// Decrypts whole sectors outside a device, as those of a backup. `offset` is the byte of the volume at
    /// which they begin.
    pub fn decrypt(&self, offset: u64, sectors: &mut [u8]) {
        SectorCipher::new(&self.0, Direction::Decrypt).in_place(offset / SECTOR_BYTES as u64, sectors);
    }
}

impl Layer for Encryption {
    type Filter = EncryptionFilter;

    fn filter(&self, handle: &Handle, device: &DeviceInfo) -> EncryptionFilter {
        let [encrypt, decrypt] =
            [Direction::Encrypt, Direction::Decrypt].map(|it| SectorCipher::new(&self.0, it));
        let block_bytes = device.block_size().bytes().into();
        EncryptionFilter { encrypt, decrypt, buffers: handle.buffers().clone(), block_bytes }
    }
}

/// Ciphers of one channel.
pub struct EncryptionFilter {
    encrypt: SectorCipher,
    decrypt: SectorCipher,
    buffers: BufferPool,
    block_bytes: u64,
}

/// Work that is left for the completion of a request.
#[derive(Debug)]
pub enum Pending {
    /// Request without data.
    Nothing,
    /// Read that begins at this sector.
    Decrypt(u64),
    /// The consumer's plaintext. It comes back unchanged, because the consumer may use it again.
    Return(Payload),
}

impl Filter for EncryptionFilter {
    type State = Pending;

    fn submit(&mut self, request: &mut Request) -> Pending {
        // A number that wraps is out of range, and the device refuses the request.
        let first = request.lba.0.wrapping_mul(self.block_bytes / SECTOR_BYTES as u64);
        let parts = match request.operation {
            Operation::Flush | Operation::Unmap | Operation::WriteZeroes { .. } => return Pending::Nothing,
            Operation::Read => return Pending::Decrypt(first),
            Operation::Write { .. } | Operation::Compare => 1,
            Operation::CompareAndWrite { .. } => 2,
        };
        let plaintext = mem::take(&mut request.payload);
        // A payload of another length goes down as none, which the device refuses.
        let bytes = request.blocks.0.checked_mul(self.block_bytes * parts as u64);
        if !plaintext.is_empty() && bytes == Some(plaintext.len() as u64) {
            request.payload = transformed(&mut self.encrypt, &self.buffers, first, &plaintext, parts);
        }
        Pending::Return(plaintext)
    }

    fn complete(&mut self, pending: Pending, completion: &mut Completion) {
        match pending {
            Pending::Return(plaintext) => completion.payload = plaintext,
            Pending::Decrypt(first) if completion.result.is_ok() => {
                self.decrypt(first, &mut completion.payload)
            }
            Pending::Decrypt(_) | Pending::Nothing => {}
        }
    }

    fn rejected(&mut self, pending: Pending, request: &mut Request) {
        if let Pending::Return(plaintext) = pending {
            request.payload = plaintext;
        }
    }
}

impl EncryptionFilter {
    fn decrypt(&mut self, first: u64, payload: &mut Payload) {
        match payload {
            Payload::None => {}
            Payload::Buffer(buffer) => self.decrypt.in_place(first, buffer),
            Payload::Lent(_) => *payload = transformed(&mut self.decrypt, &self.buffers, first, payload, 1),
            // A sector may span two buffers.
            Payload::Scattered(_) => {
                let plaintext = transformed(&mut self.decrypt, &self.buffers, first, payload, 1);
                let mut offset = 0;
                for buffer in payload.buffers_mut() {
                    plaintext.copy_to(offset, buffer);
                    offset += buffer.len();
                }
            }
        }
    }
}

/// Returns a transformed copy. Each of the equally long `parts` begins at the sector `first`.
fn transformed(
    cipher: &mut SectorCipher,
    buffers: &BufferPool,
    first: u64,
    source: &Payload,
    parts: usize,
) -> Payload {
    // The channel's queue bounds this memory.
    let mut target = buffers.take_or_allocate(source.len());
    let contiguous = source.still();
    let length = source.len() / parts;
    for (offset, part) in (0..).step_by(length).zip(target.chunks_mut(length)) {
        match contiguous {
            Some(bytes) => cipher.copy(first, &bytes[offset..][..length], part),
            None => {
                source.copy_to(offset, part);
                cipher.in_place(first, part);
            }
        }
    }
    target.into()
}

impl fmt::Debug for EncryptionFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EncryptionFilter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
