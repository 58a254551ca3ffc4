//! Hashes by which replicas are compared without moving their data.

use std::ops::Range;

use sha2::{Digest as _, Sha256};

use crate::check::PageCheck;

/// SHA-256 of a page, or of a part of a [`Digest`]. Hosts choose the data, so a weaker hash would let them
/// hide a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHash(pub [u8; 32]);

/// States and hashes of whole pages. The hashes tell versions apart that share a checksum, as all versions of
/// a page do that ends in its own CRC32C.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// State of each page.
    pub checks: Vec<PageCheck>,
    /// Hash of each part of [`Self::part_pages`] pages, with zeroes in place of bad pages. Empty if only the
    /// states were asked for.
    pub hashes: Vec<PageHash>,
}

impl PageHash {
    /// Bytes that one hash covers.
    pub const PAGE_BYTES: usize = 4096;
    /// Most pages of one call.
    pub const PER_CALL_MAX: usize = 32;

    /// Hashes each page of `data`. The last one may be shorter.
    #[must_use]
    pub fn of_pages(data: &[u8]) -> Vec<Self> {
        data.chunks(Self::PAGE_BYTES).map(Self::of).collect()
    }

    /// Hashes data of any length.
    #[must_use]
    pub fn of(data: &[u8]) -> Self {
        Self(Sha256::digest(data).into())
    }
}

impl Digest {
    /// Pages that one hash covers: one, unless the range has more pages than an answer has hashes.
    #[must_use]
    pub fn part_pages(&self) -> usize {
        self.checks.len().div_ceil(PageHash::PER_CALL_MAX).max(1)
    }

    /// Hashes of the parts that hold these pages, if the digest has any.
    #[must_use]
    pub fn hashes_of(&self, pages: Range<usize>) -> Option<&[PageHash]> {
        self.hashes.get(pages.start / self.part_pages()..pages.end.div_ceil(self.part_pages()))
    }
}

impl From<Vec<PageCheck>> for Digest {
    fn from(checks: Vec<PageCheck>) -> Self {
        Self { checks, hashes: Vec::new() }
    }
}
