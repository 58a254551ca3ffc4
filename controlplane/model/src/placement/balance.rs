//! Moves of a rebalance with their progress, and the cluster's policies for placement.

use crate::data::RepairPolicy;
use crate::ids::{Bytes, NodeName, Revision, Timestamp, VolumeId, VolumeName};
use crate::nodes::Placement;
use crate::refusal_kind::RefusalKind;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most replicas that a rebalance copies at a time.
const PARALLEL_MAX: u64 = 4;
/// Bandwidth in bytes per second that each further concurrent copy needs.
const SHARE_MIN: u64 = 25 << 20;

/// Request about the balance of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BalanceRequest {
    /// Starts a rebalance.
    Start {
        /// Moves of a [`RebalancePlan`](crate::RebalancePlan).
        moves: Vec<Move>,
        /// Limit of all its copies together in bytes per second.
        bandwidth: Option<Bytes>,
    },
    /// Ends the rebalance that runs. Unfinished replicas are deleted, and nothing moves back.
    Cancel,
    /// Turns the evacuation of failing disks on or off.
    EvacuateDisks(bool),
}

/// One move of a rebalance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// Id of the volume.
    pub volume: VolumeId,
    /// Name of the volume when the move was planned.
    pub name: VolumeName,
    /// Part of the volume that moves.
    pub kind: MoveKind,
}

impl Move {
    /// Most moves of one rebalance. A longer plan is cut, and the next rebalance continues it.
    pub const MAX: usize = 1_024;

    /// Returns the estimate of the data that it copies.
    pub fn size(&self) -> Bytes {
        match self.kind {
            MoveKind::Replica { size, .. } => size,
            MoveKind::Target { .. } => Bytes(0),
        }
    }

    pub(crate) fn copies_data(&self) -> bool {
        matches!(self.kind, MoveKind::Replica { .. })
    }
}

/// Part of a volume that moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveKind {
    /// One replica, with the volume's snapshots.
    Replica {
        /// Pool that it leaves.
        from: Placement,
        /// Pool on another node.
        to: Placement,
        /// Estimate of its space.
        size: Bytes,
    },
    /// The target.
    Target {
        /// Node of the target when the move was planned.
        from: NodeName,
        /// Node of an in-sync replica.
        to: NodeName,
    },
}

/// Progress of a move. The last three stages are final.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveStage {
    /// Not begun.
    Waiting,
    /// Begun for an unreplicated volume, which gets its mirror first.
    Starting,
    /// The new replica exists beside the old one.
    Copying,
    /// Carried out.
    Done,
    /// Given up, for this reason.
    Skipped(String),
    /// Unfinished when the rebalance was cancelled.
    Cancelled,
}

impl MoveStage {
    /// Returns true if nothing more happens for the move.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Done | Self::Skipped(_) | Self::Cancelled)
    }
}

/// Stored settings and work of the balance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Balance {
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    evacuation_off: bool,
    /// The last rebalance. It stays after its end, so that its outcome can be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rebalance: Option<Rebalance>,
}

impl Balance {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Rebalance that runs or has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rebalance {
    pub(crate) started: Revision,
    pub(crate) started_at: Timestamp,
    pub(crate) bandwidth: Option<Bytes>,
    /// Most moves of replicas at a time.
    pub(crate) parallel: usize,
    pub(crate) moves: Vec<(Move, MoveStage)>,
    /// Positions of the moves that are starting or copying, by volume.
    pub(crate) running: BTreeMap<VolumeId, usize>,
}

impl Rebalance {
    pub(crate) fn new(
        started: Revision,
        started_at: Timestamp,
        moves: &[Move],
        bandwidth: Option<Bytes>,
    ) -> Self {
        let affordable = bandwidth.map_or(PARALLEL_MAX, |limit| (limit.0 / SHARE_MIN).min(PARALLEL_MAX));
        let copies = moves.iter().filter(|planned| planned.copies_data()).count();
        let parallel = usize::try_from(affordable).unwrap_or(1).min(copies).max(1);
        let moves = moves.iter().map(|planned| (planned.clone(), MoveStage::Waiting)).collect();
        Self { started, started_at, bandwidth, parallel, moves, running: BTreeMap::new() }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.moves.iter().all(|(_, stage)| stage.is_final())
    }
}

/// Settings and work of the balance, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceView {
    /// True if the pools of failing disks are evacuated.
    pub evacuates_disks: bool,
    /// The rebalance that runs, or the last one.
    pub rebalance: Option<RebalanceView>,
}

/// Progress of a rebalance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebalanceView {
    /// Revision that started it, which also identifies it.
    pub started: Revision,
    /// Time at which it was started.
    pub started_at: Timestamp,
    /// Limit of all its copies together in bytes per second.
    pub bandwidth: Option<Bytes>,
    /// All moves, in the order of the plan.
    pub moves: Vec<MoveView>,
}

impl RebalanceView {
    /// Returns true if all moves are final.
    pub fn has_ended(&self) -> bool {
        self.moves.iter().all(|view| view.stage.is_final())
    }
}

/// Progress of one move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveView {
    /// The move.
    pub planned: Move,
    /// Stage.
    pub stage: MoveStage,
    /// Progress of the copy.
    pub percent: Option<u8>,
    /// Reason why the move cannot go on at the moment.
    pub obstacle: Option<String>,
}

/// Reason why a [`BalanceRequest`] is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum BalanceRefusal {
    /// Second rebalance.
    #[error("a rebalance is running: wait for it, or end it with `kubectl basalt rebalance --cancel`")]
    Running,
    /// Plan that is empty or too long.
    #[error("a rebalance has 1 to {} moves", Move::MAX)]
    Moves,
    /// Bandwidth that is too low.
    #[error("the bandwidth of a rebalance must be at least 1Mi per second")]
    Bandwidth,
}

impl BalanceRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Running => RefusalKind::Precondition,
            Self::Moves | Self::Bandwidth => RefusalKind::Invalid,
        }
    }
}

/// The cluster's rules for repairs, and its rebalance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Policies {
    #[serde(skip_serializing_if = "RepairPolicy::is_default")]
    repair: RepairPolicy,
    #[serde(skip_serializing_if = "Balance::is_default")]
    balance: Balance,
}

impl Policies {
    pub(crate) fn restore(repair: RepairPolicy, balance: Balance) -> Self {
        Self { repair, balance }
    }

    pub(crate) fn repair(&self) -> RepairPolicy {
        self.repair
    }

    pub(crate) fn set_repair(&mut self, policy: RepairPolicy) {
        self.repair = policy;
    }

    pub(crate) fn evacuates_disks(&self) -> bool {
        !self.balance.evacuation_off
    }

    pub(crate) fn set_evacuates_disks(&mut self, on: bool) {
        self.balance.evacuation_off = !on;
    }

    pub(crate) fn rebalance(&self) -> Option<&Rebalance> {
        self.balance.rebalance.as_ref()
    }

    pub(crate) fn start_rebalance(&mut self, rebalance: Rebalance) {
        self.balance.rebalance = Some(rebalance);
    }

    /// Returns the pools that a replica of a volume is moving from and to.
    pub(crate) fn running_move(&self, id: VolumeId) -> Option<(&Placement, &Placement)> {
        let rebalance = self.balance.rebalance.as_ref()?;
        match &rebalance.moves.get(*rebalance.running.get(&id)?)?.0.kind {
            MoveKind::Replica { from, to, .. } => Some((from, to)),
            MoveKind::Target { .. } => None,
        }
    }

    /// Sets the stage of a move that has not ended. Returns its volume if the move was running or is now.
    pub(crate) fn set_stage(&mut self, position: usize, stage: MoveStage) -> Option<VolumeId> {
        let Rebalance { moves, running, .. } = self.balance.rebalance.as_mut()?;
        let (planned, present) = moves.get_mut(position).filter(|(_, stage)| !stage.is_final())?;
        let (id, was_running) = (planned.volume, *present != MoveStage::Waiting);
        if !stage.is_final() {
            running.insert(id, position);
        } else if was_running {
            running.remove(&id);
        }
        *present = stage;
        (was_running || !present.is_final()).then_some(id)
    }
}
