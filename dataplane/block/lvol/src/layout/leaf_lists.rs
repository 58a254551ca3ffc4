//! Encoded lists of a leaf in memory: a sparse array, in which a bitmap tells the position of each list.

use std::sync::Arc;

use super::LEAF_EXTENTS;

const WORD_BITS: usize = u64::BITS as usize;
/// Lists for which the array grows at a time. Doubling would waste up to 4 KiB in each leaf.
const GROWTH: usize = 16;

/// Lists by the index of their extent. An extent without one has an empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LeafLists {
    /// Bits of the extents with a list.
    listed: [u64; LEAF_EXTENTS / WORD_BITS],
    /// In the order of their extents. Copies of a leaf share those that have not changed.
    lists: Vec<Arc<[u8]>>,
    bytes: usize,
}

impl LeafLists {
    pub(super) fn get(&self, index: usize) -> &[u8] {
        if self.has(index) { &self.lists[self.rank(index)] } else { &[] }
    }

    pub(super) fn set(&mut self, index: usize, list: &[u8]) {
        self.bytes = self.bytes + list.len() - self.get(index).len();
        let (rank, bit) = (self.rank(index), 1 << (index % WORD_BITS));
        match (self.has(index), list.is_empty()) {
            (false, true) => {}
            (true, false) => {
                match Arc::get_mut(&mut self.lists[rank]).filter(|old| old.len() == list.len()) {
                    Some(old) => old.copy_from_slice(list),
                    None => self.lists[rank] = list.into(),
                }
            }
            (false, false) => {
                if self.lists.len() == self.lists.capacity() {
                    self.reserve(GROWTH);
                }
                self.lists.insert(rank, list.into());
                self.listed[index / WORD_BITS] |= bit;
            }
            (true, true) => {
                self.lists.remove(rank);
                self.lists.shrink_to(self.lists.len().next_multiple_of(GROWTH));
                self.listed[index / WORD_BITS] &= !bit;
            }
        }
    }

    /// Makes room for so many more lists.
    pub(super) fn reserve(&mut self, lists: usize) {
        self.lists.reserve_exact(lists);
    }

    /// Size of all lists.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Lists that are not empty, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.lists.iter().map(|list| &**list)
    }

    fn has(&self, index: usize) -> bool {
        self.listed[index / WORD_BITS] & 1 << (index % WORD_BITS) != 0
    }

    /// Number of the lists before that of an extent.
    fn rank(&self, index: usize) -> usize {
        let (word, below) = (index / WORD_BITS, (1 << (index % WORD_BITS)) - 1);
        let before: u32 = self.listed[..word].iter().map(|bits| bits.count_ones()).sum();
        (before + (self.listed[word] & below).count_ones()) as usize
    }
}

#[cfg(test)]
impl crate::footprint::Footprint for LeafLists {
    fn heap_bytes(&self) -> usize {
        use crate::footprint::{REFCOUNTS_BYTES, allocation};

        let Self { listed: _, lists, bytes: _ } = self;
        let shares =
            lists.iter().map(|list| allocation(REFCOUNTS_BYTES + list.len()) / Arc::strong_count(list));
        allocation(lists.capacity() * size_of::<Arc<[u8]>>()) + shares.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lists_equal_a_plain_array(changes in prop::collection::vec((any::<u8>(), 0..3_usize), 0..400)) {
            let (mut lists, mut model) = (LeafLists::default(), vec![Vec::new(); LEAF_EXTENTS]);
            for (index, length) in changes {
                model[usize::from(index)] = vec![index; length];
                lists.set(index.into(), &model[usize::from(index)]);
                prop_assert!(lists.lists.capacity() < lists.lists.len() + GROWTH);
            }
            prop_assert!((0..LEAF_EXTENTS).all(|index| lists.get(index) == model[index]));
            prop_assert!(lists.iter().eq(model.iter().filter(|list| !list.is_empty())));
            prop_assert_eq!(lists.bytes(), model.concat().len());
        }
    }
}
