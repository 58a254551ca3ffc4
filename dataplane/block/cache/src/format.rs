//! Bytes on the fast disks (docs/internals/cache.md, "Format"). Nothing here panics on foreign bytes.

use std::ops::Range;

use basalt_dma::Payload;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::to_usize;

/// Size of a line, and of a slot of the log.
pub(crate) const LINE_BYTES: u64 = 4096;
/// The same as an index.
pub(crate) const LINE: usize = 4096;
/// Bits of a key that number the line. The slow disk's index is above them.
pub(crate) const LINE_BITS: u32 = 40;
/// Bits of a whole key.
pub(crate) const KEY_BITS: u32 = LINE_BITS + 8;
/// Most lines of an entry.
pub(crate) const ENTRY_LINES_MAX: u64 = 4096;
/// Most slots of a record, and of any other transfer.
pub(crate) const RECORD_SLOTS_MAX: u64 = 64;
pub(crate) const SUPERBLOCK_OFFSETS: [u64; 2] = [0, 64 << 10];
pub(crate) const VERSION: u32 = 1;

const MAGIC: [u8; 16] = *b"BASALT-CACHE-LOG";
const SUPERBLOCK_BYTES: usize = 512;
const CHECKSUM_BYTES: usize = 8;
const ENTRIES_AT: usize = 64;
/// Offset of the byte that is 1 in a summary which ends in the checksums of its segment's slots.
const HAS_SUMS_AT: usize = 40;

/// Superblock behind its checksum.
#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct Superblock {
    pub(crate) magic: [u8; 16],
    pub(crate) version: U32,
    pub(crate) segment_slots: U32,
    pub(crate) id: [u8; 16],
    pub(crate) owner: [u8; 16],
    pub(crate) index: U32,
    pub(crate) disks: U32,
    pub(crate) segments: U64,
    pub(crate) generation: U64,
    pub(crate) tail: U64,
    pub(crate) cleaned: U64,
    pub(crate) written: U64,
    pub(crate) dirty: U64,
}

/// Header of a record or summary behind its checksum.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Header {
    id: [u8; 16],
    position: U64,
    slots: U32,
    entries: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawEntry {
    key: U64,
    lines: U32,
    slot: U16,
    kind: U16,
}

const _: () = assert!(size_of::<Superblock>() == 112 && size_of::<Header>() == 32);
const _: () = assert!(size_of::<RawEntry>() == 16);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Clean = 1,
    Dirty,
    Tombstone,
}

/// Run of lines in the log, or a tombstone for their earlier versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) keys: Range<u64>,
    pub(crate) position: u64,
    pub(crate) kind: Kind,
}

/// Identity and shape of a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    pub(crate) id: [u8; 16],
    pub(crate) segment_slots: u64,
    pub(crate) slots: u64,
}

impl Superblock {
    pub(crate) fn encode(self) -> Vec<u8> {
        let (mut page, whole) = (vec![0; LINE], Self { magic: MAGIC, version: VERSION.into(), ..self });
        page[CHECKSUM_BYTES..][..size_of::<Self>()].copy_from_slice(whole.as_bytes());
        seal(&mut page[..SUPERBLOCK_BYTES]);
        page
    }

    pub(crate) fn decode(page: &[u8]) -> Option<Self> {
        let (found, _) = Self::read_from_prefix(unseal(page.get(..SUPERBLOCK_BYTES)?)?).ok()?;
        (found.magic == MAGIC).then_some(found)
    }
}

impl Layout {
    /// First position of the segment that holds `position`.
    pub(crate) fn segment_of(&self, position: u64) -> u64 {
        position - position % self.segment_slots
    }

    /// Positions of that segment's summary.
    pub(crate) fn summary_of(&self, position: u64) -> Range<u64> {
        let end = self.segment_of(position) + self.segment_slots;
        end - 1 - self.segment_slots / 256..end
    }

    /// Entries that fit into a summary beside the checksums of its segment.
    pub(crate) fn summary_entries(&self) -> usize {
        let summary = self.summary_of(0);
        entries_in(summary.end - summary.start) - self.sums_bytes() / size_of::<RawEntry>()
    }

    /// Ends a summary with a CRC32C for each slot of its segment. Release 0.2.0 ignores them.
    pub(crate) fn put_sums(&self, sums: impl Iterator<Item = u32>, summary: &mut [u8]) {
        summary[HAS_SUMS_AT] = 1;
        let at = summary.len() - self.sums_bytes();
        summary[at..]
            .as_chunks_mut()
            .0
            .iter_mut()
            .zip(sums)
            .for_each(|(place, sum)| *place = sum.to_le_bytes());
    }

    /// Checksums of the slots of a segment, from its intact summary; none if that has none.
    pub(crate) fn sums(&self, summary: &[u8]) -> Vec<u32> {
        let bytes =
            if summary[HAS_SUMS_AT] == 1 { &summary[summary.len() - self.sums_bytes()..] } else { &[] };
        bytes.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect()
    }

    fn sums_bytes(&self) -> usize {
        to_usize(self.segment_slots) * size_of::<u32>()
    }

    /// Completes a record or summary whose header slots are zero, but for the checksums of a summary.
    pub(crate) fn encode(&self, position: u64, entries: &[Entry], bytes: &mut [u8]) {
        let narrow = |count: u64| U32::new(count.try_into().expect("bounded by a segment"));
        let (slots, count) = (narrow((bytes.len() / LINE) as u64), narrow(entries.len() as u64));
        let header = Header { id: self.id, position: position.into(), slots, entries: count };
        bytes[CHECKSUM_BYTES..][..size_of::<Header>()].copy_from_slice(header.as_bytes());
        for (entry, place) in entries.iter().zip(bytes[ENTRIES_AT..].chunks_mut(size_of::<RawEntry>())) {
            let raw = RawEntry {
                key: entry.keys.start.into(),
                lines: narrow(entry.keys.end - entry.keys.start),
                slot: U16::new((entry.position % self.segment_slots).try_into().expect("segments are small")),
                kind: U16::new(entry.kind as u16),
            };
            place.copy_from_slice(raw.as_bytes());
        }
        seal(bytes);
    }

    /// Decodes the record or summary at the start of `bytes`. Returns its entries and its number of slots.
    pub(crate) fn decode(&self, position: u64, bytes: &[u8]) -> Option<(Vec<Entry>, u64)> {
        let header = self.header(position, bytes)?;
        let slots = u64::from(header.slots.get());
        let body = &unseal(bytes.get(..to_usize(slots) * LINE)?)?[ENTRIES_AT - CHECKSUM_BYTES..];
        let (raw, _) = <[RawEntry]>::ref_from_prefix_with_elems(body, header.entries.get() as usize).ok()?;
        let entry = |raw: &RawEntry| {
            let kinds = [Kind::Clean, Kind::Dirty, Kind::Tombstone];
            let kind = kinds.into_iter().find(|kind| *kind as u16 == raw.kind.get())?;
            let (key, lines) = (raw.key.get(), u64::from(raw.lines.get()));
            let first = self.segment_of(position) + u64::from(raw.slot.get());
            let fits = kind == Kind::Tombstone || first + lines <= self.summary_of(position).start;
            (fits && lines <= ENTRY_LINES_MAX && key.checked_add(lines)? < 1 << KEY_BITS).then(|| Entry {
                keys: key..key + lines,
                position: first,
                kind,
            })
        };
        Some((raw.iter().map(entry).collect::<Option<_>>()?, slots))
    }

    /// True if a record or summary was begun at `position`. Hosts cannot forge one: they never see the id.
    pub(crate) fn has_header(&self, position: u64, bytes: &[u8]) -> bool {
        self.header(position, bytes).is_some()
    }

    fn header(&self, position: u64, bytes: &[u8]) -> Option<Header> {
        let (header, _) = Header::read_from_prefix(bytes.get(CHECKSUM_BYTES..)?).ok()?;
        (header.id == self.id && header.position == position).then_some(header)
    }
}

/// Pattern that stands for a lost line on a slow disk. Its first half is the poison of the owning pool
/// (docs/internals/disk-format.md), so that its volumes know it without the cache.
pub(crate) struct Poison([[u8; 16]; 2]);

impl Poison {
    /// Smallest part of a line that a host can overwrite.
    const SECTOR_BYTES: usize = 512;

    pub(crate) fn of(owner: [u8; 16]) -> Self {
        let of_pool = u128::from_le_bytes(owner) ^ u128::from_le_bytes(*b"BASALT-LOST-DATA");
        Self([of_pool.to_le_bytes(), *b"BASALT-LOST-LINE"])
    }

    pub(crate) fn line(&self) -> Vec<u8> {
        self.0.as_flattened().repeat(LINE / size_of::<Self>())
    }

    pub(crate) fn is_in_payload(&self, sectors: &Payload) -> bool {
        let mut start = [[0; 16]; 2];
        (0..sectors.len() / Self::SECTOR_BYTES).any(|sector| {
            sectors.copy_to(sector * Self::SECTOR_BYTES, start.as_flattened_mut());
            start == self.0
        })
    }

    pub(crate) fn is_in(&self, sectors: &[u8]) -> bool {
        sectors.chunks(Self::SECTOR_BYTES).any(|sector| sector.starts_with(self.0.as_flattened()))
    }
}

/// Entries that fit into this many slots.
pub(crate) fn entries_in(slots: u64) -> usize {
    (to_usize(slots) * LINE - ENTRIES_AT) / size_of::<RawEntry>()
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes).to_le_bytes()
}

fn seal(bytes: &mut [u8]) {
    let (field, rest) = bytes.split_at_mut(CHECKSUM_BYTES);
    field.copy_from_slice(&checksum(rest));
}

fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    let (field, rest) = bytes.split_first_chunk()?;
    (*field == checksum(rest)).then_some(rest)
}
