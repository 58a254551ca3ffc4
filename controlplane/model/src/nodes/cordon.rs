//! Cordons of Kubernetes nodes, and their way to a release (docs/internals/drains.md).

use super::{Nodes, Problem, ProblemReason};
use crate::ids::{MemberId, NodeName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Cordon of a machine that runs a daemon, a member or both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cordon {
    /// Rule for its release.
    pub policy: DrainPolicy,
    /// Members of the control plane on the machine.
    pub members: BTreeSet<MemberId>,
    /// Phase.
    pub phase: CordonPhase,
    /// Reason why the machine must not stop, or has not returned yet, with the remedy.
    pub obstacle: Option<Problem>,
    /// Outage that the policy accepts.
    pub warning: Option<String>,
}

/// Cordon as the operator asks for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CordonRequest {
    /// Rule for the release.
    pub policy: DrainPolicy,
    /// Members of the control plane on the machine.
    pub members: BTreeSet<MemberId>,
    /// True if nothing keeps the machine from stopping. It then counts as released at once.
    pub unguarded: bool,
}

/// Rule for the release of a cordoned node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainPolicy {
    /// No volume is left without an in-sync replica or with one of three, and the control plane keeps its
    /// majority. Volumes that have asked for one replica and a lone member pass with a warning.
    #[default]
    Standard,
    /// Single copies and a lone member block too.
    Strict,
    /// All replicas move to other nodes first. A lone member blocks.
    Evict,
    /// As `Standard`, but volumes that have one replica for lack of nodes pass with a warning too.
    AcceptOutage,
}

impl DrainPolicy {
    /// Returns true if single copies and a lone member pass with a warning.
    pub(crate) fn only_warns(self) -> bool {
        matches!(self, Self::Standard | Self::AcceptOutage)
    }
}

/// Phase of a cordon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CordonPhase {
    /// Node that cannot be spared yet.
    Waiting,
    /// Node that can be spared, and hands its last targets over.
    Stopping,
    /// Node that may have stopped.
    Released,
    /// Node that is uncordoned, and catches up.
    Returning,
}

/// Members and daemons as the leader hears them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// Voters of the raft group.
    pub voters: BTreeSet<MemberId>,
    /// Voters that are silent or far behind.
    pub absent_voters: BTreeSet<MemberId>,
    /// Nodes whose daemons are silent.
    pub silent_nodes: BTreeSet<NodeName>,
}

/// Result of the leader's review of all cordons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CordonReview {
    pub(crate) presence: Presence,
    pub(crate) verdicts: Vec<CordonTransition>,
}

/// Next state of one cordon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CordonTransition {
    pub(crate) node: NodeName,
    /// Phase at the time of the review. The verdict is dropped if that has changed.
    pub(crate) from: CordonPhase,
    /// Next phase; `None` removes the cordon.
    pub(crate) to: Option<CordonPhase>,
    pub(crate) obstacle: Option<Problem>,
    pub(crate) warning: Option<String>,
}

impl Cordon {
    /// Returns true if nothing may rely on the machine, though its processes may run.
    pub fn counts_as_down(&self) -> bool {
        self.phase != CordonPhase::Waiting
    }

    /// Returns true if the machine may be stopped now.
    pub fn may_stop(&self) -> bool {
        self.phase == CordonPhase::Released && self.obstacle.is_none()
    }

    /// Returns the state as a reason and a message, for events and commands.
    pub fn summary(&self) -> Problem {
        match (self.phase, &self.obstacle, &self.warning) {
            (CordonPhase::Returning, obstacle, _) => {
                let why = obstacle.as_ref().map_or("it catches up", |obstacle| &obstacle.message);
                Problem::new(
                    ProblemReason::NodeReturning,
                    format!("uncordoned, and still counts as down: {why}"),
                )
            }
            (CordonPhase::Released, Some(obstacle), _) => Problem::new(
                ProblemReason::ReleasedNodeNeeded,
                format!("do not stop it: {}", obstacle.message),
            ),
            (_, Some(obstacle), _) => obstacle.clone(),
            (_, None, Some(warning)) => {
                Problem::new(ProblemReason::NodeReleased, format!("it may stop, but {warning}"))
            }
            (_, None, None) => Problem::new(
                ProblemReason::NodeReleased,
                "it may stop, and counts as down until it is uncordoned",
            ),
        }
    }
}

impl Nodes {
    /// The cordons by node.
    pub(crate) fn cordons(&self) -> &BTreeMap<NodeName, Cordon> {
        &self.cordons
    }

    /// Returns true if a node is released for a drain, is about to be, or has not caught up since.
    pub(crate) fn counts_as_down(&self, node: &NodeName) -> bool {
        self.cordons.get(node).is_some_and(Cordon::counts_as_down)
    }

    /// Returns true if a cordon moves all replicas off a node.
    pub(crate) fn is_evicted(&self, node: &NodeName) -> bool {
        let evicts =
            |cordon: &Cordon| cordon.policy == DrainPolicy::Evict && cordon.phase != CordonPhase::Returning;
        self.cordons.get(node).is_some_and(evicts)
    }

    /// Stores or removes the cordon of a machine.
    pub(crate) fn set_cordon(&mut self, node: &NodeName, cordon: Option<Cordon>) {
        match cordon {
            Some(cordon) => self.cordons.insert(node.clone(), cordon),
            None => self.cordons.remove(node),
        };
    }
}
