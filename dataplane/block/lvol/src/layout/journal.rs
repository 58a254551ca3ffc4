//! On-disk format of the journal: changes of extent maps since the last checkpoint, in groups. Each group is
//! written twice. `pool/journal.rs` explains the mechanism.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::lists::LIST_BYTES_MAX;
use super::page::at;
use super::{Chunks, DamageReason, EXTENT_BYTES_MAX, UNIT_BYTES, checksum, round_up};
use crate::id::{PoolId, VolumeId};

/// Most bytes of records in one group. Further records go into the next one.
pub const GROUP_BYTES_MAX: usize = 64 << 10;

const MAGIC: [u8; 8] = *b"BSLTJRNL";
const HEADER_BYTES: usize = 80;
const CHECKSUM_OFFSET: usize = HEADER_BYTES - 8;
/// Longest record: volume, extent, slot, the longest list and the hashed data of an intent.
const RECORD_BYTES_MAX: usize = 24 + 8 + LIST_BYTES_MAX + size_of::<RawHashedData>();
/// Bit in the extent of a record that is an intent.
const INTENT: u64 = 1 << 63;

/// Byte map in docs/internals/disk-format.md, "Journal".
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],
    checkpoint: U64,
    sequence: U64,
    pool: [u8; 16],
    bytes: U32,
    records: U32,
    copy: U32,
    reserved: [u8; 4],
    cache_lifetime: U64,
    disks: U64,
    checksum: U64,
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_BYTES);
const _: () = assert!(std::mem::offset_of!(RawHeader, checksum) == CHECKSUM_OFFSET);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHashedData {
    offset: U64,
    bytes: U64,
    hash: U64,
}

/// Data on the lead that an intent names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashedData {
    /// Offset on the disk in bytes.
    pub offset: u64,
    /// Length: whole units, and at most an extent.
    pub bytes: u64,
    /// XXH3 of 64 bits. A CRC would not do: all versions of a block that ends in its own CRC have the same.
    pub hash: u64,
}

impl HashedData {
    /// Describes the content at an offset.
    #[must_use]
    pub fn of(offset: u64, content: &[u8]) -> Self {
        Self { offset, bytes: content.len() as u64, hash: twox_hash::XxHash3_64::oneshot(content) }
    }
}

/// State of one extent of a volume after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalRecord {
    /// Volume that changed.
    pub volume: VolumeId,
    /// Extent of the volume.
    pub extent: u64,
    /// New chunks of the extent.
    pub chunks: Chunks,
    /// Data of the change, if the record was written beside it. The record holds only if the data is there.
    pub intent: Option<HashedData>,
}

/// Position of a group in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupId {
    /// Pool of the journal.
    pub pool: PoolId,
    /// Checkpoint that the group follows.
    pub checkpoint: u64,
    /// Number of the group, counted over all checkpoints.
    pub sequence: u64,
}

/// Condition under which a replay may use a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupValidity {
    /// Flushed group: it was written after a flush. So its data, and all groups before it, were durable.
    Always,
    /// Unflushed group: valid only while no write cache was lost that may have held the group, its data, or a
    /// group before it.
    WhileCachesLive {
        /// Hash of the lifetimes of these caches, never 0.
        cache_lifetime: u64,
        /// Bits of the disks with these caches.
        disks: u64,
    },
}

/// Group that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Condition of its validity.
    pub validity: GroupValidity,
    /// Changes in order.
    pub records: Vec<JournalRecord>,
    /// Size of both copies in bytes. The next group begins behind them.
    pub bytes: usize,
}

impl JournalRecord {
    fn encode_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.volume.to_bytes());
        out.extend_from_slice(&(self.extent | self.intent.map_or(0, |_| INTENT)).to_le_bytes());
        self.chunks.encode_into(out);
        if let Some(HashedData { offset, bytes, hash }) = self.intent {
            let raw = RawHashedData { offset: offset.into(), bytes: bytes.into(), hash: hash.into() };
            out.extend_from_slice(raw.as_bytes());
        }
    }

    fn decode(bytes: &[u8]) -> Result<(Self, usize), DamageReason> {
        let short = DamageReason::Field("short record");
        let volume: [u8; 16] = at(bytes, 0).ok_or(short)?;
        let extent = at::<U64>(bytes, 16).ok_or(short)?.get();
        let (chunks, length) = Chunks::decode(&bytes[24..])?;
        let record =
            Self { volume: VolumeId::from_bytes(volume), extent: extent & !INTENT, chunks, intent: None };
        if extent & INTENT == 0 {
            return Ok((record, 24 + length));
        }
        let raw: RawHashedData = at(bytes, 24 + length).ok_or(short)?;
        let data = HashedData { offset: raw.offset.get(), bytes: raw.bytes.get(), hash: raw.hash.get() };
        if !(1..=EXTENT_BYTES_MAX).contains(&data.bytes)
            || !(data.offset | data.bytes).is_multiple_of(UNIT_BYTES)
        {
            return Err(DamageReason::Field("data of an intent"));
        }
        Ok((Self { intent: Some(data), ..record }, 24 + length + size_of::<RawHashedData>()))
    }
}

impl GroupValidity {
    fn to_bits(self) -> (U64, U64) {
        match self {
            Self::Always => (U64::ZERO, U64::ZERO),
            Self::WhileCachesLive { cache_lifetime, disks } => (cache_lifetime.into(), disks.into()),
        }
    }

    fn of(header: &RawHeader) -> Self {
        match (header.cache_lifetime.get(), header.disks.get()) {
            (0, _) => Self::Always,
            // Older programs write 0 for all disks.
            (cache_lifetime, 0) => Self::WhileCachesLive { cache_lifetime, disks: u64::MAX },
            (cache_lifetime, disks) => Self::WhileCachesLive { cache_lifetime, disks },
        }
    }
}

/// Encodes a group as two copies of whole blocks. Takes as many records as fit, and returns their number. A
/// flushed group without records makes the unflushed groups before it permanently valid.
/// The memory of `bytes` is used for the result.
pub fn encode_group(
    id: GroupId,
    validity: GroupValidity,
    records: &[JournalRecord],
    block_bytes: usize,
    mut bytes: Vec<u8>,
) -> (Vec<u8>, usize) {
    bytes.resize(HEADER_BYTES, 0);
    let mut taken = 0_u32;
    for record in records {
        if bytes.len() - HEADER_BYTES + RECORD_BYTES_MAX > GROUP_BYTES_MAX {
            break;
        }
        record.encode_into(&mut bytes);
        taken += 1;
    }
    let (body_bytes, copy_bytes) = (bytes.len() - HEADER_BYTES, round_up(bytes.len(), block_bytes));
    bytes.resize(copy_bytes, 0);
    bytes.extend_from_within(..);
    for (copy, bytes) in (0..).zip(bytes.chunks_mut(copy_bytes)) {
        let (cache_lifetime, disks) = validity.to_bits();
        let header = RawHeader {
            magic: MAGIC,
            checkpoint: id.checkpoint.into(),
            sequence: id.sequence.into(),
            pool: id.pool.to_bytes(),
            bytes: U32::new(u32::try_from(body_bytes).expect("bounded above")),
            records: taken.into(),
            copy: U32::new(copy),
            reserved: [0; 4],
            cache_lifetime,
            disks,
            checksum: U64::ZERO,
        };
        bytes[..HEADER_BYTES].copy_from_slice(header.as_bytes());
        let sum = checksum(bytes);
        bytes[CHECKSUM_OFFSET..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    }
    (bytes, taken as usize)
}

/// Decodes one copy of any group of this pool, at the start of `bytes`. `None`: there is no intact one.
fn decode_copy(bytes: &[u8], pool: PoolId, block_bytes: usize) -> Option<(RawHeader, &[u8])> {
    let (header, _) = RawHeader::read_from_prefix(bytes).ok()?;
    let body_bytes = header.bytes.get() as usize;
    if header.magic != MAGIC || header.pool != pool.to_bytes() || body_bytes > GROUP_BYTES_MAX {
        return None;
    }
    let copy = bytes.get(..round_up(HEADER_BYTES + body_bytes, block_bytes))?;
    let mut checked = copy.to_vec();
    checked[CHECKSUM_OFFSET..HEADER_BYTES].fill(0);
    (checksum(&checked) == header.checksum.get()).then_some((header, copy))
}

/// Decodes a group at the start of `bytes`, the rest of a journal, from the first copy that is intact.
///
/// # Errors
/// [`DamageReason::Checksum`]: no such group, a torn one, or both copies are damaged.
/// [`DamageReason::Field`]: an intact copy has an invalid field.
pub fn decode_group(bytes: &[u8], id: GroupId, block_bytes: usize) -> Result<Group, DamageReason> {
    let fits = |header: &RawHeader, copy: u32| {
        header.checkpoint.get() == id.checkpoint
            && header.sequence.get() == id.sequence
            && header.copy.get() == copy
    };
    let mut found = decode_copy(bytes, id.pool, block_bytes).filter(|(header, _)| fits(header, 0));
    // The second copy begins where the first one ends. If the first one is damaged, that offset is unknown,
    // so try each block.
    let reach = bytes.len().min(round_up(HEADER_BYTES + GROUP_BYTES_MAX, block_bytes) + 1);
    let mut offset = block_bytes;
    while found.is_none() && offset < reach {
        found = decode_copy(&bytes[offset..], id.pool, block_bytes)
            .filter(|(header, copy)| fits(header, 1) && copy.len() == offset);
        offset += block_bytes;
    }
    let (header, copy) = found.ok_or(DamageReason::Checksum)?;
    Ok(Group {
        validity: GroupValidity::of(&header),
        records: records_of(&header, copy)?,
        bytes: 2 * copy.len(),
    })
}

fn records_of(header: &RawHeader, copy: &[u8]) -> Result<Vec<JournalRecord>, DamageReason> {
    let mut body = &copy[HEADER_BYTES..HEADER_BYTES + header.bytes.get() as usize];
    let mut records = Vec::new();
    for _ in 0..header.records.get() {
        let (record, length) = JournalRecord::decode(body)?;
        records.push(record);
        body = &body[length..];
    }
    if !body.is_empty() {
        return Err(DamageReason::Field("length of the records"));
    }
    Ok(records)
}

/// Size in bytes of a group at the start of `bytes`, and the number of its intact copies. `None`: neither is
/// intact.
pub fn copies_of_group(bytes: &[u8], id: GroupId, block_bytes: usize) -> Option<(usize, usize)> {
    let length = decode_group(bytes, id, block_bytes).ok()?.bytes;
    Some((length, intact_copies(bytes, id, block_bytes, length)))
}

/// Number of intact copies of a group at the start of `bytes`. `length`: size of both copies in bytes.
pub fn intact_copies(bytes: &[u8], id: GroupId, block_bytes: usize, length: usize) -> usize {
    let intact = |copy: u32, at: usize| {
        let found = decode_copy(bytes.get(at..)?, id.pool, block_bytes)?.0;
        let named = (found.checkpoint.get(), found.sequence.get(), found.copy.get());
        (named == (id.checkpoint, id.sequence, copy)).then_some(())
    };
    [intact(0, 0), intact(1, length / 2)].into_iter().flatten().count()
}

/// Largest size of a group in bytes, both copies together.
pub fn group_bytes_max(block_bytes: usize) -> usize {
    2 * round_up(HEADER_BYTES + GROUP_BYTES_MAX, block_bytes)
}

/// Finds all intact copies of later groups of this checkpoint, from `id` on, and returns their sequence
/// numbers, validity and records.
///
/// A valid one proves that the groups before it were written. So a gap before it is damage, and not the end
/// of the journal.
pub fn later_groups(
    bytes: &[u8],
    id: GroupId,
    block_bytes: usize,
) -> impl Iterator<Item = (u64, GroupValidity, Vec<JournalRecord>)> + '_ {
    let starts = (0..bytes.len()).step_by(block_bytes).map(|offset| &bytes[offset..]);
    starts.filter(|rest| rest.starts_with(&MAGIC)).filter_map(move |rest| {
        let (header, copy) = decode_copy(rest, id.pool, block_bytes)?;
        let later = header.checkpoint.get() == id.checkpoint && header.sequence.get() >= id.sequence;
        later.then(|| {
            (header.sequence.get(), GroupValidity::of(&header), records_of(&header, copy).unwrap_or_default())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::ExtentAddress;

    const ID: GroupId = GroupId { pool: PoolId(uuid::Uuid::from_u128(5)), checkpoint: 4, sequence: 17 };

    fn records(count: u64) -> Vec<JournalRecord> {
        (0..count)
            .map(|extent| {
                let mut chunks = Chunks::whole(ExtentAddress::new(1, extent).unwrap());
                if extent % 3 == 1 {
                    chunks.set(2, None);
                    chunks.set(3, ExtentAddress::new(2, extent));
                }
                let intent = (extent % 3 == 1).then(|| HashedData::of(extent << 20, &[7; 8192]));
                JournalRecord { volume: VolumeId::from_bytes([6; 16]), extent, chunks, intent }
            })
            .collect()
    }

    #[test]
    fn groups_round_trip_with_either_copy() {
        for block in [512, 4096] {
            let written = records(40);
            let validity = GroupValidity::WhileCachesLive {
                cache_lifetime: 0x1234_5678_9abc_def0,
                disks: 0x8000_0000_0000_0101,
            };
            let (bytes, taken) = encode_group(ID, validity, &written, block, Vec::new());
            assert_eq!(taken, 40);
            let expected = Group { validity, records: written, bytes: bytes.len() };
            assert_eq!(decode_group(&bytes, ID, block).as_ref(), Ok(&expected));
            assert_eq!(copies_of_group(&bytes, ID, block), Some((bytes.len(), 2)));
            for byte in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[byte] ^= 0x20;
                assert_eq!(decode_group(&damaged, ID, block).as_ref(), Ok(&expected), "byte {byte}");
                assert_eq!(copies_of_group(&damaged, ID, block), Some((bytes.len(), 1)), "byte {byte}");
                damaged[(byte + bytes.len() / 2) % bytes.len()] ^= 1;
                assert_eq!(decode_group(&damaged, ID, block), Err(DamageReason::Checksum), "byte {byte}");
            }
        }
    }

    #[test]
    fn another_group_is_not_taken_for_this_one() {
        let (bytes, _) = encode_group(ID, GroupValidity::Always, &records(2), 512, Vec::new());
        for other in [
            GroupId { sequence: 16, ..ID },
            GroupId { checkpoint: 5, ..ID },
            GroupId { pool: PoolId(uuid::Uuid::nil()), ..ID },
        ] {
            assert_eq!(decode_group(&bytes, other, 512), Err(DamageReason::Checksum));
        }
        let later = |sequence| {
            later_groups(&bytes, GroupId { sequence, ..ID }, 512).map(|it| (it.0, it.1)).collect::<Vec<_>>()
        };
        assert_eq!(later(17), [(17, GroupValidity::Always); 2]);
        assert_eq!((later(3).len(), later(18).len()), (2, 0));
    }

    #[test]
    fn many_records_are_cut_into_groups() {
        let all = records(5000);
        let mut rest = &all[..];
        let mut read = Vec::new();
        while !rest.is_empty() {
            let (bytes, taken) = encode_group(ID, GroupValidity::Always, rest, 4096, Vec::new());
            let group = decode_group(&bytes, ID, 4096).unwrap();
            assert_eq!((group.records.len(), group.bytes), (taken, bytes.len()));
            read.extend(group.records);
            rest = &rest[taken..];
        }
        assert_eq!(read, all);
    }

    #[test]
    fn a_group_may_have_no_records() {
        let (bytes, taken) = encode_group(ID, GroupValidity::Always, &[], 512, Vec::new());
        let expected = Group { validity: GroupValidity::Always, records: Vec::new(), bytes: 1024 };
        assert_eq!((decode_group(&bytes, ID, 512), taken), (Ok(expected), 0));
    }

    #[test]
    fn a_torn_group_is_no_group() {
        let (bytes, _) = encode_group(ID, GroupValidity::Always, &records(30), 512, Vec::new());
        let first = bytes.len() / 2;
        for sectors in 0..bytes.len() / 512 {
            let mut torn = bytes.clone();
            torn[sectors * 512..].fill(0);
            let whole = sectors * 512 >= first;
            assert_eq!(decode_group(&torn, ID, 512).is_ok(), whole, "{sectors} sectors");
        }
    }
}
