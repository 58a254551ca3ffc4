//! Chunks of one extent of a volume, and where each is stored.
//!
//! An extent has 16 chunks. Chunk p of a volume's extent is unmapped, or is chunk p of an extent of a disk. A
//! chunk may have *holes*: units of 4 KiB that were never written and read as zeroes, whatever the disk
//! holds. Chunks of 4 KiB have none.

use std::fmt;

use zerocopy::little_endian::{U16, U64};

use super::page::at;
use super::{DISKS_MAX, DamageReason};

/// Chunks of an extent. A chunk is the unit of copy-on-write.
pub const CHUNKS: usize = 16;

const EXTENT_BITS: u32 = 34;
const ADDRESS_BITS: u32 = 40;
const ADDRESS_MASK: u64 = (1 << ADDRESS_BITS) - 1;
const VALID: u64 = 1 << ADDRESS_BITS;
/// Source in a list: an address and the mapped bit.
const SOURCE_MASK: u64 = ADDRESS_MASK | VALID;
const HOLES_SHIFT: u32 = ADDRESS_BITS + 1;
pub(super) const SLOT_SCATTERED: u64 = 1 << 56;
const SLOT_KNOWN: u64 = (1 << 57) - 1;
/// Shift of the bits of the chunks with holes, in the word that also counts the sources.
const HOLED_SHIFT: u32 = 16;
/// Size of the longest source list in bytes.
pub(super) const LIST_BYTES_MAX: usize = 16 + CHUNKS * 8 + CHUNKS * 2;

/// Address of an extent on a disk: index of the disk (6 bits) and of the extent (34 bits).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExtentAddress(u64);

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

    /// Address as 40 bits.
    pub(crate) fn to_bits(self) -> u64 {
        self.0
    }

    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits & ADDRESS_MASK)
    }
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

/// Chunks of an extent. Each has 40 bits of address, the mapped bit, and 16 bits of holes. An unmapped chunk
/// is 0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Chunks([u64; CHUNKS]);

impl Chunks {
    /// Unmapped extent.
    pub const UNMAPPED: Self = Self([0; CHUNKS]);

    /// Maps all chunks to one extent of a disk, without holes.
    pub fn whole(address: ExtentAddress) -> Self {
        Self([address.0 | VALID; CHUNKS])
    }

    /// Address of the extent that holds a chunk. `None`: the chunk is unmapped.
    pub fn get(&self, chunk: usize) -> Option<ExtentAddress> {
        (self.0[chunk] != 0).then(|| ExtentAddress::from_bits(self.0[chunk]))
    }

    /// Bits of the units of a chunk that are holes.
    pub fn holes(&self, chunk: usize) -> u16 {
        u16::try_from(self.0[chunk] >> HOLES_SHIFT & u64::from(u16::MAX)).unwrap_or(0)
    }

    /// Maps a chunk with holes. A chunk of nothing but holes is unmapped.
    pub fn set_partly(&mut self, chunk: usize, address: ExtentAddress, holes: u16) {
        self.0[chunk] = match holes {
            u16::MAX => 0,
            _ => address.0 | VALID | u64::from(holes) << HOLES_SHIFT,
        };
    }

    /// Maps a chunk without holes, or unmaps it.
    pub fn set(&mut self, chunk: usize, address: Option<ExtentAddress>) {
        self.0[chunk] = address.map_or(0, |address| address.0 | VALID);
    }

    /// Extents of disks that hold the chunks, each once, in the order of the chunks.
    pub fn addresses(&self) -> impl Iterator<Item = ExtentAddress> + '_ {
        let source = move |at: usize| self.0[at] & SOURCE_MASK;
        let first = move |at: usize| source(at) != 0 && (0..at).all(|before| source(before) != source(at));
        (0..CHUNKS).filter(move |at| first(*at)).map(|at| ExtentAddress::from_bits(self.0[at]))
    }

    /// Number of mapped chunks.
    pub fn mapped(&self) -> u64 {
        self.0.iter().filter(|slot| **slot != 0).count() as u64
    }

    /// Bits of the disks that hold the chunks.
    pub fn disks(&self) -> u64 {
        self.addresses().fold(0, |bits, address| bits | 1 << address.disk())
    }

    /// Returns whether no chunk is mapped.
    pub fn is_unmapped(&self) -> bool {
        *self == Self::UNMAPPED
    }

    /// Bits of the chunks in an extent of a disk.
    pub fn within(&self, address: ExtentAddress) -> u16 {
        (0..CHUNKS).filter(|chunk| self.get(*chunk) == Some(address)).fold(0, |bits, chunk| bits | 1 << chunk)
    }

    /// Bits of the chunks with holes.
    pub fn holed(&self) -> u16 {
        (0..CHUNKS).filter(|chunk| self.holes(*chunk) != 0).fold(0, |bits, chunk| bits | 1 << chunk)
    }

    /// Encodes the chunks as a slot of a leaf. `None`: they are scattered over several extents, or have
    /// holes.
    pub(super) fn to_slot(self) -> Option<u64> {
        if self.holed() != 0 {
            return None;
        }
        let mut addresses = self.addresses();
        match (addresses.next(), addresses.next()) {
            (None, _) => Some(0),
            (Some(address), None) => Some(address.0 | u64::from(self.within(address)) << ADDRESS_BITS),
            _ => None,
        }
    }

    pub(super) fn from_slot(slot: u64) -> Self {
        let valid = slot >> ADDRESS_BITS;
        let mut chunks = Self::UNMAPPED;
        for chunk in 0..CHUNKS {
            if valid & 1 << chunk != 0 {
                chunks.set(chunk, Some(ExtentAddress::from_bits(slot)));
            }
        }
        chunks
    }

    /// Appends the chunks as a slot, followed by a source list where the slot does not suffice.
    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        match self.to_slot() {
            Some(slot) => out.extend_from_slice(&slot.to_le_bytes()),
            None => {
                out.extend_from_slice(&SLOT_SCATTERED.to_le_bytes());
                self.encode_source_list(out);
            }
        }
    }

    /// Decodes the output of [`Self::encode_into`] and returns its length as well.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        let slot = at::<U64>(bytes, 0).ok_or(DamageReason::Field("short slot"))?.get();
        check_slot(slot)?;
        if slot & SLOT_SCATTERED == 0 {
            return Ok((Self::from_slot(slot), 8));
        }
        let (chunks, length) = Self::decode_source_list(&bytes[8..])?;
        Ok((chunks, 8 + length))
    }

    /// Appends the source list: for each chunk 4 bits that pick a source, the sources, then the holes of the
    /// chunks that have some.
    pub(super) fn encode_source_list(&self, out: &mut Vec<u8>) {
        let mut sources: Vec<u64> = Vec::new();
        let mut choice = 0;
        for (chunk, address) in self.0.iter().map(|bits| bits & SOURCE_MASK).enumerate() {
            let source = sources.iter().position(|source| *source == address).unwrap_or_else(|| {
                sources.push(address);
                sources.len() - 1
            });
            choice |= (source as u64) << (4 * chunk);
        }
        let holed = self.holed();
        out.extend_from_slice(&choice.to_le_bytes());
        out.extend_from_slice(&(sources.len() as u64 | u64::from(holed) << HOLED_SHIFT).to_le_bytes());
        for source in sources {
            out.extend_from_slice(&source.to_le_bytes());
        }
        let before = out.len();
        for chunk in (0..CHUNKS).filter(|chunk| holed & 1 << chunk != 0) {
            out.extend_from_slice(&self.holes(chunk).to_le_bytes());
        }
        out.resize(before + holes_bytes(holed), 0);
    }

    /// Bytes that the chunks take in a leaf beside their slot.
    pub(crate) fn bytes_beside_slot(&self) -> usize {
        if self.to_slot().is_some() { 0 } else { self.source_list_bytes() }
    }

    pub(super) fn source_list_bytes(&self) -> usize {
        let unmapped = usize::from(self.0.contains(&0));
        16 + 8 * (self.addresses().count() + unmapped) + holes_bytes(self.holed())
    }

    pub(super) fn decode_source_list(bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        let field = |index: usize| at::<U64>(bytes, 8 * index).map(U64::get);
        let short = DamageReason::Field("truncated source list");
        let (choice, counts) = (field(0).ok_or(short)?, field(1).ok_or(short)?);
        let holed =
            u16::try_from(counts >> HOLED_SHIFT).map_err(|_| DamageReason::Field("number of sources"))?;
        let count = usize::try_from(counts & 0xffff).ok().filter(|count| (1..=CHUNKS).contains(count));
        let count = count.ok_or(DamageReason::Field("number of sources"))?;
        let mut chunks = Self::UNMAPPED;
        let mut holes_at = 16 + 8 * count;
        for chunk in 0..CHUNKS {
            let source = usize::try_from(choice >> (4 * chunk) & 15).unwrap_or(CHUNKS);
            if source >= count {
                return Err(DamageReason::Field("source of a chunk"));
            }
            let bits = field(2 + source).ok_or(short)?;
            if bits != 0 && bits & !ADDRESS_MASK != VALID {
                return Err(DamageReason::Field("source"));
            }
            chunks.0[chunk] = bits;
            if holed & 1 << chunk != 0 {
                let holes = at::<U16>(bytes, holes_at).ok_or(short)?.get();
                if bits == 0 || holes == 0 || holes == u16::MAX {
                    return Err(DamageReason::Field("holes"));
                }
                chunks.set_partly(chunk, ExtentAddress::from_bits(bits), holes);
                holes_at += 2;
            }
        }
        let length = 16 + 8 * count + holes_bytes(holed);
        if bytes.len() < length {
            return Err(short);
        }
        Ok((chunks, length))
    }
}

fn holes_bytes(holed: u16) -> usize {
    (2 * holed.count_ones() as usize).next_multiple_of(8)
}

impl fmt::Debug for Chunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chunks = (0..CHUNKS).map(|chunk| (self.get(chunk), self.holes(chunk)));
        f.debug_list().entries(chunks).finish()
    }
}

pub(super) fn check_slot(slot: u64) -> Result<(), DamageReason> {
    let scattered = slot & SLOT_SCATTERED != 0;
    let sound = slot & !SLOT_KNOWN == 0 && (!scattered || slot == SLOT_SCATTERED);
    let holds = scattered || slot == 0 || slot >> ADDRESS_BITS != 0;
    if sound && holds { Ok(()) } else { Err(DamageReason::Field("slot")) }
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
        assert_eq!(chunks.addresses().collect::<Vec<_>>(), [address(63, (1 << 34) - 1)]);
        chunks.set(3, Some(address(0, 0)));
        chunks.set(4, None);
        assert_eq!(chunks.addresses().count(), 2);
        assert_eq!(chunks.within(address(0, 0)), 1 << 3);
        assert_eq!((chunks.get(3), chunks.get(4)), (Some(address(0, 0)), None));
        assert_eq!(ExtentAddress::new(64, 0), None);
        assert_eq!(ExtentAddress::new(0, 1 << 34), None);
    }

    #[test]
    fn chunks_with_holes_are_written_as_lists() {
        let mut chunks = Chunks::whole(address(1, 7));
        chunks.set_partly(2, address(1, 7), 0x00ff);
        chunks.set_partly(3, address(1, 7), u16::MAX);
        assert_eq!((chunks.holes(2), chunks.holed(), chunks.get(3)), (0x00ff, 1 << 2, None));
        assert_eq!((chunks.addresses().count(), chunks.within(address(1, 7))), (1, !(1 << 3)));
        assert_eq!(chunks.to_slot(), None);
        let mut bytes = Vec::new();
        chunks.encode_into(&mut bytes);
        assert_eq!(bytes.len(), 8 + chunks.source_list_bytes());
        assert_eq!(Chunks::decode(&bytes), Ok((chunks, bytes.len())));
        for short in 0..bytes.len() {
            assert!(Chunks::decode(&bytes[..short]).is_err(), "{short} bytes");
        }
        assert_eq!(bytes.len() - 8, 16 + 2 * 8 + 8);
        bytes[8 + 32..8 + 34].fill(0);
        assert_eq!(Chunks::decode(&bytes), Err(DamageReason::Field("holes")));
    }
}
