//! Hot regions: those that keep their dirty marks between writes, as in DRBD's activity log.
//!
//! Each mark saves writes a wait, and costs a comparison of its region after a crash. So a region is hot only
//! if a write has come back to it after a pause, which spares what a sequential writer leaves behind. Time is
//! counted in rounds of the cleaner.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use basalt_replica_wire::Regions;

/// Rounds without a write after which a region is forgotten: three minutes by default.
const IDLE_ROUNDS_MAX: u64 = 36;

/// History of the recently written regions. It affects only speed, never safety.
#[derive(Default)]
pub(crate) struct HotRegions {
    round: u64,
    regions: BTreeMap<usize, History>,
}

struct History {
    written_in: u64,
    is_hot: bool,
}

impl HotRegions {
    /// Ends a round, and returns the `most` hot regions that were written last. An idle volume has none.
    pub(crate) fn end_round(&mut self, written: &Regions, most: usize) -> Regions {
        self.round += 1;
        self.regions.retain(|_, history| self.round - history.written_in <= IDLE_ROUNDS_MAX);
        if written.is_empty() {
            return Regions::default();
        }
        for region in written.iter() {
            let history =
                self.regions.entry(region).or_insert(History { written_in: self.round, is_hot: false });
            history.is_hot |= self.round - history.written_in > 1;
            history.written_in = self.round;
        }
        let mut hot: Vec<_> = self.regions.iter().filter(|(_, history)| history.is_hot).collect();
        hot.sort_by_key(|(_, history)| Reverse(history.written_in));
        hot.into_iter().take(most).map(|(region, _)| *region).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regions_that_writes_return_to_are_hot_and_the_oldest_give_way() {
        let mut hot = HotRegions::default();
        let mut round =
            |written: &[usize]| Vec::from_iter(hot.end_round(&written.iter().copied().collect(), 2).iter());
        assert!((0..9).all(|region| round(&[region, region + 1]).is_empty()), "a sequential writer");
        assert_eq!(
            [round(&[3]), round(&[1]), round(&[2]), round(&[])],
            [vec![3], vec![1, 3], vec![1, 2], vec![]]
        );
        (0..IDLE_ROUNDS_MAX).for_each(|_| drop(round(&[100])));
        assert!(round(&[100]).is_empty());
    }
}
