//! Second half of recovery: applies the bitmaps and the horizon to the map.
//!
//! A block has up to four claims: its data, a bit in each of its region's two bitmaps, and the horizon. The
//! newest wins. An unreadable bitmap makes older claims uncertain. The digest may decide them. Otherwise
//! their blocks are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use basalt_bdev::IoError;

use crate::format::{BLOCK_BYTES, Layout, REGION_BLOCKS};
use crate::map::Map;
use crate::medium::Medium;
use crate::scan::BAD_BLOCKS_MAX;

/// Regions whose bitmaps are read at once.
const READ_AHEAD: usize = 8;

/// Order of the addresses in the log.
pub(crate) struct Order {
    pub(crate) layout: Layout,
    /// Sequence number of each zone that was replayed.
    pub(crate) sequences: Vec<u64>,
}

impl Order {
    pub(crate) fn position(&self, address: usize) -> u64 {
        self.layout.position(self.sequences[self.layout.zone_of(address)], address % self.layout.slots)
    }
}

/// Effect of the bitmaps that could not be read.
#[derive(Default)]
pub(crate) struct Uncertain {
    /// Keys of those bitmaps.
    pub(crate) bitmaps: BTreeSet<usize>,
    /// Blocks in ascending order, each with the entry that it has if its bit is set.
    pub(crate) blocks: Vec<(usize, Option<usize>)>,
}

impl Uncertain {
    /// Looks for a run of uncertain blocks, possibly empty, whose set bits give the map this digest. Applies
    /// it and returns true if there is one. One discard makes such a run.
    pub(crate) fn resolve(&self, map: &mut Map, digest: u64) -> bool {
        let (missing, mut prefix, mut starts) = (digest ^ map.digest(), 0, BTreeMap::new());
        for end in 0..=self.blocks.len() {
            starts.insert(prefix, end);
            if let Some(&start) = starts.get(&(prefix ^ missing)) {
                self.blocks[start..end].iter().for_each(|&(block, entry)| map.set(block, entry));
                return true;
            }
            prefix ^= self.blocks.get(end).map_or(0, |&(block, entry)| map.digest_change(block, entry));
        }
        false
    }
}

struct Bitmap<'a> {
    position: u64,
    /// Entry of a block whose bit is set.
    entry: Option<usize>,
    bits: Option<&'a [u8]>,
}

/// Applies the bitmaps and the horizon. It may be repeated with a later horizon. Bitmaps at `unverified`
/// addresses count as unreadable.
pub(crate) async fn replay(
    medium: &Medium,
    map: &mut Map,
    order: &Order,
    horizon: u64,
    unverified: &[Range<usize>],
) -> Result<Uncertain, IoError> {
    let (mut uncertain, mut bad_blocks) = (Uncertain::default(), 0);
    for key in map.blocks..map.key_count() {
        if map.get(key).is_some_and(|address| order.position(address) < horizon) {
            map.set(key, None);
        }
    }
    let starts = Vec::from_iter((0..map.blocks).step_by(REGION_BLOCKS));
    for starts in starts.chunks(READ_AHEAD) {
        let keys = Vec::from_iter(starts.iter().flat_map(|&at| [map.discard_key(at), map.loss_key(at)]));
        let sources = Vec::from_iter(keys.iter().map(|&key| map.get(key)));
        let mut bytes = vec![0; keys.len() * BLOCK_BYTES];
        let bad = medium.salvage(&sources, &mut bytes, BAD_BLOCKS_MAX - bad_blocks).await?;
        bad_blocks += bad.len();
        for first in (0..keys.len()).step_by(2) {
            let mut bitmaps = Vec::new();
            for (index, entry) in [(first, None), (first + 1, Some(map.lost()))] {
                let Some(address) = sources[index] else { continue };
                let is_read = !bad.contains(&index) && !unverified.iter().any(|it| it.contains(&address));
                uncertain.bitmaps.extend((!is_read).then_some(keys[index]));
                let bits = is_read.then(|| &bytes[index * BLOCK_BYTES..][..BLOCK_BYTES]);
                bitmaps.push(Bitmap { position: order.position(address), entry, bits });
            }
            bitmaps.sort_by_key(|bitmap| bitmap.position);
            if horizon > 0 || !bitmaps.is_empty() {
                replay_region(map, map.region(keys[first]), order, horizon, &bitmaps, &mut uncertain);
            }
        }
    }
    Ok(uncertain)
}

fn replay_region(
    map: &mut Map,
    region: Range<usize>,
    order: &Order,
    horizon: u64,
    bitmaps: &[Bitmap<'_>],
    uncertain: &mut Uncertain,
) {
    for (bit, block) in region.enumerate() {
        let (mut entry, mut other) = (map.get(block), None);
        let written = entry.filter(|&address| address != map.lost()).map_or(0, |it| order.position(it));
        if written < horizon {
            entry = Some(map.lost());
        }
        for bitmap in bitmaps.iter().filter(|bitmap| bitmap.position > written) {
            match bitmap.bits {
                Some(bits) if bits[bit / 8] & (1 << (bit % 8)) != 0 => (entry, other) = (bitmap.entry, None),
                None if bitmap.entry != entry => other = Some(bitmap.entry),
                Some(_) | None => {}
            }
        }
        uncertain.blocks.extend(other.map(|other| (block, other)));
        if entry != map.get(block) {
            map.set(block, entry);
        }
    }
}
