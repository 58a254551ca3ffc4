//! The planner: a greedy search for moves that even out the fill of pools, then their numbers of replicas,
//! and then the targets of nodes.
//!
//! Each move for the fill at least halves the gap between two pools or narrows it without reversing it, so it
//! lowers the sum of the squared fills, weighted by capacity. Each other move lowers the sum of the squared
//! counts, and makes no even pair of pools uneven. No later plan therefore reverses a move, unless the data
//! has changed.

use super::{Arriving, Load, check_steady};
use crate::data::{Lifecycle, Volume};
use crate::ids::{Bytes, NodeName, VolumeId};
use crate::nodes::Placement;
use crate::placement::{FEW_VOLUMES, Move, MoveKind, is_comparable};
use crate::state::State;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Fill of a full pool, in the unit of fills.
const FULL: i128 = 1_000_000_000;
/// Most moves of replicas in one plan. The rest of [`Move::MAX`] is left to targets.
const REPLICA_MOVES_MAX: usize = Move::MAX / 2;

/// Scope of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanOptions {
    /// True to move replicas between pools.
    pub pools: bool,
    /// True to move targets between nodes.
    pub targets: bool,
    /// True to move the only replica of a volume too. Its hosts must then follow it to a new path.
    pub unreplicated: bool,
    /// Difference in percentage points up to which the fills of two pools count as even. Their numbers of
    /// replicas may differ by as many percent.
    pub tolerance_percent: u8,
}

impl Default for PlanOptions {
    fn default() -> Self {
        Self { pools: true, targets: true, unreplicated: false, tolerance_percent: 10 }
    }
}

/// Moves that would even the cluster out, with their expected effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RebalancePlan {
    /// Moves of replicas, then moves of targets.
    pub moves: Vec<Move>,
    /// Pools that are in service and not drained.
    pub pools: Vec<PoolFill>,
    /// Nodes that are connected.
    pub nodes: Vec<NodeTargets>,
    /// True if the plan was cut at its limit, so that another one will find more moves.
    pub is_cut: bool,
}

/// Space that a pool has taken: guarantees and written data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolFill {
    /// The pool.
    pub pool: Placement,
    /// Space for data.
    pub capacity: Bytes,
    /// Space that is taken before the moves.
    pub before: Bytes,
    /// Estimate of the space that is taken after them.
    pub after: Bytes,
}

/// Number of volumes that a node serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeTargets {
    /// The node.
    pub node: NodeName,
    /// Number before the moves.
    pub before: u32,
    /// Number after them.
    pub after: u32,
}

/// Replica that may leave its pool.
struct Candidate<'a> {
    volume: &'a Volume,
    load: Load,
    size: u64,
}

struct Planner<'a> {
    state: &'a State,
    options: PlanOptions,
    plan: RebalancePlan,
    /// Candidates of each entry of `plan.pools`.
    candidates: Vec<Vec<Candidate<'a>>>,
    /// Number of replicas in each entry of `plan.pools`, after the moves so far.
    replicas: Vec<u64>,
    arriving: Arriving,
    /// Pools that a replica of a volume is to leave and to reach. A volume moves one replica per plan.
    moved: BTreeMap<VolumeId, (Placement, Placement)>,
}

pub(super) fn rebalance(state: &State, options: PlanOptions) -> RebalancePlan {
    let mut planner = Planner {
        state,
        options,
        plan: RebalancePlan::default(),
        candidates: Vec::new(),
        replicas: Vec::new(),
        arriving: Arriving::new(state, BTreeMap::new()),
        moved: BTreeMap::new(),
    };
    for node in state.nodes().values() {
        let pools =
            node.spec.pools.keys().map(|pool| Placement { node: node.name.clone(), pool: pool.clone() });
        let open = pools.filter(|pool| state.nodes.is_in_service(pool) && !state.nodes.is_drained(pool));
        open.for_each(|pool| planner.measure(pool));
    }
    if options.pools {
        planner.even_out_pools(|planner, pool| planner.fill(pool, 0), Planner::best_candidate);
        planner.even_out_pools(|planner, pool| planner.replicas[pool].into(), Planner::smallest_candidate);
    }
    planner.even_out_targets();
    planner.plan
}

impl<'a> Planner<'a> {
    /// Adds a pool with its candidates.
    fn measure(&mut self, pool: Placement) {
        let state = self.state;
        let Some(room) = state.room(&pool).filter(|room| !room.capacity.is_zero()) else { return };
        let here = state.volumes_on(&pool.node).filter(|volume| volume.placements().any(|at| *at == pool));
        // Clones share data with their origin: a move would take more space than it frees.
        let shares = |volume: &Volume| {
            state.origin_of(volume.id).is_some()
                || state
                    .data
                    .snapshots_of(volume.id)
                    .any(|snapshot| state.clones_of(snapshot.id).next().is_some())
        };
        let loads: Vec<_> = here.map(|volume| (volume, Load::of(state, volume))).collect();
        let most: u128 = loads.iter().map(|(_, load)| u128::from(load.thin().most.0)).sum();
        // A pool's own measurement lags behind a replica that has just arrived.
        let own = loads.iter().filter(|(volume, _)| volume.origin().is_none());
        let written =
            own.map(|(_, load)| load.thin().least.0).fold(0, u64::saturating_add).max(room.written.0);
        let candidate = |(volume, load): &(&'a Volume, Load)| {
            // Scattered writes take whole allocation units, so replicas can be larger than they report.
            let data = u128::from(load.thin().most.0) * most.max(written.into()) / most.max(1);
            let size = load.thick().saturating_add(data.try_into().unwrap_or(u64::MAX));
            let may_move = (volume.spec.replicas > 1 || self.options.unreplicated)
                && is_free_to_leave(volume, &pool.node)
                && !shares(volume);
            may_move.then_some(Candidate { volume, load: *load, size })
        };
        let candidates = loads.iter().filter_map(candidate).collect();
        self.candidates.push(candidates);
        self.replicas.push(room.claim.replicas);
        let taken = Bytes(room.claim.guaranteed.0.saturating_add(written));
        self.plan.pools.push(PoolFill { pool, capacity: room.capacity, before: taken, after: taken });
    }

    /// Moves replicas from the pools with the highest `level` to those with the lowest, while `choose` finds
    /// a candidate.
    fn even_out_pools(
        &mut self,
        level: fn(&Self, usize) -> i128,
        choose: fn(&Self, usize, usize) -> Option<usize>,
    ) {
        let mut exhausted = BTreeSet::new();
        loop {
            let mut order: Vec<usize> = (0..self.plan.pools.len()).collect();
            order.sort_by_key(|pool| Reverse(level(self, *pool)));
            let Some(from) = order.iter().copied().find(|pool| !exhausted.contains(pool)) else { return };
            let found = order.iter().rev().find_map(|to| Some((*to, choose(self, from, *to)?)));
            match found {
                None => drop(exhausted.insert(from)),
                Some(_) if self.plan.moves.len() == REPLICA_MOVES_MAX => return self.plan.is_cut = true,
                Some((to, candidate)) => self.move_replica(from, to, candidate),
            }
        }
    }

    /// Returns the fill of a pool after the moves so far, and after a change by some bytes.
    fn fill(&self, pool: usize, change: i128) -> i128 {
        let PoolFill { after, capacity, .. } = &self.plan.pools[pool];
        (i128::from(after.0) + change) * FULL / i128::from(capacity.0)
    }

    /// Returns the position of the candidate whose move leaves the smallest gap between two pools.
    fn best_candidate(&self, from: usize, to: usize) -> Option<usize> {
        let gap = |size: u64| self.fill(from, -i128::from(size)) - self.fill(to, size.into());
        let before = gap(0);
        if self.tolerates(before) {
            return None;
        }
        self.cheapest(from, to, |size| {
            Some(gap(size)).filter(|after| (-before / 2..before).contains(after)).map(i128::abs)
        })
    }

    /// Returns the position of the candidate with the least data, if its move evens out the numbers of
    /// replicas and leaves the fills even.
    fn smallest_candidate(&self, from: usize, to: usize) -> Option<usize> {
        let (pools, count) = (&self.plan.pools, self.replicas[from]);
        let tolerated = (count * u64::from(self.options.tolerance_percent) / 100).max(1);
        let free = |pool: usize| Bytes(pools[pool].capacity.0.saturating_sub(pools[pool].after.0));
        if count <= FEW_VOLUMES.max(self.replicas[to] + tolerated) || !is_comparable(free(to), free(from)) {
            return None;
        }
        let position = self.cheapest(from, to, |size| Some(size.into()))?;
        let size = i128::from(self.candidates[from][position].size);
        let (lowered, raised) = (self.fill(from, -size), self.fill(to, size));
        let stays_even = |before: i128, after: i128| self.tolerates(after) || !self.tolerates(before);
        let mut others =
            (0..pools.len()).filter(|pool| ![from, to].contains(pool)).map(|pool| self.fill(pool, 0));
        let is_even = self.tolerates(raised - lowered)
            && others.all(|other| {
                stays_even(other - self.fill(from, 0), other - lowered)
                    && stays_even(self.fill(to, 0) - other, raised - other)
            });
        (size == 0 || is_even).then_some(position)
    }

    /// Returns true if a pool may be this much fuller than another.
    fn tolerates(&self, gap: i128) -> bool {
        gap <= i128::from(self.options.tolerance_percent) * FULL / 100
    }

    /// Returns the position of the candidate that may move and whose size has the lowest cost. A size without
    /// a cost is ruled out.
    fn cheapest(&self, from: usize, to: usize, cost: impl Fn(u64) -> Option<i128>) -> Option<usize> {
        let pools = (&self.plan.pools[from].pool, &self.plan.pools[to].pool);
        let mut useful: Vec<(i128, usize)> = (self.candidates[from].iter().enumerate())
            .filter(|(_, candidate)| !self.moved.contains_key(&candidate.volume.id))
            .filter_map(|(position, candidate)| Some((cost(candidate.size)?, position)))
            .collect();
        useful.sort_unstable();
        useful.into_iter().map(|(_, position)| position).find(|position| {
            let Candidate { volume, load, .. } = self.candidates[from][*position];
            self.state.check_destination(volume, load, pools, &self.arriving).is_ok()
        })
    }

    fn move_replica(&mut self, from: usize, to: usize, candidate: usize) {
        let Candidate { volume, size, .. } = self.candidates[from].swap_remove(candidate);
        self.replicas[from] -= 1;
        self.replicas[to] += 1;
        let pools = &mut self.plan.pools;
        pools[from].after.0 = pools[from].after.0.saturating_sub(size);
        pools[to].after.0 = pools[to].after.0.saturating_add(size);
        let (from, to) = (pools[from].pool.clone(), pools[to].pool.clone());
        self.arriving.add(self.state, volume, &to);
        self.moved.insert(volume.id, (from.clone(), to.clone()));
        let kind = MoveKind::Replica { from, to, size: Bytes(size) };
        self.plan.moves.push(Move { volume: volume.id, name: volume.name.clone(), kind });
    }

    /// Returns the pool that a replica has after the planned moves.
    fn final_pool(&self, volume: &Volume, pool: &Placement) -> Placement {
        self.moved.get(&volume.id).filter(|(from, _)| from == pool).map_or(pool, |(_, to)| to).clone()
    }

    fn even_out_targets(&mut self) {
        let state = self.state;
        let live = state.nodes().keys().filter(|node| state.nodes.is_live(node));
        let mut counts: BTreeMap<NodeName, (u32, u32)> = live.map(|node| (node.clone(), (0, 0))).collect();
        // Volumes whose target may move, each with its planned node and its choices.
        let mut movable: Vec<(&Volume, NodeName, Vec<NodeName>)> = Vec::new();
        for volume in state.volumes().values().filter(|volume| volume.lifecycle == Lifecycle::Active) {
            let node = self.final_pool(volume, &volume.placement).node;
            counts.entry(volume.placement.node.clone()).and_modify(|(before, _)| *before += 1);
            counts.entry(node.clone()).and_modify(|(_, after)| *after += 1);
            if self.options.targets
                && volume.spec.replicas > 1
                && is_free_to_leave(volume, &volume.placement.node)
            {
                let pools = volume.placements().map(|pool| self.final_pool(volume, pool));
                let choices = pools.filter(|pool| state.check_successor(volume, pool).is_ok());
                movable.push((volume, node, choices.map(|pool| pool.node).collect()));
            }
        }
        movable.iter().for_each(|(volume, node, _)| self.arriving.groups.relocate(volume.dataset(), node));
        // A target whose replica moves needs a move too, because the scheduler may choose another successor.
        let mut changed: BTreeSet<usize> =
            (0..movable.len()).filter(|at| movable[*at].1 != movable[*at].0.placement.node).collect();
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for (position, (volume, node, choices)) in movable.iter_mut().enumerate() {
                let count = |node: &NodeName| counts.get(node).map_or(0, |(_, after)| *after);
                let crowd = state.data.crowd_of(volume.id, &self.arriving.groups);
                let apart = choices.iter().filter(|choice| crowd.on(choice) <= crowd.beside());
                let best = apart.min_by_key(|choice| count(choice));
                let Some(best) = best.filter(|best| count(best) + 1 < count(node)) else { continue };
                if !changed.contains(&position) && self.plan.moves.len() + changed.len() >= Move::MAX {
                    self.plan.is_cut = true;
                    continue;
                }
                counts.entry(node.clone()).and_modify(|(_, after)| *after -= 1);
                counts.entry(best.clone()).and_modify(|(_, after)| *after += 1);
                self.arriving.groups.relocate(volume.dataset(), best);
                node.clone_from(best);
                changed.insert(position);
                has_moved = true;
            }
        }
        for (volume, to, _) in changed.into_iter().map(|position| &movable[position]) {
            let kind = MoveKind::Target { from: volume.placement.node.clone(), to: to.clone() };
            let planned = Move { volume: volume.id, name: volume.name.clone(), kind };
            self.plan.moves.extend((*to != volume.placement.node).then_some(planned));
        }
        let row = |(node, (before, after))| NodeTargets { node, before, after };
        self.plan.nodes = counts.into_iter().map(row).collect();
    }
}

/// Returns true if a volume is steady, and neither its specification nor its pod ties it to a node.
fn is_free_to_leave(volume: &Volume, node: &NodeName) -> bool {
    check_steady(volume).is_ok()
        && !volume.spec.replica_policy.is_tied()
        && volume.spec.selector.node.as_ref() != Some(node)
        && volume.attachments.all().all(|attachment| attachment.node != *node)
}
