//! Commands about the balance: requests of people, and the actions of the scheduler's survey. Other commands
//! may have been applied since a survey, so each action is checked again.

use super::Context;
use crate::balance::{
    Arriving, BalanceRefusal, BalanceRequest, Move, MoveKind, MoveReadiness, MoveStage, Rebalance,
};
use crate::command::Receipt;
use crate::disks::{EvacuationStage, ReplacementStage};
use crate::ids::{NodeName, PoolName, Revision};
use crate::node::{Node, Problem};
use crate::placement::Placement;
use crate::refusal::Refusal;
use crate::replication::Drain;
use crate::scheduler::{Action, Actions};
use crate::state::State;
use basalt_clock::mark;
use std::collections::BTreeMap;

/// Lowest bandwidth of a rebalance in bytes per second.
const BANDWIDTH_MIN: u64 = 1 << 20;

impl State {
    pub(super) fn change_balance(
        &mut self,
        context: &mut Context<'_>,
        request: &BalanceRequest,
    ) -> Result<Receipt, Refusal> {
        match request {
            BalanceRequest::Start { moves, bandwidth } => {
                if !(1..=Move::MAX).contains(&moves.len()) {
                    return Err(BalanceRefusal::Moves.into());
                }
                if bandwidth.is_some_and(|limit| limit.0 < BANDWIDTH_MIN) {
                    return Err(BalanceRefusal::Bandwidth.into());
                }
                if self.balance.rebalance.as_ref().is_some_and(|rebalance| !rebalance.has_ended()) {
                    return Err(BalanceRefusal::Running.into());
                }
                let rebalance =
                    Rebalance::new(context.revision, context.command.issued_at, moves, *bandwidth);
                self.balance.rebalance = Some(rebalance);
            }
            BalanceRequest::Cancel => {
                let count = self.balance.rebalance.as_ref().map_or(0, |rebalance| rebalance.moves.len());
                (0..count).for_each(|position| self.set_stage(context, position, MoveStage::Cancelled));
            }
            BalanceRequest::EvacuateDisks(on) => {
                self.balance.evacuation_off = !on;
                let ended = self.nodes.values().filter(|node| !on && !node.evacuations.is_empty());
                for name in ended.map(|node| node.name.clone()).collect::<Vec<_>>() {
                    self.touch_node(context, &name, |node| node.evacuations.clear());
                }
            }
        }
        Ok(Receipt::Done)
    }

    /// Ends the evacuation of a pool, because a person keeps using its disk.
    pub(super) fn dismiss_evacuation(&mut self, context: &mut Context<'_>, name: &NodeName, pool: &PoolName) {
        if self.nodes.get(name).is_some_and(|node| node.distrusts(pool)) {
            self.touch_node(context, name, |node| {
                node.evacuations.entry(pool.clone()).and_modify(|one| one.stage = EvacuationStage::Dismissed);
            });
        }
    }

    pub(super) fn take_actions(&mut self, context: &mut Context<'_>, actions: &Actions) -> Receipt {
        for action in &actions.0 {
            match action {
                Action::Evacuation { pool, seen, record } => {
                    if self.is_unchanged(pool, *seen) && !self.balance.evacuation_off {
                        self.touch_node(context, &pool.node, |node| {
                            node.evacuations.remove(&pool.pool);
                            node.evacuations.extend(record.clone().map(|record| (pool.pool.clone(), record)));
                        });
                    }
                }
                Action::Replacement { pool, seen, stage } => {
                    if self.is_unchanged(pool, *seen) {
                        self.advance_replacement(context, pool, stage.as_ref());
                    }
                }
                Action::Move { started, position, stage } => {
                    if self.balance.rebalance.as_ref().is_some_and(|rebalance| rebalance.started == *started)
                    {
                        self.advance_move(context, *position, stage);
                    }
                }
            }
        }
        Receipt::Done
    }

    fn is_unchanged(&self, pool: &Placement, seen: Revision) -> bool {
        self.nodes.get(&pool.node).is_some_and(|node| node.modified == seen)
    }

    fn advance_replacement(
        &mut self,
        context: &mut Context<'_>,
        at: &Placement,
        stage: Option<&ReplacementStage>,
    ) {
        let renews = stage == Some(&ReplacementStage::Creating);
        // A volume may have come back from the trash since the survey.
        if renews && self.holds_data(at) {
            return;
        }
        context.desired(&at.node);
        self.touch_node(context, &at.node, |node| {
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
            self.mark_owners_changed(context);
        }
    }

    fn advance_move(&mut self, context: &mut Context<'_>, position: usize, stage: &MoveStage) {
        let entry = self.balance.rebalance.as_ref().and_then(|rebalance| rebalance.moves.get(position));
        let Some((planned, present)) = entry.cloned() else { return };
        let verdict = self.judge_move(&planned, &present, &Arriving::new(self, BTreeMap::new()));
        if !matches!(stage, MoveStage::Skipped(_)) && verdict != MoveReadiness::Advance(stage.clone()) {
            return;
        }
        let id = planned.volume;
        match (&planned.kind, stage) {
            (MoveKind::Replica { to, .. }, MoveStage::Copying) => {
                if !self.may_add(id, to) {
                    return;
                }
                mark!("failover-move-begun");
                self.add_replica(context, id, to);
            }
            (MoveKind::Target { to, .. }, MoveStage::Done) => {
                let successor = self.replication(id).and_then(|all| {
                    all.on(to).map(|replica| replica.id).filter(|successor| all.target != Some(*successor))
                });
                if let Some(successor) = successor {
                    let cause = Problem::new("Rebalanced", format!("a rebalance moved it to node {to}"));
                    self.name_target(context, id, successor, Some(cause));
                }
            }
            _ => {}
        }
        self.set_stage(context, position, stage.clone());
    }

    /// Sets the stage of a move that is not final.
    fn set_stage(&mut self, context: &mut Context<'_>, position: usize, stage: MoveStage) {
        let Some(Rebalance { moves, running, .. }) = &mut self.balance.rebalance else { return };
        let Some((planned, present)) = moves.get_mut(position).filter(|(_, stage)| !stage.is_final()) else {
            return;
        };
        let (id, was_running) = (planned.volume, *present != MoveStage::Waiting);
        if !stage.is_final() {
            running.insert(id, position);
        } else if was_running {
            running.remove(&id);
        }
        *present = stage;
        if was_running || !present.is_final() {
            // The ranking of the replicas and their bandwidth depend on the move.
            self.touch_volume(context, id, |_| ());
            self.mark_desired_changed(context, id);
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
