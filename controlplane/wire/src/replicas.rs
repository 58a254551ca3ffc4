//! Replicas, their policies and drains in the client API. The key of the links has no field there.

use basalt_model::{
    Bytes, Drain, RepairPolicy, Replica, ReplicaId, ReplicaInternal, ReplicaPolicy, ReplicaRole, Replication,
    ReplicationInternal, RunningTime, SetVersion,
};
use basalt_proto::api;

use crate::volume::{decode_health, decode_placement, encode_health, encode_placement};
use crate::{WireError, at_most, decode_problem, encode_problem, name, optional_name, required, text};

/// Encodes the rules for the replicas of a volume.
pub fn encode_policy(policy: &ReplicaPolicy) -> api::ReplicaPolicy {
    api::ReplicaPolicy {
        spread_label: policy.spread_label.clone(),
        follow_pod: policy.follow_pod,
        group: text(policy.group.as_ref()),
        pinned_node: text(policy.pinned_node.as_ref()),
        replace_after_ms: policy.replace_after.map(|time| time.0),
        rebuild_bytes_per_second: policy.rebuild_bandwidth.map(|bytes| bytes.0),
    }
}

/// Decodes the rules for the replicas of a volume.
pub fn decode_policy(policy: api::ReplicaPolicy) -> Result<ReplicaPolicy, WireError> {
    Ok(ReplicaPolicy {
        group: optional_name("replica_policy.group", &policy.group)?,
        pinned_node: optional_name("replica_policy.pinned_node", &policy.pinned_node)?,
        spread_label: policy.spread_label,
        follow_pod: policy.follow_pod,
        replace_after: policy.replace_after_ms.map(RunningTime),
        rebuild_bandwidth: policy.rebuild_bytes_per_second.map(Bytes),
    })
}

/// Encodes the cluster's rules for repairs.
pub fn encode_repair(policy: RepairPolicy) -> api::RepairPolicy {
    api::RepairPolicy {
        replace_after_ms: policy.replace_after.0,
        rebuilds_per_node: policy.rebuilds_per_node,
        rebuild_bytes_per_second: policy.rebuild_bandwidth.map(|bytes| bytes.0),
    }
}

/// Decodes the cluster's rules for repairs.
pub fn decode_repair(policy: api::RepairPolicy) -> RepairPolicy {
    RepairPolicy {
        replace_after: RunningTime(policy.replace_after_ms),
        rebuilds_per_node: policy.rebuilds_per_node,
        rebuild_bandwidth: policy.rebuild_bytes_per_second.map(Bytes),
    }
}

/// Encodes a drain.
pub fn encode_drain(drain: &Drain) -> api::Drain {
    let (scope, pool) = match drain {
        Drain::Targets => (api::DrainScope::Targets, String::new()),
        Drain::Node => (api::DrainScope::Node, String::new()),
        Drain::Pool(pool) => (api::DrainScope::Pool, pool.to_string()),
    };
    api::Drain { scope: scope.into(), pool }
}

/// Decodes a drain.
pub fn decode_drain(drain: &api::Drain) -> Result<Drain, WireError> {
    match drain.scope() {
        api::DrainScope::Targets => Ok(Drain::Targets),
        api::DrainScope::Node => Ok(Drain::Node),
        api::DrainScope::Pool => name("drain.pool", &drain.pool).map(Drain::Pool),
        api::DrainScope::Unspecified => Err(WireError::Unknown { field: "drain.scope", value: drain.scope }),
    }
}

pub(crate) fn encode(replication: &Replication) -> api::Replication {
    api::Replication {
        replicas: replication.replicas.iter().map(encode_replica).collect(),
        target: replication.target.map(|id| id.0),
        set_version: replication.set_version.0,
        block_size_bytes: replication.block_size,
        served_size_bytes: replication.served_size.0,
        last_move: replication.last_move.as_ref().map(encode_problem),
        misplaced: replication.misplaced.as_ref().map(encode_problem),
        cut_link: replication.cut_link.as_ref().map(encode_problem),
        link_key_expired: replication.link_key_expired,
    }
}

pub(crate) fn decode(replication: api::Replication) -> Result<Replication, WireError> {
    Ok(Replication {
        replicas: replication.replicas.into_iter().map(decode_replica).collect::<Result<_, _>>()?,
        target: replication.target.map(ReplicaId),
        set_version: SetVersion(replication.set_version),
        block_size: replication.block_size_bytes,
        served_size: Bytes(replication.served_size_bytes),
        last_move: replication.last_move.map(decode_problem),
        misplaced: replication.misplaced.map(decode_problem),
        cut_link: replication.cut_link.map(decode_problem),
        link_key_expired: replication.link_key_expired,
        internal: ReplicationInternal::default(),
    })
}

pub(crate) fn encode_role(role: ReplicaRole) -> api::ReplicaRole {
    match role {
        ReplicaRole::InSync => api::ReplicaRole::InSync,
        ReplicaRole::Leaving => api::ReplicaRole::Leaving,
        ReplicaRole::Rebuilding => api::ReplicaRole::Rebuilding,
        ReplicaRole::OutOfSync => api::ReplicaRole::OutOfSync,
    }
}

pub(crate) fn decode_role(value: i32) -> Result<ReplicaRole, WireError> {
    match api::ReplicaRole::try_from(value) {
        Ok(api::ReplicaRole::InSync) => Ok(ReplicaRole::InSync),
        Ok(api::ReplicaRole::Leaving) => Ok(ReplicaRole::Leaving),
        Ok(api::ReplicaRole::Rebuilding) => Ok(ReplicaRole::Rebuilding),
        Ok(api::ReplicaRole::OutOfSync) => Ok(ReplicaRole::OutOfSync),
        Ok(api::ReplicaRole::Unspecified) | Err(_) => {
            Err(WireError::Unknown { field: "replicas.role", value })
        }
    }
}

fn encode_replica(replica: &Replica) -> api::Replica {
    let (health, problem) = encode_health(&replica.health);
    api::Replica {
        id: replica.id.0,
        placement: Some(encode_placement(&replica.placement)),
        role: encode_role(replica.role).into(),
        health: health.into(),
        problem,
        rebuild_percent: replica.progress.map(u32::from),
        failure: replica.failure.clone(),
        in_sync_until: replica.in_sync_until.map(|version| version.0),
    }
}

fn decode_replica(replica: api::Replica) -> Result<Replica, WireError> {
    Ok(Replica {
        id: ReplicaId(replica.id),
        placement: decode_placement(required("replicas.placement", replica.placement)?)?,
        role: decode_role(replica.role)?,
        health: decode_health(replica.health, replica.problem)?,
        progress: replica
            .rebuild_percent
            .map(|percent| at_most("replicas.rebuild_percent", percent, 100))
            .transpose()?,
        failure: replica.failure,
        in_sync_until: replica.in_sync_until.map(SetVersion),
        internal: ReplicaInternal::default(),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use basalt_model::{Placement, Problem, VolumeHealth};

    use super::*;

    pub(crate) fn policy() -> ReplicaPolicy {
        ReplicaPolicy {
            spread_label: Some("rack".into()),
            replace_after: Some(RunningTime(2)),
            follow_pod: true,
            group: "shop/data-db".parse().ok(),
            pinned_node: "n3".parse().ok(),
            rebuild_bandwidth: Some(Bytes(3)),
        }
    }

    pub(crate) fn replication() -> Replication {
        let problem = |reason: &str| Some(Problem { reason: reason.into(), message: "m".into() });
        let roles =
            [ReplicaRole::InSync, ReplicaRole::Leaving, ReplicaRole::Rebuilding, ReplicaRole::OutOfSync];
        let replica = |(id, role)| Replica {
            id: ReplicaId(id),
            placement: Placement { node: format!("n{id}").parse().unwrap(), pool: "p".parse().unwrap() },
            role,
            health: VolumeHealth::Faulted { reason: "R".into(), message: "m".into() },
            progress: Some(0),
            failure: Some("f".into()),
            in_sync_until: Some(SetVersion(5)),
            internal: ReplicaInternal::default(),
        };
        Replication {
            replicas: (1..).zip(roles).map(replica).collect(),
            target: Some(ReplicaId(2)),
            set_version: SetVersion(6),
            block_size: Some(512),
            served_size: Bytes(7),
            last_move: problem("A"),
            misplaced: problem("B"),
            cut_link: problem("C"),
            link_key_expired: true,
            internal: ReplicationInternal::default(),
        }
    }

    #[test]
    fn repair_policies_round_trip() {
        let policy = RepairPolicy { rebuild_bandwidth: Some(Bytes(3)), ..RepairPolicy::default() };
        assert_eq!(decode_repair(encode_repair(policy)), policy);
    }
}
