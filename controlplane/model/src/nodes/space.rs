//! Space accounting of pools: guarantees for thick volumes, and promises to thin ones.
//!
//! A thick volume has all of its space from the beginning: its guarantee. Thin volumes share the rest of the
//! pool, and together may be promised more than that, up to the pool's [`OverProvisioning`]; when the pool is
//! full, it is their first writes that are refused, and nothing that a thick volume was given.
//! `docs/decisions/0050` says why the rules are these.

use super::PoolObserved;
use crate::ids::Bytes;
use basalt_desired::checksum_table_bytes;
use serde::{Deserialize, Serialize};

/// Fill level of a pool in percent above which it takes no more thin volumes.
pub const NEAR_FULL: u64 = 85;

/// Fill level of a pool in percent above which no thin replica is rebuilt on it.
pub const REBUILD_STOP: u64 = 90;

/// Fill level of a pool in percent up to which first writes of thin volumes get space.
pub const FULL: u64 = 95;

/// Limit of the space that is promised to thin volumes together, in percent of the space that thick volumes
/// leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OverProvisioning(pub u32);

impl OverProvisioning {
    /// Least value: thin volumes are promised no more than there is.
    pub const MIN: Self = Self(100);
    /// The most.
    pub const MAX: Self = Self(10_000);

    /// Returns true for the value of a pool that names none.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for OverProvisioning {
    fn default() -> Self {
        Self(400)
    }
}

/// Space that one pool has committed to its volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CommittedSpace {
    /// Space of their own.
    pub guaranteed: Bytes,
    /// The sizes of volumes that take space when it is first written.
    pub promised: Bytes,
    /// Part of the guaranteed space that is taken already, as it was reported.
    pub held: Bytes,
    /// Number of copies with checksums. While there is one, the pool has a checksum table.
    pub checksummed: u64,
    /// Number of replicas of volumes.
    pub replicas: u64,
}

impl CommittedSpace {
    /// Adds another one.
    pub fn add(&mut self, other: Self) {
        self.guaranteed.0 += other.guaranteed.0;
        self.promised.0 += other.promised.0;
        self.held.0 += other.held.0;
        self.checksummed += other.checksummed;
        self.replicas += other.replicas;
    }

    /// Returns the sum of both kinds.
    pub fn total(self) -> Bytes {
        Bytes(self.guaranteed.0 + self.promised.0)
    }

    /// Subtracts one that was added before.
    pub(crate) fn remove(&mut self, other: Self) {
        self.guaranteed.0 -= other.guaranteed.0;
        self.promised.0 -= other.promised.0;
        self.held.0 -= other.held.0;
        self.checksummed -= other.checksummed;
        self.replicas -= other.replicas;
    }
}

/// The room of one pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Space for data, used or free.
    pub capacity: Bytes,
    /// Used space outside of any guarantee: data of thin volumes and of snapshots.
    pub written: Bytes,
    /// Claims of its volumes.
    pub claim: CommittedSpace,
    /// True if more than [`NEAR_FULL`] is used.
    pub near_full: bool,
    /// Size of the checksum table, whether or not the pool has one.
    table: Bytes,
    over: OverProvisioning,
}

impl Room {
    /// The room of a pool, from its last report and the claims of its volumes.
    pub fn new(pool: &PoolObserved, over: OverProvisioning, claim: CommittedSpace) -> Self {
        let table = checksum_table_bytes(pool.capacity.0, pool.allocation_unit.0, pool.disks.len() as u64);
        Self { table: Bytes(table), ..Self::of(pool.capacity, pool.used, over, claim) }
    }

    /// The room of a pool with this capacity and this much used.
    pub fn of(capacity: Bytes, used: Bytes, over: OverProvisioning, claim: CommittedSpace) -> Self {
        Self {
            capacity,
            written: Bytes(used.0.saturating_sub(claim.held.0)),
            claim,
            near_full: is_near_full(used, capacity),
            table: Bytes(0),
            over,
        }
    }

    /// The room for a copy with or without checksums.
    pub(crate) fn for_checksums(mut self, checksums: bool) -> Self {
        self.claim.checksummed += u64::from(checksums);
        self
    }

    /// Returns the free and the needed space, if a checksum table is claimed and does not fit.
    pub(crate) fn table_shortage(&self) -> Option<(Bytes, Bytes)> {
        let free = Bytes(self.shared().0.saturating_sub(self.written.0));
        (free < self.claimed_table()).then_some((free, self.table))
    }

    fn claimed_table(&self) -> Bytes {
        if self.claim.checksummed > 0 { self.table } else { Bytes(0) }
    }

    /// The room once this much more is written.
    pub(crate) fn expecting(self, data: Bytes) -> Self {
        Self { written: Bytes(self.written.0.saturating_add(data.0)), ..self }
    }

    /// Returns true if guarantees, written data and `more` stay within a part of the pool, in percent.
    pub(crate) fn holds(&self, more: Bytes, hundredths: u64) -> bool {
        let taken = self.claim.guaranteed.0.saturating_add(self.written.0).saturating_add(more.0);
        !exceeds(Bytes(taken), self.capacity, hundredths)
    }

    /// Returns the promises that the unwritten space could back. It weighs a pool's data against
    /// [`Room::for_promise`].
    pub(crate) fn backing(&self) -> Bytes {
        let unwritten = u128::from(self.shared().0.saturating_sub(self.written.0));
        Bytes(u64::try_from(unwritten * u128::from(self.over.0) / 100).unwrap_or(u64::MAX))
    }

    /// Returns the limit of promises to thin volumes.
    pub(crate) fn over(&self) -> OverProvisioning {
        self.over
    }

    /// Returns the capacity that the pool lacks for its claims.
    pub fn missing(&self) -> Bytes {
        let taken = self.claim.guaranteed.0.saturating_add(self.needed());
        Bytes(taken.saturating_sub(self.capacity.0))
    }

    /// Returns the space that must stay for thin volumes: their data, and enough that promises stay within
    /// the limit. The checksum table counts as their data.
    fn needed(&self) -> u64 {
        let needed = (u128::from(self.claim.promised.0) * 100).div_ceil(u128::from(self.over.0.max(1)));
        u64::try_from(needed).unwrap_or(u64::MAX).max(self.written.0.saturating_add(self.claimed_table().0))
    }

    /// Returns the space that thick volumes leave.
    fn shared(&self) -> Bytes {
        Bytes(self.capacity.0.saturating_sub(self.claim.guaranteed.0))
    }

    /// Returns the most that can still be guaranteed: promises to thin volumes stay within the limit without
    /// it.
    pub fn for_guarantee(&self) -> Bytes {
        Bytes(self.shared().0.saturating_sub(self.needed()))
    }

    /// Returns the most that thin volumes can still be promised.
    pub fn for_promise(&self) -> Bytes {
        if self.near_full || self.table_shortage().is_some() {
            return Bytes(0);
        }
        let most = u128::from(self.shared().0) * u128::from(self.over.0) / 100;
        let most = u64::try_from(most).unwrap_or(u64::MAX);
        Bytes(most.saturating_sub(self.claim.promised.0))
    }
}

/// Returns true if more than [`NEAR_FULL`] of a pool is used.
pub fn is_near_full(used: Bytes, capacity: Bytes) -> bool {
    exceeds(used, capacity, NEAR_FULL)
}

/// Returns true if a pool refuses space to first writes. A pool without capacity is not in service and counts
/// as not full.
pub fn is_full(pool: &PoolObserved) -> bool {
    let unit = pool.allocation_unit.0.max(1);
    let units = u128::from(pool.capacity.0 / unit);
    units > 0 && u128::from(pool.used.0 / unit) >= units * u128::from(FULL) / 100
}

/// Returns true if more than [`REBUILD_STOP`] of a pool is used.
pub(crate) fn stops_rebuilds(pool: &PoolObserved) -> bool {
    exceeds(pool.used, pool.capacity, REBUILD_STOP)
}

/// Returns true if more than a part of a pool is used, in percent.
pub(crate) fn exceeds(used: Bytes, capacity: Bytes, hundredths: u64) -> bool {
    u128::from(used.0) * 100 > u128::from(capacity.0) * u128::from(hundredths)
}

#[cfg(test)]
mod tests {
    use super::*;
    use basalt_desired::PoolHealth;
    use std::collections::BTreeMap;

    fn pool(used: u64, capacity: u64, unit: u64) -> PoolObserved {
        PoolObserved {
            id: None,
            health: PoolHealth::Online,
            capacity: Bytes(capacity),
            used: Bytes(used),
            reclaimable: Bytes(0),
            allocation_unit: Bytes(unit),
            disks: BTreeMap::new(),
            problem: None,
            block_size: None,
            cache: None,
            foreign_id: None,
        }
    }

    fn room(used: u64, claim: CommittedSpace) -> Room {
        Room::new(&pool(used, 100, 1), OverProvisioning(200), claim)
    }

    fn claim(guaranteed: u64, promised: u64, held: u64) -> CommittedSpace {
        CommittedSpace {
            guaranteed: Bytes(guaranteed),
            promised: Bytes(promised),
            held: Bytes(held),
            ..CommittedSpace::default()
        }
    }

    #[test]
    fn an_empty_pool_guarantees_all_and_promises_twice_that() {
        let room = room(0, CommittedSpace::default());
        assert_eq!((room.for_guarantee(), room.for_promise()), (Bytes(100), Bytes(200)));
    }

    #[test]
    fn thin_volumes_share_what_thick_ones_leave() {
        let room = room(40, claim(40, 100, 40));
        assert_eq!(room.for_promise(), Bytes(20));
        // Half of what was promised must stay, or it would be promised more than twice.
        assert_eq!(room.for_guarantee(), Bytes(10));
    }

    #[test]
    fn what_was_written_is_not_given_away() {
        assert_eq!(room(70, claim(40, 10, 40)).for_guarantee(), Bytes(30));
        // A thick volume that is being created has not taken its space yet.
        assert_eq!(room(30, claim(40, 10, 0)).for_guarantee(), Bytes(30));
    }

    #[test]
    fn near_full_nothing_is_promised_and_what_is_free_is_still_guaranteed() {
        let room = room(86, claim(86, 0, 86));
        assert_eq!((room.for_promise(), room.for_guarantee()), (Bytes(0), Bytes(14)));
        assert!(!is_near_full(Bytes(85), Bytes(100)));
    }

    #[test]
    fn a_pool_is_full_with_its_last_unit_for_first_writes() {
        for unit in [64 << 10, 1 << 20] {
            for (units, limit) in [(1000, 950), (123, 116), (40, 38), (3, 2)] {
                let full = |used| is_full(&pool(used * unit, units * unit, unit));
                assert!(!full(limit - 1) && full(limit) && full(units), "{units} units");
            }
        }
        assert!(!is_full(&pool(0, 0, 1 << 20)), "it was not reported yet");
    }
}
