//! Evacuation of pools whose disks show signs of failure (docs/internals/balance.md).
//!
//! An evacuation is a drain that the scheduler begins. Two limits prevent a storm of rebuilds: one pool is
//! emptied at a time, and none begins while many disks look bad, because a common cause is likelier then.

use super::survey::Action;
use crate::command::FeatureLevel;
use crate::data::{Replication, VolumeState};
use crate::ids::DiskPath;
use crate::nodes::{DiskSign, Evacuation, EvacuationStage, Node, Placement};
use crate::state::State;
use basalt_clock::mark;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time for which a sign must last, and for which few disks must look bad, before an evacuation begins. A
/// daemon suspects a disk for 30 s after its last error, so a single error does not suffice.
const SETTLE_TIME: Duration = Duration::from_secs(60);
/// Number of separate spells of errors that count as a lasting sign, and the time within which they do.
const SPELLS: (usize, Duration) = (3, Duration::from_secs(60 * 60));
/// Divisor of the number of pools that gives the most that may look bad. One always may.
const BAD_POOLS_DIVISOR: usize = 3;

/// Signs of failure that the leader has seen, in its running time.
#[derive(Debug, Default)]
pub(super) struct DiskWatch {
    pools: BTreeMap<Placement, History>,
    /// Last time at which too many pools looked bad.
    crowded_at: Duration,
}

/// Signs of one pool.
#[derive(Debug, Default)]
struct History {
    /// Present sign, with the time since which the pool has shown any.
    sign: Option<(DiskSign, DiskPath, Duration)>,
    has_errors: bool,
    /// Beginnings of the last spells of errors, oldest first.
    spells: Vec<(Duration, DiskPath)>,
}

impl History {
    fn observe(&mut self, node: &Node, pool: &Placement, now: Duration) {
        let disks = node.pool(&pool.pool).into_iter().flat_map(|seen| &seen.disks);
        let disks = disks.filter(|(path, _)| node.concerns_pool(&pool.pool, path));
        let shown = disks.filter_map(|(path, disk)| Some((disk.sign()?, path.clone()))).max();
        let errors = shown.as_ref().filter(|(sign, _)| *sign == DiskSign::Errors);
        if let Some((_, disk)) = errors.filter(|_| !self.has_errors) {
            self.spells.push((now, disk.clone()));
            self.spells.drain(..self.spells.len().saturating_sub(SPELLS.0));
        }
        self.has_errors = errors.is_some();
        self.spells.retain(|(began, disk)| now < *began + SPELLS.1 && node.concerns_pool(&pool.pool, disk));
        let repeated = self.spells.get(SPELLS.0 - 1).map(|(_, disk)| (DiskSign::Errors, disk.clone()));
        // A graver sign must last by itself.
        self.sign = shown.max(repeated).map(|(sign, disk)| {
            let known = self.sign.as_ref().filter(|(before, ..)| *before >= sign);
            (sign, disk, known.map_or(now, |(.., since)| *since))
        });
    }
}

impl DiskWatch {
    /// Returns the changes to the records of evacuations.
    pub(super) fn survey(&mut self, state: &State, now: Duration) -> Vec<Action> {
        let mut before = std::mem::take(&mut self.pools);
        if !state.policies.evacuates_disks() {
            return Vec::new();
        }
        let pools: Vec<(&Node, Placement)> = (state.nodes().values())
            .flat_map(|node| node.spec.pools.keys().map(move |pool| (node, pool)))
            .map(|(node, pool)| (node, Placement { node: node.name.clone(), pool: pool.clone() }))
            .collect();
        let mut bad = 0;
        // A pool that is being replaced starts with a clean history.
        for (node, pool) in pools.iter().filter(|(node, pool)| node.pool_ids.contains_key(&pool.pool)) {
            let mut history = before.remove(pool).unwrap_or_default();
            if node.liveness.is_live() {
                history.observe(node, pool, now);
            }
            let has_record = node.evacuations.contains_key(&pool.pool);
            bad += usize::from(if has_record { node.distrusts(&pool.pool) } else { history.sign.is_some() });
            self.pools.insert(pool.clone(), history);
        }
        if bad > (pools.len() / BAD_POOLS_DIVISOR).max(1) {
            self.crowded_at = now;
        }
        let sign = |pool: &Placement| self.pools.get(pool).and_then(|history| history.sign.as_ref());
        let mut reported: Vec<_> = pools
            .iter()
            .filter(|(node, pool)| node.liveness.is_live() && node.pool(&pool.pool).is_some())
            .collect();
        reported.sort_by_key(|(_, pool)| std::cmp::Reverse(sign(pool).map(|(sign, ..)| *sign)));
        let (mut actions, mut is_busy) = (Vec::new(), None);
        let may_shrink = state.level >= FeatureLevel::DISK_REMOVAL;
        for (node, pool) in reported {
            let present = node.evacuations.get(&pool.pool);
            let record = match (present, sign(pool)) {
                (Some(old), _) if may_shrink && !node.concerns_pool(&pool.pool, &old.disk) => None,
                (Some(Evacuation { stage: EvacuationStage::Running, .. }), _) => continue,
                (_, None) => None,
                (_, Some((.., since))) if now < *since + SETTLE_TIME => continue,
                (Some(old), Some((sign, ..)))
                    if old.stage == EvacuationStage::Dismissed && old.sign >= *sign =>
                {
                    continue;
                }
                (_, Some((sign, disk, _))) => {
                    let is_busy = is_busy
                        .get_or_insert_with(|| pools.iter().any(|(_, other)| is_evacuating(state, other)));
                    let stage = match self.hindrance(state, &pools, pool, *is_busy, now) {
                        Some(why) => EvacuationStage::Held(why.to_owned()),
                        None => {
                            mark!("failover-disk-evacuated");
                            *is_busy = true;
                            EvacuationStage::Running
                        }
                    };
                    Some(Evacuation { disk: disk.clone(), sign: *sign, stage })
                }
            };
            if record.as_ref() != present {
                actions.push(Action::Evacuation { pool: pool.clone(), seen: node.modified, record });
            }
        }
        actions
    }

    /// Returns the reason why the evacuation of a pool cannot begin.
    fn hindrance(
        &self,
        state: &State,
        pools: &[(&Node, Placement)],
        pool: &Placement,
        is_busy: bool,
        now: Duration,
    ) -> Option<&'static str> {
        let is_refuge = |(node, other): &(&Node, Placement)| {
            other.node != pool.node
                && state.nodes.is_in_service(other)
                && !node.is_drained(&other.pool)
                && !node.distrusts(&other.pool)
        };
        match () {
            () if now < self.crowded_at + SETTLE_TIME => {
                Some("many disks look bad at once, which suggests a common cause")
            }
            () if !state.nodes.is_in_service(pool) => Some("it takes no writes"),
            () if is_busy => Some("another pool is evacuated first"),
            () if !pools.iter().any(is_refuge) => Some("no other node has a sound pool"),
            () => None,
        }
    }
}

/// Returns true if a pool is evacuated, and holds something that can move now.
fn is_evacuating(state: &State, pool: &Placement) -> bool {
    let record = state.nodes.get(&pool.node).and_then(|node| node.evacuations.get(&pool.pool));
    let moves = |shown: &VolumeState, replication: Option<&Replication>| {
        (shown.is_served() || *shown == VolumeState::Released)
            && replication.map_or_else(|| state.nodes.is_in_service(pool), |known| known.obstacle().is_none())
    };
    let mut volumes = state.volumes_on(&pool.node).filter(|one| one.placements().any(|at| at == pool));
    record.is_some_and(|evacuation| evacuation.stage == EvacuationStage::Running)
        && volumes.any(|it| !state.is_pinned(it.id, pool) && moves(&it.state, it.replication.as_ref()))
}
