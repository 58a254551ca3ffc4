//! AES-256-XTS over runs of sectors, in which zeroes stay zeroes.

use basalt_cipher::{Direction, Xts};
use basalt_clock::planted;
use basalt_ids::DataKey;

/// Bytes that are encrypted under one tweak, whatever the block size of the volume.
pub const SECTOR_BYTES: usize = 512;

type Sector = [u8; SECTOR_BYTES];

/// One direction of the cipher.
pub(crate) struct SectorCipher(Xts);

impl SectorCipher {
    pub(crate) fn new(key: &DataKey, direction: Direction) -> Self {
        Self(Xts::new(key.expose(), direction))
    }

    /// Transforms whole sectors from `source` into `target`. The first has the number `first`.
    pub(crate) fn copy(&mut self, first: u64, source: &[u8], target: &mut [u8]) {
        assert_eq!(source.len(), target.len());
        for (index, (source, target)) in (0..).zip(source.as_chunks().0.iter().zip(target.as_chunks_mut().0))
        {
            self.transform(first.wrapping_add(index), Some(source), target);
        }
    }

    /// Transforms whole sectors in place. The first has the number `first`.
    pub(crate) fn in_place(&mut self, first: u64, bytes: &mut [u8]) {
        for (index, sector) in (0..).zip(bytes.as_chunks_mut().0) {
            self.transform(first.wrapping_add(index), None, sector);
        }
    }

    fn transform(&mut self, number: u64, source: Option<&Sector>, target: &mut Sector) {
        match is_zero(source.unwrap_or(target)) {
            true => target.fill(0),
            // dm-crypt's `plain64` (Linux, Documentation/admin-guide/device-mapper/dm-crypt.rst).
            false => self.0.apply(number.into(), source, target),
        }
    }
}

fn is_zero(sector: &Sector) -> bool {
    // Most sectors differ in their first bytes, which saves the call of `memcmp`.
    sector[..8] == [0; 8] && sector == &[0; SECTOR_BYTES] && !planted!("key-holes-decrypted")
}
