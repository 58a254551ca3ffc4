//! Hashes by which replicas are compared without moving their data.

use sha2::{Digest, Sha256};

/// SHA-256 of one page. Hosts choose the data, so a weaker hash would let them hide a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHash(pub [u8; 32]);

impl PageHash {
    /// Bytes that one hash covers.
    pub const PAGE_BYTES: usize = 4096;
    /// Most pages of one call.
    pub const PER_CALL_MAX: usize = 32;

    /// Hashes each page of `data`. The last one may be shorter.
    #[must_use]
    pub fn of_pages(data: &[u8]) -> Vec<Self> {
        data.chunks(Self::PAGE_BYTES).map(|page| Self(Sha256::digest(page).into())).collect()
    }
}
