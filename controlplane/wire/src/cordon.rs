//! Cordons in the client API.

use std::collections::BTreeSet;

use basalt_model::{Cordon, CordonPhase, CordonRequest, DrainPolicy, MemberId, NodeName};
use basalt_proto::api;

use crate::enums::WireEnum;
use crate::{WireError, decode_problem, encode_problem, name};

/// Encodes the cordon of a node.
pub fn encode(node: &NodeName, cordon: &Cordon) -> api::Cordon {
    api::Cordon {
        node: node.to_string(),
        policy: encode_policy(cordon.policy),
        member_ids: cordon.members.iter().map(|id| id.get()).collect(),
        phase: cordon.phase.encode().into(),
        obstacle: cordon.obstacle.as_ref().map(encode_problem),
        warning: cordon.warning.clone(),
    }
}

/// Decodes a cordon, with the name of its node.
pub fn decode(cordon: api::Cordon) -> Result<(NodeName, Cordon), WireError> {
    let phase = CordonPhase::decode("cordon.phase", cordon.phase)?;
    let (policy, members) = (decode_policy(cordon.policy)?, decode_members(&cordon.member_ids)?);
    let (obstacle, warning) = (cordon.obstacle.map(decode_problem), cordon.warning);
    Ok((name("cordon.node", &cordon.node)?, Cordon { policy, members, phase, obstacle, warning }))
}

/// Encodes the request for a cordon.
pub fn encode_request(request: &CordonRequest) -> api::CordonSpec {
    api::CordonSpec {
        policy: encode_policy(request.policy),
        member_ids: request.members.iter().map(|id| id.get()).collect(),
        unguarded: request.unguarded,
    }
}

/// Decodes the request for a cordon.
pub fn decode_request(spec: &api::CordonSpec) -> Result<CordonRequest, WireError> {
    let (policy, members) = (decode_policy(spec.policy)?, decode_members(&spec.member_ids)?);
    Ok(CordonRequest { policy, members, unguarded: spec.unguarded })
}

fn encode_policy(policy: DrainPolicy) -> i32 {
    i32::from(match policy {
        DrainPolicy::Standard => api::DrainPolicy::Standard,
        DrainPolicy::AcceptOutage => api::DrainPolicy::AcceptOutage,
        DrainPolicy::Strict => api::DrainPolicy::Strict,
        DrainPolicy::Evict => api::DrainPolicy::Evict,
    })
}

fn decode_policy(value: i32) -> Result<DrainPolicy, WireError> {
    match api::DrainPolicy::try_from(value) {
        Ok(api::DrainPolicy::Standard) => Ok(DrainPolicy::Standard),
        Ok(api::DrainPolicy::AcceptOutage) => Ok(DrainPolicy::AcceptOutage),
        Ok(api::DrainPolicy::Strict) => Ok(DrainPolicy::Strict),
        Ok(api::DrainPolicy::Evict) => Ok(DrainPolicy::Evict),
        Ok(api::DrainPolicy::Unspecified) | Err(_) => {
            Err(WireError::Unknown { field: "cordon.policy", value })
        }
    }
}

fn decode_members(ids: &[u64]) -> Result<BTreeSet<MemberId>, WireError> {
    ids.iter().map(|id| MemberId::new(*id).ok_or(WireError::Range { field: "cordon.member_ids" })).collect()
}
