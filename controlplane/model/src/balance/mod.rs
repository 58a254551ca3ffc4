//! Rebalancing: a plan of moves that a person has started, and its progress (docs/internals/balance.md).
//!
//! The plan is computed once (`plan.rs`) and stored. The scheduler carries out each move at most once, after
//! checking it against the present state, so a rebalance always ends. The planner, the scheduler and the
//! display of progress share the checks.

mod plan;

pub use plan::{NodeTargets, PlanOptions, PoolFill, RebalancePlan};

use crate::data::{Lifecycle, Need, RebuildSide, Replica, Replication, Volume, VolumeState};
use crate::ids::{Bytes, NodeName, PoolName, VolumeId};
use crate::nodes::{CommittedSpace, Demand, Placement, Selector};
use crate::placement::{
    Arrivals, BalanceView, CopySize, GroupPlan, Move, MoveKind, MoveStage, MoveView, Rebalance,
    RebalanceView, Request, Service, Spread,
};
use crate::scheduler::missing_host;
use crate::state::State;
use basalt_desired::ReplicaRole;
use std::collections::BTreeMap;

/// Highest fill of the destination of a move in percent. Above it, the scheduler prefers other pools.
const DESTINATION_PERCENT_MAX: u64 = 80;

/// Obstacle of a move that would bring volumes of a spread group together.
const CROWDS: &str = "the volume would share its node with more volumes of its spread group";

/// Judgement of a move in the present state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MoveReadiness {
    /// The move can go to this stage.
    Advance(MoveStage),
    /// Nothing is to be decided: the move is under way, or final.
    Busy,
    /// The move cannot go on at the moment, for this reason.
    Blocked(String),
}

/// Space of pools that is spoken for, and that the state does not show as claimed or used.
pub(crate) struct Arriving {
    reserved: BTreeMap<Placement, CommittedSpace>,
    data: Arrivals,
    /// Nodes that the same moves choose for members of spread groups.
    groups: GroupPlan,
}

/// Space that a new replica of a volume needs, with its snapshots.
#[derive(Clone, Copy)]
pub(super) struct Load {
    demand: Demand,
    data: CopySize,
}

impl Load {
    pub(super) fn of(state: &State, volume: &Volume) -> Self {
        let footprints = state.data.snapshots_of(volume.id).map(|snapshot| snapshot.footprint.0);
        let size = Bytes(footprints.fold(volume.size.0, u64::saturating_add));
        Self { demand: Demand::of(&volume.spec, size), data: state.pools().copy_size(volume.id) }
    }

    /// Returns the guaranteed bytes.
    pub(super) fn thick(self) -> u64 {
        if self.demand.thin { 0 } else { self.demand.size.0 }
    }

    /// Returns the bounds of the bytes outside of a guarantee.
    pub(super) fn thin(self) -> CopySize {
        self.data
    }
}

impl Arriving {
    pub(crate) fn new(state: &State, reserved: BTreeMap<Placement, CommittedSpace>) -> Self {
        Self { reserved, data: state.pools().arrivals(), groups: GroupPlan::default() }
    }

    /// Counts a new replica of a volume in.
    pub(crate) fn add(&mut self, state: &State, volume: &Volume, to: &Placement) {
        let load = Load::of(state, volume);
        self.reserved.entry(to.clone()).or_default().add(state.pools().claim_of(to, load.demand));
        let data = self.data.entry(to.clone()).or_default();
        data.0 = data.0.saturating_add(load.data.most.0);
        if volume.spec.replicas == 1 {
            self.groups.relocate(volume.dataset(), &to.node);
        }
    }
}

impl State {
    /// Returns the next step of a move.
    pub(crate) fn judge_move(&self, planned: &Move, stage: &MoveStage, arriving: &Arriving) -> MoveReadiness {
        if stage.is_final() {
            return MoveReadiness::Busy;
        }
        let active = |volume: &&Volume| volume.lifecycle == Lifecycle::Active;
        let Some(volume) = self.volumes().get(&planned.volume).filter(active) else {
            return skip("the volume was deleted or released");
        };
        let verdict = match &planned.kind {
            MoveKind::Replica { from, to, .. } if *stage == MoveStage::Copying => {
                Ok(self.judge_copy(volume, from, to))
            }
            _ if volume.spec.replica_policy.follow_pod => Ok(skip("the volume follows its pod")),
            _ if volume.spec.replica_policy.is_tied() => Ok(skip("the volume is pinned to its node")),
            MoveKind::Replica { from, to, .. } => self.judge_start(volume, stage, (from, to), arriving),
            MoveKind::Target { to, .. } => self.judge_target(volume, to),
        };
        verdict.unwrap_or_else(MoveReadiness::Blocked)
    }

    fn judge_start(
        &self,
        volume: &Volume,
        stage: &MoveStage,
        (from, to): (&Placement, &Placement),
        arriving: &Arriving,
    ) -> Result<MoveReadiness, String> {
        if volume.placements().all(|at| at != from) {
            return Ok(skip("the replica has moved or was removed meanwhile"));
        }
        check_steady(volume)?;
        self.check_destination(volume, Load::of(self, volume), (from, to), arriving)?;
        let is_mirrored =
            volume.replicas().block_size().is_some() && !self.data.has_unmirrored_snapshot(volume.id);
        match stage {
            _ if is_mirrored => Ok(MoveReadiness::Advance(MoveStage::Copying)),
            MoveStage::Waiting => Ok(MoveReadiness::Advance(MoveStage::Starting)),
            _ => Err("the volume is getting its mirror".to_owned()),
        }
    }

    fn judge_copy(&self, volume: &Volume, from: &Placement, to: &Placement) -> MoveReadiness {
        let Some((replication, new)) = volume.replication.as_ref().and_then(|all| Some((all, all.at(to)?)))
        else {
            return skip("the new replica failed or was not needed, and was removed");
        };
        let is_arriving = |copy: &Replica| copy.placement == *to && copy.trouble().is_none();
        match replication.at(from) {
            Some(_) if replication.replicas.len() <= volume.spec.replicas.into() => {
                skip("the volume needs both the old and the new replica")
            }
            _ if !volume.state.is_served() => MoveReadiness::Blocked("the volume is not served".to_owned()),
            _ if !new.role.is_member() => MoveReadiness::Busy,
            Some(_) => MoveReadiness::Blocked(
                replication.obstacle().unwrap_or_else(|| "the old replica has yet to leave".to_owned()),
            ),
            None if self.data.snapshots_of(volume.id).any(|one| one.incomplete_copies().any(is_arriving)) => {
                MoveReadiness::Busy
            }
            // The next plan must see the space as free.
            None if self.has_copy(&from.node, volume.id) && self.nodes.is_in_service(from) => {
                MoveReadiness::Busy
            }
            None => MoveReadiness::Advance(MoveStage::Done),
        }
    }

    fn judge_target(&self, volume: &Volume, to: &NodeName) -> Result<MoveReadiness, String> {
        let Some((replication, successor)) =
            volume.replication.as_ref().and_then(|all| Some((all, all.on(to)?)))
        else {
            return Ok(skip("the node has no replica of the volume"));
        };
        if replication.target != Some(successor.id) {
            check_steady(volume)?;
            self.check_successor(volume, &successor.placement)?;
            let crowd = self.data.crowd_of(volume.id, GroupPlan::NONE);
            if crowd.on(to) > crowd.beside() {
                return Err(CROWDS.to_owned());
            }
        }
        Ok(MoveReadiness::Advance(MoveStage::Done))
    }

    /// Checks that the target can move to a pool, and that no host loses its path if a replica is there.
    pub(super) fn check_successor(&self, volume: &Volume, to: &Placement) -> Result<(), String> {
        let node = &to.node;
        if self.nodes.sheds_targets(to)
            || !self.nodes.is_in_service(to)
            || !service(volume).is_offered_by(&self.nodes, node)
        {
            return Err(format!("node {node} takes no target of this volume"));
        }
        let pair = volume.replication.as_ref().and_then(|all| all.target_replica().zip(all.at(to)));
        match pair.and_then(|(target, successor)| missing_host(target, successor)) {
            Some(host) => Err(format!("host {host} is not connected to node {node}")),
            None => Ok(()),
        }
    }

    /// Checks that a replica may go to a pool: by the rules of placement, with headroom, without the loss of
    /// a zone, and without crowding its spread group.
    pub(super) fn check_destination(
        &self,
        volume: &Volume,
        load: Load,
        (from, to): (&Placement, &Placement),
        arriving: &Arriving,
    ) -> Result<(), &'static str> {
        if self.has_copy(&to.node, volume.id) {
            return Err("the node holds a replica of the volume, or has yet to delete one");
        }
        if self.nodes.distrusts(to) {
            return Err("a disk of the pool is failing");
        }
        let label = volume.spec.replica_policy.spread_label.as_deref();
        let spread = Spread::of(&self.nodes, label, volume.placements().filter(|at| *at != from));
        if spread.is_new(&self.nodes, from) && !spread.is_new(&self.nodes, to) {
            return Err("two replicas would share a zone");
        }
        let crowd = self.data.crowd_of(volume.id, &arriving.groups);
        let spread = spread.avoiding(crowd);
        if spread.crowding(&to.node) > crowd.beside() {
            return Err(CROWDS);
        }
        let request = Request {
            selector: &Selector { node: None, ..volume.spec.selector.clone() },
            demand: load.demand,
            claimed: &|_| Bytes(0),
            reserved: &arriving.reserved,
            arrivals: &arriving.data,
            spread: &spread,
            service: Service { block_size: self.block_size_of(volume), ..service(volume) },
            size: &|_| load.data,
            displaces_bases: false,
            replicas: 1 + self.data.snapshot_ids_of(volume.id).count(),
        };
        let is_destination = |_: &NodeName, pool: &PoolName| *pool == to.pool;
        if request.place_on(self.pools(), self.nodes.get(&to.node), is_destination).is_err()
            || !request.service.is_offered_by(&self.nodes, &to.node)
        {
            return Err("the pool is away, takes no replicas, or does not fit the volume");
        }
        let has_headroom = self.room(to).is_some_and(|mut room| {
            room.claim.add(arriving.reserved.get(to).copied().unwrap_or_default());
            room.expecting(arriving.data.get(to).copied().unwrap_or_default())
                .holds(Bytes(load.thick().saturating_add(load.data.most.0)), DESTINATION_PERCENT_MAX)
        });
        if has_headroom { Ok(()) } else { Err("the pool would be too full") }
    }

    /// Returns the block size that a volume has, or will have with a mirror.
    fn block_size_of(&self, volume: &Volume) -> Option<u32> {
        volume.replicas().block_size().or_else(|| self.nodes.block_size(&volume.placement))
    }

    /// Plans a rebalance. Its time grows with the number of replicas times the number of pools, so a large
    /// cluster plans on a copy of its state.
    pub fn plan_rebalance(&self, options: PlanOptions) -> RebalancePlan {
        plan::rebalance(self, options)
    }

    /// Returns the settings of the balance, and the progress of the last rebalance.
    pub fn balance(&self) -> BalanceView {
        let rebalance = self.policies.rebalance().map(|rebalance| {
            let arriving = Arriving::new(self, BTreeMap::new());
            let copies = rebalance.moves.iter().any(|(one, stage)| one.copies_data() && !stage.is_final());
            let view = |(planned, stage): &(Move, MoveStage)| {
                let new = self.moving_replicas(planned.volume).filter(|_| *stage == MoveStage::Copying);
                let percent = new.and_then(|(_, new)| new.role.is_member().then_some(100).or(new.progress));
                let obstacle = match self.judge_move(planned, stage, &arriving) {
                    // A target waits for all copies anyway.
                    MoveReadiness::Blocked(why) if planned.copies_data() || !copies => Some(why),
                    _ => new.and_then(|(_, new)| new.trouble().map(str::to_owned)),
                };
                MoveView { planned: planned.clone(), stage: stage.clone(), percent, obstacle }
            };
            let Rebalance { started, started_at, bandwidth, .. } = *rebalance;
            RebalanceView {
                started,
                started_at,
                bandwidth,
                moves: rebalance.moves.iter().map(view).collect(),
            }
        });
        BalanceView { evacuates_disks: self.policies.evacuates_disks(), rebalance }
    }

    /// Returns the old and the new replica of a running move, while both exist.
    pub(crate) fn moving_replicas(&self, id: VolumeId) -> Option<(&Replica, &Replica)> {
        let (from, to) = self.policies.running_move(id)?;
        let replication = self.data.replication(id)?;
        replication.at(from).zip(replication.at(to))
    }

    /// Returns the share of the rebalance's bandwidth that each stream of a moving volume gets. A volume that
    /// lacks redundancy is not held back by it.
    pub(crate) fn move_bandwidth(&self, id: VolumeId) -> Option<Bytes> {
        self.policies.running_move(id)?;
        let (rebalance, volume) = (self.policies.rebalance()?, self.volumes().get(&id)?);
        if !volume.replication.as_ref()?.suffices(Need::Membership(volume.spec.replicas.into()), |_| true) {
            return None;
        }
        let with_snapshots = self.data.snapshots_of(id).any(|one| one.incomplete_copies().next().is_some());
        let streams = rebalance.parallel as u64 * if with_snapshots { STREAMS_WITH_SNAPSHOTS } else { 1 };
        Some(Bytes(rebalance.bandwidth?.0 / streams))
    }

    /// Returns the number of a node's admitted rebuilds that are moves. They take no rebuild slot, because a
    /// slow move must not delay a repair.
    pub(crate) fn moves_on(&self, (side, node): &(RebuildSide, NodeName)) -> u32 {
        let is_here = |id: &VolumeId| {
            let (_, new) =
                self.moving_replicas(*id).filter(|(_, new)| new.role == ReplicaRole::Rebuilding)?;
            let replica = match side {
                RebuildSide::Source => self.data.replication(*id)?.target_replica()?,
                RebuildSide::Destination => new,
            };
            Some(u32::from(replica.node() == node))
        };
        self.policies
            .rebalance()
            .into_iter()
            .flat_map(|rebalance| rebalance.running.keys())
            .filter_map(is_here)
            .sum()
    }
}

/// Checks that a volume has exactly its replicas, all in sync, and that nothing about them is changing.
pub(super) fn check_steady(volume: &Volume) -> Result<(), &'static str> {
    let is_settled = |replication: &Replication| {
        let is_sound = |replica: &Replica| replica.role == ReplicaRole::InSync && replica.is_online();
        replication.replicas.len() == usize::from(volume.spec.replicas)
            && replication.replicas.iter().all(is_sound)
            && replication.is_set_stable(volume.epoch)
    };
    match volume.state == VolumeState::Online && volume.replication.as_ref().is_none_or(is_settled) {
        true => Ok(()),
        false => Err("the volume is not online with all replicas in sync and in place"),
    }
}

fn service(volume: &Volume) -> Service {
    Service {
        block_size: None,
        size: volume.size,
        iscsi: volume.spec.iscsi,
        is_single: volume.spec.replicas == 1,
    }
}

fn skip(why: &str) -> MoveReadiness {
    MoveReadiness::Advance(MoveStage::Skipped(why.to_owned()))
}

/// Streams of a replica that moves with snapshots: its rebuild, and the two snapshot copies that a node runs
/// at a time. Each has a token bucket of its own.
const STREAMS_WITH_SNAPSHOTS: u64 = 3;
