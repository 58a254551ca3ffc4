//! Disk format (docs/internals/zoned.md#format).
//!
//! ```text
//! zone:            | label | data .. commit | data .. commit | .. | summary |
//! label, summary:  | keys | zeroes | trailer | checksum |
//! commit:          | keys | previous trailer | previous keys | zeroes | trailer | checksum |
//! ```

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

pub(crate) const BLOCK_BYTES: usize = 4096;
/// Most data blocks of a record. More data takes several records. A commit block fits the keys of two.
pub(crate) const RECORD_BLOCKS_MAX: usize = 384;
/// Logical blocks that one bitmap covers.
pub(crate) const REGION_BLOCKS: usize = 8 * BLOCK_BYTES;
/// Key of a slot without data. All other keys, and all addresses, are lower.
pub(crate) const NO_KEY: usize = (1 << (8 * KEY_BYTES)) - 1;
pub(crate) const MAGIC: [u8; 16] = *b"BASALT-ZONED-LOG";
/// Version of a log that has never lost a block.
pub(crate) const VERSION: u32 = 1;
/// Version of a log with loss bitmaps or a horizon.
pub(crate) const VERSION_WITH_LOSSES: u32 = 2;

const KEY_BYTES: usize = 5;
const CHECKSUM_BYTES: usize = 8;
const END_BYTES: usize = size_of::<Trailer>() + CHECKSUM_BYTES;

/// Fields of a label, commit block or summary. They come last, so that padding never completes a torn write.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct Trailer {
    /// Random id of the log. Hosts never see it, so their data cannot pass for a commit block.
    pub(crate) id: [u8; 16],
    /// Size of the translated disk.
    pub(crate) blocks: U64,
    /// Position of the zone in the log.
    pub(crate) sequence: U64,
    /// Address of this structure.
    pub(crate) address: U64,
    /// Slot of the previous commit block, or of the label.
    pub(crate) previous: U64,
    /// Slot of the last commit block that was flushed, or of the label.
    pub(crate) flushed: U64,
    /// Digest of the map after this record.
    pub(crate) digest: U64,
    pub(crate) data_checksum: U64,
    pub(crate) offline_zones: U32,
    pub(crate) horizon_low: U32,
    pub(crate) key_count: U32,
    pub(crate) horizon_high: U32,
    /// 1 once recovery must keep the zone, 0 while all its data is also in older zones.
    pub(crate) required: U32,
    pub(crate) version: U32,
    pub(crate) magic: [u8; 16],
}

const _: () = assert!(END_BYTES == 120);
const _: () = assert!(2 * RECORD_BLOCKS_MAX * KEY_BYTES + size_of::<Trailer>() + END_BYTES <= BLOCK_BYTES);

impl Trailer {
    /// Position of a record whose keys are unknown, or 0. Blocks without a newer change are lost.
    pub(crate) fn horizon(&self) -> u64 {
        u64::from(self.horizon_high.get()) << 32 | u64::from(self.horizon_low.get())
    }

    pub(crate) fn set_horizon(&mut self, position: u64) {
        [self.horizon_low, self.horizon_high] = zerocopy::transmute!(position.to_le_bytes());
    }

    pub(crate) fn is_supported(&self) -> bool {
        (VERSION..=VERSION_WITH_LOSSES).contains(&self.version.get())
    }

    /// Encodes a structure that fills `target`, with a copy of the previous commit block if that fits.
    pub(crate) fn emit(
        &mut self,
        address: usize,
        keys: &[usize],
        previous: Option<(&Self, &[usize])>,
        target: &mut [u8],
    ) {
        self.address.set(address as u64);
        self.key_count.set(keys.len().try_into().expect("a zone has less than 2^32 slots"));
        target.fill(0);
        let (body, sum) = target.split_at_mut(target.len() - CHECKSUM_BYTES);
        let (list, trailer) = body.split_at_mut(body.len() - size_of::<Self>());
        let rest = emit_keys(keys, list);
        if let Some((previous, keys)) = previous
            && size_of::<Self>() + keys.len() * KEY_BYTES <= rest.len()
        {
            let (copy, list) = rest.split_at_mut(size_of::<Self>());
            copy.copy_from_slice(previous.as_bytes());
            emit_keys(keys, list);
        }
        trailer.copy_from_slice(self.as_bytes());
        sum.copy_from_slice(&checksum(body).to_le_bytes());
    }

    /// Trailer of an intact structure of any version.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (body, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        let (_, trailer) = Self::read_from_suffix(body).ok()?;
        (trailer.magic == MAGIC && checksum(body).to_le_bytes() == *sum).then_some(trailer)
    }

    /// Trailer and keys of an intact structure of a supported version that belongs at `address`.
    pub(crate) fn parse_at(address: usize, bytes: &[u8]) -> Option<(Self, Vec<usize>)> {
        Self::parse(bytes)?.with_keys(address, &bytes[..bytes.len() - END_BYTES])
    }

    /// Copy of the structure at `address`, if `block`, the commit block of this trailer, has it.
    pub(crate) fn parse_copy(&self, address: usize, block: &[u8]) -> Option<(Self, Vec<usize>)> {
        let rest = block.get(self.key_count.get() as usize * KEY_BYTES..block.len() - END_BYTES)?;
        let (copy, list) = Self::read_from_prefix(rest).ok()?;
        copy.with_keys(address, list)
    }

    fn with_keys(self, address: usize, list: &[u8]) -> Option<(Self, Vec<usize>)> {
        if !self.is_supported() || self.address != address as u64 {
            return None;
        }
        let keys = list.as_chunks::<KEY_BYTES>().0.get(..self.key_count.get() as usize)?.iter();
        Some((self, keys.map(|&[a, b, c, d, e]| usize::from_le_bytes([a, b, c, d, e, 0, 0, 0])).collect()))
    }
}

/// Encodes keys at the start of `target`, and returns the rest of it.
fn emit_keys<'a>(keys: &[usize], target: &'a mut [u8]) -> &'a mut [u8] {
    let (list, rest) = target.split_at_mut(keys.len() * KEY_BYTES);
    for (bytes, key) in list.chunks_mut(KEY_BYTES).zip(keys) {
        bytes.copy_from_slice(&key.to_le_bytes()[..KEY_BYTES]);
    }
    rest
}

/// Layout of every zone, in slots of one block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) slots: usize,
}

impl Layout {
    pub(crate) fn address(self, zone: usize, slot: usize) -> usize {
        zone * self.slots + slot
    }

    pub(crate) fn zone_of(self, address: usize) -> usize {
        address / self.slots
    }

    /// Place in the order of the log, of a slot in the zone with this sequence number.
    pub(crate) fn position(self, sequence: u64, slot: usize) -> u64 {
        sequence.saturating_mul(self.slots as u64).saturating_add(slot as u64)
    }

    /// First slot of the summary.
    pub(crate) fn summary(self) -> usize {
        self.slots - (self.slots * KEY_BYTES + END_BYTES).div_ceil(BLOCK_BYTES)
    }

    /// Most live blocks of a zone whose collection gains a slot. Besides the commit blocks of full records,
    /// it may cost a label, a slot of padding, and the commit blocks of a short, a split and an empty record.
    pub(crate) fn live_max(self) -> usize {
        self.summary() - self.slots / RECORD_BLOCKS_MAX - 6
    }
}

pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)
}

/// Share of one entry in the digest of the map, which is the XOR of all shares.
pub(crate) fn share(key: usize, address: Option<usize>) -> u64 {
    address.map_or(0, |address| mix(mix(key as u64) ^ address as u64))
}

/// Output function of SplitMix64 (Steele, Lea and Flood, 2014).
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
