//! Commands about the balance: requests of people, and the actions of the scheduler's survey. Other commands
//! may have been applied since a survey, so each action is checked again.

use super::Applier;
use crate::balance::{Arriving, MoveReadiness};
use crate::command::Receipt;
use crate::ids::{NodeName, PoolName, Revision};
use crate::nodes::{Drain, EvacuationStage, Node, Placement, Problem, ProblemReason, ReplacementStage};
use crate::placement::{BalanceRefusal, BalanceRequest, Move, MoveKind, MoveStage, Rebalance};
use crate::refusal::Refusal;
use crate::scheduler::{Action, Actions};
use crate::state::Change;
use basalt_clock::mark;
use std::collections::BTreeMap;

/// Lowest bandwidth of a rebalance in bytes per second.
const BANDWIDTH_MIN: u64 = 1 << 20;

impl Applier<'_> {
    pub(super) fn change_balance(&mut self, request: &BalanceRequest) -> Result<Receipt, Refusal> {
        match request {
            BalanceRequest::Start { moves, bandwidth } => {
                if !(1..=Move::MAX).contains(&moves.len()) {
                    return Err(BalanceRefusal::Moves.into());
                }
                if bandwidth.is_some_and(|limit| limit.0 < BANDWIDTH_MIN) {
                    return Err(BalanceRefusal::Bandwidth.into());
                }
                if self.state.policies.rebalance().is_some_and(|rebalance| !rebalance.has_ended()) {
                    return Err(BalanceRefusal::Running.into());
                }
                let rebalance = Rebalance::new(self.revision, self.command.issued_at, moves, *bandwidth);
                self.changes.push(Change::Balance);
                self.state.policies.start_rebalance(rebalance);
            }
            BalanceRequest::Cancel => {
                let count = self.state.policies.rebalance().map_or(0, |rebalance| rebalance.moves.len());
                (0..count).for_each(|position| self.set_stage(position, MoveStage::Cancelled));
            }
            BalanceRequest::EvacuateDisks(on) => {
                self.changes.push(Change::Balance);
                self.state.policies.set_evacuates_disks(*on);
                let ended = self.state.nodes().values().filter(|node| !on && !node.evacuations.is_empty());
                for name in ended.map(|node| node.name.clone()).collect::<Vec<_>>() {
                    self.touch_node(&name, |node| node.evacuations.clear());
                }
            }
        }
        Ok(Receipt::Done)
    }

    /// Ends the evacuation of a pool, because a person keeps using its disk.
    pub(super) fn dismiss_evacuation(&mut self, name: &NodeName, pool: &PoolName) {
        if self.state.nodes.get(name).is_some_and(|node| node.distrusts(pool)) {
            self.touch_node(name, |node| {
                node.evacuations.entry(pool.clone()).and_modify(|one| one.stage = EvacuationStage::Dismissed);
            });
        }
    }

    pub(super) fn take_actions(&mut self, actions: &Actions) -> Receipt {
        for action in &actions.0 {
            match action {
                Action::Evacuation { pool, seen, record } => {
                    if self.is_unchanged(pool, *seen) && self.state.policies.evacuates_disks() {
                        self.touch_node(&pool.node, |node| {
                            node.evacuations.remove(&pool.pool);
                            node.evacuations.extend(record.clone().map(|record| (pool.pool.clone(), record)));
                        });
                    }
                }
                Action::Replacement { pool, seen, stage } => {
                    if self.is_unchanged(pool, *seen) {
                        self.advance_replacement(pool, stage.as_ref());
                    }
                }
                Action::Move { started, position, stage } => {
                    if self.state.policies.rebalance().is_some_and(|rebalance| rebalance.started == *started)
                    {
                        self.advance_move(*position, stage);
                    }
                }
            }
        }
        Receipt::Done
    }

    fn is_unchanged(&self, pool: &Placement, seen: Revision) -> bool {
        self.state.nodes.get(&pool.node).is_some_and(|node| node.modified == seen)
    }

    fn advance_replacement(&mut self, at: &Placement, stage: Option<&ReplacementStage>) {
        let renews = stage == Some(&ReplacementStage::Creating);
        // A volume may have come back from the trash since the survey.
        if renews && self.state.holds_data(at) {
            return;
        }
        self.changes.desired(&at.node);
        self.touch_node(&at.node, |node| {
            match stage {
                Some(stage) => {
                    drop(node.replacements.entry(at.pool.clone()).and_modify(|one| one.stage = stage.clone()))
                }
                None => drop(node.replacements.remove(&at.pool)),
            }
            if renews {
                mark!("failover-pool-renewed");
                forget_pool(node, &at.pool);
            }
        });
        if renews {
            self.mark_owners_changed();
        }
    }

    fn advance_move(&mut self, position: usize, stage: &MoveStage) {
        let entry = self.state.policies.rebalance().and_then(|rebalance| rebalance.moves.get(position));
        let Some((planned, present)) = entry.cloned() else { return };
        let verdict = self.state.judge_move(&planned, &present, &Arriving::new(self.state, BTreeMap::new()));
        if !matches!(stage, MoveStage::Skipped(_)) && verdict != MoveReadiness::Advance(stage.clone()) {
            return;
        }
        let id = planned.volume;
        match (&planned.kind, stage) {
            (MoveKind::Replica { to, .. }, MoveStage::Copying) => {
                if !self.state.may_add(id, to) {
                    return;
                }
                mark!("failover-move-begun");
                self.add_replica(id, to);
            }
            (MoveKind::Target { to, .. }, MoveStage::Done) => {
                let successor = self.state.data.replication(id).and_then(|all| {
                    all.on(to).map(|replica| replica.id).filter(|successor| all.target != Some(*successor))
                });
                if let Some(successor) = successor {
                    let cause =
                        Problem::new(ProblemReason::Rebalanced, format!("a rebalance moved it to node {to}"));
                    self.name_target(id, successor, Some(cause));
                }
            }
            _ => {}
        }
        self.set_stage(position, stage.clone());
    }

    /// Sets the stage of a move that is not final.
    fn set_stage(&mut self, position: usize, stage: MoveStage) {
        self.changes.push(Change::Balance);
        if let Some(id) = self.state.policies.set_stage(position, stage) {
            // The ranking of the replicas and their bandwidth depend on the move.
            self.touch_volume(id, |_| ());
            self.mark_desired_changed(id);
        }
    }
}

/// Forgets the identity of an empty pool, so that its node creates a new one. Its tombstones and trash
/// entries stay: they withdraw what the daemon still serves, and the new pool confirms them.
fn forget_pool(node: &mut Node, pool: &PoolName) {
    node.pool_ids.remove(pool);
    node.observed.pools.remove(pool);
    node.evacuations.remove(pool);
    node.drains.remove(&Drain::Pool(pool.clone()));
}
