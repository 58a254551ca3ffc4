//! Index pages, and the pointers in them.
//!
//! ```text
//! page      0 mask of the used slots   2 one pointer for each used slot
//! pointer   0 run   4 sequence   8 offset   12 length   16 total   24 SHA-256   56 end
//! ```

use basalt_calls::StoreKeyId;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::pack::PackId;

/// Bytes of a chunk, the unit of comparison, compression and checksums.
pub const CHUNK_BYTES: usize = 64 << 10;
pub(crate) const CHUNK: u64 = CHUNK_BYTES as u64;
pub(crate) static ZEROES: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// Slots of a page. They are few, so that the pages above one changed chunk cost less than a tenth of it.
pub(crate) const SLOTS: usize = 16;
/// Level of the root page. Chunks are level 0.
pub(crate) const ROOT_LEVEL: u32 = 8;
/// Largest volume: 256 TiB.
pub(crate) const SIZE_MAX: u64 = span(ROOT_LEVEL) * CHUNK;
/// Most pages that are read together.
pub(crate) const PAGES_PER_READ: usize = 256;

const POINTER_BYTES: usize = 56;

/// Location and checksum of a chunk or page. Pointers sort by their location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Pointer {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    /// Stored bytes of the item and of all items below it.
    pub(crate) total: u64,
    #[serde(with = "hex")]
    pub(crate) sha256: [u8; 32],
    /// Key of the item. A page does not store it, because a tree has only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<StoreKeyId>,
}

/// Page: an empty slot stands for zeroes.
pub(crate) type Page = [Option<Pointer>; SLOTS];

/// Number of chunks that an item of this level covers.
pub(crate) const fn span(level: u32) -> u64 {
    1 << (SLOTS.ilog2() * level)
}

pub(crate) fn hash(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub(crate) fn emit(page: &Page) -> Vec<u8> {
    let mask = page.iter().rev().fold(0, |mask, slot| mask << 1 | u16::from(slot.is_some()));
    let mut bytes = mask.to_le_bytes().to_vec();
    for pointer in page.iter().flatten() {
        for word in [pointer.pack.run, pointer.pack.sequence, pointer.offset, pointer.length] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&pointer.total.to_le_bytes());
        bytes.extend_from_slice(&pointer.sha256);
    }
    bytes
}

/// Returns the page that `pointer` names, if `bytes` are that page.
pub(crate) fn parse(bytes: &[u8], pointer: &Pointer) -> Option<Page> {
    let (mask, mut rest) = bytes.split_first_chunk()?;
    let mut page = Page::default();
    for (index, slot) in page.iter_mut().enumerate() {
        if u16::from_le_bytes(*mask) & (1 << index) != 0 {
            let bytes = rest.split_off(..POINTER_BYTES)?;
            *slot = Some(Pointer {
                pack: PackId { run: word(bytes, 0)?, sequence: word(bytes, 4)? },
                offset: word(bytes, 8)?,
                length: word(bytes, 12)?,
                total: u64::from_le_bytes(*bytes[16..].first_chunk()?),
                sha256: *bytes.last_chunk()?,
                key: pointer.key,
            });
        }
    }
    (rest.is_empty() && hash(bytes) == pointer.sha256).then_some(page)
}

pub(crate) fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
