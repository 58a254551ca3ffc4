//! Desired state and reports of replicas.

use std::collections::BTreeSet;

use basalt_desired::{
    AttachedHosts, DesiredReplica, DesiredReplication, HostAccess, LinkKey, MirrorPhase, MirrorReport,
    ReplicaReport, SetRequest, StoredSet, UnlistedReplica,
};
use basalt_ids::{ReplicaId, SetVersion, VolumeId};
use basalt_proto::node as proto;

use super::{decode_reservation, encode_reservation};
use crate::attachment::{decode_host, encode_host};
use crate::enums::WireEnum;
use crate::node::decode_addresses;
use crate::replicas::{decode_role, encode_role};
use crate::volume::{decode_epoch, encode_epoch};
use crate::{WireError, at_most, required, secrets, uuid};

pub(super) fn encode_order(order: &DesiredReplication) -> proto::DesiredReplication {
    let replica = |replica: &DesiredReplica| proto::DesiredReplica {
        id: replica.id.0,
        node: replica.node.clone(),
        addresses: replica.addresses.iter().map(ToString::to_string).collect(),
        rdma_addresses: replica.rdma_addresses.iter().map(ToString::to_string).collect(),
        slot: replica.slot.into(),
        role: encode_role(replica.role).into(),
    };
    proto::DesiredReplication {
        local: order.local.0,
        target: order.target.map(|id| id.0),
        set_version: order.set_version.0,
        replicas: order.replicas.iter().map(replica).collect(),
        block_size_bytes: order.block_size,
        served_size_bytes: order.served_size,
        key: order.key.0.to_vec(),
        authenticated: order.authenticated,
        write_through: order.write_through,
        has_replacement: order.has_replacement,
        rebuild_bytes_per_second: order.rebuild_bandwidth,
        snapshots_to_take: order.snapshots_to_take.iter().map(ToString::to_string).collect(),
        snapshots: order.snapshots.iter().map(|(id, holders)| encode_holders(*id, holders)).collect(),
    }
}

pub(super) fn decode_order(order: proto::DesiredReplication) -> Result<DesiredReplication, WireError> {
    if order.replicas.len() > ReplicaId::PER_VOLUME_MAX || !order.replicas.is_sorted_by(|a, b| a.id < b.id) {
        return Err(WireError::Range { field: "replication.replicas" });
    }
    let listed = |field, id| {
        order
            .replicas
            .iter()
            .any(|replica| replica.id == id)
            .then_some(ReplicaId(id))
            .ok_or(WireError::Range { field })
    };
    let to_take = order.snapshots_to_take.iter().map(|id| uuid("replication.snapshots_to_take", id));
    Ok(DesiredReplication {
        local: listed("replication.local", order.local)?,
        target: order.target.map(|id| listed("replication.target", id)).transpose()?,
        set_version: SetVersion(order.set_version),
        replicas: order.replicas.into_iter().map(decode_replica).collect::<Result<_, _>>()?,
        block_size: block_size("replication.block_size_bytes", order.block_size_bytes)?,
        served_size: order.served_size_bytes,
        write_through: order.write_through,
        has_replacement: order.has_replacement,
        key: LinkKey(order.key.try_into().map_err(|_| WireError::Range { field: "replication.key" })?),
        authenticated: order.authenticated,
        rebuild_bandwidth: order.rebuild_bytes_per_second,
        snapshots_to_take: to_take.collect::<Result<_, _>>()?,
        snapshots: order.snapshots.into_iter().map(decode_holders).collect::<Result<_, _>>()?,
    })
}

pub(super) fn encode_report(report: &ReplicaReport) -> proto::ReplicaReport {
    proto::ReplicaReport {
        id: report.id.0,
        block_size_bytes: report.block_size,
        silent_target: report.silent_target.map(encode_epoch),
        hosts: report.hosts.iter().cloned().collect(),
        write_through: report.write_through,
        silent_hosts: report.silent_hosts.iter().cloned().collect(),
        mirror: report.mirror.as_ref().map(encode_mirror),
        copied_percent: report.copied_percent.map(u32::from),
        stored: report.stored.as_ref().map(|stored| proto::StoredSet {
            epoch: Some(encode_epoch(stored.epoch)),
            version: stored.version.0,
            members: stored.members.iter().map(|id| id.0).collect(),
            named: stored.named.iter().map(|id| id.0).collect(),
            access: stored.access.as_ref().map(|access| proto::HostAccess {
                reservation: Some(encode_reservation(None, None, &access.reservation)),
                attached_hosts: access.attached.hosts.iter().map(encode_host).collect(),
                attached_revision: access.attached.revision,
                proofs: secrets::encode(&access.attached.secrets, &access.attached.logins),
            }),
        }),
    }
}

pub(super) fn decode_report(report: proto::ReplicaReport) -> Result<ReplicaReport, WireError> {
    Ok(ReplicaReport {
        id: ReplicaId(report.id),
        block_size: block_size("replica.block_size_bytes", report.block_size_bytes)?,
        silent_target: report.silent_target.map(decode_epoch),
        hosts: report.hosts.into_iter().collect(),
        write_through: report.write_through,
        silent_hosts: report.silent_hosts.into_iter().collect(),
        mirror: report.mirror.map(decode_mirror).transpose()?,
        copied_percent: report
            .copied_percent
            .map(|percent| at_most("replica.copied_percent", percent, 100))
            .transpose()?,
        stored: report.stored.map(decode_stored).transpose()?,
    })
}

fn decode_replica(replica: proto::DesiredReplica) -> Result<DesiredReplica, WireError> {
    Ok(DesiredReplica {
        id: ReplicaId(replica.id),
        node: replica.node,
        addresses: decode_addresses("replicas.addresses", &replica.addresses)?,
        rdma_addresses: decode_addresses("replicas.rdma_addresses", &replica.rdma_addresses)?,
        slot: at_most("replicas.slot", replica.slot, DesiredReplica::SLOTS - 1)?,
        role: decode_role(replica.role)?,
    })
}

fn encode_mirror(mirror: &MirrorReport) -> proto::MirrorReport {
    proto::MirrorReport {
        epoch: Some(encode_epoch(mirror.epoch)),
        phase: mirror.phase.encode().into(),
        stored_version: mirror.stored_version.0,
        request: mirror.request.as_ref().map(|request| proto::SetRequest {
            from_version: request.from.0,
            members: request.members.iter().map(|id| id.0).collect(),
        }),
        rebuild_percent: mirror.rebuilds.iter().map(|(id, percent)| (id.0, u32::from(*percent))).collect(),
        failures: mirror.failures.iter().map(|(id, why)| (id.0, why.clone())).collect(),
        snapshots: mirror.snapshots.iter().map(|(id, holders)| encode_holders(*id, holders)).collect(),
        awaited: mirror.awaited.iter().map(|id| id.0).collect(),
    }
}

fn decode_mirror(mirror: proto::MirrorReport) -> Result<MirrorReport, WireError> {
    let phase = MirrorPhase::decode("mirror.phase", mirror.phase)?;
    if mirror.request.as_ref().is_some_and(|request| request.members.is_empty()) {
        return Err(WireError::Missing { field: "mirror.request.members" });
    }
    let progress = |(id, percent)| Ok((ReplicaId(id), at_most("mirror.rebuild_percent", percent, 100)?));
    Ok(MirrorReport {
        epoch: decode_epoch(required("mirror.epoch", mirror.epoch)?),
        phase,
        stored_version: SetVersion(mirror.stored_version),
        request: mirror.request.map(|request| SetRequest {
            from: SetVersion(request.from_version),
            members: request.members.into_iter().map(ReplicaId).collect(),
        }),
        rebuilds: mirror.rebuild_percent.into_iter().map(progress).collect::<Result<_, WireError>>()?,
        failures: mirror.failures.into_iter().map(|(id, why)| (ReplicaId(id), why)).collect(),
        snapshots: mirror.snapshots.into_iter().map(decode_holders).collect::<Result<_, _>>()?,
        awaited: mirror.awaited.into_iter().map(ReplicaId).collect(),
    })
}

fn decode_stored(stored: proto::StoredSet) -> Result<StoredSet, WireError> {
    Ok(StoredSet {
        epoch: decode_epoch(required("replica.stored.epoch", stored.epoch)?),
        version: SetVersion(stored.version),
        members: stored.members.into_iter().map(ReplicaId).collect(),
        named: stored.named.into_iter().map(ReplicaId).collect(),
        access: stored.access.map(decode_access).transpose()?,
    })
}

fn decode_access(access: proto::HostAccess) -> Result<HostAccess, WireError> {
    let hosts = access.attached_hosts.into_iter().map(decode_host).collect::<Result<_, _>>()?;
    let (secrets, logins) = secrets::decode(access.proofs)?;
    Ok(HostAccess {
        reservation: decode_reservation(required("replica.stored.access.reservation", access.reservation)?),
        attached: AttachedHosts { revision: access.attached_revision, hosts, logins, secrets },
    })
}

pub(super) fn encode_unlisted(
    (volume, found): (&VolumeId, &UnlistedReplica),
) -> (String, proto::UnlistedReplica) {
    let UnlistedReplica { pool, id, block_size, size } = found.clone();
    (
        volume.to_string(),
        proto::UnlistedReplica { pool, id: id.0, block_size_bytes: block_size, size_bytes: size },
    )
}

pub(super) fn decode_unlisted(
    (volume, found): (String, proto::UnlistedReplica),
) -> Result<(VolumeId, UnlistedReplica), WireError> {
    let proto::UnlistedReplica { pool, id, block_size_bytes, size_bytes } = found;
    block_size("report.unlisted.block_size_bytes", Some(block_size_bytes))?;
    // Later ids are counted on from this one.
    let id = (id <= u32::MAX / 2)
        .then_some(ReplicaId(id))
        .ok_or(WireError::Range { field: "report.unlisted.id" })?;
    let found = UnlistedReplica { pool, id, block_size: block_size_bytes, size: size_bytes };
    Ok((uuid("report.unlisted", &volume)?, found))
}

fn encode_holders(snapshot: VolumeId, holders: &BTreeSet<ReplicaId>) -> proto::SnapshotHolders {
    proto::SnapshotHolders {
        snapshot_id: snapshot.to_string(),
        replicas: holders.iter().map(|id| id.0).collect(),
    }
}

fn decode_holders(holders: proto::SnapshotHolders) -> Result<(VolumeId, BTreeSet<ReplicaId>), WireError> {
    Ok((
        uuid("snapshots.snapshot_id", &holders.snapshot_id)?,
        holders.replicas.into_iter().map(ReplicaId).collect(),
    ))
}

fn block_size(field: &'static str, bytes: Option<u32>) -> Result<Option<u32>, WireError> {
    match bytes {
        Some(bytes) if bytes < 512 || !bytes.is_power_of_two() => Err(WireError::Range { field }),
        _ => Ok(bytes),
    }
}
