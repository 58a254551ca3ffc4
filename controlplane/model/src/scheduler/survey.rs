//! The survey: the scheduler's periodic look at the cluster as a whole (docs/internals/balance.md).
//!
//! A survey begins evacuations (`evacuation.rs`), advances replacements of disks (`replacement.rs`), and
//! admits the moves of a rebalance. The reviews of the volumes then do the work.

use super::Scheduler;
use super::evacuation::DiskWatch;
use crate::balance::{Arriving, MoveReadiness};
use crate::ids::{NodeName, Revision};
use crate::nodes::{CommittedSpace, Evacuation, Placement, ReplacementStage};
use crate::placement::{MoveKind, MoveStage, Rebalance};
use crate::state::State;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Interval of surveys.
const INTERVAL: Duration = Duration::from_secs(1);
/// Least time for which a move may be blocked before it is skipped. It is the cluster's `replace_after`, if
/// that is longer.
const BLOCKED_TIMEOUT_MIN: Duration = Duration::from_secs(60);
/// Most targets that one survey moves. Further ones wait for the next.
const TARGET_MOVES_MAX: usize = 8;

/// Actions of one survey, in the form in which the raft log stores them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actions(pub(crate) Vec<Action>);

/// One result of a survey. `seen` is the revision of the pool's node: the action is dropped if that has
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    /// Sets or removes the record of a pool's evacuation.
    Evacuation { pool: Placement, seen: Revision, record: Option<Evacuation> },
    /// Advances the replacement of a pool's disk, or ends it.
    Replacement { pool: Placement, seen: Revision, stage: Option<ReplacementStage> },
    /// Advances a move of the rebalance that was started at this revision.
    Move { started: Revision, position: usize, stage: MoveStage },
}

/// Timers of the survey, in the leader's running time.
#[derive(Debug, Default)]
pub(super) struct Survey {
    due: Duration,
    disks: DiskWatch,
    /// Times since which moves are blocked, by rebalance and position.
    blocked: BTreeMap<(Revision, usize), Duration>,
}

impl Scheduler {
    /// Runs a survey if one is due, and returns its actions for [`Body::Survey`](crate::Body::Survey). Call
    /// it only when the previous batch of the scheduler is applied or lost. `reserved` gives the pool space
    /// claimed by commands that are proposed and not applied yet.
    pub fn survey(
        &mut self,
        state: &State,
        now: Duration,
        reserved: impl FnOnce() -> BTreeMap<Placement, CommittedSpace>,
    ) -> Option<Actions> {
        if now < self.survey.due {
            return None;
        }
        self.survey.due = now + INTERVAL;
        let mut actions = self.survey.disks.survey(state, now);
        actions.extend(state.survey_replacements());
        if let Some(rebalance) = state.policies.rebalance().filter(|rebalance| !rebalance.has_ended()) {
            let arriving = Arriving::new(state, reserved());
            actions.extend(self.survey.advance_moves(state, rebalance, &self.responsive, now, arriving));
        }
        (!actions.is_empty()).then_some(Actions(actions))
    }
}

impl Survey {
    /// Advances the moves that run, and begins others as far as there are slots. Targets move last, when all
    /// replicas are in their places.
    fn advance_moves(
        &mut self,
        state: &State,
        rebalance: &Rebalance,
        responsive: &BTreeSet<NodeName>,
        now: Duration,
        mut arriving: Arriving,
    ) -> Vec<Action> {
        let timeout = Duration::from_millis(state.repair_policy().replace_after.0).max(BLOCKED_TIMEOUT_MIN);
        let copies =
            rebalance.moves.iter().any(|(planned, stage)| planned.copies_data() && !stage.is_final());
        let slots = if copies { rebalance.parallel } else { TARGET_MOVES_MAX };
        let mut busy: BTreeSet<_> = rebalance.running.keys().copied().collect();
        let (before, mut actions) = (std::mem::take(&mut self.blocked), Vec::new());
        for (position, (planned, stage)) in rebalance.moves.iter().enumerate() {
            let has_turn =
                planned.copies_data() == copies && busy.len() < slots && !busy.contains(&planned.volume);
            if *stage == MoveStage::Waiting && !has_turn {
                continue;
            }
            let (MoveKind::Replica { to: Placement { node, .. }, .. } | MoveKind::Target { to: node, .. }) =
                &planned.kind;
            let verdict = match state.judge_move(planned, stage, &arriving) {
                MoveReadiness::Advance(next) if begins(stage, &next) && !responsive.contains(node) => {
                    MoveReadiness::Blocked(format!("node {node} does not respond"))
                }
                verdict => verdict,
            };
            let next = match verdict {
                MoveReadiness::Busy => continue,
                MoveReadiness::Advance(next) => next,
                MoveReadiness::Blocked(why) => {
                    let key = (rebalance.started, position);
                    let since = *self.blocked.entry(key).or_insert(before.get(&key).copied().unwrap_or(now));
                    if now < since.saturating_add(timeout) {
                        continue;
                    }
                    MoveStage::Skipped(why)
                }
            };
            if begins(stage, &next) {
                busy.insert(planned.volume);
                if let (MoveKind::Replica { to, .. }, Some(volume)) =
                    (&planned.kind, state.volumes().get(&planned.volume))
                {
                    arriving.add(state, volume, to);
                }
            }
            actions.push(Action::Move { started: rebalance.started, position, stage: next });
        }
        actions
    }
}

/// Returns true for a step that gives the destination of a move work.
fn begins(stage: &MoveStage, next: &MoveStage) -> bool {
    *stage != MoveStage::Copying && !matches!(next, MoveStage::Skipped(_))
}
