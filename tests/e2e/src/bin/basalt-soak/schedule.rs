//! Order of the faults.

use basalt_clock::{Random, SeededRandom};

/// Kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    KillDaemon,
    /// Kill of a member, a node service, the operator and the CSI controller.
    KillServices,
    KillNode,
    Cut,
    Drain,
    Rot,
    ReplaceDisk,
    /// Death of a pool's second disk, which holds a neighbour's data.
    DeadMember,
    /// Neighbour that writes until a pool is full.
    FullPool,
    Grow,
    Upgrade,
}

impl Fault {
    pub(crate) const ALL: [Self; 11] = [
        Self::KillDaemon,
        Self::KillServices,
        Self::KillNode,
        Self::Cut,
        Self::Drain,
        Self::Rot,
        Self::ReplaceDisk,
        Self::DeadMember,
        Self::FullPool,
        Self::Grow,
        Self::Upgrade,
    ];
}

/// Returns endless rounds of all kinds, each shuffled. A fault comes with the seed of its particulars.
pub(crate) fn faults(seed: u64) -> impl Iterator<Item = (Fault, u64)> {
    let mut random = SeededRandom::new(seed);
    std::iter::repeat_with(move || {
        let mut round = Fault::ALL.map(|fault| (fault, random.next_u64()));
        round.sort_by_key(|(_, seed)| *seed);
        round
    })
    .flatten()
}

/// Returns true if another fault may begin: in two thirds of the time, or in all of it for the first round.
pub(crate) fn has_time(faults_done: usize, share_elapsed: f64) -> bool {
    share_elapsed < if faults_done < Fault::ALL.len() { 1.0 } else { 2.0 / 3.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_orders_the_kinds_and_each_comes_once_before_any_repeats() {
        let kinds = |seed| Vec::from_iter(faults(seed).take(3 * Fault::ALL.len()).map(|(fault, _)| fault));
        for seed in 0..20 {
            assert_eq!(kinds(seed), kinds(seed));
            assert_ne!(kinds(seed), kinds(seed + 1));
            for round in kinds(seed).chunks(Fault::ALL.len()) {
                assert!(Fault::ALL.iter().all(|fault| round.contains(fault)), "{round:?}");
            }
        }
    }

    #[test]
    fn only_the_first_round_may_take_the_last_third() {
        let round = Fault::ALL.len();
        assert!(has_time(round, 0.6) && has_time(round - 1, 0.9));
        assert!(!has_time(round, 0.7) && !has_time(0, 1.0));
    }
}
