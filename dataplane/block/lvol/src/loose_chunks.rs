//! Loose chunks: the free chunks of extents that are in use. In memory only: an import derives them from the
//! extent maps.

use std::collections::{BTreeMap, BTreeSet};

use crate::layout::{CHUNKS, ChunkSet, ExtentAddress, runs_of_ones};

/// Extents that a search for adjacent chunks looks at.
const SEARCHED_MAX: usize = 1024;
/// Extents that are drained at a time. Picking them holds the reactor up.
const DRAINED_MAX: usize = 1 << 16;

/// Free list of chunks.
#[derive(Debug, Default)]
pub(crate) struct LooseChunks {
    /// Bits of the free chunks of each extent that has some.
    free: BTreeMap<ExtentAddress, u16>,
    /// Extents among them that are not being drained, by their number of free chunks.
    by_count: BTreeSet<(u32, ExtentAddress)>,
    /// Extents that compaction is emptying. Their chunks are the last choice.
    draining: BTreeSet<ExtentAddress>,
    count: u64,
}

impl LooseChunks {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Bits of the free chunks of an extent.
    pub(crate) fn of(&self, extent: ExtentAddress) -> u16 {
        self.free.get(&extent).copied().unwrap_or(0)
    }

    /// Adds free chunks. True if their whole extent is free then: it leaves the list.
    pub(crate) fn add(&mut self, set: ChunkSet) -> bool {
        let before = self.of(set.extent);
        assert_eq!(before & set.chunks, 0, "a chunk is freed once");
        let is_empty = before | set.chunks == u16::MAX;
        if is_empty {
            self.draining.remove(&set.extent);
        }
        self.set(set.extent, if is_empty { 0 } else { before | set.chunks });
        is_empty
    }

    /// Takes certain chunks. False unless all of them are free.
    pub(crate) fn claim(&mut self, set: ChunkSet) -> bool {
        let free = self.of(set.extent);
        if set.chunks & !free == 0 {
            self.set(set.extent, free & !set.chunks);
        }
        set.chunks & !free == 0
    }

    /// Takes all chunks.
    pub(crate) fn take_all(&mut self) -> Vec<ChunkSet> {
        std::mem::take(self).free.into_iter().map(|(extent, chunks)| ChunkSet { extent, chunks }).collect()
    }

    /// Free chunks of a disk.
    pub(crate) fn on(&self, disk: usize) -> impl Iterator<Item = ChunkSet> {
        let rest = ExtentAddress::new(disk, 0).into_iter().flat_map(|first| self.free.range(first..));
        let own = rest.take_while(move |(extent, _)| extent.disk() == disk);
        own.map(|(&extent, &chunks)| ChunkSet { extent, chunks })
    }

    /// Returns the first `count` adjacent free chunks of an extent.
    pub(crate) fn adjacent_in(&self, extent: ExtentAddress, count: u32) -> Option<ChunkSet> {
        let run = runs_of_ones(self.of(extent)).find(|run| run.end - run.start >= count.into())?;
        Some(ChunkSet { extent, chunks: u16::MAX >> (u16::BITS - count) << run.start })
    }

    /// Returns `count` adjacent free chunks of the emptiest extent, which has room for the next writes too.
    pub(crate) fn in_emptiest(&self, count: u32) -> Option<ChunkSet> {
        self.by_count.iter().rev().take(SEARCHED_MAX).find_map(|(_, extent)| self.adjacent_in(*extent, count))
    }

    /// Returns a free chunk of the fullest extent.
    pub(crate) fn in_fullest(&self) -> Option<ChunkSet> {
        self.adjacent_in(self.by_count.first()?.1, 1)
    }

    /// Returns `count` adjacent free chunks of an extent that is being drained.
    pub(crate) fn in_draining(&self, count: u32) -> Option<ChunkSet> {
        self.draining.iter().take(SEARCHED_MAX).find_map(|extent| self.adjacent_in(*extent, count))
    }

    pub(crate) fn is_draining(&self, extent: ExtentAddress) -> bool {
        self.draining.contains(&extent)
    }

    /// Picks the extents to empty, the emptiest first: as many as the others have room for, and none with
    /// more than `used_max` chunks in use. False if there is none.
    pub(crate) fn begin_draining(&mut self, used_max: u32, can_move: impl Fn(ChunkSet) -> bool) -> bool {
        self.end_draining();
        let sparse = self.by_count.iter().rev().take_while(|(free, _)| u16::BITS - free <= used_max);
        let movable =
            sparse.filter(|(_, extent)| can_move(ChunkSet { extent: *extent, chunks: !self.of(*extent) }));
        // The free chunks of each are no destination any more, and its used ones need one each.
        let most = usize::try_from(self.count / CHUNKS as u64).unwrap_or(usize::MAX).min(DRAINED_MAX);
        for (free, extent) in movable.take(most).copied().collect::<Vec<_>>() {
            self.by_count.remove(&(free, extent));
            self.draining.insert(extent);
        }
        !self.draining.is_empty()
    }

    pub(crate) fn end_draining(&mut self) {
        for extent in std::mem::take(&mut self.draining) {
            self.set(extent, self.of(extent));
        }
    }

    fn set(&mut self, extent: ExtentAddress, free: u16) {
        let before = if free == 0 { self.free.remove(&extent) } else { self.free.insert(extent, free) };
        let (before, after) = (before.unwrap_or(0).count_ones(), free.count_ones());
        self.count = self.count + u64::from(after) - u64::from(before);
        self.by_count.remove(&(before, extent));
        if free == 0 {
            self.draining.remove(&extent);
        } else if !self.is_draining(extent) {
            self.by_count.insert((after, extent));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(extent: u64, chunks: u16) -> ChunkSet {
        ChunkSet { extent: ExtentAddress::new(0, extent).unwrap(), chunks }
    }

    #[test]
    fn an_extent_leaves_with_its_last_chunk() {
        let mut loose = LooseChunks::default();
        assert!(!loose.add(set(1, 0xff0d)) && !loose.add(set(2, 1)));
        assert_eq!((loose.in_emptiest(2), loose.in_fullest()), (Some(set(1, 0b1100)), Some(set(2, 1))));
        assert!(!loose.claim(set(1, 0b11)) && loose.claim(set(1, 1)));
        assert!(loose.add(set(1, 0x00f3)));
        assert_eq!((loose.count(), loose.in_emptiest(2)), (1, None));
    }

    #[test]
    fn extents_are_drained_as_far_as_the_others_have_room() {
        let mut loose = LooseChunks::default();
        [set(1, 0xfffe), set(2, 0xfff0), set(3, 0x000f)].into_iter().for_each(|set| assert!(!loose.add(set)));
        assert!(loose.begin_draining(8, |_| true));
        assert_eq!([1, 2, 3].map(|extent| loose.is_draining(set(extent, 0).extent)), [true, false, false]);
        assert_eq!((loose.in_emptiest(1), loose.in_draining(1)), (Some(set(2, 0x10)), Some(set(1, 2))));
        assert!(!loose.begin_draining(3, |used| used.chunks != 1));
        assert_eq!(loose.in_emptiest(1), Some(set(1, 2)));
    }
}
