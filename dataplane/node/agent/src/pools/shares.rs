//! Shares of the machine that pools get when they open: an owner, and memory for checksums.

use std::collections::BTreeMap;

use basalt_desired::DATA_PER_CHECKSUM_MEMORY;
use basalt_lvol::{Owner, PoolClient};

use crate::config::AgentConfig;

/// Number of pools that get the least memory in full whatever the budget is. More pools divide that sum.
const POOLS_BEYOND_BUDGET: u64 = 8;

/// Shares of the pools by their names.
pub(super) struct Shares {
    owners: Vec<Owner>,
    memory_min: u64,
    budget: u64,
    /// Index in `owners`.
    owner_of: BTreeMap<String, usize>,
    memory_of: BTreeMap<String, u64>,
}

impl Shares {
    pub(super) fn new(config: &AgentConfig) -> Self {
        Self {
            owners: config.owners.clone(),
            memory_min: config.checksum_memory,
            budget: config.checksum_budget,
            owner_of: BTreeMap::new(),
            memory_of: BTreeMap::new(),
        }
    }

    /// Gives a pool the reactor with the fewest pools. It keeps that one when it is reopened.
    pub(super) fn assign_owner(&mut self, name: &str) -> Owner {
        let pools = |index: &usize| self.owner_of.values().filter(|owner| *owner == index).count();
        let Some(idlest) = (0..self.owners.len()).min_by_key(pools) else { return Owner::Local };
        self.owners[*self.owner_of.entry(name.to_owned()).or_insert(idlest)].clone()
    }

    /// Divides the budget anew between a pool that opens and the `open` ones that are unused, as a node's
    /// disks are claimed one by one. The others keep their memory, whose size is fixed at its first use.
    pub(super) fn divide_memory(
        &mut self,
        opening: Option<(String, PoolClient)>,
        mut open: Vec<(String, PoolClient)>,
        pools: usize,
    ) {
        open.retain(|(_, pool)| {
            self.budget > 0 && pool.checksum_stats().memory == 0 && pool.volumes().is_empty()
        });
        open.extend(opening);
        // Small pools come first, so that large ones get what those do not need.
        open.sort_by_key(|(_, pool)| pool.capacity());
        self.memory_of.retain(|name, _| open.iter().all(|(other, _)| other != name));
        for (name, pool) in open {
            let memory = self.assign_memory(&name, pool.capacity(), pools);
            pool.tell(move |pool| pool.set_checksum_memory(memory));
        }
    }

    /// Gives one of so many `pools` the memory that its capacity needs, within an equal part of the budget
    /// that is left.
    fn assign_memory(&mut self, name: &str, capacity: u64, pools: usize) -> u64 {
        let left = self.memory_of.values().fold(self.budget, |left, taken| left.saturating_sub(*taken));
        let part = left / pools.saturating_sub(self.memory_of.len()).max(1) as u64;
        let memory = (capacity / DATA_PER_CHECKSUM_MEMORY).min(part).max(self.floor(pools));
        self.memory_of.insert(name.to_owned(), memory);
        memory
    }

    /// Returns the least memory of one of so many `pools`. Without a budget, it is the configured limit.
    fn floor(&self, pools: usize) -> u64 {
        if self.budget == 0 {
            return self.memory_min;
        }
        let all = self.budget.max(self.memory_min.saturating_mul(POOLS_BEYOND_BUDGET));
        self.memory_min.min(all / pools.max(1) as u64)
    }

    pub(super) fn checksum_memory(&self, name: &str) -> u64 {
        self.memory_of.get(name).copied().unwrap_or(self.memory_min)
    }

    /// Frees the shares of all other pools.
    pub(super) fn retain(&mut self, exists: impl Fn(&String) -> bool) {
        self.owner_of.retain(|name, _| exists(name));
        self.memory_of.retain(|name, _| exists(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn checksum_memory_follows_the_capacity_within_the_budget() {
        let mut shares = Shares::new(&AgentConfig { checksum_budget: 8 * GIB, ..AgentConfig::default() });
        assert_eq!(shares.assign_memory("small", 850 * GIB, 3), GIB);
        assert_eq!(shares.assign_memory("large", 8000 * GIB, 3), 7 * GIB / 2);
        assert_eq!(shares.assign_memory("other", 8000 * GIB, 3), 7 * GIB / 2);
        assert_eq!(shares.assign_memory("late", 8000 * GIB, 4), GIB / 4);
        shares.retain(|name| name != "large" && name != "late");
        assert_eq!(shares.assign_memory("late", 8000 * GIB, 3), 7 * GIB / 2);
        assert_eq!(Shares::new(&AgentConfig::default()).assign_memory("large", 8000 * GIB, 1), GIB / 4);
    }

    #[test]
    fn many_pools_stay_within_the_budget_or_the_memory_of_eight() {
        for (budget, expected) in [(4 * GIB, 4 * GIB), (GIB / 2, 2 * GIB), (0, 16 * GIB)] {
            let mut shares = Shares::new(&AgentConfig { checksum_budget: budget, ..AgentConfig::default() });
            let all: u64 = (0..64).map(|pool| shares.assign_memory(&pool.to_string(), 8000 * GIB, 64)).sum();
            assert_eq!(all, expected, "{budget}");
        }
    }
}
