//! Encodings of the chunks of an extent (docs/internals/disk-format.md, "Leaf").
//!
//! A slot suffices for chunks that lie in one extent of a disk. Otherwise it names the kind of list that
//! follows: a source list where that can describe them, else a chunk list.

use arrayvec::ArrayVec;
use zerocopy::little_endian::{U16, U64};

use super::address::{ADDRESS_BITS, CHUNK_ADDRESS_BITS};
use super::page::at;
use super::{CHUNKS, Chunk, ChunkAddress, Chunks, DamageReason, ExtentAddress, mask_of, ones};

const SLOT_SOURCE_LIST: u64 = 1 << 56;
const SLOT_CHUNK_LIST: u64 = 1 << 57;
/// Bit of a source in a source list that is mapped.
const VALID: u64 = 1 << ADDRESS_BITS;
/// Shift of the bits of the chunks with holes, in the word that also counts the sources.
const HOLED_SHIFT: u32 = 16;
/// Size of an address in a chunk list.
const ADDRESS_BYTES: usize = 6;
/// Size of the longest list in bytes.
pub(crate) const LIST_BYTES_MAX: usize = 16 + CHUNKS * 2 * (ADDRESS_BYTES + 2);

/// Encoded list. A source list has at most 176 bytes, and so fits too.
#[derive(Default)]
pub(super) struct List(pub(super) ArrayVec<u8, LIST_BYTES_MAX>);

impl List {
    fn put(&mut self, bytes: &[u8]) {
        self.0.try_extend_from_slice(bytes).expect("no list is longer");
    }
}

/// Returns whether a list follows a slot.
pub(super) fn has_list(slot: u64) -> bool {
    slot >= SLOT_SOURCE_LIST
}

pub(super) fn check_slot(slot: u64) -> Result<(), DamageReason> {
    let is_plain = slot < SLOT_SOURCE_LIST && (slot == 0 || slot >> ADDRESS_BITS != 0);
    match is_plain || slot == SLOT_SOURCE_LIST || slot == SLOT_CHUNK_LIST {
        true => Ok(()),
        false => Err(DamageReason::Field("slot")),
    }
}

impl Chunks {
    /// Returns the slot, and the list that follows it.
    pub(super) fn encode(&self) -> (u64, List) {
        if self.needs_chunk_list() {
            return (SLOT_CHUNK_LIST, self.chunk_list());
        }
        self.to_slot().map_or_else(|| (SLOT_SOURCE_LIST, self.source_list()), |slot| (slot, List::default()))
    }

    /// Decodes a checked slot and the list at the start of `bytes`, and returns the list's length as well.
    pub(super) fn decode_with(slot: u64, bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        match slot {
            SLOT_SOURCE_LIST => Self::decode_source_list(bytes),
            SLOT_CHUNK_LIST => Self::decode_chunk_list(bytes),
            _ => Ok((Self::from_slot(slot), 0)),
        }
    }

    /// Appends the slot and its list.
    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        let (slot, list) = self.encode();
        out.extend_from_slice(&slot.to_le_bytes());
        out.extend_from_slice(&list.0);
    }

    /// Decodes the output of [`Self::encode_into`] and returns its length as well.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        let slot = at::<U64>(bytes, 0).ok_or(DamageReason::Field("short slot"))?.get();
        check_slot(slot)?;
        Self::decode_with(slot, &bytes[8..]).map(|(chunks, length)| (chunks, 8 + length))
    }

    /// Bytes that the chunks take in a leaf beside their slot.
    pub(crate) fn bytes_beside_slot(&self) -> usize {
        self.encode().1.0.len()
    }

    fn holed(&self) -> u16 {
        mask_of(|chunk| self.0[chunk].holes() != 0)
    }

    /// For each chunk 4 bits that pick a source, the sources, then the holes of the chunks that have some.
    fn source_list(&self) -> List {
        let (mut sources, mut choice) = (ArrayVec::<u64, CHUNKS>::new(), 0);
        for chunk in 0..CHUNKS {
            let address = self.extent_of(chunk).map_or(0, |extent| extent.to_bits() | VALID);
            let source = sources.iter().position(|source| *source == address).unwrap_or_else(|| {
                sources.push(address);
                sources.len() - 1
            });
            choice |= (source as u64) << (4 * chunk);
        }
        let counts = sources.len() as u64 | u64::from(self.holed()) << HOLED_SHIFT;
        let mut out = List::default();
        [choice, counts].iter().chain(&sources).for_each(|word| out.put(&word.to_le_bytes()));
        ones(self.holed()).for_each(|chunk| out.put(&self.0[chunk].holes().to_le_bytes()));
        out.put(&[0; 8][..out.0.len().next_multiple_of(8) - out.0.len()]);
        out
    }

    fn decode_source_list(bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        let field = |index: usize| at::<U64>(bytes, 8 * index).map(U64::get);
        let short = DamageReason::Field("truncated source list");
        let (choice, counts) = (field(0).ok_or(short)?, field(1).ok_or(short)?);
        let holed =
            u16::try_from(counts >> HOLED_SHIFT).map_err(|_| DamageReason::Field("number of sources"))?;
        let count = usize::try_from(counts & 0xffff).ok().filter(|count| (1..=CHUNKS).contains(count));
        let count = count.ok_or(DamageReason::Field("number of sources"))?;
        let (mut chunks, mut holes_at) = (Self::UNMAPPED, 16 + 8 * count);
        for chunk in 0..CHUNKS {
            let source = usize::try_from(choice >> (4 * chunk) & 15).unwrap_or(CHUNKS);
            if source >= count {
                return Err(DamageReason::Field("source of a chunk"));
            }
            let bits = field(2 + source).ok_or(short)?;
            if bits != 0 && bits >> ADDRESS_BITS != 1 {
                return Err(DamageReason::Field("source"));
            }
            let mut holes = if bits == 0 { u16::MAX } else { 0 };
            if holed & 1 << chunk != 0 {
                holes = at::<U16>(bytes, holes_at).ok_or(short)?.get();
                if bits == 0 || holes == 0 || holes == u16::MAX {
                    return Err(DamageReason::Field("holes"));
                }
                holes_at += 2;
            }
            chunks.0[chunk] = Chunk::new(ExtentAddress::from_bits(bits).chunk(chunk), holes);
        }
        let length = holes_at.next_multiple_of(8);
        if bytes.len() < length { Err(short) } else { Ok((chunks, length)) }
    }

    /// The home extent, five masks of chunks, then the fields that each chunk needs. A source or base at the
    /// chunk's own position in the home extent needs no address.
    fn chunk_list(&self) -> List {
        let in_position = |chunk: usize, address: Option<ChunkAddress>| {
            address.filter(|address| address.position() == chunk).map(ChunkAddress::extent)
        };
        let bases = (0..CHUNKS).filter_map(|chunk| in_position(chunk, self.0[chunk].base()));
        let sources = (0..CHUNKS).filter_map(|chunk| in_position(chunk, self.0[chunk].source()));
        let home = majority(bases.chain(sources)).unwrap_or(ExtentAddress::from_bits(0));
        let away = |address: fn(Chunk) -> Option<ChunkAddress>| {
            mask_of(|chunk| address(self.0[chunk]).is_some_and(|address| address != home.chunk(chunk)))
        };
        let (sources_away, bases_away) = (away(Chunk::source), away(Chunk::base));
        let inheriting = mask_of(|chunk| self.0[chunk].base().is_some());
        let mut out = List::default();
        out.put(&home.to_bits().to_le_bytes()[..ADDRESS_BYTES]);
        for mask in [self.mapped_mask(), sources_away, self.holed(), inheriting, bases_away] {
            out.put(&mask.to_le_bytes());
        }
        for (index, chunk) in self.0.iter().enumerate() {
            let parts = [
                (chunk.source(), sources_away, chunk.holes()),
                (chunk.base(), bases_away, chunk.inherited()),
            ];
            for (address, away, units) in parts {
                if let Some(address) = address.filter(|_| away & 1 << index != 0) {
                    out.put(&address.to_bits().to_le_bytes()[..ADDRESS_BYTES]);
                }
                if units != 0 {
                    out.put(&units.to_le_bytes());
                }
            }
        }
        out
    }

    fn decode_chunk_list(bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        let mut fields = Fields(bytes);
        let home = ExtentAddress::from_bits(fields.address(ADDRESS_BITS)?);
        let (mapped, sources_away, holed) = (fields.mask()?, fields.mask()?, fields.mask()?);
        let (inheriting, bases_away) = (fields.mask()?, fields.mask()?);
        if (sources_away | holed | inheriting) & !mapped != 0 || bases_away & !inheriting != 0 {
            return Err(DamageReason::Field("masks of a chunk list"));
        }
        let mut chunks = Self::UNMAPPED;
        for index in ones(mapped) {
            let (own, has) = (home.chunk(index), |mask: u16| mask & 1 << index != 0);
            let (source, holes) = fields.part(own, has(sources_away), has(holed))?;
            let (base, inherited) = fields.part(own, has(bases_away), has(inheriting))?;
            if holes & inherited != 0 || holes | inherited == u16::MAX || (inherited != 0 && base == source) {
                return Err(DamageReason::Field("units of a chunk"));
            }
            chunks.0[index] = Chunk::new(source, holes).inheriting(Some(base), inherited);
        }
        Ok((chunks, bytes.len() - fields.0.len()))
    }
}

/// Returns the extent that more than half of the items are, or any of them (Boyer-Moore majority vote).
fn majority(extents: impl Iterator<Item = ExtentAddress>) -> Option<ExtentAddress> {
    let vote = |(leader, lead): (Option<ExtentAddress>, u32), extent| match lead {
        0 => (Some(extent), 1),
        _ if leader == Some(extent) => (leader, lead + 1),
        _ => (leader, lead - 1),
    };
    extents.fold((None, 0), vote).0
}

/// Rest of a chunk list that is being decoded.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], DamageReason> {
        let (field, rest) = self.0.split_first_chunk().ok_or(DamageReason::Field("truncated chunk list"))?;
        self.0 = rest;
        Ok(*field)
    }

    /// Reads a source or a base with its units. Inlined, because each first write decodes several lists.
    #[inline(always)]
    fn part(
        &mut self,
        own: ChunkAddress,
        is_away: bool,
        has_units: bool,
    ) -> Result<(ChunkAddress, u16), DamageReason> {
        let address = if is_away { ChunkAddress::from_bits(self.address(CHUNK_ADDRESS_BITS)?) } else { own };
        Ok((address, if has_units { self.units()? } else { 0 }))
    }

    fn mask(&mut self) -> Result<u16, DamageReason> {
        self.take().map(u16::from_le_bytes)
    }

    fn units(&mut self) -> Result<u16, DamageReason> {
        Some(self.mask()?).filter(|units| *units != 0).ok_or(DamageReason::Field("units of a chunk"))
    }

    fn address(&mut self, bits: u32) -> Result<u64, DamageReason> {
        let [a, b, c, d, e, f] = self.take::<ADDRESS_BYTES>()?;
        let address = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        if address >> bits == 0 { Ok(address) } else { Err(DamageReason::Field("address in a chunk list")) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(disk: usize, extent: u64) -> ExtentAddress {
        ExtentAddress::new(disk, extent).unwrap()
    }

    fn round_trip(chunks: &Chunks) -> Vec<u8> {
        let mut bytes = Vec::new();
        chunks.encode_into(&mut bytes);
        assert_eq!(Chunks::decode(&bytes), Ok((*chunks, bytes.len())));
        assert!((0..bytes.len()).all(|short| Chunks::decode(&bytes[..short]).is_err()));
        assert!(bytes.len() <= 8 + LIST_BYTES_MAX);
        bytes
    }

    #[test]
    fn chunks_with_holes_are_written_as_source_lists() {
        let mut chunks = Chunks::whole(address(1, 7));
        chunks.0[2] = Chunk::new(address(1, 7).chunk(2), 0x00ff);
        chunks.0[3] = Chunk::new(address(1, 7).chunk(3), u16::MAX);
        assert_eq!((chunks.extents().count(), chunks.within(address(1, 7))), (1, !(1 << 3)));
        let mut bytes = round_trip(&chunks);
        assert_eq!(bytes.len() - 8, 16 + 2 * 8 + 8);
        bytes[8 + 32..8 + 34].fill(0);
        assert_eq!(Chunks::decode(&bytes), Err(DamageReason::Field("holes")));
    }

    #[test]
    fn a_chunk_list_has_the_documented_bytes() {
        let mut chunks = Chunks::whole(address(1, 7));
        chunks.0[2] = Chunk::new(address(0, 9).chunk(5), 0x0100).inheriting(chunks.0[2].source(), 0x00fe);
        let mut bytes = round_trip(&chunks);
        let header = [7, 0, 0, 0, 4, 0, 0xff, 0xff, 4, 0, 4, 0, 4, 0, 0, 0];
        assert_eq!(
            bytes,
            [&[0, 0, 0, 0, 0, 0, 0, 2], &header[..], &[0x95, 0, 0, 0, 0, 0, 0, 1, 0xfe, 0]].concat()
        );
        bytes[8 + 16 + 6] = 2;
        assert_eq!(
            Chunks::decode(&bytes),
            Err(DamageReason::Field("units of a chunk")),
            "a hole is inherited"
        );
    }

    proptest! {
        #[test]
        fn any_chunks_round_trip(parts in any::<[(u8, u8, u16, u16); CHUNKS]>(), damage in any::<(u8, u8)>()) {
            let at = |disk, bits: u8| address(disk, (bits / 16 % 3).into()).chunk(usize::from(bits));
            let chunks = Chunks(parts.map(|(source, base, holes, inherited)| match source % 5 {
                0 => Chunk::UNMAPPED,
                1 => Chunk::new(at(0, source), 0),
                _ => Chunk::new(at(0, source), holes & !1).inheriting(Some(at(63, base)), inherited & !holes & !1),
            }));
            let mut bytes = round_trip(&chunks);
            let offset = usize::from(damage.0) % bytes.len();
            bytes[offset] = damage.1;
            if let Ok((decoded, _)) = Chunks::decode(&bytes) {
                round_trip(&decoded);
            }
        }
    }
}
