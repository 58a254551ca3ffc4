//! Counters for the chunks of a pool's disks. An extent whose chunks have equal counts takes one word. So
//! does a *stepped* one, whose counts differ by one, as they do while its chunks are filled or shared. Only a
//! *split* extent has a word for each chunk.

use slab::Slab;

use crate::layout::{CHUNKS, ChunkSet, ExtentAddress, mask_of, ones};

/// Extents whose words are allocated together.
const BLOCK_ENTRIES: usize = 1024;
/// Bits of the kind of a word. A word below [`SPLIT`] is the count of all chunks.
const KIND_MASK: u32 = 3 << 30;
/// Kind of a word that holds the index of a split extent's counts.
const SPLIT: u32 = 2 << 30;
/// Kind of a word that holds the lower count, and below it the bits of the chunks that have one more.
const STEPPED: u32 = 3 << 30;
/// Highest lower count of a stepped extent. An extent with a higher one is split.
const STEPPED_COUNT_MAX: u32 = !KIND_MASK >> CHUNKS;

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
        self.counts(self.word(extent))
    }

    /// Returns whether all counts of an extent are zero.
    pub(crate) fn is_zero(&self, extent: ExtentAddress) -> bool {
        self.word(extent) == 0
    }

    /// Replaces the count of each chunk of a set.
    pub(crate) fn update(&mut self, set: ChunkSet, update: impl Fn(u32) -> u32) {
        let word = self.word(set.extent);
        if word < SPLIT && set.chunks == u16::MAX {
            return self.set_word(set.extent, update(word));
        }
        let mut counts = self.counts(word);
        if word & KIND_MASK == SPLIT {
            self.split.remove((word & !KIND_MASK) as usize);
        }
        ones(set.chunks).for_each(|chunk| counts[chunk] = update(counts[chunk]));
        let word = word_of(&counts).unwrap_or_else(|| {
            let index = u32::try_from(self.split.insert(counts)).ok();
            index.filter(|index| index & KIND_MASK == 0).expect("bounded by memory") | SPLIT
        });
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

    fn counts(&self, word: u32) -> [u32; CHUNKS] {
        let value = word & !KIND_MASK;
        match word & KIND_MASK {
            SPLIT => self.split[value as usize],
            STEPPED => std::array::from_fn(|chunk| (value >> CHUNKS) + (value >> chunk & 1)),
            _ => [word; CHUNKS],
        }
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

/// Returns the word that holds these counts. `None`: their extent is split.
fn word_of(counts: &[u32; CHUNKS]) -> Option<u32> {
    let (low, high) =
        counts.iter().fold((u32::MAX, 0), |(low, high), count| (low.min(*count), high.max(*count)));
    match high - low {
        0 => Some(low),
        1 if low <= STEPPED_COUNT_MAX => {
            Some(STEPPED | low << CHUNKS | u32::from(mask_of(|chunk| counts[chunk] == high)))
        }
        _ => None,
    }
}

/// Index of an extent's block, and of its word there.
fn position(address: ExtentAddress) -> (usize, usize) {
    let extent = usize::try_from(address.extent()).unwrap_or(usize::MAX);
    (extent / BLOCK_ENTRIES, extent % BLOCK_ENTRIES)
}

#[cfg(test)]
impl crate::footprint::Footprint for ChunkCounters {
    fn heap_bytes(&self) -> usize {
        use crate::footprint::{allocation, allocation_of};

        let Self { blocks, split } = self;
        let tables: usize =
            blocks.iter().map(|table| allocation(table.capacity() * size_of::<usize>())).sum();
        let words: usize = blocks.iter().flatten().flatten().map(|block| allocation_of(&**block)).sum();
        tables + words + allocation(split.capacity() * size_of::<(usize, [u32; CHUNKS])>())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_extent_is_split_only_while_its_counts_differ_by_more_than_one() {
        let (mut counters, extent) = (ChunkCounters::default(), ExtentAddress::new(2, 5000).unwrap());
        for (count, split) in [(1, 0), (2, 1)] {
            counters.update(ChunkSet { extent, chunks: 0b10 }, |count| count + 1);
            assert_eq!((&counters.get(extent)[..3], counters.split.len()), (&[0, count, 0][..], split));
            assert_eq!(counters.extents().collect::<Vec<_>>(), [extent]);
        }
        counters.update(ChunkSet { extent, chunks: !0b10 }, |count| count + 2);
        assert_eq!((counters.get(extent), counters.split.len()), ([2; CHUNKS], 0));
        counters.update(ChunkSet::whole(extent), |count| count - 2);
        assert!(counters.is_zero(extent) && counters.blocks[2].iter().all(Option::is_none));
    }

    proptest! {
        #[test]
        fn counters_equal_plain_arrays(
            low in prop::sample::select(vec![0, STEPPED_COUNT_MAX - 1, SPLIT - 4]),
            updates in prop::collection::vec((0..3_u8, prop_oneof![Just(u16::MAX), any::<u16>()], 0..4_u32), 0..40),
        ) {
            let (mut counters, mut model) = (ChunkCounters::default(), [[0; CHUNKS]; 3]);
            let address = |index: u8| ExtentAddress::new(0, index.into()).unwrap();
            for (index, chunks, more) in updates {
                counters.update(ChunkSet { extent: address(index), chunks }, |_| low + more);
                ones(chunks).for_each(|chunk| model[usize::from(index)][chunk] = low + more);
                prop_assert_eq!([0, 1, 2].map(|index| counters.get(address(index))), model);
                prop_assert_eq!(counters.is_zero(address(0)), model[0] == [0; CHUNKS]);
            }
        }
    }
}
