//! Record pages: two pages that hold the member record of a replica, overwritten alternately.
//!
//! No parent holds their checksums, so that a store is one write. Each sector has a sequence number and a
//! checksum of its own. That distinguishes a torn write, which was never acknowledged, from corruption, which
//! may hide an acknowledged one.

use std::num::NonZeroU64;

use basalt_replica_wire::MemberRecord;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::page::at;
use super::volume::padded;
use super::{PAGE_BYTES, PageNumber, checksum};

const SECTORS: usize = PAGE_BYTES / size_of::<RawSector>();
const CONTENT_BYTES: usize = 496;

/// Byte map in docs/internals/disk-format.md, "Record pages".
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawSector {
    content: [u8; CONTENT_BYTES],
    sequence: U64,
    checksum: U64,
}

const _: () = assert!(size_of::<RawSector>() == 512);

/// Boot id: a pool loses no completed write while this stays the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootId(pub NonZeroU64);

/// Content of a record page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredRecord {
    /// Boot id at the time of the store. `None`: it matches no boot id.
    pub boot: Option<BootId>,
    /// Member record. `None`: no mirror has stored one.
    pub record: Option<MemberRecord>,
}

/// Pointer from a volume to its record pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPointer {
    /// Pages for even and for odd sequence numbers.
    pub numbers: [PageNumber; 2],
    /// Random salt of all checksums, so that sectors from an earlier use of a page do not match.
    pub salt: u64,
}

/// Newest store that a pair of record pages holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewestRecord {
    /// Content of its page.
    pub stored: StoredRecord,
    /// Sequence number of its page.
    pub sequence: u64,
    /// State of the other page.
    pub spare: SparePage,
}

/// State of the record page that the next store would overwrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SparePage {
    /// Sectors of one earlier store.
    Whole,
    /// Intact sectors of several stores.
    Torn,
    /// Damaged sectors.
    Corrupt,
}

impl RecordPointer {
    /// Encodes a store, and returns the page that it belongs to. `None`: the record is too large.
    pub fn encode(&self, sequence: u64, stored: &StoredRecord) -> Option<(PageNumber, Vec<u8>)> {
        let mut content = stored.boot.map_or(0, |boot| boot.0.get()).to_le_bytes().to_vec();
        content.extend(stored.record.iter().flat_map(MemberRecord::encode));
        if content.len() > SECTORS * CONTENT_BYTES {
            return None;
        }
        content.resize(SECTORS * CONTENT_BYTES, 0);
        let copy = usize::from(sequence % 2 == 1);
        let mut page = Vec::with_capacity(PAGE_BYTES);
        for (index, part) in content.chunks(CONTENT_BYTES).enumerate() {
            let mut sector =
                RawSector { content: padded(part), sequence: sequence.into(), checksum: U64::ZERO };
            sector.checksum = self.checksum_of(&sector, copy, index).into();
            page.extend_from_slice(sector.as_bytes());
        }
        Some((self.numbers[copy], page))
    }

    /// Decodes both pages; one that cannot be read is empty. `None`: the newest store may be lost.
    pub fn decode(&self, pages: &[Vec<u8>; 2]) -> Option<NewestRecord> {
        let sectors = [0, 1].map(|copy| self.intact_sectors(&pages[copy], copy));
        let whole = sectors.each_ref().map(|sectors| {
            let sequence = sectors.first()?.sequence;
            let same = sectors.iter().filter(|sector| sector.sequence == sequence);
            (same.count() == SECTORS).then_some(sequence.get())
        });
        let (newest, other) = if whole[0] > whole[1] { (0, 1) } else { (1, 0) };
        let sequence = whole[newest]?;
        // One older sector proves that no later store was completed in the other page.
        if !sectors[other].iter().any(|sector| sector.sequence.get() < sequence) {
            return None;
        }
        let spare = match (whole[other], sectors[other].len()) {
            (Some(_), _) => SparePage::Whole,
            (None, SECTORS) => SparePage::Torn,
            (None, _) => SparePage::Corrupt,
        };
        let content: Vec<u8> = sectors[newest].iter().flat_map(|sector| sector.content).collect();
        let (boot, record) = content.split_first_chunk()?;
        let boot = NonZeroU64::new(u64::from_le_bytes(*boot)).map(BootId);
        let record = (record[0] != 0).then(|| MemberRecord::decode(record)).transpose().ok()?;
        Some(NewestRecord { stored: StoredRecord { boot, record }, sequence, spare })
    }

    fn intact_sectors(&self, page: &[u8], copy: usize) -> Vec<RawSector> {
        let intact = |index| {
            let sector: RawSector = at(page, index * size_of::<RawSector>())?;
            (sector.checksum.get() == self.checksum_of(&sector, copy, index)).then_some(sector)
        };
        (0..SECTORS).filter_map(intact).collect()
    }

    fn checksum_of(&self, sector: &RawSector, copy: usize, index: usize) -> u64 {
        let covered = &sector.as_bytes()[..std::mem::offset_of!(RawSector, checksum)];
        checksum(covered) ^ self.salt ^ (copy * SECTORS + index) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pointer() -> RecordPointer {
        RecordPointer { numbers: [4, 9].map(|index| PageNumber::new(0, index).unwrap()), salt: 0x5a17 }
    }

    fn page(sequence: u64) -> Vec<u8> {
        let stored = StoredRecord { boot: NonZeroU64::new(sequence).map(BootId), record: None };
        pointer().encode(sequence, &stored).unwrap().1
    }

    fn found(even: Vec<u8>, odd: Vec<u8>) -> Option<(u64, SparePage)> {
        pointer().decode(&[even, odd]).map(|newest| (newest.stored.boot.unwrap().0.get(), newest.spare))
    }

    #[test]
    fn every_torn_write_leaves_the_store_before_it() {
        for written in 0..=255 {
            let (mut torn, new) = (page(2), page(4));
            for sector in (0..SECTORS).filter(|sector| written & 1 << sector != 0) {
                torn[sector * 512..][..512].copy_from_slice(&new[sector * 512..][..512]);
            }
            let expected = match written {
                0 => (3, SparePage::Whole),
                255 => (4, SparePage::Whole),
                _ => (3, SparePage::Torn),
            };
            assert_eq!(found(torn, page(3)), Some(expected));
        }
    }

    #[test]
    fn a_pair_with_an_unreadable_page_has_no_record() {
        assert_eq!([found(page(4), Vec::new()), found(Vec::new(), page(5))], [None, None]);
    }

    #[test]
    fn rot_never_brings_an_older_store_back() {
        for byte in (0..PAGE_BYTES).step_by(7) {
            let mut rotten = page(4);
            rotten[byte] ^= 4;
            assert_eq!(found(rotten.clone(), page(3)), None);
            assert_eq!(found(rotten, page(5)), Some((5, SparePage::Corrupt)));
        }
        for lost in [Vec::new(), vec![0; PAGE_BYTES], page(1)] {
            assert_eq!(found(lost, page(3)), None);
        }
        assert_eq!(RecordPointer { salt: 1 << 40, ..pointer() }.decode(&[page(2), page(3)]), None);
    }
}
