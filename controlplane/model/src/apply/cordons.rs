//! Commands about cordons.

use super::Applier;
use crate::command::Receipt;
use crate::ids::NodeName;
use crate::nodes::{
    Cordon, CordonPhase, CordonRequest, CordonReview, CordonTransition, Problem, ProblemReason,
};
use crate::refusal::{Limited, Refusal};
use crate::state::{Change, State};

/// Maximum number of cordons: each member may have a machine of its own. Further ones are refused.
const CORDONS_MAX: usize = State::MAX_NODES + State::MAX_MEMBERS;

impl Applier<'_> {
    pub(super) fn set_cordon(
        &mut self,
        node: &NodeName,
        request: Option<&CordonRequest>,
    ) -> Result<Receipt, Refusal> {
        let before = self.state.cordons().get(node);
        let is_released = before.is_some_and(|cordon| cordon.phase == CordonPhase::Released);
        let Some(CordonRequest { policy, members, unguarded }) = request else {
            let returning = before.cloned().and_then(|cordon| match cordon.phase {
                CordonPhase::Waiting | CordonPhase::Stopping => None,
                CordonPhase::Released => {
                    Some(Cordon { phase: CordonPhase::Returning, obstacle: None, warning: None, ..cordon })
                }
                CordonPhase::Returning => Some(cordon),
            });
            self.store_cordon(node, returning);
            return Ok(Receipt::Done);
        };
        if members.len() > State::MAX_MEMBERS {
            return Err(Refusal::LimitReached { what: Limited::Members, limit: State::MAX_MEMBERS as u64 });
        }
        if before.is_none() && self.state.cordons().len() >= CORDONS_MAX {
            return Err(Refusal::LimitReached { what: Limited::Nodes, limit: CORDONS_MAX as u64 });
        }
        let is_known = before.is_some_and(|cordon| {
            (&cordon.policy, &cordon.members) == (policy, members) && cordon.phase != CordonPhase::Returning
        });
        if !is_known || (*unguarded && !is_released) {
            let phase = if is_released || *unguarded { CordonPhase::Released } else { CordonPhase::Waiting };
            let obstacle =
                Some(Problem::new(ProblemReason::Deciding, "the control plane is checking the node: wait"));
            let cordon = Cordon { policy: *policy, members: members.clone(), phase, obstacle, warning: None };
            self.store_cordon(node, Some(cordon));
        }
        Ok(Receipt::Done)
    }

    /// Applies the verdicts in turn. A release is checked again, because an earlier verdict or another
    /// command may have taken away what it relies on.
    pub(super) fn apply_cordon_review(&mut self, review: &CordonReview) -> Receipt {
        for CordonTransition { node, from, to, obstacle, warning } in &review.verdicts {
            let Some(cordon) = self.state.cordons().get(node).filter(|cordon| cordon.phase == *from) else {
                continue;
            };
            let next = to.map(|phase| Cordon {
                phase,
                obstacle: obstacle.clone(),
                warning: warning.clone(),
                ..cordon.clone()
            });
            let releases =
                |next: &Cordon| next.may_stop() || (next.counts_as_down() && !cordon.counts_as_down());
            if next.as_ref().is_some_and(releases) {
                let fresh = self.state.verdict(node, cordon, &review.presence, None);
                if fresh.to != *to || fresh.obstacle.is_some() != obstacle.is_some() {
                    continue;
                }
            }
            self.store_cordon(node, next);
        }
        Receipt::Done
    }

    /// Stores or removes a cordon. A new phase or policy counts as a change of the node, so that the
    /// scheduler reviews its volumes.
    fn store_cordon(&mut self, node: &NodeName, cordon: Option<Cordon>) {
        let effect = |cordon: &Cordon| (cordon.phase, cordon.policy);
        if self.state.cordons().get(node).map(effect) != cordon.as_ref().map(effect) {
            self.touch_node(node, |_| ());
        }
        self.changes.push(Change::Cordon(node.clone()));
        self.state.nodes.set_cordon(node, cordon);
    }
}
