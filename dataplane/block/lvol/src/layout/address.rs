//! Addresses of the extents and chunks of a pool's disks.

use std::fmt;

use super::{CHUNKS, DISKS_MAX};

const EXTENT_BITS: u32 = 34;
/// Bits of an [`ExtentAddress`].
pub(super) const ADDRESS_BITS: u32 = 40;
const POSITION_BITS: u32 = CHUNKS.ilog2();
/// Bits of a [`ChunkAddress`].
pub(super) const CHUNK_ADDRESS_BITS: u32 = ADDRESS_BITS + POSITION_BITS;

/// Address of an extent on a disk: index of the disk (6 bits) and of the extent (34 bits).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExtentAddress(u64);

/// Address of a chunk on a disk: that of its extent, and its position there (4 bits).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkAddress(u64);

/// Some chunks of one extent of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChunkSet {
    pub(crate) extent: ExtentAddress,
    /// Bits of the positions.
    pub(crate) chunks: u16,
}

impl ExtentAddress {
    /// Returns the address of an extent. `None`: an index is too large.
    pub fn new(disk: usize, extent: u64) -> Option<Self> {
        (disk < DISKS_MAX && extent < 1 << EXTENT_BITS).then_some(Self((disk as u64) << EXTENT_BITS | extent))
    }

    /// Index of the disk in its pool.
    pub fn disk(self) -> usize {
        usize::try_from(self.0 >> EXTENT_BITS).unwrap_or(usize::MAX)
    }

    /// Index of the extent on its disk.
    pub fn extent(self) -> u64 {
        self.0 & ((1 << EXTENT_BITS) - 1)
    }

    /// Address of the chunk at a position below [`CHUNKS`].
    pub fn chunk(self, position: usize) -> ChunkAddress {
        ChunkAddress(self.0 << POSITION_BITS | (position % CHUNKS) as u64)
    }

    /// Address as 40 bits.
    pub(crate) fn to_bits(self) -> u64 {
        self.0
    }

    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits & ((1 << ADDRESS_BITS) - 1))
    }
}

impl ChunkAddress {
    /// Extent that the chunk is a part of.
    pub fn extent(self) -> ExtentAddress {
        ExtentAddress(self.0 >> POSITION_BITS)
    }

    /// Position in that extent.
    pub fn position(self) -> usize {
        usize::try_from(self.0 % CHUNKS as u64).unwrap_or(0)
    }

    /// Index of the disk in its pool.
    pub fn disk(self) -> usize {
        self.extent().disk()
    }

    /// Index of the chunk among those of its disk.
    pub(crate) fn index(self) -> u64 {
        self.0 & ((1 << (EXTENT_BITS + POSITION_BITS)) - 1)
    }

    /// Returns whether `other` lies `distance` chunks behind this one in the same extent.
    pub(crate) fn is_before(self, other: Self, distance: usize) -> bool {
        self.extent() == other.extent() && self.position() + distance == other.position()
    }

    pub(super) fn to_bits(self) -> u64 {
        self.0
    }

    pub(super) fn from_bits(bits: u64) -> Self {
        Self(bits & ((1 << CHUNK_ADDRESS_BITS) - 1))
    }
}

impl ChunkSet {
    /// Returns all chunks of an extent.
    #[cfg(test)]
    pub(crate) fn whole(extent: ExtentAddress) -> Self {
        Self { extent, chunks: u16::MAX }
    }

    /// Joins chunks that follow each other in one extent into sets. A chunk that comes twice is in two.
    pub(crate) fn join(chunks: impl Iterator<Item = ChunkAddress>) -> impl Iterator<Item = Self> {
        let mut sets = chunks.map(Self::from).peekable();
        std::iter::from_fn(move || {
            let mut set = sets.next()?;
            while let Some(next) = sets.next_if(|next| next.extent == set.extent && next.chunks > set.chunks)
            {
                set.chunks |= next.chunks;
            }
            Some(set)
        })
    }

    pub(crate) fn count(self) -> u64 {
        self.chunks.count_ones().into()
    }

    pub(crate) fn addresses(self) -> impl Iterator<Item = ChunkAddress> {
        ones(self.chunks).map(move |position| self.extent.chunk(position))
    }
}

impl From<ChunkAddress> for ChunkSet {
    fn from(address: ChunkAddress) -> Self {
        Self { extent: address.extent(), chunks: 1 << address.position() }
    }
}

/// Indexes of the set bits of a mask of chunks or units, in order.
pub(crate) fn ones(mut bits: u16) -> impl Iterator<Item = usize> + Clone {
    std::iter::from_fn(move || {
        let first = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(first)
    })
}

/// Runs of the set bits of a mask of chunks or units, in order.
pub(crate) fn runs_of_ones(mut bits: u16) -> impl Iterator<Item = std::ops::Range<u64>> {
    std::iter::from_fn(move || {
        let start = (bits != 0).then(|| bits.trailing_zeros())?;
        let end = start + (bits >> start).trailing_ones();
        bits &= u16::MAX.checked_shl(end).unwrap_or(0);
        Some(start.into()..end.into())
    })
}

/// Mask of the indexes below 16 for which `is_set` is true.
pub(crate) fn mask_of(mut is_set: impl FnMut(usize) -> bool) -> u16 {
    (0..CHUNKS).fold(0, |bits, at| bits | u16::from(is_set(at)) << at)
}

impl fmt::Debug for ExtentAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.disk(), self.extent())
    }
}

impl fmt::Display for ExtentAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "extent {} of disk {}", self.extent(), self.disk())
    }
}

impl fmt::Debug for ChunkAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}.{}", self.extent(), self.position())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_address_keeps_its_parts() {
        let extent = ExtentAddress::new(63, (1 << 34) - 1).unwrap();
        let chunk = ChunkAddress::from_bits(extent.chunk(15).to_bits() | 1 << CHUNK_ADDRESS_BITS);
        assert_eq!((chunk.extent(), chunk.position(), chunk.disk()), (extent, 15, 63));
        assert_eq!(chunk.index(), (1 << 38) - 1);
        assert_eq!((ExtentAddress::new(64, 0), ExtentAddress::new(0, 1 << 34)), (None, None));
    }

    #[test]
    fn sets_count_each_chunk_as_often_as_it_comes() {
        let [one, other] = [1, 2].map(ExtentAddress);
        let chunks = [one.chunk(0), one.chunk(2), one.chunk(2), other.chunk(3)];
        let sets: Vec<_> = ChunkSet::join(chunks.into_iter()).map(|set| (set.extent, set.chunks)).collect();
        assert_eq!(sets, [(one, 0b101), (one, 0b100), (other, 0b1000)]);
        assert_eq!(runs_of_ones(0xc00d).collect::<Vec<_>>(), [0..1, 2..4, 14..16]);
    }
}
