//! Counters for the chunks of a pool's disks. An extent whose chunks have equal counts takes one word. Only
//! a *split* extent has a word for each chunk.

use slab::Slab;

use crate::layout::{CHUNKS, ChunkSet, ExtentAddress, ones};

/// Extents whose words are allocated together.
const BLOCK_ENTRIES: usize = 1024;
/// Flag of a word that holds the index of a split extent's counts.
const SPLIT: u32 = 1 << 31;

/// Counter for each chunk. Uses memory only around counters that are not zero.
#[derive(Debug, Default)]
pub(crate) struct ChunkCounters {
    /// By disk.
    blocks: Vec<Vec<Option<Box<Block>>>>,
    split: Slab<[u32; CHUNKS]>,
}

#[derive(Debug)]
struct Block {
    words: [u32; BLOCK_ENTRIES],
    /// Words that are not zero.
    used: usize,
}

impl ChunkCounters {
    /// Counts of the chunks of an extent.
    pub(crate) fn get(&self, extent: ExtentAddress) -> [u32; CHUNKS] {
        match self.word(extent) {
            word if word & SPLIT == 0 => [word; CHUNKS],
            word => self.split[(word & !SPLIT) as usize],
        }
    }

    /// Returns whether all counts of an extent are zero.
    pub(crate) fn is_zero(&self, extent: ExtentAddress) -> bool {
        self.word(extent) == 0
    }

    /// Replaces the count of each chunk of a set.
    pub(crate) fn update(&mut self, set: ChunkSet, update: impl Fn(u32) -> u32) {
        let word = self.word(set.extent);
        if word & SPLIT == 0 && set.chunks == u16::MAX {
            return self.set_word(set.extent, update(word));
        }
        let index = match word & SPLIT {
            0 => self.split.insert([word; CHUNKS]),
            _ => (word & !SPLIT) as usize,
        };
        let counts = &mut self.split[index];
        ones(set.chunks).for_each(|chunk| counts[chunk] = update(counts[chunk]));
        let word = match counts.iter().all(|count| *count == counts[0]) {
            true => self.split.remove(index)[0],
            false => {
                u32::try_from(index).ok().filter(|index| *index < SPLIT).expect("bounded by memory") | SPLIT
            }
        };
        self.set_word(set.extent, word);
    }

    /// Extents with a count that is not zero, in order.
    pub(crate) fn extents(&self) -> impl Iterator<Item = ExtentAddress> + '_ {
        self.blocks.iter().enumerate().flat_map(|(disk, blocks)| {
            let present =
                blocks.iter().enumerate().filter_map(|(index, block)| Some((index, block.as_ref()?)));
            let words =
                present.flat_map(|(index, block)| ((index * BLOCK_ENTRIES) as u64..).zip(&block.words));
            words
                .filter(|(_, word)| **word != 0)
                .filter_map(move |(extent, _)| ExtentAddress::new(disk, extent))
        })
    }

    fn word(&self, extent: ExtentAddress) -> u32 {
        let (block, at) = position(extent);
        let blocks = self.blocks.get(extent.disk());
        blocks.and_then(|blocks| blocks.get(block)?.as_deref()).map_or(0, |block| block.words[at])
    }

    fn set_word(&mut self, extent: ExtentAddress, word: u32) {
        let (index, at) = position(extent);
        if self.blocks.len() <= extent.disk() {
            self.blocks.resize_with(extent.disk() + 1, Vec::new);
        }
        let blocks = &mut self.blocks[extent.disk()];
        if blocks.len() <= index {
            blocks.resize_with(index + 1, || None);
        }
        let block =
            blocks[index].get_or_insert_with(|| Box::new(Block { words: [0; BLOCK_ENTRIES], used: 0 }));
        block.used = block.used + usize::from(word != 0) - usize::from(block.words[at] != 0);
        block.words[at] = word;
        if block.used == 0 {
            blocks[index] = None;
        }
    }
}

/// Index of an extent's block, and of its word there.
fn position(address: ExtentAddress) -> (usize, usize) {
    let extent = usize::try_from(address.extent()).unwrap_or(usize::MAX);
    (extent / BLOCK_ENTRIES, extent % BLOCK_ENTRIES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extent_is_split_only_while_its_counts_differ() {
        let (mut counters, extent) = (ChunkCounters::default(), ExtentAddress::new(2, 5000).unwrap());
        counters.update(ChunkSet { extent, chunks: 0b10 }, |count| count + 1);
        assert_eq!((&counters.get(extent)[..3], counters.split.len()), (&[0, 1, 0][..], 1));
        assert_eq!(counters.extents().collect::<Vec<_>>(), [extent]);
        counters.update(ChunkSet { extent, chunks: !0b10 }, |count| count + 1);
        assert_eq!((counters.get(extent), counters.split.len()), ([1; CHUNKS], 0));
        counters.update(ChunkSet::whole(extent), |count| count - 1);
        assert!(counters.is_zero(extent) && counters.blocks[2].iter().all(Option::is_none));
    }
}
