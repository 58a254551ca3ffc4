//! Map from keys to addresses. It reflects exactly the records that were written, and the losses that
//! recovery has found.
//!
//! The keys are the logical blocks, then the discard bitmap of each region, then its loss bitmap.

use std::ops::Range;

use crate::error::ZonedError;
use crate::format::{Layout, REGION_BLOCKS, share};

pub(crate) struct Map {
    layout: Layout,
    /// Logical blocks.
    pub(crate) blocks: usize,
    /// Low bytes of each address. Address 0 holds a label, so it stands for an unmapped key.
    low: Vec<[u8; 4]>,
    /// Fifth byte of each address. Empty for a disk of up to 16 TiB.
    high: Vec<u8>,
    /// Mapped blocks in each zone.
    live: Vec<usize>,
    lost_blocks: u64,
    digest: u64,
}

impl Map {
    pub(crate) fn new(layout: Layout, zones: usize, blocks: usize) -> Result<Self, ZonedError> {
        let keys = blocks + 2 * blocks.div_ceil(REGION_BLOCKS);
        let high_bytes = if layout.address(zones, 0) > 1 << 32 { keys } else { 0 };
        // Trial allocation: `vec!` leaves its pages untouched, but aborts the process if it is refused.
        if std::hint::black_box(&mut Vec::<u8>::new()).try_reserve_exact(4 * keys + high_bytes).is_err() {
            return Err(ZonedError::Unsuitable("its map needs about 1 GiB for each TiB; add memory"));
        }
        let (low, high) = (vec![[0; 4]; keys], vec![0; high_bytes]);
        Ok(Self { layout, blocks, low, high, live: vec![0; zones], lost_blocks: 0, digest: 0 })
    }

    pub(crate) fn key_count(&self) -> usize {
        self.low.len()
    }

    pub(crate) fn live(&self, zone: usize) -> usize {
        self.live[zone]
    }

    /// Entry of a block whose content is lost. This address holds a label, and never data.
    pub(crate) fn lost(&self) -> usize {
        self.layout.address(1, 0)
    }

    pub(crate) fn lost_blocks(&self) -> u64 {
        self.lost_blocks
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn get(&self, key: usize) -> Option<usize> {
        let high = usize::from(self.high.get(key).copied().unwrap_or(0));
        let address = (high << 32) | u32::from_le_bytes(*self.low.get(key)?) as usize;
        (address != 0).then_some(address)
    }

    /// Difference that [`Self::set`] would make to the digest.
    pub(crate) fn digest_change(&self, key: usize, address: Option<usize>) -> u64 {
        share(key, self.get(key)) ^ share(key, address)
    }

    pub(crate) fn set(&mut self, key: usize, address: Option<usize>) {
        self.digest ^= self.digest_change(key, address);
        match self.get(key) {
            Some(old) if old == self.lost() => self.lost_blocks -= 1,
            Some(old) => self.live[self.layout.zone_of(old)] -= 1,
            None => {}
        }
        match address {
            Some(new) if new == self.lost() => self.lost_blocks += 1,
            Some(new) => self.live[self.layout.zone_of(new)] += 1,
            None => {}
        }
        let [low @ .., fifth, _, _, _] = address.unwrap_or(0).to_le_bytes();
        self.low[key] = low;
        if let Some(high) = self.high.get_mut(key) {
            *high = fifth;
        }
    }

    /// Key of the discard bitmap that covers a logical block.
    pub(crate) fn discard_key(&self, block: usize) -> usize {
        self.blocks + block / REGION_BLOCKS
    }

    /// Key of the loss bitmap that covers a logical block.
    pub(crate) fn loss_key(&self, block: usize) -> usize {
        self.discard_key(block) + self.regions()
    }

    /// True if any region has a loss bitmap.
    pub(crate) fn has_loss_bitmap(&self) -> bool {
        (self.loss_key(0)..self.key_count()).any(|key| self.get(key).is_some())
    }

    /// Logical blocks that the bitmap with this key covers.
    pub(crate) fn region(&self, key: usize) -> Range<usize> {
        let start = (key - self.blocks) % self.regions() * REGION_BLOCKS;
        start..self.blocks.min(start + REGION_BLOCKS)
    }

    /// Encodes the bitmap with this key. It also marks the blocks for which `is_added` holds.
    pub(crate) fn emit_bitmap(&self, key: usize, is_added: impl Fn(usize) -> bool, target: &mut [u8]) {
        let marked = (key >= self.loss_key(0)).then(|| self.lost());
        target.fill(0);
        for (bit, block) in self.region(key).enumerate() {
            target[bit / 8] |= u8::from(is_added(block) || self.get(block) == marked) << (bit % 8);
        }
    }

    fn regions(&self) -> usize {
        self.blocks.div_ceil(REGION_BLOCKS)
    }
}
