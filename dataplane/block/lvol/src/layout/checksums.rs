//! Checksum table: a CRC32C for each unit of data (docs/internals/disk-format.md, "Checksum table").
//!
//! The units of all disks are numbered in one sequence, so that a division gives the page and the region.

use super::{PAGE_BYTES, checksum};

/// Bytes that every disk writes atomically.
pub(crate) const SECTOR_BYTES: usize = 512;
const SECTOR_ENTRIES: usize = 112;
const STATES_OFFSET: usize = 4 * SECTOR_ENTRIES;
const SEAL_OFFSET: usize = STATES_OFFSET + SECTOR_ENTRIES / 2;
const _: () = assert!(SEAL_OFFSET + 8 == SECTOR_BYTES);

/// Entries of a page. A multiple of 16, so that no chunk lies in two pages.
pub(crate) const PAGE_ENTRIES: usize = SECTOR_ENTRIES * (PAGE_BYTES / SECTOR_BYTES);
pub(crate) const PAGE_UNITS: u64 = PAGE_ENTRIES as u64;
/// Pages of entries in a region. The page of its mark follows them.
pub(crate) const REGION_PAGES: u64 = 15;
pub(crate) const REGION_UNITS: u64 = REGION_PAGES * PAGE_UNITS;
/// Bytes of a region in the table: the smallest extent.
pub(crate) const REGION_TABLE_BYTES: u64 = (REGION_PAGES + 1) * PAGE_BYTES as u64;
/// Numbers of regions that each disk has.
pub(crate) const DISK_REGIONS: u64 = 1 << 30;
pub(crate) const DISK_UNITS: u64 = DISK_REGIONS * REGION_UNITS;

const CLOSED: &[u8; 8] = b"BSLTSHUT";
const OPEN: &[u8; 8] = b"BSLTOPEN";

/// Entry of one unit: its CRC32C in bits 0 to 31, then four bits of state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry(u64);

impl Entry {
    /// Unit without a checksum.
    pub(crate) const UNKNOWN: Self = Self(0);
    const PRESENT: u64 = 1 << 32;
    const TRUSTED: u64 = 1 << 33;
    const BAD: u64 = 1 << 34;

    pub(crate) fn trusted(crc: u32) -> Self {
        Self(u64::from(crc) | Self::PRESENT | Self::TRUSTED)
    }

    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits & (2 * Self::BAD - 1))
    }

    pub(crate) fn to_bits(self) -> u64 {
        self.0
    }

    /// Inverse of [`Self::state`] and [`Self::crc`]. The CRC counts only if the state has one.
    pub(crate) fn from_parts(state: u32, crc: u32) -> Self {
        let state = u64::from(state) << u32::BITS;
        Self(if state & Self::PRESENT == 0 { state } else { state | u64::from(crc) })
    }

    /// The three bits beside the CRC.
    pub(crate) fn state(self) -> u32 {
        (self.0 >> u32::BITS) as u32
    }

    pub(crate) fn crc(self) -> Option<u32> {
        u32::try_from(self.0 % Self::PRESENT).ok().filter(|_| self.0 & Self::PRESENT != 0)
    }

    /// True if data that does not match is corrupt. Otherwise it may be newer than the checksum.
    pub(crate) fn is_trusted(self) -> bool {
        self.0 & Self::TRUSTED != 0
    }

    /// True if the unit was found corrupt or unreadable, or holds poison.
    pub(crate) fn is_bad(self) -> bool {
        self.0 & Self::BAD != 0
    }

    pub(crate) fn is_suspect(self) -> bool {
        self.is_bad() || !self.is_trusted()
    }

    pub(crate) fn with_bad(self, is_bad: bool) -> Self {
        Self(self.0 & !Self::BAD | if is_bad { Self::BAD } else { 0 })
    }

    /// Entry after a write with an unknown outcome. A bad unit stays bad: no write to it is acknowledged
    /// before its new entry is durable.
    pub(crate) fn doubted(self) -> Self {
        if self.is_bad() { self } else { Self(self.0 & !Self::TRUSTED) }
    }
}

/// Entries of one page.
pub(crate) type Entries = [Entry; PAGE_ENTRIES];

/// Index of a unit's entry in its page.
pub(crate) fn entry_index(unit: u64) -> usize {
    usize::try_from(unit % PAGE_UNITS).unwrap_or(0)
}

/// Offset in its page of the sector with a unit's entry.
pub(crate) fn sector_offset(unit: u64) -> u64 {
    (entry_index(unit) / SECTOR_ENTRIES * SECTOR_BYTES) as u64
}

/// Encodes page number `page` of the table with this salt.
pub(crate) fn encode_entries(salt: u64, page: u64, entries: &Entries) -> Vec<u8> {
    let mut bytes = vec![0; PAGE_BYTES];
    for ((number, sector), entries) in
        (8 * page..).zip(bytes.chunks_mut(SECTOR_BYTES)).zip(entries.chunks(SECTOR_ENTRIES))
    {
        for (index, entry) in entries.iter().enumerate() {
            let raw = entry.0.to_le_bytes();
            sector[4 * index..][..4].copy_from_slice(&raw[..4]);
            sector[STATES_OFFSET + index / 2] |= raw[4] << (index % 2 * 4);
        }
        let seal = seal(sector, salt, number);
        sector[SEAL_OFFSET..].copy_from_slice(&seal);
    }
    bytes
}

/// Decodes a page. The entries of a sector that is damaged, missing or never written are unknown.
pub(crate) fn decode_entries(salt: u64, page: u64, bytes: &[u8]) -> Box<Entries> {
    let mut all = Box::new([Entry::UNKNOWN; PAGE_ENTRIES]);
    for ((number, sector), entries) in
        (8 * page..).zip(bytes.chunks_exact(SECTOR_BYTES)).zip(all.chunks_mut(SECTOR_ENTRIES))
    {
        if sector[SEAL_OFFSET..] != seal(sector, salt, number) {
            continue;
        }
        for (index, (entry, crc)) in entries.iter_mut().zip(sector.as_chunks().0).enumerate() {
            let state = sector[STATES_OFFSET + index / 2] >> (index % 2 * 4);
            *entry = Entry::from_bits(u64::from(u32::from_le_bytes(*crc)) | u64::from(state) << 32);
        }
    }
    all
}

/// Page that marks a region as closed. Any other content means that it is open.
pub(crate) fn closed_mark(salt: u64, region: u64) -> Vec<u8> {
    let mut bytes = [*CLOSED, salt.to_le_bytes(), region.to_le_bytes()].concat();
    bytes.resize(PAGE_BYTES, 0);
    bytes
}

/// Page that marks a region as open, and names the checksum log if the pool has one.
pub(crate) fn open_mark(salt: u64, region: u64, log: Option<u64>) -> Vec<u8> {
    let fields = log.map(|log| [*OPEN, salt.to_le_bytes(), region.to_le_bytes(), log.to_le_bytes()]);
    let mut bytes = fields.map_or_else(Vec::new, |fields| fields.concat());
    bytes.resize(PAGE_BYTES, 0);
    bytes
}

/// Id of the checksum log that a region's mark names.
pub(crate) fn log_of_mark(salt: u64, region: u64, mark: &[u8]) -> Option<u64> {
    let log = Some(u64::from_le_bytes(*mark.get(24..)?.first_chunk()?));
    log.filter(|_| mark == open_mark(salt, region, log))
}

fn seal(sector: &[u8], salt: u64, number: u64) -> [u8; 8] {
    (checksum(&sector[..SEAL_OFFSET]) ^ salt ^ number).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_costs_the_entries_of_one_sector_and_a_misplaced_page_has_none() {
        let entries: Entries = std::array::from_fn(|at| Entry::from_bits(at as u64 * 0x1_0102_0305));
        let mut bytes = encode_entries(99, 7, &entries);
        assert_eq!(*decode_entries(99, 7, &bytes), entries);
        for (salt, page) in [(98, 7), (99, 8)] {
            assert_eq!(*decode_entries(salt, page, &bytes), [Entry::UNKNOWN; PAGE_ENTRIES]);
        }
        bytes[3] ^= 1;
        let found = decode_entries(99, 7, &bytes);
        assert_eq!(found[..112], [Entry::UNKNOWN; 112]);
        assert_eq!(found[112..], entries[112..]);
    }
}
