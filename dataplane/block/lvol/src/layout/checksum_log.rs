//! Checksum log: the checksums of recent writes (docs/internals/disk-format.md, "Checksum log").
//!
//! The log is a ring of pages between the superblocks of the lead. Each sector has its own header and
//! checksum, so a page can be written again with more records, and may be torn.

use std::ops::Range;

use super::checksums::{DISK_UNITS, Entry, SECTOR_BYTES};
use super::{DISKS_MAX, PAGE_BYTES, RESERVED_BYTES, SLOT_OFFSETS, UNIT_BYTES, checksum};

/// Byte ranges of the lead that hold the log. The mount lock of `basalt-files` is in the first gap.
pub(crate) const LOG_AREAS: [Range<u64>; 3] = [
    SLOT_OFFSETS[0] + UNIT_BYTES..256 << 10,
    264 << 10..SLOT_OFFSETS[1],
    SLOT_OFFSETS[1] + UNIT_BYTES..RESERVED_BYTES,
];
/// Pages of the ring.
pub(crate) const LOG_PAGES: u64 = RESERVED_BYTES / UNIT_BYTES - 4;
/// Sectors of a unit, and of a page.
pub(crate) const SECTORS: usize = PAGE_BYTES / SECTOR_BYTES;
/// Records that fit a page, whatever their kind.
pub(crate) const PAGE_RECORDS_MIN: usize = SECTORS * (BODY_BYTES / (RECORD_BYTES + 2 * 4 * SECTORS));

const HEADER_BYTES: usize = 24;
const SEAL_OFFSET: usize = SECTOR_BYTES - 8;
const BODY_BYTES: usize = SEAL_OFFSET - HEADER_BYTES;
const RECORD_BYTES: usize = 16;

// Fields in the first word of a record.
const UNIT_MASK: u64 = (1 << OLD_SHIFT) - 1;
const OLD_SHIFT: u32 = 52;
const NEW_SHIFT: u32 = 56;
const PRESENT: u64 = 1 << 60;
const HAS_OLD: u64 = 1 << 61;
const HAS_SECTORS: u64 = 1 << 62;
const _: () = assert!(DISKS_MAX as u64 * DISK_UNITS <= UNIT_MASK);

/// CRC32C of each sector of a unit.
pub(crate) type SectorSums = [u32; SECTORS];

/// Record of one write to one unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoggedWrite {
    pub(crate) unit: u64,
    /// Entry before the write. `None` for a first write, which voids all earlier records of the unit.
    pub(crate) old: Option<Entry>,
    pub(crate) new: Entry,
    /// Sectors before and after a write that may be torn.
    pub(crate) sectors: Option<[SectorSums; 2]>,
}

/// Fields that a sector shares with the whole log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogHeader {
    /// Random id, which changes whenever records may have been lost.
    pub(crate) id: u64,
    /// Number of the first page that counts.
    pub(crate) start: u64,
}

/// Page in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogPage {
    /// Number of the page, counted over all laps of the ring.
    pub(crate) number: u64,
    /// Encoded records of each sector that has some.
    bodies: Vec<Vec<u8>>,
}

/// Log that was read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoredLog {
    pub(crate) header: LogHeader,
    /// Number of the last page.
    pub(crate) last: u64,
    /// Records from the start on, in order.
    pub(crate) records: Vec<LoggedWrite>,
}

impl LogPage {
    pub(crate) fn empty(number: u64) -> Self {
        Self { number, bodies: Vec::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bodies.is_empty()
    }

    /// Byte offset of the page on the lead.
    pub(crate) fn offset(&self) -> u64 {
        let mut offset = LOG_AREAS[0].start + self.number % LOG_PAGES * UNIT_BYTES;
        for pair in LOG_AREAS.windows(2) {
            if offset >= pair[0].end {
                offset += pair[1].start - pair[0].end;
            }
        }
        offset
    }

    /// Appends a record. False if the page is full.
    pub(crate) fn push(&mut self, record: &LoggedWrite) -> bool {
        let bytes = RECORD_BYTES + record.sectors.as_ref().map_or(0, size_of_val);
        let used = self.bodies.len();
        match self.bodies.last_mut().filter(|body| body.len() + bytes <= BODY_BYTES) {
            Some(body) => record.encode_into(body),
            None if used == SECTORS => return false,
            None => {
                let mut body = Vec::with_capacity(BODY_BYTES);
                record.encode_into(&mut body);
                self.bodies.push(body);
            }
        }
        true
    }

    pub(crate) fn encode(&self, salt: u64, header: LogHeader) -> Vec<u8> {
        let mut bytes = vec![0; PAGE_BYTES];
        let fields = [header.id, self.number, header.start].map(u64::to_le_bytes);
        for (nth, sector) in bytes.chunks_mut(SECTOR_BYTES).enumerate() {
            let body = self.bodies.get(nth).map_or(&[][..], Vec::as_slice);
            sector[..HEADER_BYTES].copy_from_slice(fields.as_flattened());
            sector[HEADER_BYTES..][..body.len()].copy_from_slice(body);
            let seal = seal(sector, salt, self.number % LOG_PAGES * SECTORS as u64 + nth as u64);
            sector[SEAL_OFFSET..].copy_from_slice(&seal);
        }
        bytes
    }
}

impl LoggedWrite {
    fn encode_into(&self, out: &mut Vec<u8>) {
        let [old, new] = [self.old.unwrap_or(Entry::UNKNOWN), self.new].map(Entry::to_bits);
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        let flags = PRESENT | flag(self.old.is_some(), HAS_OLD) | flag(self.sectors.is_some(), HAS_SECTORS);
        out.extend((self.unit | old >> 32 << OLD_SHIFT | new >> 32 << NEW_SHIFT | flags).to_le_bytes());
        out.extend([old, new].iter().flat_map(|bits| bits.to_le_bytes().into_iter().take(4)));
        out.extend(self.sectors.iter().flatten().flatten().flat_map(|sum| sum.to_le_bytes()));
    }

    /// Takes a record off the start of `body`. `None` at the end of the records.
    fn decode(body: &mut &[u8]) -> Option<Self> {
        let word = u64::from_le_bytes(take(body)?);
        let unit = Some(word & UNIT_MASK).filter(|_| word & PRESENT != 0)?;
        let mut entry = |shift: u32| {
            Some(Entry::from_bits(u64::from(u32::from_le_bytes(take(body)?)) | word >> shift << 32))
        };
        let (old, new) = (entry(OLD_SHIFT)?, entry(NEW_SHIFT)?);
        let mut sectors = (word & HAS_SECTORS != 0).then_some([[0; SECTORS]; 2]);
        for sum in sectors.iter_mut().flatten().flatten() {
            *sum = u32::from_le_bytes(take(body)?);
        }
        Some(Self { unit, old: (word & HAS_OLD != 0).then_some(old), new, sectors })
    }
}

/// Decodes the content of all areas. `None` if records may be missing: a sector is damaged, two have
/// different ids, or all are blank.
pub(crate) fn decode_log(salt: u64, bytes: &[u8]) -> Option<StoredLog> {
    let (mut header, mut sectors) = (None::<LogHeader>, Vec::new());
    for (index, sector) in (0..).zip(bytes.chunks_exact(SECTOR_BYTES)) {
        if sector == [0; SECTOR_BYTES] {
            continue;
        }
        let mut body = &sector[..SEAL_OFFSET];
        let mut field = || take(&mut body).map(u64::from_le_bytes);
        let (id, number, start) = (field()?, field()?, field()?);
        let newest = header.get_or_insert(LogHeader { id, start });
        let is_valid = id == newest.id && (start | number) < 1 << 62;
        if !is_valid || sector[SEAL_OFFSET..] != seal(sector, salt, index) {
            return None;
        }
        newest.start = newest.start.max(start);
        sectors.push((number, index, body));
    }
    sectors.sort_unstable_by_key(|(number, index, _)| (*number, *index));
    let header = header?;
    let last = sectors.last()?.0.max(header.start);
    let bodies = sectors.into_iter().filter(|(number, ..)| *number >= header.start);
    let records =
        bodies.flat_map(|(.., mut body)| std::iter::from_fn(move || LoggedWrite::decode(&mut body)));
    let records = records.filter(|record| record.unit < DISKS_MAX as u64 * DISK_UNITS).collect();
    Some(StoredLog { header, last, records })
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn seal(sector: &[u8], salt: u64, index: u64) -> [u8; 8] {
    (checksum(&sector[..SEAL_OFFSET]) ^ salt ^ index).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(nth: u32) -> LoggedWrite {
        LoggedWrite {
            unit: DISKS_MAX as u64 * DISK_UNITS - 1 - u64::from(nth),
            old: (!nth.is_multiple_of(3)).then(|| Entry::from_bits(u64::from(nth) * 0x1_0102_0305)),
            new: Entry::from_bits(u64::from(nth) * 0x3_f1f2_f3f5),
            sectors: nth.is_multiple_of(5).then_some([[nth; SECTORS], [!nth; SECTORS]]),
        }
    }

    /// Fills a page, puts it into the ring, and returns its records.
    fn write(ring: &mut [u8], number: u64, header: LogHeader) -> Vec<LoggedWrite> {
        let mut page = LogPage::empty(number);
        let records = (u32::try_from(number).unwrap()..).map(record).take_while(|it| page.push(it)).collect();
        let at = usize::try_from(number % LOG_PAGES).unwrap() * PAGE_BYTES;
        ring[at..at + PAGE_BYTES].copy_from_slice(&page.encode(9, header));
        records
    }

    #[test]
    fn records_count_from_the_newest_start_on_and_across_the_end_of_the_ring() {
        let (mut ring, header) = (vec![0; 252 * PAGE_BYTES], LogHeader { id: 7, start: 251 });
        write(&mut ring, 250, LogHeader { start: 200, ..header });
        let records = [251, 252].map(|number| write(&mut ring, number, header)).concat();
        assert!(records.len() >= 2 * PAGE_RECORDS_MIN);
        assert_eq!(decode_log(9, &ring), Some(StoredLog { header, last: 252, records }));
        let offsets = [0, 62, 63, 124, 125, 251, 252].map(|number| LogPage::empty(number).offset() >> 10);
        assert_eq!(offsets, [4, 252, 264, 508, 516, 1020, 4]);
    }

    #[test]
    fn a_log_that_may_lack_records_is_no_log() {
        let (mut ring, header) = (vec![0; 252 * PAGE_BYTES], LogHeader { id: 7, start: 0 });
        assert_eq!(decode_log(9, &ring), None, "blank");
        write(&mut ring, 0, header);
        assert_eq!(decode_log(8, &ring), None, "of another pool");
        for byte in (0..2 * PAGE_BYTES).step_by(61) {
            ring[byte] ^= 1;
            assert_eq!(decode_log(9, &ring[..2 * PAGE_BYTES]), None, "byte {byte}");
            ring[byte] ^= 1;
        }
        write(&mut ring, 1, LogHeader { id: 8, ..header });
        assert_eq!(decode_log(9, &ring), None, "two ids");
    }
}
