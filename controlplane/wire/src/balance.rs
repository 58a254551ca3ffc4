//! Rebalancing, evacuations and replacements of disks in the client API.

use std::collections::BTreeMap;

use basalt_model::{
    BalanceRequest, BalanceView, Bytes, DiskSign, Evacuation, EvacuationStage, Move, MoveKind, MoveStage,
    MoveView, NodeTargets, PlanOptions, PoolFill, PoolName, RebalancePlan, RebalanceView, Replacement,
    ReplacementStage, Revision, Timestamp,
};
use basalt_proto::api::{self, change_balance_request::Change, planned_move::Kind};

use crate::volume::{decode_placement, encode_placement};
use crate::{WireError, at_most, name, required, uuid};

/// Encodes a request.
pub fn encode_request(request: &BalanceRequest) -> Change {
    match request {
        BalanceRequest::Start { moves, bandwidth } => Change::Start(api::StartRebalance {
            moves: moves.iter().map(encode_move).collect(),
            bytes_per_second: bandwidth.map(|limit| limit.0),
        }),
        BalanceRequest::Cancel => Change::Cancel(api::CancelRebalance {}),
        BalanceRequest::EvacuateDisks(on) => Change::EvacuateDisks(*on),
    }
}

/// Decodes a request.
pub fn decode_request(change: Option<Change>) -> Result<BalanceRequest, WireError> {
    Ok(match required("change", change)? {
        Change::Start(start) => BalanceRequest::Start {
            moves: all(start.moves, decode_move)?,
            bandwidth: start.bytes_per_second.map(Bytes),
        },
        Change::Cancel(_) => BalanceRequest::Cancel,
        Change::EvacuateDisks(on) => BalanceRequest::EvacuateDisks(on),
    })
}

/// Encodes the scope of a plan.
pub fn encode_options(options: PlanOptions) -> api::PlanRebalanceRequest {
    let PlanOptions { pools, targets, unreplicated, tolerance_percent } = options;
    api::PlanRebalanceRequest { pools, targets, unreplicated, tolerance_percent: tolerance_percent.into() }
}

/// Decodes the scope of a plan.
pub fn decode_options(request: api::PlanRebalanceRequest) -> Result<PlanOptions, WireError> {
    let api::PlanRebalanceRequest { pools, targets, unreplicated, tolerance_percent } = request;
    let tolerance_percent = at_most("tolerance_percent", tolerance_percent, 100)?;
    Ok(PlanOptions { pools, targets, unreplicated, tolerance_percent })
}

/// Encodes a plan.
pub fn encode_plan(plan: &RebalancePlan) -> api::PlanRebalanceResponse {
    let pool = |fill: &PoolFill| api::PoolFill {
        pool: Some(encode_placement(&fill.pool)),
        capacity_bytes: fill.capacity.0,
        before_bytes: fill.before.0,
        after_bytes: fill.after.0,
    };
    let node = |NodeTargets { node, before, after }: &NodeTargets| api::NodeTargets {
        node: node.to_string(),
        before: *before,
        after: *after,
    };
    api::PlanRebalanceResponse {
        moves: plan.moves.iter().map(encode_move).collect(),
        pools: plan.pools.iter().map(pool).collect(),
        nodes: plan.nodes.iter().map(node).collect(),
        cut: plan.is_cut,
    }
}

/// Decodes a plan.
pub fn decode_plan(plan: api::PlanRebalanceResponse) -> Result<RebalancePlan, WireError> {
    let pool = |fill: api::PoolFill| {
        Ok(PoolFill {
            pool: decode_placement(required("pools.pool", fill.pool)?)?,
            capacity: Bytes(fill.capacity_bytes),
            before: Bytes(fill.before_bytes),
            after: Bytes(fill.after_bytes),
        })
    };
    let node = |api::NodeTargets { node, before, after }| {
        Ok(NodeTargets { node: name("nodes.node", &node)?, before, after })
    };
    Ok(RebalancePlan {
        moves: all(plan.moves, decode_move)?,
        pools: all(plan.pools, pool)?,
        nodes: all(plan.nodes, node)?,
        is_cut: plan.cut,
    })
}

/// Encodes the settings of the balance and the last rebalance.
pub fn encode_view(view: &BalanceView) -> api::GetBalanceResponse {
    let rebalance = view.rebalance.as_ref().map(|rebalance| api::Rebalance {
        started_revision: rebalance.started.0,
        started_at_ms: rebalance.started_at.0,
        bytes_per_second: rebalance.bandwidth.map(|limit| limit.0),
        moves: rebalance.moves.iter().map(encode_progress).collect(),
    });
    api::GetBalanceResponse { evacuate_disks: view.evacuates_disks, rebalance }
}

/// Decodes the settings of the balance and the last rebalance.
pub fn decode_view(view: api::GetBalanceResponse) -> Result<BalanceView, WireError> {
    let rebalance = |rebalance: api::Rebalance| {
        Ok(RebalanceView {
            started: Revision(rebalance.started_revision),
            started_at: Timestamp(rebalance.started_at_ms),
            bandwidth: rebalance.bytes_per_second.map(Bytes),
            moves: all(rebalance.moves, decode_progress)?,
        })
    };
    Ok(BalanceView {
        evacuates_disks: view.evacuate_disks,
        rebalance: view.rebalance.map(rebalance).transpose()?,
    })
}

fn encode_move(planned: &Move) -> api::PlannedMove {
    let kind = match &planned.kind {
        MoveKind::Replica { from, to, size } => Kind::Replica(api::ReplicaMove {
            from: Some(encode_placement(from)),
            to: Some(encode_placement(to)),
            size_bytes: size.0,
        }),
        MoveKind::Target { from, to } => {
            Kind::Target(api::TargetMove { from_node: from.to_string(), to_node: to.to_string() })
        }
    };
    api::PlannedMove {
        volume_id: planned.volume.to_string(),
        volume: planned.name.to_string(),
        kind: Some(kind),
    }
}

fn decode_move(planned: api::PlannedMove) -> Result<Move, WireError> {
    let kind = match required("moves.kind", planned.kind)? {
        Kind::Replica(replica) => MoveKind::Replica {
            from: decode_placement(required("moves.from", replica.from)?)?,
            to: decode_placement(required("moves.to", replica.to)?)?,
            size: Bytes(replica.size_bytes),
        },
        Kind::Target(target) => MoveKind::Target {
            from: name("moves.from_node", &target.from_node)?,
            to: name("moves.to_node", &target.to_node)?,
        },
    };
    Ok(Move {
        volume: uuid("moves.volume_id", &planned.volume_id)?,
        name: name("moves.volume", &planned.volume)?,
        kind,
    })
}

fn encode_progress(view: &MoveView) -> api::MoveProgress {
    let (stage, message) = match &view.stage {
        MoveStage::Waiting => (api::MoveStage::Waiting, None),
        MoveStage::Starting => (api::MoveStage::Starting, None),
        MoveStage::Copying => (api::MoveStage::Copying, None),
        MoveStage::Done => (api::MoveStage::Done, None),
        MoveStage::Skipped(why) => (api::MoveStage::Skipped, Some(why.clone())),
        MoveStage::Cancelled => (api::MoveStage::Cancelled, None),
    };
    api::MoveProgress {
        planned: Some(encode_move(&view.planned)),
        stage: stage.into(),
        percent: view.percent.map(u32::from),
        message: message.or_else(|| view.obstacle.clone()),
    }
}

fn decode_progress(mut view: api::MoveProgress) -> Result<MoveView, WireError> {
    let stage = match view.stage() {
        api::MoveStage::Waiting => MoveStage::Waiting,
        api::MoveStage::Starting => MoveStage::Starting,
        api::MoveStage::Copying => MoveStage::Copying,
        api::MoveStage::Done => MoveStage::Done,
        api::MoveStage::Skipped => MoveStage::Skipped(view.message.take().unwrap_or_default()),
        api::MoveStage::Cancelled => MoveStage::Cancelled,
        api::MoveStage::Unspecified => {
            return Err(WireError::Unknown { field: "moves.stage", value: view.stage });
        }
    };
    Ok(MoveView {
        planned: decode_move(required("moves.planned", view.planned)?)?,
        stage,
        percent: view.percent.map(|percent| at_most("moves.percent", percent, 100)).transpose()?,
        obstacle: view.message,
    })
}

pub(crate) fn encode_evacuations(all: &BTreeMap<PoolName, Evacuation>) -> Vec<api::Evacuation> {
    let one = |(pool, Evacuation { disk, sign, stage }): (&PoolName, &Evacuation)| {
        let corrupts = *sign == DiskSign::Corruption;
        let sign = match sign {
            DiskSign::Wear => api::DiskSign::Wear,
            DiskSign::Errors | DiskSign::Corruption => api::DiskSign::Errors,
            DiskSign::Warning => api::DiskSign::Warning,
        };
        let (stage, message) = match stage {
            EvacuationStage::Held(why) => (api::EvacuationStage::Held, why.clone()),
            EvacuationStage::Running => (api::EvacuationStage::Running, String::new()),
            EvacuationStage::Dismissed => (api::EvacuationStage::Dismissed, String::new()),
        };
        let (pool, disk) = (pool.to_string(), disk.to_string());
        api::Evacuation { pool, disk, corrupts, sign: sign.into(), stage: stage.into(), message }
    };
    all.iter().map(one).collect()
}

pub(crate) fn decode_evacuations(
    all: &[api::Evacuation],
) -> Result<BTreeMap<PoolName, Evacuation>, WireError> {
    let one = |one: &api::Evacuation| {
        let unknown = |field, value| Err(WireError::Unknown { field, value });
        let sign = match one.sign() {
            api::DiskSign::Wear => DiskSign::Wear,
            api::DiskSign::Errors if one.corrupts => DiskSign::Corruption,
            api::DiskSign::Errors => DiskSign::Errors,
            api::DiskSign::Warning => DiskSign::Warning,
            api::DiskSign::Unspecified => return unknown("evacuations.sign", one.sign),
        };
        let stage = match one.stage() {
            api::EvacuationStage::Held => EvacuationStage::Held(one.message.clone()),
            api::EvacuationStage::Running => EvacuationStage::Running,
            api::EvacuationStage::Dismissed => EvacuationStage::Dismissed,
            api::EvacuationStage::Unspecified => return unknown("evacuations.stage", one.stage),
        };
        Ok((
            name("evacuations.pool", &one.pool)?,
            Evacuation { disk: name("evacuations.disk", &one.disk)?, sign, stage },
        ))
    };
    all.iter().map(one).collect()
}

pub(crate) fn encode_replacements(all: &BTreeMap<PoolName, Replacement>) -> Vec<api::Replacement> {
    let one = |(pool, replacement): (&PoolName, &Replacement)| {
        let (stage, sole_copies) = match &replacement.stage {
            ReplacementStage::Named => (api::ReplacementStage::Named, String::new()),
            ReplacementStage::SoleCopies(names) => (api::ReplacementStage::SoleCopies, names.clone()),
            ReplacementStage::Clearing => (api::ReplacementStage::Clearing, String::new()),
            ReplacementStage::Creating => (api::ReplacementStage::Creating, String::new()),
        };
        api::Replacement {
            pool: pool.to_string(),
            former_id: replacement.former_pool.to_string(),
            former_disks: replacement.former_disks.iter().map(ToString::to_string).collect(),
            stage: stage.into(),
            sole_copies,
        }
    };
    all.iter().map(one).collect()
}

pub(crate) fn decode_replacements(
    all: &[api::Replacement],
) -> Result<BTreeMap<PoolName, Replacement>, WireError> {
    let one = |one: &api::Replacement| {
        let stage = match one.stage() {
            api::ReplacementStage::Named => ReplacementStage::Named,
            api::ReplacementStage::SoleCopies => ReplacementStage::SoleCopies(one.sole_copies.clone()),
            api::ReplacementStage::Clearing => ReplacementStage::Clearing,
            api::ReplacementStage::Creating => ReplacementStage::Creating,
            api::ReplacementStage::Unspecified => {
                return Err(WireError::Unknown { field: "replacements.stage", value: one.stage });
            }
        };
        let former_disks = one.former_disks.iter().map(|disk| name("replacements.former_disks", disk));
        let replacement = Replacement {
            former_pool: uuid("replacements.former_id", &one.former_id)?,
            former_disks: former_disks.collect::<Result<_, _>>()?,
            stage,
        };
        Ok((name("replacements.pool", &one.pool)?, replacement))
    };
    all.iter().map(one).collect()
}

fn all<M, T>(messages: Vec<M>, decode: impl Fn(M) -> Result<T, WireError>) -> Result<Vec<T>, WireError> {
    messages.into_iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use basalt_model::{Placement, PoolId, VolumeId};

    use super::*;

    fn pool(node: &str) -> Placement {
        Placement { node: node.parse().unwrap(), pool: "p".parse().unwrap() }
    }

    fn moves() -> Vec<Move> {
        let kinds = [
            MoveKind::Replica { from: pool("a"), to: pool("b"), size: Bytes(3) },
            MoveKind::Target { from: pool("a").node, to: pool("b").node },
        ];
        kinds.map(|kind| Move { volume: VolumeId::from_random(1), name: "v".parse().unwrap(), kind }).into()
    }

    #[test]
    fn requests_and_plans_round_trip() {
        let start = BalanceRequest::Start { moves: moves(), bandwidth: Some(Bytes(4)) };
        for request in [start, BalanceRequest::Cancel, BalanceRequest::EvacuateDisks(false)] {
            assert_eq!(decode_request(Some(encode_request(&request))), Ok(request));
        }
        let plan = RebalancePlan {
            moves: moves(),
            pools: vec![PoolFill { pool: pool("a"), capacity: Bytes(9), before: Bytes(8), after: Bytes(7) }],
            nodes: vec![NodeTargets { node: pool("a").node, before: 2, after: 1 }],
            is_cut: true,
        };
        assert_eq!(decode_plan(encode_plan(&plan)), Ok(plan));
        let options = encode_options(PlanOptions::default());
        assert_eq!(decode_options(options), Ok(PlanOptions::default()));
        assert!(decode_options(api::PlanRebalanceRequest { tolerance_percent: 101, ..options }).is_err());
    }

    #[test]
    fn every_stage_round_trips() {
        use MoveStage::{Cancelled, Copying, Done, Skipped, Starting, Waiting};
        let progress = |stage: MoveStage| {
            let obstacle = (!stage.is_final()).then(|| "o".to_owned());
            MoveView { planned: moves().remove(0), stage, percent: Some(5), obstacle }
        };
        let moves = [Waiting, Starting, Copying, Done, Skipped("s".into()), Cancelled].map(progress).into();
        let rebalance =
            RebalanceView { started: Revision(1), started_at: Timestamp(2), bandwidth: None, moves };
        let view = BalanceView { evacuates_disks: true, rebalance: Some(rebalance) };
        assert_eq!(decode_view(encode_view(&view)), Ok(view));

        let stages =
            [EvacuationStage::Held("h".into()), EvacuationStage::Running, EvacuationStage::Dismissed];
        for (sign, stage) in [DiskSign::Wear, DiskSign::Errors, DiskSign::Warning].into_iter().zip(stages) {
            let all = [(pool("a").pool, Evacuation { disk: "/d".parse().unwrap(), sign, stage })].into();
            assert_eq!(decode_evacuations(&encode_evacuations(&all)), Ok(all));
        }
        use ReplacementStage::{Clearing, Creating, Named, SoleCopies};
        for stage in [Named, SoleCopies("v".into()), Clearing, Creating] {
            let (former_pool, former_disks) = (PoolId::from_random(1), vec!["/d".parse().unwrap()]);
            let all = [(pool("a").pool, Replacement { former_pool, former_disks, stage })].into();
            assert_eq!(decode_replacements(&encode_replacements(&all)), Ok(all));
        }
    }
}
