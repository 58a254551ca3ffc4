//! Volumes.

use basalt_model::{
    AllowedHosts, AnaState, Bytes, Epoch, Lifecycle, PathObserved, Placement, Problem, ProblemReason,
    ReclaimPolicy, Revision, Selector, Timestamp, Tombstone, Volume, VolumeChange, VolumeHealth,
    VolumeIdentity, VolumeName, VolumeObserved, VolumeSpec, VolumeState,
};
use basalt_proto::api;
use uuid::Uuid;

use super::enums::WireEnum;
use super::policy::PolicyFields;
use super::{
    WireError, address, attachment, decode_problem, encode_problem, integrity, name, optional_name,
    optional_uuid, replicas, required, revert, socket, text, uuid,
};

/// Encodes a volume.
pub fn encode(volume: &Volume) -> api::Volume {
    let (phase, problem) = encode_state(&volume.state);
    let tombstone = tombstone_of(&volume.lifecycle);
    api::Volume {
        id: volume.id.to_string(),
        name: volume.name.to_string(),
        spec: Some(encode_spec(&volume.spec)),
        status: Some(api::VolumeStatus {
            phase: phase.into(),
            problem,
            identity: Some(encode_identity(&volume.identity)),
            size_bytes: volume.size.0,
            footprint_bytes: volume.footprint.0,
            placement: Some(encode_placement(&volume.placement)),
            epoch: Some(encode_epoch(volume.epoch)),
            observed: volume.observed.as_ref().map(encode_observed),
            provisioned: volume.provisioned,
            attachments: Some(attachment::encode(&volume.attachments)),
            blank: volume.blank,
            node_problem: volume.node_problem.as_ref().map(encode_problem),
            integrity: volume.integrity.as_ref().map(integrity::encode),
            scrub_request: volume.scrub_request,
            sockets: socket::encode(&volume.sockets),
            replication: volume.replication.as_ref().map(|all| replicas::encode(&all.as_shown(volume.epoch))),
            released: volume.lifecycle == Lifecycle::Released,
            tombstone,
            restored_from: text(volume.restored_from.as_ref()),
        }),
        owner_uid: text(volume.uid.as_ref()),
        generation: volume.generation,
        created_at_ms: volume.created_at.0,
        created_revision: volume.created.0,
        modified_revision: volume.modified.0,
        claim_record: volume.claim_record.as_ref().map(|it| it.as_str().to_owned()).unwrap_or_default(),
        key_id: text(volume.key.as_ref()),
        reverts: volume.reverts.as_ref().map(revert::encode),
    }
}

/// Decodes a volume.
pub fn decode(volume: api::Volume) -> Result<Volume, WireError> {
    let status = required("status", volume.status)?;
    let state = decode_state(status.phase, status.problem)?;
    let lifecycle = decode_lifecycle(status.tombstone.as_ref(), status.released)?;
    Ok(Volume {
        id: uuid("id", &volume.id)?,
        name: name("name", &volume.name)?,
        uid: optional_name("owner_uid", &volume.owner_uid)?,
        spec: decode_spec(required("spec", volume.spec)?)?,
        size: Bytes(status.size_bytes),
        footprint: Bytes(status.footprint_bytes),
        identity: decode_identity(required("status.identity", status.identity)?)?,
        placement: decode_placement(required("status.placement", status.placement)?)?,
        restored_from: optional_uuid("status.restored_from", &status.restored_from)?,
        key: optional_uuid("key_id", &volume.key_id)?,
        epoch: decode_epoch(required("status.epoch", status.epoch)?),
        generation: volume.generation,
        lifecycle,
        state,
        observed: status.observed.map(decode_observed).transpose()?,
        provisioned: status.provisioned,
        attachments: attachment::decode(&status.attachments.unwrap_or_default())?,
        blank: status.blank,
        node_problem: status.node_problem.map(decode_problem),
        integrity: status.integrity.map(integrity::decode).transpose()?,
        scrub_request: status.scrub_request,
        claim_record: Some(volume.claim_record).filter(|record| !record.is_empty()).map(Into::into),
        reverts: volume.reverts.as_ref().map(revert::decode).transpose()?,
        sockets: socket::decode(status.sockets, name)?,
        replication: status.replication.map(replicas::decode).transpose()?,
        created_at: Timestamp(volume.created_at_ms),
        created: Revision(volume.created_revision),
        modified: Revision(volume.modified_revision),
    })
}

/// Encodes the derived state of a volume or snapshot.
pub(super) fn encode_state(state: &VolumeState) -> (api::VolumePhase, Option<api::Problem>) {
    match state {
        VolumeState::Creating => (api::VolumePhase::Creating, None),
        VolumeState::Online => (api::VolumePhase::Online, None),
        VolumeState::Degraded { reason, message } => {
            (api::VolumePhase::Degraded, Some(problem(reason, message)))
        }
        VolumeState::Unavailable { reason, message } => {
            (api::VolumePhase::Unavailable, Some(problem(reason, message)))
        }
        VolumeState::Faulted { reason, message } => {
            (api::VolumePhase::Faulted, Some(problem(reason, message)))
        }
        VolumeState::Released => (api::VolumePhase::Released, None),
        VolumeState::Deleting => (api::VolumePhase::Deleting, None),
    }
}

pub(super) fn decode_state(phase: i32, problem: Option<api::Problem>) -> Result<VolumeState, WireError> {
    let problem = decode_problem(problem.unwrap_or_default());
    Ok(match api::VolumePhase::try_from(phase) {
        Ok(api::VolumePhase::Creating) => VolumeState::Creating,
        Ok(api::VolumePhase::Online) => VolumeState::Online,
        Ok(api::VolumePhase::Degraded) => {
            VolumeState::Degraded { reason: problem.reason, message: problem.message }
        }
        Ok(api::VolumePhase::Unavailable) => {
            VolumeState::Unavailable { reason: problem.reason, message: problem.message }
        }
        Ok(api::VolumePhase::Faulted) => {
            VolumeState::Faulted { reason: problem.reason, message: problem.message }
        }
        Ok(api::VolumePhase::Released) => VolumeState::Released,
        Ok(api::VolumePhase::Deleting) => VolumeState::Deleting,
        Ok(api::VolumePhase::Unspecified) | Err(_) => {
            return Err(WireError::Unknown { field: "status.phase", value: phase });
        }
    })
}

pub(super) fn tombstone_of(lifecycle: &Lifecycle) -> Option<api::VolumeTombstone> {
    match lifecycle {
        Lifecycle::Deleting(tombstone) => Some(encode_tombstone(tombstone)),
        Lifecycle::Active | Lifecycle::Released => None,
    }
}

pub(super) fn decode_lifecycle(
    tombstone: Option<&api::VolumeTombstone>,
    released: bool,
) -> Result<Lifecycle, WireError> {
    Ok(match tombstone {
        Some(tombstone) => Lifecycle::Deleting(decode_tombstone(tombstone)?),
        None if released => Lifecycle::Released,
        None => Lifecycle::Active,
    })
}

pub(super) fn encode_placement(placement: &Placement) -> api::VolumePlacement {
    api::VolumePlacement { node: placement.node.to_string(), pool: placement.pool.to_string() }
}

pub(super) fn decode_placement(placement: api::VolumePlacement) -> Result<Placement, WireError> {
    Ok(Placement {
        node: name("status.placement.node", &placement.node)?,
        pool: name("status.placement.pool", &placement.pool)?,
    })
}

/// Encodes the specification of a volume.
pub fn encode_spec(spec: &VolumeSpec) -> api::VolumeSpec {
    let mut stated = VolumeChange::of_policy(spec.policy());
    stated.settings.checksums = spec.settings.checksums;
    let PolicyFields { policy, read_only, iscsi } = PolicyFields::encode(&stated);
    api::VolumeSpec {
        size_bytes: spec.size.0,
        replicas: spec.replicas.into(),
        replicas_rise: spec.replicas_rise,
        replica_policy: (!spec.replica_policy.is_default())
            .then(|| replicas::encode_policy(&spec.replica_policy)),
        thin: spec.thin,
        encrypted: spec.encrypted,
        allowed_hosts: encode_hosts(&spec.allowed_hosts),
        selector: Some(api::VolumeSelector {
            node: text(spec.selector.node.as_ref()),
            pool: text(spec.selector.pool.as_ref()),
            labels: spec.selector.labels.clone(),
            preferred_node: text(spec.selector.preferred.as_ref()),
        }),
        reclaim_policy: encode_reclaim(spec.reclaim).into(),
        namespace: text(spec.namespace.as_ref()),
        source_snapshot: text(spec.source.as_ref()),
        read_only: read_only.unwrap_or_default(),
        iscsi: iscsi.unwrap_or_default(),
        policy,
    }
}

/// Decodes the specification of a volume.
pub fn decode_spec(spec: api::VolumeSpec) -> Result<VolumeSpec, WireError> {
    let reclaim = decode_reclaim("spec.reclaim_policy", spec.reclaim_policy)?;
    let selector = spec.selector.unwrap_or_default();
    let policy =
        PolicyFields { policy: spec.policy, read_only: Some(spec.read_only), iscsi: Some(spec.iscsi) };
    Ok(VolumeSpec {
        size: Bytes(spec.size_bytes),
        replicas: spec.replicas.try_into().map_err(|_| WireError::Range { field: "spec.replicas" })?,
        replicas_rise: spec.replicas_rise,
        replica_policy: spec.replica_policy.map(replicas::decode_policy).transpose()?.unwrap_or_default(),
        thin: spec.thin,
        encrypted: spec.encrypted,
        allowed_hosts: decode_hosts("spec.allowed_hosts", &spec.allowed_hosts)?,
        selector: Selector {
            node: optional_name("spec.selector.node", &selector.node)?,
            pool: optional_name("spec.selector.pool", &selector.pool)?,
            labels: selector.labels,
            preferred: optional_name("spec.selector.preferred_node", &selector.preferred_node)?,
        },
        reclaim,
        namespace: optional_name("spec.namespace", &spec.namespace)?,
        source: optional_name("spec.source_snapshot", &spec.source_snapshot)?,
        ..VolumeSpec::default().merged(policy.decode()?)
    })
}

/// Encodes the request to change a volume.
pub fn encode_change(
    context: Option<api::MutationContext>,
    name: &VolumeName,
    change: &VolumeChange,
) -> api::UpdateVolumeRequest {
    let PolicyFields { policy, read_only, iscsi } = PolicyFields::encode(change);
    api::UpdateVolumeRequest {
        context,
        name: name.to_string(),
        allowed_hosts: change
            .allowed_hosts
            .as_ref()
            .map(|hosts| api::AllowedHosts { nqns: encode_hosts(hosts) }),
        reclaim_policy: change.reclaim.map(|reclaim| encode_reclaim(reclaim).into()),
        size_bytes: change.size.map(|size| size.0),
        replicas: change.replicas.map(u32::from),
        replica_policy: change.replica_policy.as_ref().map(replicas::encode_policy),
        read_only,
        iscsi,
        policy,
    }
}

/// Decodes the change in a request to change a volume.
pub fn decode_change(request: api::UpdateVolumeRequest) -> Result<VolumeChange, WireError> {
    let policy = PolicyFields { policy: request.policy, read_only: request.read_only, iscsi: request.iscsi };
    let count = request.replicas.map(u8::try_from).transpose();
    Ok(VolumeChange {
        allowed_hosts: request
            .allowed_hosts
            .map(|hosts| decode_hosts("allowed_hosts", &hosts.nqns))
            .transpose()?,
        reclaim: request.reclaim_policy.map(|value| decode_reclaim("reclaim_policy", value)).transpose()?,
        size: request.size_bytes.map(Bytes),
        replicas: count.map_err(|_| WireError::Range { field: "replicas" })?,
        replica_policy: request.replica_policy.map(replicas::decode_policy).transpose()?,
        ..policy.decode()?
    })
}

/// Encodes the hosts that may connect.
pub fn encode_hosts(hosts: &AllowedHosts) -> Vec<String> {
    hosts.0.iter().map(ToString::to_string).collect()
}

/// Decodes the hosts that may connect.
pub fn decode_hosts(field: &'static str, hosts: &[String]) -> Result<AllowedHosts, WireError> {
    hosts.iter().map(|host| name(field, host)).collect::<Result<_, _>>().map(AllowedHosts)
}

/// Encodes the reclaim policy.
pub fn encode_reclaim(reclaim: ReclaimPolicy) -> api::ReclaimPolicy {
    match reclaim {
        ReclaimPolicy::Delete => api::ReclaimPolicy::Delete,
        ReclaimPolicy::Retain => api::ReclaimPolicy::Retain,
    }
}

/// Decodes the reclaim policy.
pub fn decode_reclaim(field: &'static str, value: i32) -> Result<ReclaimPolicy, WireError> {
    match api::ReclaimPolicy::try_from(value) {
        Ok(api::ReclaimPolicy::Delete) => Ok(ReclaimPolicy::Delete),
        Ok(api::ReclaimPolicy::Retain) => Ok(ReclaimPolicy::Retain),
        Ok(api::ReclaimPolicy::Unspecified) | Err(_) => Err(WireError::Unknown { field, value }),
    }
}

/// Encodes the identity of a volume for hosts.
pub(crate) fn encode_identity(identity: &VolumeIdentity) -> api::VolumeIdentity {
    api::VolumeIdentity {
        nqn: identity.nqn.clone(),
        nsid: identity.nsid,
        uuid: identity.uuid.to_string(),
        nguid: identity.nguid.to_vec(),
        serial: identity.serial.clone(),
    }
}

pub(super) fn decode_identity(identity: api::VolumeIdentity) -> Result<VolumeIdentity, WireError> {
    Ok(VolumeIdentity {
        nqn: identity.nqn,
        nsid: identity.nsid,
        uuid: uuid::<Uuid>("status.identity.uuid", &identity.uuid)?,
        nguid: identity.nguid.try_into().map_err(|_| WireError::Range { field: "status.identity.nguid" })?,
        serial: identity.serial,
    })
}

/// Encodes an epoch.
pub fn encode_epoch(epoch: Epoch) -> api::Epoch {
    api::Epoch { incarnation: epoch.incarnation, counter: epoch.counter }
}

/// Decodes an epoch.
pub fn decode_epoch(epoch: api::Epoch) -> Epoch {
    Epoch { incarnation: epoch.incarnation, counter: epoch.counter }
}

/// Encodes the tombstone of a volume.
fn encode_tombstone(tombstone: &Tombstone) -> api::VolumeTombstone {
    api::VolumeTombstone {
        cluster_id: tombstone.cluster.to_string(),
        volume_id: tombstone.volume.to_string(),
        generation: tombstone.generation,
        node: tombstone.node.to_string(),
        pool: tombstone.pool.to_string(),
        replica: None,
    }
}

fn decode_tombstone(tombstone: &api::VolumeTombstone) -> Result<Tombstone, WireError> {
    Ok(Tombstone {
        cluster: uuid("tombstone.cluster_id", &tombstone.cluster_id)?,
        volume: uuid("tombstone.volume_id", &tombstone.volume_id)?,
        generation: tombstone.generation,
        node: name("tombstone.node", &tombstone.node)?,
        pool: name("tombstone.pool", &tombstone.pool)?,
    })
}

/// Encodes the last report about a volume.
pub fn encode_observed(observed: &VolumeObserved) -> api::VolumeObserved {
    let (health, problem) = encode_health(&observed.health);
    let path = |path: &PathObserved, transport: api::Transport| api::VolumePath {
        node: path.node.to_string(),
        address: path.address.to_string(),
        ana_state: path.ana.encode().into(),
        transport: transport.into(),
    };
    api::VolumeObserved {
        health: health.into(),
        problem,
        size_bytes: observed.size.0,
        generation: observed.generation,
        allocated_bytes: observed.allocated.map(|allocated| allocated.0),
        shortfall: observed.shortfall.as_ref().map(encode_problem),
        refused_host: observed.refused_host.clone().unwrap_or_default(),
        attached_revision: observed.attached_revision.map(|revision| revision.0),
        integrity: observed.integrity.as_ref().map(integrity::encode_report),
        paths: observed.paths.iter().map(|seen| path(seen, api::Transport::Tcp)).collect(),
        rdma_paths: observed.rdma_paths.iter().map(|seen| path(seen, api::Transport::Rdma)).collect(),
        portals: observed.portals.iter().map(|seen| path(seen, api::Transport::Iscsi)).collect(),
    }
}

/// Decodes the report about a volume.
pub fn decode_observed(observed: api::VolumeObserved) -> Result<VolumeObserved, WireError> {
    Ok(VolumeObserved {
        health: decode_health(observed.health, observed.problem)?,
        size: Bytes(observed.size_bytes),
        generation: observed.generation,
        allocated: observed.allocated_bytes.map(Bytes),
        shortfall: observed.shortfall.map(decode_problem),
        refused_host: Some(observed.refused_host).filter(|host| !host.is_empty()),
        attached_revision: observed.attached_revision.map(Revision),
        integrity: observed.integrity.map(integrity::decode_report).transpose()?,
        paths: observed.paths.iter().map(decode_path).collect::<Result<_, _>>()?,
        rdma_paths: observed.rdma_paths.iter().map(decode_path).collect::<Result<_, _>>()?,
        portals: observed.portals.iter().map(decode_path).collect::<Result<_, _>>()?,
        replica: None,
    })
}

pub(super) fn encode_health(health: &VolumeHealth) -> (api::VolumeHealth, Option<api::Problem>) {
    match health {
        VolumeHealth::Creating => (api::VolumeHealth::Creating, None),
        VolumeHealth::Online => (api::VolumeHealth::Online, None),
        VolumeHealth::Unavailable { reason, message } => {
            (api::VolumeHealth::Unavailable, Some(problem(reason, message)))
        }
        VolumeHealth::Faulted { reason, message } => {
            (api::VolumeHealth::Faulted, Some(problem(reason, message)))
        }
    }
}

pub(super) fn decode_health(value: i32, problem: Option<api::Problem>) -> Result<VolumeHealth, WireError> {
    let problem = required("observed.problem", problem.map(decode_problem));
    match api::VolumeHealth::try_from(value) {
        Ok(api::VolumeHealth::Creating) => Ok(VolumeHealth::Creating),
        Ok(api::VolumeHealth::Online) => Ok(VolumeHealth::Online),
        Ok(api::VolumeHealth::Unavailable) => {
            problem.map(|Problem { reason, message }| VolumeHealth::Unavailable { reason, message })
        }
        Ok(api::VolumeHealth::Faulted) => {
            problem.map(|Problem { reason, message }| VolumeHealth::Faulted { reason, message })
        }
        Ok(api::VolumeHealth::Unspecified) | Err(_) => {
            Err(WireError::Unknown { field: "observed.health", value })
        }
    }
}

fn decode_path(path: &api::VolumePath) -> Result<PathObserved, WireError> {
    Ok(PathObserved {
        node: name("observed.paths.node", &path.node)?,
        address: address("observed.paths.address", &path.address)?,
        ana: AnaState::decode("observed.paths.ana_state", path.ana_state)?,
    })
}

fn problem(reason: &ProblemReason, message: &str) -> api::Problem {
    api::Problem { reason: reason.to_string(), message: message.to_owned() }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use basalt_model::{ClusterId, VolumeId};

    use super::*;
    use crate::policy::tests::full_policy;

    fn volume(lifecycle: Lifecycle, state: VolumeState) -> Volume {
        let id = VolumeId::from_random(1);
        Volume {
            key: Some(basalt_model::KeyId::from_random(3)),
            id,
            name: "v1".parse().unwrap(),
            uid: None,
            spec: VolumeSpec {
                size: Bytes(10),
                replicas: 3,
                replicas_rise: true,
                replica_policy: replicas::tests::policy(),
                thin: true,
                encrypted: true,
                allowed_hosts: AllowedHosts(BTreeSet::from(["*".parse().unwrap()])),
                selector: Selector {
                    node: Some("n1".parse().unwrap()),
                    pool: None,
                    labels: BTreeMap::from([("k".into(), "v".into())]),
                    preferred: Some("n2".parse().unwrap()),
                },
                reclaim: ReclaimPolicy::Retain,
                source: Some("s1".parse().unwrap()),
                ..VolumeSpec::default().with_policy(full_policy())
            },
            size: Bytes(1 << 20),
            footprint: Bytes(4 << 20),
            identity: VolumeIdentity::of(id),
            placement: Placement { node: "n1".parse().unwrap(), pool: "p1".parse().unwrap() },
            restored_from: Some(VolumeId::from_random(8)),
            epoch: Epoch { incarnation: 2, counter: 3 },
            generation: 4,
            lifecycle,
            state,
            observed: Some(VolumeObserved {
                health: VolumeHealth::Unavailable { reason: "R".into(), message: "m".into() },
                size: Bytes(1 << 20),
                generation: 3,
                allocated: Some(Bytes(9)),
                shortfall: Some(Problem { reason: "PoolFull".into(), message: "m".into() }),
                refused_host: Some("nqn.2026-01.io.basalt:host".into()),
                attached_revision: Some(Revision(5)),
                integrity: Some(integrity::tests::report()),
                replica: None,
                paths: vec![PathObserved {
                    node: "n1".parse().unwrap(),
                    address: "10.0.0.1:4420".parse().unwrap(),
                    ana: AnaState::Inaccessible,
                }],
                rdma_paths: Vec::new(),
                portals: Vec::new(),
            }),
            provisioned: true,
            attachments: attachment::tests::attachments(),
            blank: true,
            scrub_request: Some(8),
            node_problem: Some(Problem { reason: "NodeShared".into(), message: "m".into() }),
            integrity: Some(integrity::tests::summary()),
            claim_record: Some("{}".into()),
            reverts: Some(reverts()),
            replication: Some(replicas::tests::replication()),
            created_at: Timestamp(5),
            created: Revision(6),
            modified: Revision(7),
            sockets: Default::default(),
        }
    }

    #[test]
    fn volumes_round_trip_in_every_state() {
        let tombstone = Tombstone {
            cluster: ClusterId::from_random(9),
            volume: VolumeId::from_random(1),
            generation: 4,
            node: "n1".parse().unwrap(),
            pool: "p1".parse().unwrap(),
        };
        let (reason, message) = (ProblemReason::from("R"), "m".to_owned());
        for (lifecycle, state) in [
            (Lifecycle::Active, VolumeState::Creating),
            (Lifecycle::Active, VolumeState::Online),
            (Lifecycle::Active, VolumeState::Degraded { reason: reason.clone(), message: message.clone() }),
            (
                Lifecycle::Active,
                VolumeState::Unavailable { reason: reason.clone(), message: message.clone() },
            ),
            (Lifecycle::Active, VolumeState::Faulted { reason, message }),
            (Lifecycle::Released, VolumeState::Released),
            (Lifecycle::Deleting(tombstone), VolumeState::Deleting),
        ] {
            let volume = volume(lifecycle, state);
            assert_eq!(decode(encode(&volume)).unwrap(), volume);
        }
    }

    #[test]
    fn changes_round_trip_whole_and_field_by_field() {
        let Volume { name, spec, .. } = volume(Lifecycle::Active, VolumeState::Online);
        for whole in [VolumeSpec::default().change_to(&spec), spec.change_to(&VolumeSpec::default())] {
            for change in whole.clone().split().chain([whole]) {
                assert_eq!(decode_change(encode_change(None, &name, &change)).unwrap(), change);
            }
        }
    }

    #[test]
    fn a_refusal_of_checksums_differs_from_the_default() {
        for checksums in [None, Some(false), Some(true)] {
            let spec = VolumeSpec::default().with_checksums(checksums);
            assert_eq!(decode_spec(encode_spec(&spec)).unwrap(), spec);
        }
    }

    #[test]
    fn foreign_input_is_refused_by_field() {
        let refused = |change: fn(&mut api::VolumeSpec), expected: &str| {
            let mut spec = encode_spec(&volume(Lifecycle::Active, VolumeState::Online).spec);
            change(&mut spec);
            assert_eq!(decode_spec(spec).unwrap_err().field(), expected);
        };
        refused(|spec| spec.replicas = 256, "spec.replicas");
        refused(|spec| spec.reclaim_policy = 0, "spec.reclaim_policy");
        refused(|spec| spec.allowed_hosts.push("a b".into()), "spec.allowed_hosts");
        refused(|spec| spec.selector.as_mut().unwrap().node = "N".into(), "spec.selector.node");
    }

    fn reverts() -> basalt_model::Reverts {
        basalt_model::Reverts {
            last: basalt_model::RevertRequest {
                volume: VolumeId::from_random(2),
                number: 3,
                action: basalt_model::RevertAction::Undo,
            },
            kept: Some(VolumeId::from_random(4)),
            history: VolumeId::from_random(5),
            earlier: vec![VolumeId::from_random(6)],
        }
    }
}
