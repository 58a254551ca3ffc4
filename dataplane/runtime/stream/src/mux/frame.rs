//! Header of a frame.

pub(super) const HEADER_BYTES: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Open = 1,
    Credit,
    Data,
    Shutdown,
    Close,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) stream: u32,
    pub(super) kind: Kind,
    /// Credit or length in bytes, below 16 MiB.
    pub(super) value: usize,
}

impl Header {
    pub(super) fn emit(self) -> [u8; HEADER_BYTES] {
        debug_assert!(self.value < 1 << 24);
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&self.stream.to_le_bytes());
        bytes[4] = self.kind as u8;
        bytes[5..8].copy_from_slice(&self.value.to_le_bytes()[..3]);
        let checksum = crc_fast::crc32_iscsi(&bytes[..8]);
        bytes[8..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns `None` for a wrong checksum or an unknown kind.
    pub(super) fn parse(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let kinds = [Kind::Open, Kind::Credit, Kind::Data, Kind::Shutdown, Kind::Close];
        let header = Self {
            stream: u32::from_le_bytes(*bytes.first_chunk()?),
            kind: kinds.into_iter().find(|kind| *kind as u8 == bytes[4])?,
            value: u32::from_le_bytes([bytes[5], bytes[6], bytes[7], 0]) as usize,
        };
        (header.emit() == *bytes).then_some(header)
    }
}
