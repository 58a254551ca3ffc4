//! CRC32C of pages, remembered with the memory that holds them.
//!
//! A pool stores one checksum per page, and the digest of a link is combined from the same values. Each block
//! of memory has one slot per page and a generation. A slot counts only in the generation that filled it.
//!
//! Bytes change only through a [`Buffer`](crate::Buffer), and every mutable access to one begins a new
//! generation of its block. Slots are keyed by address, so splitting, joining and lending leave them true.

use std::cell::Cell;
use std::ptr::NonNull;

/// Bytes that one checksum covers.
pub(crate) const PAGE_BYTES: usize = 4096;

/// The Castagnoli polynomial, reflected: the highest bit is the coefficient of 1.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Effect of one more page on a CRC, for each value of each of its bytes.
static PAGE_SHIFT: [[u32; 256]; 4] = page_shift();

/// CRC32C of `bytes` (RFC 3720 B.4).
#[must_use]
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Remembered checksums of one block. A page may begin at any byte, as the data of a capsule does.
#[derive(Default)]
pub(crate) struct Checksums {
    generation: Cell<u64>,
    /// Address of the block.
    start: usize,
    slots: Box<[Cell<Slot>]>,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    generation: u64,
    /// Address of the page; null in an unused slot.
    address: usize,
    checksum: u32,
}

impl Checksums {
    pub(crate) fn new(start: NonNull<u8>, size: usize) -> Self {
        let slots = vec![Cell::default(); size / PAGE_BYTES].into();
        Self { generation: Cell::new(0), start: start.addr().get(), slots }
    }

    #[inline]
    pub(crate) fn forget(&self) {
        self.generation.set(self.generation.get().wrapping_add(1));
    }

    /// CRC32C of bytes of the block. It is combined from the pages' values if the bytes are whole pages.
    pub(crate) fn digest(&self, bytes: &[u8]) -> u32 {
        let (pages, []) = bytes.as_chunks() else { return crc32c(bytes) };
        pages.iter().map(|page| self.of_page(page)).reduce(append_page).unwrap_or(0)
    }

    /// Takes over the values that `source` has for `original`, of which `copy` is a copy in this block.
    pub(crate) fn inherit(&self, copy: &[u8], source: &Self, original: &[u8]) {
        for (copy, original) in copy.as_chunks().0.iter().zip(original.as_chunks().0) {
            if let Some(checksum) = source.recall(original) {
                self.remember(copy, checksum);
            }
        }
    }

    fn of_page(&self, page: &[u8; PAGE_BYTES]) -> u32 {
        self.recall(page).unwrap_or_else(|| {
            let checksum = crc32c(page);
            self.remember(page, checksum);
            checksum
        })
    }

    fn recall(&self, page: &[u8; PAGE_BYTES]) -> Option<u32> {
        let Slot { generation, address, checksum } = self.slot(page)?.get();
        let is_known = (generation, address) == (self.generation.get(), page.as_ptr().addr());
        debug_assert!(!is_known || checksum == crc32c(page), "a page changed under its remembered checksum");
        is_known.then_some(checksum)
    }

    fn remember(&self, page: &[u8; PAGE_BYTES], checksum: u32) {
        if let Some(slot) = self.slot(page) {
            slot.set(Slot { generation: self.generation.get(), address: page.as_ptr().addr(), checksum });
        }
    }

    fn slot(&self, page: &[u8; PAGE_BYTES]) -> Option<&Cell<Slot>> {
        self.slots.get(page.as_ptr().addr().wrapping_sub(self.start) / PAGE_BYTES)
    }
}

/// CRC of some bytes and one more page, from the CRCs of both.
fn append_page(head: u32, page: u32) -> u32 {
    PAGE_SHIFT.iter().zip(head.to_le_bytes()).fold(page, |sum, (table, byte)| sum ^ table[usize::from(byte)])
}

const fn page_shift() -> [[u32; 256]; 4] {
    // Repeated squaring raises x to the number of bits in a page.
    let (mut factor, mut exponent) = (1 << 30, 1);
    while exponent < PAGE_BYTES * 8 {
        factor = multiply(factor, factor);
        exponent *= 2;
    }
    let mut tables = [[0; 256]; 4];
    let mut entry = 0_u32;
    while entry < 4 * 256 {
        let (table, byte) = (entry / 256, entry % 256);
        tables[table as usize][byte as usize] = multiply(byte << (8 * table), factor);
        entry += 1;
    }
    tables
}

/// Product of two polynomials modulo [`POLYNOMIAL`].
const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= (left >> 31) * right;
        left <<= 1;
        right = (right >> 1) ^ ((right & 1) * POLYNOMIAL);
    }
    product
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{Buffer, BufferPool, MemoryLender, Payload, Segment, SharedMemory};

    fn pattern(len: usize) -> Vec<u8> {
        (0..251).cycle().take(len).collect()
    }

    fn is_remembered(buffer: &Buffer, at: usize) -> bool {
        buffer.checksums().unwrap().recall(buffer[at..].first_chunk().unwrap()).is_some()
    }

    #[test]
    fn a_combined_digest_is_the_crc_of_the_bytes() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let buffer = Buffer::copy_of(&pattern(257 * PAGE_BYTES));
        for start in [0, 76, 512, PAGE_BYTES] {
            for len in [0, 512, PAGE_BYTES, PAGE_BYTES + 512, 2 * PAGE_BYTES, 256 * PAGE_BYTES] {
                assert_eq!(buffer.digest(start..start + len), crc32c(&buffer[start..start + len]));
            }
        }
    }

    #[test]
    fn every_kind_of_payload_has_the_checksums_of_its_pages() {
        let bytes = pattern(3 * PAGE_BYTES);
        let memory = SharedMemory::zeroed(bytes.len()).unwrap();
        memory.write(0, &Segment::new(&bytes));
        let device = MemoryLender::new(Arc::new(memory));
        let payloads = [
            Payload::Lent(device.lend(0, bytes.len())),
            Payload::Buffer(Buffer::copy_of(&bytes)),
            Payload::Lent(Buffer::copy_of(&bytes).into_lent()),
            Payload::Scattered(bytes.chunks(6144).map(Buffer::copy_of).collect()),
        ];
        for payload in &payloads {
            for (page, content) in bytes.chunks(PAGE_BYTES).enumerate() {
                assert_eq!(payload.page_checksum(page), crc32c(content), "{payload:?}");
            }
        }
        device.memory().zero(0, PAGE_BYTES);
        assert_eq!(payloads[0].page_checksum(0), crc32c(&[0; PAGE_BYTES]));
    }

    #[test]
    fn views_and_copies_share_the_values() {
        let view = Buffer::copy_of(&pattern(3 * PAGE_BYTES)).into_lent();
        let digest = view.slice(76, 2 * PAGE_BYTES).digest();
        let received = view.try_into_buffer().unwrap();
        let mut copy = Buffer::zeroed(2 * PAGE_BYTES);
        copy.copy_with_checksums(&received[76..][..2 * PAGE_BYTES], &received);
        assert!(is_remembered(&copy, 0) && is_remembered(&copy, PAGE_BYTES));
        assert_eq!(Some(copy.digest(0..2 * PAGE_BYTES)), digest);
        for other in [&received[..2 * PAGE_BYTES], &[7; 2 * PAGE_BYTES]] {
            copy.copy_with_checksums(other, &received);
            assert!(!is_remembered(&copy, 0));
        }
    }

    #[test]
    fn every_way_to_change_bytes_forgets_the_values() {
        let changes: [fn(&mut Buffer, &BufferPool); 5] = [
            |buffer, _| buffer[0] ^= 1,
            |buffer, _| assert!(!buffer.as_mut_ptr().is_null()),
            |buffer, _| {
                let mut tail = buffer.split_off(512);
                tail[0] ^= 1;
                buffer.unsplit(tail).unwrap();
            },
            |buffer, _| {
                let mut payload = Payload::Buffer(std::mem::take(buffer));
                payload.forget_checksums();
                *buffer = payload.into_buffer().unwrap();
            },
            |buffer, pool| {
                drop(std::mem::take(buffer));
                *buffer = pool.take(PAGE_BYTES).unwrap();
            },
        ];
        let pool = BufferPool::new(PAGE_BYTES);
        let mut buffer = pool.take(PAGE_BYTES).unwrap();
        for (index, change) in changes.into_iter().enumerate() {
            assert_eq!(buffer.digest(0..PAGE_BYTES), crc32c(&buffer));
            assert!(is_remembered(&buffer, 0));
            change(&mut buffer, &pool);
            assert!(!is_remembered(&buffer, 0), "change {index}");
        }
    }
}
