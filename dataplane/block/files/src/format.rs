//! Layout and encoding on the device, as `docs/internals/files.md` describes them.

use std::ops::Range;

use basalt_dma::crc32c;

use crate::error::{FilesError, Result};
use crate::{BLOCK_BYTES, FileId, Kind};

pub(crate) const MIB: u64 = 1 << 20;
/// Bytes of one journal area in one group.
pub(crate) const SEGMENT_BYTES: u64 = 256 << 10;
/// Position of an area's first frame. In area 0, the superblocks lie before it.
pub(crate) const FIRST_FRAME: u64 = 2 * BLOCK_BYTES;
pub(crate) const HEADER_BYTES: usize = 28;
const GROUP_BYTES: u64 = 16 * MIB;
/// Most groups. The rest of a larger device holds only data.
const GROUPS_MAX: u64 = 1024;
const MAGIC: &[u8; 8] = b"BASALTFS";
const VERSION: u32 = 1;

/// Size of each of the two journal areas.
pub(crate) fn area_bytes(device_bytes: u64) -> u64 {
    device_bytes.div_ceil(GROUP_BYTES).min(GROUPS_MAX) * SEGMENT_BYTES
}

/// Parts of a range of the device that hold data.
pub(crate) fn data_ranges(within: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    (0..GROUPS_MAX)
        .map(|group| group * GROUP_BYTES + 2 * SEGMENT_BYTES..(group + 1) * GROUP_BYTES)
        .chain(std::iter::once(GROUPS_MAX * GROUP_BYTES..u64::MAX))
        .map(move |range| range.start.max(within.start)..range.end.min(within.end))
        .filter(|range| !range.is_empty())
}

/// Converts a length that is known to fit in memory.
pub(crate) fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a length in memory fits usize")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Superblock {
    /// Number of checkpoints so far. Its lowest bit selects the area.
    pub(crate) generation: u64,
    /// Random number that marks the frames of this generation.
    pub(crate) salt: u64,
    pub(crate) device_bytes: u64,
}

impl Superblock {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = [MAGIC.as_slice(), &VERSION.to_le_bytes()].concat();
        put(&mut bytes, &[self.generation, self.salt, self.device_bytes]);
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(crate) fn decode(block: &[u8]) -> Result<Self> {
        let mut fields = Reader(block.strip_prefix(MAGIC).ok_or(FilesError::Foreign)?);
        let version = u32::from_le_bytes(fields.array()?);
        let this = Self { generation: fields.word()?, salt: fields.word()?, device_bytes: fields.word()? };
        if fields.array()? != crc32c(&block[..36]).to_le_bytes() {
            return Err(FilesError::Damaged("no superblock is valid"));
        }
        if version == VERSION { Ok(this) } else { Err(FilesError::Version(version)) }
    }

    /// Address on the device of a position in this generation's area.
    pub(crate) fn address(self, position: u64) -> u64 {
        position / SEGMENT_BYTES * GROUP_BYTES
            + self.generation % 2 * SEGMENT_BYTES
            + position % SEGMENT_BYTES
    }

    /// Fills in the header, for which `frame` has room at its start.
    pub(crate) fn seal(self, position: u64, frame: &mut [u8]) {
        let words = [self.salt, position, frame.len() as u64].map(u64::to_le_bytes);
        frame[4..HEADER_BYTES].copy_from_slice(words.as_flattened());
        let checksum = crc32c(&frame[4..]);
        frame[..4].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Length of the frame, if `block` begins with this generation's header for that position.
    pub(crate) fn frame_bytes(self, position: u64, block: &[u8]) -> Option<u64> {
        let mut fields = Reader(block.get(4..)?);
        let (mark, length) = ((fields.word().ok()?, fields.word().ok()?), fields.word().ok()?);
        let fits = (HEADER_BYTES as u64..=area_bytes(self.device_bytes) - position).contains(&length);
        (mark == (self.salt, position) && fits).then_some(length)
    }

    /// True if `bytes`, at least a block, begin with a frame of this generation, even a damaged one. The
    /// checksum tells a damaged salt from the salt of an earlier generation.
    pub(crate) fn has_sealed(self, position: u64, bytes: &[u8]) -> bool {
        let Ok(salt) = Reader(&bytes[4..]).word() else { return false };
        if salt == self.salt {
            return true;
        }
        let length = Self { salt, ..self }.frame_bytes(position, bytes);
        length.and_then(|length| bytes.get(..index(length))).is_some_and(|found| {
            let mut expected = found.to_vec();
            self.seal(position, &mut expected);
            expected[..4] == found[..4]
        })
    }
}

/// Records of a frame, if its checksum is right.
pub(crate) fn unseal(frame: &[u8]) -> Option<Reader<'_>> {
    (frame[..4] == crc32c(&frame[4..]).to_le_bytes()).then(|| Reader(&frame[HEADER_BYTES..]))
}

/// One change of a file or folder. The id travels beside it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Record<'a> {
    Create { folder: FileId, kind: Kind, name: &'a [u8] },
    Delete,
    Rename { folder: FileId, name: &'a [u8] },
    Attributes { mode: u16, modified_ns: u64 },
    Resize { size: u64 },
    Extent { offset: u64, length: u64, address: u64 },
    Inline { offset: u64, data: &'a [u8] },
}

impl Record<'_> {
    /// Most bytes of a file in a checkpoint, without its name, extents and inline data.
    pub(crate) const NODE_BYTES: u64 = 92;
    pub(crate) const EXTENT_BYTES: u64 = 33;

    pub(crate) fn encode(self, id: FileId, frame: &mut Vec<u8>) {
        let (tag, words, bytes): (u8, &[u64], &[u8]) = match self {
            Self::Create { folder, kind: Kind::File, name } => (1, &[folder.0, name.len() as u64], name),
            Self::Create { folder, kind: Kind::Folder, name } => (2, &[folder.0, name.len() as u64], name),
            Self::Delete => (3, &[], &[]),
            Self::Rename { folder, name } => (4, &[folder.0, name.len() as u64], name),
            Self::Attributes { mode, modified_ns } => (5, &[mode.into(), modified_ns], &[]),
            Self::Resize { size } => (6, &[size], &[]),
            Self::Extent { offset, length, address } => (7, &[offset, length, address], &[]),
            Self::Inline { offset, data } => (8, &[offset, data.len() as u64], data),
        };
        frame.push(tag);
        put(frame, &[id.0]);
        put(frame, words);
        frame.extend_from_slice(bytes);
    }
}

pub(crate) const INVALID_RECORD: FilesError = FilesError::Damaged("the journal has an invalid record");

/// Unread part of a frame or superblock.
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn record(&mut self) -> Result<Option<(FileId, Record<'a>)>> {
        let Ok([tag]) = self.array() else { return Ok(None) };
        let id = FileId(self.word()?);
        let record = match tag {
            1 => Record::Create { folder: FileId(self.word()?), kind: Kind::File, name: self.bytes()? },
            2 => Record::Create { folder: FileId(self.word()?), kind: Kind::Folder, name: self.bytes()? },
            3 => Record::Delete,
            4 => Record::Rename { folder: FileId(self.word()?), name: self.bytes()? },
            5 => Record::Attributes { mode: self.narrow()?, modified_ns: self.word()? },
            6 => Record::Resize { size: self.word()? },
            7 => Record::Extent { offset: self.word()?, length: self.word()?, address: self.word()? },
            8 => Record::Inline { offset: self.word()?, data: self.bytes()? },
            _ => return Err(INVALID_RECORD),
        };
        Ok(Some((id, record)))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk().ok_or(INVALID_RECORD)?;
        self.0 = rest;
        Ok(*array)
    }

    fn word(&mut self) -> Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn narrow<T: TryFrom<u64>>(&mut self) -> Result<T> {
        T::try_from(self.word()?).map_err(|_| INVALID_RECORD)
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let length: usize = self.narrow()?;
        self.0.split_off(..length).ok_or(INVALID_RECORD)
    }
}

fn put(bytes: &mut Vec<u8>, words: &[u64]) {
    words.iter().for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_with_any_flipped_bit_is_told_from_unused_space() {
        let superblock = Superblock { generation: 3, salt: 7, device_bytes: GROUP_BYTES };
        let mut block = vec![0; index(BLOCK_BYTES)];
        assert!(!superblock.has_sealed(FIRST_FRAME, &block));
        Superblock { generation: 1, salt: 6, ..superblock }.seal(FIRST_FRAME, &mut block[..64]);
        assert!(!superblock.has_sealed(FIRST_FRAME, &block));
        superblock.seal(FIRST_FRAME, &mut block[..64]);
        for bit in 0..64_usize * 8 {
            let mut damaged = block.clone();
            damaged[bit / 8] ^= 1_u8 << (bit % 8);
            assert!(superblock.has_sealed(FIRST_FRAME, &damaged), "bit {bit}");
        }
    }
}
