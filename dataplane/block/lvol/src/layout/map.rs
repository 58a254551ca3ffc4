//! Extent map of a volume on disk: leaves and nodes.
//!
//! A leaf holds the chunks of 256 extents, one slot for each. Mostly all chunks of an extent are in one
//! extent of a disk. After a snapshot they may be scattered over several: then a list follows the
//! slots, in the same page or in an overflow page.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::leaf_lists::LeafLists;
use super::lists::{LIST_BYTES_MAX, check_slot, has_list};
use super::page::{RawPointer, at, count_at, put};
use super::{Chunks, DamageReason, PAGE_BYTES, PAGE_HEADER_BYTES, PageHeader, PagePointer, checksum};

/// Extents that a leaf covers.
pub const LEAF_EXTENTS: usize = 256;
/// Children of a node.
pub const NODE_CHILDREN: usize = 64;
/// Most levels of nodes above the leaves.
pub const LEVELS_MAX: u16 = 4;

/// Chunks of 256 neighbouring extents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    slots: Box<[u64; LEAF_EXTENTS]>,
    lists: LeafLists,
}

impl Default for Leaf {
    fn default() -> Self {
        Self { slots: Box::new([0; LEAF_EXTENTS]), lists: LeafLists::default() }
    }
}

/// Offsets in the page of a leaf. An overflow page has the same up to `BODY_OFFSET`.
const NEXT_OFFSET: usize = PAGE_HEADER_BYTES;
const COUNT_OFFSET: usize = NEXT_OFFSET + 16;
const BODY_OFFSET: usize = COUNT_OFFSET + 16;
const SOURCE_LISTS_OFFSET: usize = BODY_OFFSET + 8 * LEAF_EXTENTS;

impl Leaf {
    /// Chunks of an extent. `index` counts from the leaf's first extent.
    pub fn get(&self, index: usize) -> Chunks {
        let slot = self.slots[index];
        Chunks::decode_with(slot, self.lists.get(index)).expect("the leaf has encoded it").0
    }

    /// Replaces the chunks of an extent.
    pub fn set(&mut self, index: usize, chunks: &Chunks) {
        let (slot, list) = chunks.encode();
        self.slots[index] = slot;
        self.lists.set(index, &list.0);
    }

    /// Returns whether some extent lies in several extents of disks, or has holes.
    pub(crate) fn is_scattered(&self) -> bool {
        self.lists.bytes() > 0
    }

    /// Upper bound of the leaf's pages in constant time, if its source lists grow by `more_bytes`. Each page
    /// but the last is full except for less than one list.
    pub(crate) fn pages_max(&self, more_bytes: usize) -> usize {
        (SOURCE_LISTS_OFFSET - BODY_OFFSET + self.lists.bytes() + more_bytes)
            .div_ceil(PAGE_BYTES - BODY_OFFSET - LIST_BYTES_MAX)
    }

    /// Mapped extents with their index.
    pub fn mapped(&self) -> impl Iterator<Item = (usize, Chunks)> + '_ {
        (0..LEAF_EXTENTS).filter(|index| self.slots[*index] != 0).map(|index| (index, self.get(index)))
    }

    /// Returns whether no extent is mapped.
    pub fn is_empty(&self) -> bool {
        self.slots.iter().all(|slot| *slot == 0)
    }

    /// Number of overflow pages that the leaf needs.
    pub fn overflow_pages(&self) -> usize {
        let mut pages = 0;
        let mut room = PAGE_BYTES - SOURCE_LISTS_OFFSET;
        for bytes in self.lists.iter().map(<[u8]>::len) {
            if bytes > room {
                pages += 1;
                room = PAGE_BYTES - BODY_OFFSET;
            }
            room -= bytes;
        }
        pages
    }

    /// Encodes the leaf's page and its overflow pages. The pointer names the first page; `headers` has one
    /// for each.
    ///
    /// # Panics
    /// If the number of headers is wrong.
    pub fn encode(&self, headers: &[PageHeader]) -> (PagePointer, Vec<Vec<u8>>) {
        assert_eq!(headers.len(), 1 + self.overflow_pages(), "a header for each page");
        debug_assert!(headers.len() <= self.pages_max(0), "room was kept for each page");
        let mut pages: Vec<Vec<u8>> = headers.iter().map(PageHeader::begin).collect();
        for (index, slot) in self.slots.iter().enumerate() {
            put(&mut pages[0], BODY_OFFSET + 8 * index, &U64::new(*slot));
        }
        let mut counts = vec![0_u32; pages.len()];
        let (mut current, mut offset) = (0, SOURCE_LISTS_OFFSET);
        for bytes in self.lists.iter() {
            if offset + bytes.len() > PAGE_BYTES {
                (current, offset) = (current + 1, BODY_OFFSET);
            }
            pages[current][offset..offset + bytes.len()].copy_from_slice(bytes);
            offset += bytes.len();
            counts[current] += 1;
        }
        let mut next = None;
        for ((page, header), count) in pages.iter_mut().zip(headers).zip(counts).rev() {
            put(page, NEXT_OFFSET, &RawPointer::of(next));
            put(page, COUNT_OFFSET, &U32::new(count));
            next = Some(PagePointer { number: header.number, checksum: checksum(page) });
        }
        (next.expect("a leaf has a page"), pages)
    }

    /// Decodes the page of a leaf, whose header was checked. The reader then takes the overflow pages.
    ///
    /// # Errors
    /// [`DamageReason::Field`]; never panics on the bytes.
    pub fn decode(page: &[u8]) -> Result<LeafReader, DamageReason> {
        let mut leaf = Self::default();
        let mut expected = Vec::new();
        for index in 0..LEAF_EXTENTS {
            let slot = at::<U64>(page, BODY_OFFSET + 8 * index).ok_or(DamageReason::Checksum)?.get();
            check_slot(slot)?;
            leaf.slots[index] = slot;
            if has_list(slot) {
                expected.push(u8::try_from(index).unwrap_or(u8::MAX));
            }
        }
        leaf.lists.reserve(expected.len());
        let mut reader = LeafReader { leaf, expected, found: 0, next: None };
        reader.take(page, SOURCE_LISTS_OFFSET)?;
        Ok(reader)
    }
}

/// Leaf of which overflow pages may be missing.
#[derive(Debug)]
pub struct LeafReader {
    leaf: Leaf,
    /// Indexes of the extents that need a source list, in order.
    expected: Vec<u8>,
    found: usize,
    next: Option<PagePointer>,
}

impl LeafReader {
    /// Pointer to the next overflow page.
    pub fn next(&self) -> Option<PagePointer> {
        self.next
    }

    /// Decodes an overflow page, whose header was checked.
    ///
    /// # Errors
    /// [`DamageReason::Field`]; never panics on the bytes.
    pub fn overflow(&mut self, page: &[u8]) -> Result<(), DamageReason> {
        self.take(page, BODY_OFFSET)
    }

    fn take(&mut self, page: &[u8], mut offset: usize) -> Result<(), DamageReason> {
        let count = count_at(page, COUNT_OFFSET);
        if count > self.expected.len() - self.found {
            return Err(DamageReason::Field("number of source lists"));
        }
        for _ in 0..count {
            let index = usize::from(self.expected[self.found]);
            let (chunks, length) =
                Chunks::decode_with(self.leaf.slots[index], page.get(offset..).unwrap_or(&[]))?;
            if chunks.to_slot().is_some() {
                return Err(DamageReason::Field("source list with one source"));
            }
            self.leaf.set(index, &chunks);
            self.found += 1;
            offset += length;
        }
        self.next = at::<RawPointer>(page, NEXT_OFFSET).ok_or(DamageReason::Checksum)?.pointer()?;
        if self.next.is_some() && self.found == self.expected.len() {
            return Err(DamageReason::Field("unexpected overflow page"));
        }
        // An overflow page without a source list could lead to itself: the reader would never end.
        if self.next.is_none() != (self.found == self.expected.len()) || (count == 0 && offset == BODY_OFFSET)
        {
            return Err(DamageReason::Field("end of the overflow pages"));
        }
        Ok(())
    }

    /// Returns the leaf after the last overflow page.
    ///
    /// # Errors
    /// [`DamageReason::Field`] if pages are missing.
    pub fn finish(self) -> Result<Leaf, DamageReason> {
        if self.next.is_some() {
            return Err(DamageReason::Field("unread overflow page"));
        }
        Ok(self.leaf)
    }
}

/// Byte map in docs/internals/disk-format.md, "Node".
#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawChild {
    page: RawPointer,
    reserved: [u8; 16],
}

const _: () = assert!(size_of::<RawChild>() == 32);
const _: () = assert!(PAGE_HEADER_BYTES + NODE_CHILDREN * size_of::<RawChild>() <= PAGE_BYTES);
const _: () = assert!(SOURCE_LISTS_OFFSET == 2144);

/// Pointers to the children of a node. `None`: nothing below is mapped.
pub type Children = [Option<PagePointer>; NODE_CHILDREN];

/// Encodes the page of a node.
pub fn encode_node(header: &PageHeader, children: &Children) -> (PagePointer, Vec<u8>) {
    let mut page = header.begin();
    for (index, child) in children.iter().enumerate() {
        let raw = RawChild { page: RawPointer::of(*child), reserved: [0; 16] };
        put(&mut page, PAGE_HEADER_BYTES + index * size_of::<RawChild>(), &raw);
    }
    (PagePointer { number: header.number, checksum: checksum(&page) }, page)
}

/// Decodes the page of a node, whose header was checked.
///
/// # Errors
/// [`DamageReason::Field`]; never panics on the bytes.
pub fn decode_node(page: &[u8]) -> Result<Children, DamageReason> {
    let mut children = [None; NODE_CHILDREN];
    for (index, child) in children.iter_mut().enumerate() {
        let raw: RawChild = at(page, PAGE_HEADER_BYTES + index * size_of::<RawChild>())
            .ok_or(DamageReason::Field("length of a node"))?;
        *child = raw.page.pointer()?;
    }
    Ok(children)
}

#[cfg(test)]
impl crate::footprint::Footprint for Leaf {
    fn heap_bytes(&self) -> usize {
        let Self { slots, lists } = self;
        crate::footprint::allocation_of(&**slots) + lists.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::PoolId;
    use crate::layout::Chunk;
    use crate::layout::{CHUNKS, ExtentAddress, PageKind, PageNumber};

    fn address(disk: usize, extent: u64) -> ExtentAddress {
        ExtentAddress::new(disk, extent).unwrap()
    }

    fn header(kind: PageKind, index: u32) -> PageHeader {
        let number = PageNumber::new(0, index.into()).unwrap();
        PageHeader { kind, level: 0, sequence: 3, pool: PoolId::from_bytes([1; 16]), number, first: 0 }
    }

    fn round_trip(leaf: &Leaf) -> Leaf {
        let mut headers = vec![header(PageKind::Leaf, 1)];
        for index in 0..leaf.overflow_pages() {
            headers.push(header(PageKind::Overflow, 2 + u32::try_from(index).unwrap()));
        }
        let (pointer, pages) = leaf.encode(&headers);
        assert_eq!(pointer.number, headers[0].number);
        let mut reader = Leaf::decode(&pages[0]).unwrap();
        while let Some(next) = reader.next() {
            let page = &pages[usize::try_from(next.number.index()).unwrap() - 1];
            assert_eq!(checksum(page), next.checksum);
            reader.overflow(page).unwrap();
        }
        reader.finish().unwrap()
    }

    #[test]
    fn a_full_leaf_of_the_longest_lists_fits_its_overflow() {
        let mut leaf = Leaf::default();
        for index in 0..LEAF_EXTENTS {
            let mut chunks = Chunks::UNMAPPED;
            for chunk in 0..CHUNKS {
                chunks.0[chunk] =
                    Chunk::new(address(chunk, (index * 16 + chunk) as u64).chunk(chunk), 0xf0f0);
            }
            leaf.set(index, &chunks);
        }
        assert_eq!(leaf.overflow_pages(), 12);
        assert_eq!(round_trip(&leaf), leaf);
    }

    #[test]
    fn nodes_round_trip() {
        let mut children = [None; NODE_CHILDREN];
        children[0] = Some(PagePointer { number: PageNumber::new(1, 0).unwrap(), checksum: 9 });
        children[63] = Some(PagePointer { number: PageNumber::new(0, 77).unwrap(), checksum: u64::MAX });
        let (_, page) = encode_node(&header(PageKind::Node, 4), &children);
        assert_eq!(decode_node(&page), Ok(children));
        assert!(decode_node(&page[..500]).is_err());
    }

    fn any_chunks() -> impl Strategy<Value = Chunks> {
        let holes = prop_oneof![Just(0), 1_u16..u16::MAX];
        let of_one = prop::option::of((0usize..64, 0u64..1 << 34, holes));
        prop::collection::vec(of_one, CHUNKS).prop_map(|list| {
            let mut chunks = Chunks::UNMAPPED;
            for (chunk, at) in list.into_iter().enumerate() {
                if let Some((disk, extent, holes)) = at {
                    chunks.0[chunk] = Chunk::new(address(disk, extent).chunk(chunk), holes);
                }
            }
            chunks
        })
    }

    proptest! {
        #[test]
        fn leaves_round_trip(entries in prop::collection::vec((0usize..LEAF_EXTENTS, any_chunks()), 0..80)) {
            let mut leaf = Leaf::default();
            let mut model = vec![Chunks::UNMAPPED; LEAF_EXTENTS];
            for (index, chunks) in entries {
                leaf.set(index, &chunks);
                model[index] = chunks;
            }
            prop_assert!((0..LEAF_EXTENTS).all(|index| leaf.get(index) == model[index]));
            prop_assert_eq!(leaf.is_empty(), leaf.mapped().next().is_none());
            prop_assert_eq!(&round_trip(&leaf), &leaf);
        }

        #[test]
        fn foreign_bytes_never_panic(edits in prop::collection::vec((64usize..PAGE_BYTES, any::<u8>()), 1..40)) {
            let mut leaf = Leaf::default();
            let mut chunks = Chunks::whole(address(1, 5));
            chunks.set(9, Some(address(2, 6)));
            leaf.set(7, &chunks);
            leaf.set(200, &chunks);
            let (_, mut pages) = leaf.encode(&[header(PageKind::Leaf, 1)]);
            for (offset, value) in edits {
                pages[0][offset] = value;
            }
            if let Ok(mut reader) = Leaf::decode(&pages[0]) {
                let _ = reader.overflow(&pages[0]);
            }
            let _ = decode_node(&pages[0]);
            let _ = Chunks::decode(&pages[0][64..]);
        }
    }
}
