//! Messages between daemons and the leader: desired state one way, reports the other.

pub mod delta;
mod newer;
pub mod partial;
mod replication;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use basalt_desired::{
    AllowedHosts, AttachedHosts, Content, Cores, DesiredDisk, DesiredNode, DesiredPool, DesiredVolume,
    DiskReport, EXTENT_BYTES_DEFAULT, NodeReport, PoolReport, Problem, Provision, Renewal, Reservation,
    SocketReport, Tombstone, TrashedVolume, VolumeHealth, VolumeReport,
};
use basalt_ids::{ClusterId, Epoch, Generation, PurgeOrder, ReplicaId, Revision, VolumeId};
use basalt_model::{BootId, Bytes, Incarnation, NodeObserved, Report, TrashObserved};
use basalt_proto::{
    api,
    node::{self as proto, desired_state},
};
use uuid::Uuid;

use crate::attachment::{decode_host, encode_host};
use crate::enums::WireEnum;
use crate::node::{
    decode_addresses, decode_blank_disks, decode_layout, decode_listener, decode_pools, encode_layout,
    encode_listener,
};
use crate::policy::PolicyFields;
use crate::volume::{decode_epoch, decode_observed, encode_epoch};
use crate::{WireError, cache, decode_problem, keys, nvme, optional_uuid, required, socket, text, uuid};

/// Encodes a node's desired state. Its revision travels in the envelope of the message.
pub fn encode_desired(desired: &DesiredNode) -> proto::DesiredState {
    let trash = |order: &TrashedVolume| proto::TrashedVolume {
        volume_id: order.volume.to_string(),
        pool: order.pool.clone(),
        generation: order.generation.0,
        order: order.order.0,
    };
    let tombstone = |order: &Tombstone| api::VolumeTombstone {
        cluster_id: order.cluster.to_string(),
        volume_id: order.volume.to_string(),
        generation: order.generation.0,
        node: desired.node.clone(),
        pool: order.pool.clone(),
        replica: order.replica.map(|id| id.0),
    };
    let reservation = |(id, kept)| encode_reservation(Some(id), None, kept);
    proto::DesiredState {
        listeners: desired.listeners.iter().map(encode_listener).collect(),
        pools: desired.pools.iter().map(encode_pool).collect(),
        volumes: desired.volumes.iter().map(|volume| encode_volume(volume)).collect(),
        tombstones: desired.tombstones.iter().map(tombstone).collect(),
        cluster_id: desired.cluster.to_string(),
        incarnation: desired.revision.incarnation,
        node_name: desired.node.clone(),
        unsafe_no_iommu: desired.unsafe_no_iommu,
        allocate_by_chunk: desired.allocate_by_chunk,
        log_checksums: desired.log_checksums,
        foreign_pools: desired
            .foreign_pools
            .iter()
            .map(|(id, node)| (id.to_string(), node.clone()))
            .collect(),
        unchanged: Vec::new(),
        sockets: desired.sockets.iter().map(socket::encode_order).collect(),
        cores: desired.cores.as_ref().map(|cores| match cores {
            Cores::Count(count) => desired_state::Cores::CoreCount(*count),
            Cores::List(cores) => desired_state::Cores::CoreList(api::CoreList { cores: cores.clone() }),
        }),
        trash: desired.trash.iter().map(trash).collect(),
        reservations: desired
            .reservations
            .as_ref()
            .map(|kept| proto::KeptReservations { volumes: kept.iter().map(reservation).collect() }),
    }
}

/// Decodes a node's desired state. `index` is the revision in the message's envelope.
///
/// # Errors
/// [`WireError`] names the first field that makes no sense.
pub fn decode_desired(state: proto::DesiredState, index: u64) -> Result<DesiredNode, WireError> {
    let cluster = uuid("cluster_id", &state.cluster_id)?;
    let reservations = state.reservations.map(|kept| {
        let reservation = |kept: proto::VolumeReservation| {
            Ok((uuid("reservations.volume_id", &kept.volume_id)?, decode_reservation(kept)))
        };
        kept.volumes.into_iter().map(reservation).collect::<Result<BTreeMap<_, _>, _>>()
    });
    Ok(DesiredNode {
        cluster,
        node: state.node_name,
        revision: Revision { incarnation: state.incarnation, index },
        cores: state.cores.map(|cores| match cores {
            desired_state::Cores::CoreCount(count) => Cores::Count(count),
            desired_state::Cores::CoreList(list) => Cores::List(list.cores),
        }),
        listeners: state.listeners.iter().map(decode_listener).collect::<Result<_, _>>()?,
        pools: state.pools.into_iter().map(decode_pool).collect::<Result<_, _>>()?,
        volumes: state.volumes.into_iter().map(decode_volume).collect::<Result<_, _>>()?,
        tombstones: state.tombstones.into_iter().map(decode_tombstone).collect::<Result<_, _>>()?,
        trash: state.trash.into_iter().map(|order| decode_trash(cluster, order)).collect::<Result<_, _>>()?,
        reservations: reservations.transpose()?,
        unsafe_no_iommu: state.unsafe_no_iommu,
        allocate_by_chunk: state.allocate_by_chunk,
        log_checksums: state.log_checksums,
        foreign_pools: (state.foreign_pools.into_iter())
            .map(|(id, node)| uuid("foreign_pools", &id).map(|id| (id, node)))
            .collect::<Result<_, _>>()?,
        sockets: state.sockets.into_iter().map(socket::decode_order).collect::<Result<_, _>>()?,
        former_access: BTreeMap::new(),
    })
}

fn encode_pool(pool: &DesiredPool) -> proto::DesiredPool {
    proto::DesiredPool {
        name: pool.name.clone(),
        disks: pool.disks.iter().map(|disk| disk.path.clone()).collect(),
        id: text(pool.id.as_ref()),
        layout: encode_layout(pool.layout).into(),
        driver: nvme::encode_driver(pool.driver),
        allocation_unit_bytes: pool.extent_bytes,
        cache: pool.cache.as_ref().map(cache::encode_desired),
        may_shrink: pool.may_shrink,
        renewal: pool.renewal.map(|renewal| match renewal {
            Renewal::Proposed => proto::desired_pool::Renewal::Proposed(true),
            Renewal::Replaces(id) => proto::desired_pool::Renewal::Replaces(id.to_string()),
        }),
    }
}

fn decode_pool(pool: proto::DesiredPool) -> Result<DesiredPool, WireError> {
    // Only a person at the node allows foreign data to be overwritten, by wiping the disk.
    let disk = |path| DesiredDisk { path, overwrite_foreign_data: false };
    Ok(DesiredPool {
        id: optional_uuid("pools.id", &pool.id)?,
        layout: decode_layout(pool.layout()),
        driver: nvme::decode_driver("pools.driver", pool.driver)?,
        extent_bytes: match pool.allocation_unit_bytes {
            0 => EXTENT_BYTES_DEFAULT,
            bytes => bytes,
        },
        renewal: match &pool.renewal {
            Some(proto::desired_pool::Renewal::Proposed(is)) => is.then_some(Renewal::Proposed),
            Some(proto::desired_pool::Renewal::Replaces(id)) => {
                Some(Renewal::Replaces(uuid("pools.replaces", id)?))
            }
            None => None,
        },
        may_shrink: pool.may_shrink,
        name: pool.name,
        disks: pool.disks.into_iter().map(disk).collect(),
        former: Vec::new(),
        checkpoint: 0,
        cache: pool.cache.map(cache::decode_desired).transpose()?,
        former_cache: Vec::new(),
        newer: None,
        refuses_renewal: false,
    })
}

fn encode_volume(volume: &DesiredVolume) -> proto::DesiredVolume {
    let (snapshot_of, restored_from) = match volume.content {
        Content::Blank | Content::Imported { .. } => (None, None),
        Content::SnapshotOf(origin) => (Some(origin), None),
        Content::RestoredFrom(snapshot) => (None, Some(snapshot)),
    };
    let PolicyFields { policy, read_only, iscsi } = PolicyFields::of(volume.policy.clone());
    proto::DesiredVolume {
        id: volume.id.to_string(),
        pool: volume.pool.clone(),
        size_bytes: volume.size,
        generation: volume.generation.0,
        epoch: Some(encode_epoch(volume.epoch)),
        provision: volume.provision.encode().into(),
        identity: Some(api::VolumeIdentity {
            nqn: volume.nqn.clone(),
            nsid: volume.nsid,
            uuid: Uuid::from_bytes(volume.uuid).to_string(),
            nguid: volume.nguid.to_vec(),
            serial: volume.serial.clone(),
        }),
        allowed_hosts: match &volume.allowed_hosts {
            AllowedHosts::Any => vec![ANY_HOST.to_owned()],
            AllowedHosts::Listed(hosts) => hosts.iter().cloned().collect(),
        },
        serve: volume.serve,
        expendable: volume.expendable,
        in_backup: volume.in_backup,
        provenance: volume.provenance.as_ref().map(newer::encode_provenance),
        thin: volume.thin,
        snapshot_of: text(snapshot_of.as_ref()),
        import_base: match volume.content {
            Content::Imported { base } => Some(text(base.as_ref())),
            _ => None,
        },
        key: volume.key.as_ref().map(keys::encode_wrapped),
        restored_from: text(restored_from.as_ref()),
        name: volume.name.clone(),
        claim: volume.claim.clone(),
        attached_hosts: volume.attached.hosts.iter().map(encode_host).collect(),
        attached_revision: volume.attached.revision,
        proofs: crate::secrets::encode(&volume.attached.secrets, &volume.attached.logins),
        read_only: read_only.unwrap_or_default(),
        iscsi: iscsi.unwrap_or_default(),
        policy,
        replication: volume.replication.as_ref().map(replication::encode_order),
    }
}

/// Entry of a list of hosts that stands for every host.
const ANY_HOST: &str = "*";

fn decode_volume(volume: proto::DesiredVolume) -> Result<DesiredVolume, WireError> {
    let provision = Provision::decode("volumes.provision", volume.provision)?;
    let snapshot_of = optional_uuid("volumes.snapshot_of", &volume.snapshot_of)?;
    let restored_from = optional_uuid("volumes.restored_from", &volume.restored_from)?;
    let content = match (snapshot_of, restored_from) {
        (None, None) => Content::Blank,
        (Some(origin), None) => Content::SnapshotOf(origin),
        (None, Some(snapshot)) => Content::RestoredFrom(snapshot),
        (Some(_), Some(_)) => return Err(WireError::Range { field: "volumes.restored_from" }),
    };
    let content = match (content, &volume.import_base) {
        (content, None) => content,
        (Content::Blank, Some(base)) => {
            Content::Imported { base: optional_uuid("volumes.import_base", base)? }
        }
        (_, Some(_)) => return Err(WireError::Range { field: "volumes.import_base" }),
    };
    let identity = required("volumes.identity", volume.identity)?;
    let nguid =
        identity.nguid.try_into().map_err(|_| WireError::Range { field: "volumes.identity.nguid" })?;
    let policy =
        PolicyFields { policy: volume.policy, read_only: Some(volume.read_only), iscsi: Some(volume.iscsi) };
    let (secrets, logins) = crate::secrets::decode(volume.proofs)?;
    Ok(DesiredVolume {
        id: uuid("volumes.id", &volume.id)?,
        generation: Generation(volume.generation),
        epoch: decode_epoch(required("volumes.epoch", volume.epoch)?),
        name: if volume.name.is_empty() { volume.id } else { volume.name },
        claim: volume.claim,
        pool: volume.pool,
        size: volume.size_bytes,
        key: volume.key.map(keys::decode_wrapped).transpose()?,
        thin: volume.thin,
        policy: policy.into_policy()?,
        content,
        provision,
        nqn: identity.nqn,
        nsid: identity.nsid,
        uuid: uuid::<Uuid>("volumes.identity.uuid", &identity.uuid)?.into_bytes(),
        nguid,
        serial: identity.serial,
        replication: volume.replication.map(replication::decode_order).transpose()?,
        attached: AttachedHosts {
            revision: volume.attached_revision,
            hosts: volume.attached_hosts.into_iter().map(decode_host).collect::<Result<_, _>>()?,
            logins,
            secrets,
        },
        serve: volume.serve,
        expendable: volume.expendable,
        in_backup: volume.in_backup,
        provenance: volume.provenance.map(newer::decode_provenance).transpose()?,
        allowed_hosts: match volume.allowed_hosts.iter().any(|host| host == ANY_HOST) {
            true => AllowedHosts::Any,
            false => AllowedHosts::Listed(volume.allowed_hosts.into_iter().collect()),
        },
    })
}

fn decode_tombstone(tombstone: api::VolumeTombstone) -> Result<Tombstone, WireError> {
    Ok(Tombstone {
        cluster: uuid("tombstones.cluster_id", &tombstone.cluster_id)?,
        volume: uuid("tombstones.volume_id", &tombstone.volume_id)?,
        generation: Generation(tombstone.generation),
        pool: tombstone.pool,
        replica: tombstone.replica.map(ReplicaId),
    })
}

fn decode_trash(cluster: ClusterId, order: proto::TrashedVolume) -> Result<TrashedVolume, WireError> {
    Ok(TrashedVolume {
        cluster,
        volume: uuid("trash.volume_id", &order.volume_id)?,
        generation: Generation(order.generation),
        pool: order.pool,
        order: PurgeOrder(order.order),
    })
}

fn encode_reservation(
    id: Option<&VolumeId>,
    epoch: Option<Epoch>,
    kept: &Reservation,
) -> proto::VolumeReservation {
    proto::VolumeReservation {
        volume_id: text(id),
        epoch: epoch.map(encode_epoch),
        life: kept.life,
        number: kept.number,
        state: kept.state.clone(),
    }
}

fn decode_reservation(kept: proto::VolumeReservation) -> Reservation {
    Reservation { life: kept.life, number: kept.number, state: kept.state }
}

/// Encodes the report of the node of this name.
pub fn encode_report(node: &str, report: &NodeReport) -> proto::NodeReport {
    proto::NodeReport {
        partial: false,
        gone: Vec::new(),
        observed_revision: report.revision.index,
        observed_incarnation: report.revision.incarnation,
        pools: report.pools.iter().map(encode_pool_report).collect(),
        endpoints: report.endpoints.iter().map(SocketAddr::to_string).collect(),
        rdma_endpoints: report.rdma_endpoints.iter().map(SocketAddr::to_string).collect(),
        portals: report.portals.iter().map(SocketAddr::to_string).collect(),
        sockets: report.sockets.iter().map(encode_socket_report).collect(),
        problems: report.problems.iter().map(encode_problem).collect(),
        blank_disks: report.blank_disks.clone(),
        vacant_disks: crate::vacant::encode(&report.vacant_disks),
        unlisted: report.unlisted.iter().map(replication::encode_unlisted).collect(),
        unlisted_keys: report.unlisted_keys.iter().map(keys::encode_wrapped).collect(),
        space: report.space.iter().map(crate::space::encode_report).collect(),
        newer: report.newer.iter().map(newer::encode_copy).collect(),
        volumes: report
            .volumes
            .iter()
            .map(|volume| encode_volume_report(node, volume, &report.rdma_endpoints))
            .collect(),
        deleted: report
            .deleted
            .iter()
            .map(|deleted| proto::DeletedVolume {
                volume_id: deleted.id.to_string(),
                generation: deleted.generation.0,
            })
            .collect(),
        trash: report
            .trash
            .iter()
            .map(|trash| proto::TrashReport {
                volume_id: trash.id.to_string(),
                generation: trash.generation.0,
                purged: trash.purged,
                reclaimable_bytes: trash.reclaimable,
            })
            .collect(),
        reservations: report
            .reservations
            .iter()
            .map(|(id, (epoch, wanted))| encode_reservation(Some(id), Some(*epoch), wanted))
            .collect(),
    }
}

fn encode_problem(problem: &Problem) -> api::Problem {
    api::Problem { reason: problem.reason.to_string(), message: problem.message.clone() }
}

fn encode_socket_report(socket: &SocketReport) -> (String, api::SocketStatus) {
    let problem = socket.problem.as_ref().map(encode_problem);
    (
        socket.volume.to_string(),
        api::SocketStatus { path: socket.path.clone(), connected: socket.connected, problem },
    )
}

fn encode_pool_report(pool: &PoolReport) -> api::PoolStatus {
    let disk = |disk: &DiskReport| api::DiskStatus {
        path: disk.path.clone(),
        health: disk.health.encode().into(),
        capacity_bytes: disk.capacity,
        problem: disk.problem.as_ref().map(encode_problem),
        nvme: disk.nvme.as_ref().map(nvme::encode),
    };
    api::PoolStatus {
        name: pool.name.clone(),
        id: text(pool.id.as_ref()),
        health: pool.health.encode().into(),
        capacity_bytes: pool.capacity,
        used_bytes: pool.used,
        block_size_bytes: pool.block_size,
        reclaimable_bytes: pool.reclaimable,
        expected_id: String::new(),
        cache: pool.cache.as_ref().map(cache::encode_report),
        foreign_id: text(pool.foreign_id.as_ref()),
        allocation_unit_bytes: pool.allocation_unit,
        disks: pool.disks.iter().map(disk).collect(),
        problem: pool.problem.as_ref().map(encode_problem),
    }
}

fn encode_volume_report(
    node: &str,
    volume: &VolumeReport,
    rdma_endpoints: &[SocketAddr],
) -> proto::VolumeReport {
    let (health, problem) = match &volume.health {
        VolumeHealth::Creating => (api::VolumeHealth::Creating, None),
        VolumeHealth::Online => (api::VolumeHealth::Online, None),
        VolumeHealth::Unavailable(problem) => (api::VolumeHealth::Unavailable, Some(problem)),
        VolumeHealth::Faulted(problem) => (api::VolumeHealth::Faulted, Some(problem)),
    };
    // The model derives the ANA states of a replicated volume from its mirror's report.
    let path = |address: &SocketAddr, transport: api::Transport| api::VolumePath {
        node: node.to_owned(),
        address: address.to_string(),
        ana_state: api::AnaState::Optimized.into(),
        transport: transport.into(),
    };
    let rdma_paths = if volume.paths.is_empty() { &[] } else { rdma_endpoints };
    let observed = api::VolumeObserved {
        health: health.into(),
        problem: problem.map(encode_problem),
        size_bytes: volume.size,
        generation: volume.generation.0,
        allocated_bytes: Some(volume.allocated),
        shortfall: volume.shortfall.as_ref().map(encode_problem),
        refused_host: volume.refused_host.clone().unwrap_or_default(),
        attached_revision: volume.attached_revision,
        integrity: volume.integrity.as_ref().map(crate::integrity::encode_report),
        paths: volume.paths.iter().map(|address| path(address, api::Transport::Tcp)).collect(),
        rdma_paths: rdma_paths.iter().map(|address| path(address, api::Transport::Rdma)).collect(),
        portals: volume.portals.iter().map(|address| path(address, api::Transport::Iscsi)).collect(),
    };
    let replica = volume.replica.as_ref().map(replication::encode_report);
    proto::VolumeReport { id: volume.id.to_string(), observed: Some(observed), replica }
}

/// Decodes a node's report. `version` and `boot` are those of the session's hello.
///
/// # Errors
/// [`WireError`] names the first field that makes no sense.
pub fn decode_report(report: proto::NodeReport, version: &str, boot: BootId) -> Result<Report, WireError> {
    let mut volumes = BTreeMap::new();
    for volume in report.volumes {
        let mut observed = decode_observed(required("report.volumes.observed", volume.observed)?)?;
        observed.replica = volume.replica.map(replication::decode_report).transpose()?.map(Into::into);
        let id = uuid("report.volumes.id", &volume.id)?;
        if volumes.insert(id, observed).is_some() {
            return Err(WireError::Duplicate { field: "report.volumes", key: volume.id });
        }
    }
    let mut deleted = BTreeMap::new();
    for volume in report.deleted {
        deleted.insert(uuid("report.deleted.volume_id", &volume.volume_id)?, volume.generation);
    }
    let mut reservations = BTreeMap::new();
    for wanted in report.reservations {
        let id = uuid("report.reservations.volume_id", &wanted.volume_id)?;
        let epoch = decode_epoch(required("report.reservations.epoch", wanted.epoch)?);
        reservations.insert(id, (epoch, decode_reservation(wanted)));
    }
    let mut trash = BTreeMap::new();
    for seen in report.trash {
        let (generation, purged) = (seen.generation, seen.purged);
        let reclaimable = Bytes(seen.reclaimable_bytes);
        let id = uuid("report.trash.volume_id", &seen.volume_id)?;
        trash.insert(id, TrashObserved { generation, purged, reclaimable });
    }
    Ok(Report {
        full: !report.partial,
        gone: report.gone.iter().map(|id| uuid("report.gone", id)).collect::<Result<_, _>>()?,
        revision: basalt_model::Revision(report.observed_revision),
        observed: Some(NodeObserved {
            version: version.to_owned(),
            boot: Some(boot),
            pools: decode_pools(report.pools)?,
            endpoints: decode_addresses("report.endpoints", &report.endpoints)?,
            rdma_endpoints: decode_addresses("report.rdma_endpoints", &report.rdma_endpoints)?,
            portals: decode_addresses("report.portals", &report.portals)?,
            sockets: socket::decode(report.sockets, uuid)?,
            problems: report.problems.into_iter().map(decode_problem).collect(),
            blank_disks: decode_blank_disks(&report.blank_disks)?,
            vacant_disks: crate::vacant::decode(report.vacant_disks),
            incarnation: (report.observed_incarnation > 1)
                .then_some(Incarnation(report.observed_incarnation)),
            unlisted_keys: report
                .unlisted_keys
                .into_iter()
                .map(keys::decode_wrapped)
                .collect::<Result<_, _>>()?,
            unlisted: report
                .unlisted
                .into_iter()
                .map(replication::decode_unlisted)
                .collect::<Result<_, _>>()?,
        }),
        volumes,
        deleted,
        reservations,
        trash,
        space: report.space.into_iter().map(crate::space::decode_report).collect::<Result<_, _>>()?,
        newer: report.newer.into_iter().map(newer::decode_copy).collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod tests;
