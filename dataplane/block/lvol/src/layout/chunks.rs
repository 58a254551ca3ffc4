//! Chunks of one extent of a volume, and where each is stored.
//!
//! An extent has 16 chunks, and a chunk up to 16 units of 4 KiB. A mapped chunk has a *source*: a chunk of a
//! disk. Each of its units is in one of three states:
//!
//! - *own*: the source has it;
//! - *inherited*: the *base* has it, a second source that the chunk was copied on write from;
//! - *hole*: it was never written and reads as zeroes, whatever the disk holds.
//!
//! In a pool of a release before 0.3.0, chunk p has no base, and its source has position p.

use std::fmt;

use super::address::{ADDRESS_BITS, CHUNK_ADDRESS_BITS};
use super::{ChunkAddress, ChunkSet, ExtentAddress, mask_of};

/// Chunks of an extent. A chunk is the unit of sharing.
pub const CHUNKS: usize = 16;

const VALID: u64 = 1 << CHUNK_ADDRESS_BITS;
const UNITS_SHIFT: u32 = CHUNK_ADDRESS_BITS + 1;

/// Place of one chunk of a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    /// Address of the source, [`VALID`], and the bits of the holes. 0: unmapped.
    source: u64,
    /// Address of the base, [`VALID`], and the bits of the inherited units. 0: none.
    base: u64,
}

fn word(address: ChunkAddress, units: u16) -> u64 {
    address.to_bits() | VALID | u64::from(units) << UNITS_SHIFT
}

fn address_of(word: u64) -> Option<ChunkAddress> {
    (word != 0).then(|| ChunkAddress::from_bits(word))
}

fn units_of(word: u64) -> u16 {
    u16::try_from(word >> UNITS_SHIFT).unwrap_or(0)
}

impl Chunk {
    /// Chunk that reads as zeroes and takes no space.
    pub const UNMAPPED: Self = Self { source: 0, base: 0 };
    /// Bits that [`Self::to_words`] may set.
    pub(crate) const WORD_MASK: u64 = (1 << (UNITS_SHIFT + u16::BITS)) - 1;

    /// Returns a chunk with one source. A chunk of nothing but holes is unmapped.
    pub fn new(source: ChunkAddress, holes: u16) -> Self {
        if holes == u16::MAX { Self::UNMAPPED } else { Self { source: word(source, holes), base: 0 } }
    }

    /// Returns the chunk with these units inherited from `base`. Without any it has no base.
    #[must_use]
    pub fn inheriting(self, base: Option<ChunkAddress>, units: u16) -> Self {
        Self { base: base.filter(|_| units != 0).map_or(0, |base| word(base, units)), ..self }
    }

    /// Chunk of a disk with the own units. `None`: the chunk is unmapped.
    pub fn source(self) -> Option<ChunkAddress> {
        address_of(self.source)
    }

    /// Chunk of a disk with the inherited units.
    pub fn base(self) -> Option<ChunkAddress> {
        address_of(self.base)
    }

    /// Bits of the holes of a mapped chunk.
    pub fn holes(self) -> u16 {
        units_of(self.source)
    }

    /// Bits of the inherited units.
    pub fn inherited(self) -> u16 {
        units_of(self.base)
    }

    /// Bits of the own units. A chunk with fewer than 16 units has the further bits set too.
    pub fn own(self) -> u16 {
        if self.source == 0 { 0 } else { !(self.holes() | self.inherited()) }
    }

    /// Returns the chunk of a disk that has a unit, or `None` for zeroes, and the bits of all such units.
    pub(crate) fn locate(self, unit: u64) -> (Option<ChunkAddress>, u16) {
        match (self.own(), self.inherited()) {
            (own, _) if own & 1 << unit != 0 => (self.source(), own),
            (_, inherited) if inherited & 1 << unit != 0 => (self.base(), inherited),
            (own, inherited) => (None, !(own | inherited)),
        }
    }

    /// Returns whether a chunk of a disk is the source or the base.
    pub(crate) fn names(self, address: ChunkAddress) -> bool {
        self.source() == Some(address) || self.base() == Some(address)
    }

    /// Source and base as a word each, for the extent cache.
    pub(crate) fn to_words(self) -> [u64; 2] {
        [self.source, self.base]
    }

    pub(crate) fn from_words(words: [u64; 2]) -> Self {
        Self { source: words[0] & Self::WORD_MASK, base: words[1] & Self::WORD_MASK }
    }

    /// Source and inherited units of a chunk without holes as one word, for the extent cache.
    pub(crate) fn to_inheriting_word(self) -> u64 {
        debug_assert_eq!(self.holes(), 0, "the word has no room for holes");
        self.source | u64::from(self.inherited()) << UNITS_SHIFT
    }

    pub(crate) fn from_inheriting_word(bits: u64, base: ChunkAddress) -> Self {
        Self::new(ChunkAddress::from_bits(bits), 0).inheriting(Some(base), units_of(bits & Self::WORD_MASK))
    }
}

/// Chunks of an extent of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunks(pub(crate) [Chunk; CHUNKS]);

impl Chunks {
    /// Unmapped extent.
    pub const UNMAPPED: Self = Self([Chunk::UNMAPPED; CHUNKS]);

    /// Maps all chunks to one extent of a disk, without holes.
    pub fn whole(address: ExtentAddress) -> Self {
        Self::from_slot(address.to_bits() | u64::from(u16::MAX) << ADDRESS_BITS)
    }

    /// Extent of a disk with the source of a chunk. `None`: the chunk is unmapped.
    pub fn extent_of(&self, chunk: usize) -> Option<ExtentAddress> {
        self.0[chunk].source().map(ChunkAddress::extent)
    }

    /// Maps a chunk to its own position in an extent of a disk, without holes, or unmaps it.
    pub fn set(&mut self, chunk: usize, address: Option<ExtentAddress>) {
        self.0[chunk] = address.map_or(Chunk::UNMAPPED, |address| Chunk::new(address.chunk(chunk), 0));
    }

    /// Extents of disks with the sources, each once, in the order of the chunks.
    pub fn extents(&self) -> impl Iterator<Item = ExtentAddress> + '_ {
        let mut left = self.mapped_mask();
        std::iter::from_fn(move || {
            let extent = self.0.get(left.trailing_zeros() as usize)?.source()?.extent();
            left &= !self.within(extent);
            Some(extent)
        })
    }

    /// Chunks of disks that are sources.
    pub(crate) fn sources(&self) -> impl Iterator<Item = ChunkSet> + '_ {
        ChunkSet::join(self.0.iter().filter_map(|chunk| chunk.source()))
    }

    /// Chunks of disks that are bases.
    pub(crate) fn bases(&self) -> impl Iterator<Item = ChunkSet> + '_ {
        ChunkSet::join(self.0.iter().filter_map(|chunk| chunk.base()))
    }

    /// All chunks of disks that the extent needs.
    pub(crate) fn named(&self) -> impl Iterator<Item = ChunkSet> + '_ {
        self.sources().chain(self.bases())
    }

    /// Number of mapped chunks.
    pub fn mapped(&self) -> u64 {
        self.mapped_mask().count_ones().into()
    }

    /// Bits of the mapped chunks.
    pub(crate) fn mapped_mask(&self) -> u16 {
        mask_of(|chunk| self.0[chunk].source != 0)
    }

    /// Bits of the disks that hold the chunks.
    pub fn disks(&self) -> u64 {
        self.named().fold(0, |bits, set| bits | 1 << set.extent.disk())
    }

    /// Returns the same chunks for a pool in which disk 0 has another index.
    pub(crate) fn with_lead_at(&self, index: usize) -> Self {
        let renumbered = |address: ChunkAddress| match address.disk() {
            0 => ExtentAddress::new(index, address.extent().extent())
                .expect("a pool has at most 64 disks")
                .chunk(address.position()),
            _ => address,
        };
        Self(self.0.map(|chunk| {
            let Some(source) = chunk.source().map(renumbered) else { return chunk };
            Chunk::new(source, chunk.holes()).inheriting(chunk.base().map(renumbered), chunk.inherited())
        }))
    }

    /// Returns whether no chunk is mapped.
    pub fn is_unmapped(&self) -> bool {
        self.0.iter().all(|chunk| chunk.source == 0)
    }

    /// Bits of the chunks whose source is in an extent of a disk.
    pub fn within(&self, address: ExtentAddress) -> u16 {
        mask_of(|chunk| self.extent_of(chunk) == Some(address))
    }

    /// Bits of the chunks whose source has their own position.
    pub(crate) fn in_position(&self) -> u16 {
        mask_of(|chunk| self.0[chunk].source().is_some_and(|source| source.position() == chunk))
    }

    /// Returns whether a chunk has a base or lies away from its position, which only a chunk list can say.
    pub(crate) fn needs_chunk_list(&self) -> bool {
        self.in_position() != self.mapped_mask() || self.0.iter().any(|chunk| chunk.base != 0)
    }

    /// Encodes the chunks as an address and the bits of those that are mapped there. `None`: they are
    /// scattered, or have holes or bases.
    pub(crate) fn to_slot(self) -> Option<u64> {
        let Some(first) = self.0.iter().find_map(|chunk| chunk.source()) else { return Some(0) };
        let slot = first.extent().to_bits() | u64::from(self.mapped_mask()) << ADDRESS_BITS;
        (Self::from_slot(slot) == self).then_some(slot)
    }

    pub(super) fn from_slot(slot: u64) -> Self {
        Self(std::array::from_fn(|chunk| Self::chunk_of_slot(slot, chunk)))
    }

    /// Returns one chunk of [`Self::to_slot`].
    pub(crate) fn chunk_of_slot(slot: u64, chunk: usize) -> Chunk {
        match slot >> ADDRESS_BITS & 1 << chunk {
            0 => Chunk::UNMAPPED,
            _ => Chunk::new(ExtentAddress::from_bits(slot).chunk(chunk), 0),
        }
    }
}

impl fmt::Debug for Chunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.source(), self.holes(), self.base(), self.inherited()).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(disk: usize, extent: u64) -> ExtentAddress {
        ExtentAddress::new(disk, extent).unwrap()
    }

    #[test]
    fn chunks_know_their_places() {
        let mut chunks = Chunks::whole(address(63, (1 << 34) - 1));
        assert_eq!(chunks.extents().collect::<Vec<_>>(), [address(63, (1 << 34) - 1)]);
        chunks.set(3, Some(address(0, 0)));
        chunks.set(4, None);
        assert_eq!(chunks.extents().count(), 2);
        assert_eq!(chunks.within(address(0, 0)), 1 << 3);
        assert_eq!((chunks.extent_of(3), chunks.extent_of(4)), (Some(address(0, 0)), None));
        assert!(!chunks.needs_chunk_list());
    }

    #[test]
    fn a_unit_is_own_inherited_or_a_hole() {
        let (source, base) = (address(1, 7).chunk(9), address(2, 0).chunk(0));
        let chunk = Chunk::new(source, 0x8001).inheriting(Some(base), 0x00f0);
        let found = [0, 1, 4].map(|unit| chunk.locate(unit));
        assert_eq!(found, [(None, 0x8001), (Some(source), 0x7f0e), (Some(base), 0x00f0)]);
        assert_eq!(Chunk::UNMAPPED.locate(3), (None, u16::MAX));
        assert_eq!(chunk.inheriting(Some(base), 0), Chunk::new(source, 0x8001));
        assert_eq!(Chunks([chunk; CHUNKS]).disks(), 0b110);
    }
}
