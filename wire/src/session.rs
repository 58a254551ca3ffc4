//! Messages between daemons and the leader: desired state one way, reports the other.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use basalt_desired::{
    AllowedHosts, AttachedHosts, Content, Cores, DesiredDisk, DesiredNode, DesiredPool, DesiredVolume,
    DiskReport, EXTENT_BYTES_DEFAULT, NodeReport, PoolReport, Problem, Provision, Reservation, Tombstone,
    TrashedVolume, VolumeHealth, VolumeReport,
};
use basalt_ids::{ClusterId, Epoch, Generation, PurgeOrder, Revision, VolumeId};
use basalt_model::{BootId, Bytes, NodeObserved, Report, TrashObserved};
use basalt_proto::{
    api,
    node::{self as proto, desired_state},
};
use uuid::Uuid;

use crate::attachment::{decode_host, encode_host};
use crate::node::{
    decode_addresses, decode_blank_disks, decode_layout, decode_listener, decode_pools, encode_disk_health,
    encode_layout, encode_listener, encode_pool_health,
};
use crate::volume::{decode_epoch, decode_observed, encode_epoch};
use crate::{WireError, decode_problem, optional_uuid, required, text, uuid};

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
    };
    let reservation = |(id, kept)| encode_reservation(id, None, kept);
    proto::DesiredState {
        listeners: desired.listeners.iter().map(encode_listener).collect(),
        pools: desired.pools.iter().map(encode_pool).collect(),
        volumes: desired.volumes.iter().map(encode_volume).collect(),
        tombstones: desired.tombstones.iter().map(tombstone).collect(),
        cluster_id: desired.cluster.to_string(),
        incarnation: desired.revision.incarnation,
        node_name: desired.node.clone(),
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
    })
}

fn encode_pool(pool: &DesiredPool) -> proto::DesiredPool {
    proto::DesiredPool {
        name: pool.name.clone(),
        disks: pool.disks.iter().map(|disk| disk.path.clone()).collect(),
        id: text(pool.id.as_ref()),
        layout: encode_layout(pool.layout).into(),
        allocation_unit_bytes: pool.extent_bytes,
    }
}

fn decode_pool(pool: proto::DesiredPool) -> Result<DesiredPool, WireError> {
    // Only a person at the node allows foreign data to be overwritten, by wiping the disk.
    let disk = |path| DesiredDisk { path, overwrite_foreign_data: false };
    Ok(DesiredPool {
        id: optional_uuid("pools.id", &pool.id)?,
        layout: decode_layout(pool.layout()),
        extent_bytes: match pool.allocation_unit_bytes {
            0 => EXTENT_BYTES_DEFAULT,
            bytes => bytes,
        },
        name: pool.name,
        disks: pool.disks.into_iter().map(disk).collect(),
        former: Vec::new(),
        checkpoint: 0,
    })
}

fn encode_volume(volume: &DesiredVolume) -> proto::DesiredVolume {
    let (snapshot_of, restored_from) = match volume.content {
        Content::Blank => (None, None),
        Content::SnapshotOf(origin) => (Some(origin), None),
        Content::RestoredFrom(snapshot) => (None, Some(snapshot)),
    };
    proto::DesiredVolume {
        id: volume.id.to_string(),
        pool: volume.pool.clone(),
        size_bytes: volume.size,
        generation: volume.generation.0,
        epoch: Some(encode_epoch(volume.epoch)),
        provision: match volume.provision {
            Provision::Create => proto::Provision::Create,
            Provision::Expect => proto::Provision::Expect,
        }
        .into(),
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
        thin: volume.thin,
        snapshot_of: text(snapshot_of.as_ref()),
        restored_from: text(restored_from.as_ref()),
        name: volume.name.clone(),
        attached_hosts: volume.attached.hosts.iter().map(encode_host).collect(),
        attached_revision: volume.attached.revision,
        read_only: volume.read_only,
    }
}

/// Entry of a list of hosts that stands for every host.
const ANY_HOST: &str = "*";

fn decode_volume(volume: proto::DesiredVolume) -> Result<DesiredVolume, WireError> {
    let provision = match volume.provision() {
        proto::Provision::Create => Provision::Create,
        proto::Provision::Expect => Provision::Expect,
        proto::Provision::Unspecified => {
            return Err(WireError::Unknown { field: "volumes.provision", value: volume.provision });
        }
    };
    let snapshot_of = optional_uuid("volumes.snapshot_of", &volume.snapshot_of)?;
    let restored_from = optional_uuid("volumes.restored_from", &volume.restored_from)?;
    let content = match (snapshot_of, restored_from) {
        (None, None) => Content::Blank,
        (Some(origin), None) => Content::SnapshotOf(origin),
        (None, Some(snapshot)) => Content::RestoredFrom(snapshot),
        (Some(_), Some(_)) => return Err(WireError::Range { field: "volumes.restored_from" }),
    };
    let identity = required("volumes.identity", volume.identity)?;
    let nguid =
        identity.nguid.try_into().map_err(|_| WireError::Range { field: "volumes.identity.nguid" })?;
    Ok(DesiredVolume {
        id: uuid("volumes.id", &volume.id)?,
        generation: Generation(volume.generation),
        epoch: decode_epoch(required("volumes.epoch", volume.epoch)?),
        name: if volume.name.is_empty() { volume.id } else { volume.name },
        pool: volume.pool,
        size: volume.size_bytes,
        thin: volume.thin,
        read_only: volume.read_only,
        content,
        provision,
        nqn: identity.nqn,
        nsid: identity.nsid,
        uuid: uuid::<Uuid>("volumes.identity.uuid", &identity.uuid)?.into_bytes(),
        nguid,
        serial: identity.serial,
        replication: None,
        attached: AttachedHosts {
            revision: volume.attached_revision,
            hosts: volume.attached_hosts.into_iter().map(decode_host).collect::<Result<_, _>>()?,
        },
        serve: volume.serve,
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

fn encode_reservation(id: &VolumeId, epoch: Option<Epoch>, kept: &Reservation) -> proto::VolumeReservation {
    proto::VolumeReservation {
        volume_id: id.to_string(),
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
        observed_revision: report.revision.index,
        pools: report.pools.iter().map(encode_pool_report).collect(),
        endpoints: report.endpoints.iter().map(SocketAddr::to_string).collect(),
        problems: report.problems.iter().map(encode_problem).collect(),
        blank_disks: report.blank_disks.clone(),
        volumes: report.volumes.iter().map(|volume| encode_volume_report(node, volume)).collect(),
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
            .map(|(id, (epoch, wanted))| encode_reservation(id, Some(*epoch), wanted))
            .collect(),
    }
}

fn encode_problem(problem: &Problem) -> api::Problem {
    api::Problem { reason: problem.reason.to_string(), message: problem.message.clone() }
}

fn encode_pool_report(pool: &PoolReport) -> api::PoolStatus {
    let disk = |disk: &DiskReport| api::DiskStatus {
        path: disk.path.clone(),
        health: encode_disk_health(disk.health).into(),
        capacity_bytes: disk.capacity,
        problem: disk.problem.as_ref().map(encode_problem),
    };
    api::PoolStatus {
        name: pool.name.clone(),
        id: text(pool.id.as_ref()),
        health: encode_pool_health(pool.health).into(),
        capacity_bytes: pool.capacity,
        used_bytes: pool.used,
        reclaimable_bytes: pool.reclaimable,
        expected_id: String::new(),
        allocation_unit_bytes: pool.allocation_unit,
        disks: pool.disks.iter().map(disk).collect(),
        problem: pool.problem.as_ref().map(encode_problem),
    }
}

fn encode_volume_report(node: &str, volume: &VolumeReport) -> proto::VolumeReport {
    let (health, problem) = match &volume.health {
        VolumeHealth::Creating => (api::VolumeHealth::Creating, None),
        VolumeHealth::Online => (api::VolumeHealth::Online, None),
        VolumeHealth::Unavailable(problem) => (api::VolumeHealth::Unavailable, Some(problem)),
        VolumeHealth::Faulted(problem) => (api::VolumeHealth::Faulted, Some(problem)),
    };
    let path = |address: &SocketAddr| api::VolumePath {
        node: node.to_owned(),
        address: address.to_string(),
        ana_state: api::AnaState::Optimized.into(),
        transport: api::Transport::Tcp.into(),
    };
    let observed = api::VolumeObserved {
        health: health.into(),
        problem: problem.map(encode_problem),
        size_bytes: volume.size,
        generation: volume.generation.0,
        allocated_bytes: Some(volume.allocated),
        shortfall: volume.shortfall.as_ref().map(encode_problem),
        refused_host: volume.refused_host.clone().unwrap_or_default(),
        attached_revision: volume.attached_revision,
        paths: volume.paths.iter().map(path).collect(),
    };
    proto::VolumeReport { id: volume.id.to_string(), observed: Some(observed) }
}

/// Decodes a node's report. `version` and `boot` are those of the session's hello.
///
/// # Errors
/// [`WireError`] names the first field that makes no sense.
pub fn decode_report(report: proto::NodeReport, version: &str, boot: BootId) -> Result<Report, WireError> {
    let mut volumes = BTreeMap::new();
    for volume in report.volumes {
        let observed = required("report.volumes.observed", volume.observed)?;
        let id = uuid("report.volumes.id", &volume.id)?;
        if volumes.insert(id, decode_observed(observed)?).is_some() {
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
        full: true,
        observed: Some(NodeObserved {
            version: version.to_owned(),
            boot: Some(boot),
            pools: decode_pools(report.pools)?,
            endpoints: decode_addresses("report.endpoints", &report.endpoints)?,
            problems: report.problems.into_iter().map(decode_problem).collect(),
            blank_disks: decode_blank_disks(&report.blank_disks)?,
        }),
        volumes,
        deleted,
        reservations,
        trash,
    })
}

#[cfg(test)]
mod tests {
    use basalt_desired::{
        AttachedHost, DeletedVolume, DiskHealth, Listener, PoolHealth, Reason, Transport, TrashReport,
        VolumeReport,
    };
    use basalt_ids::{PoolId, PoolLayout};
    use basalt_model::{AnaState, PathObserved, VolumeObserved};
    use prost::Message;

    use super::*;

    fn desired() -> DesiredNode {
        let (cluster, pool) = (ClusterId::from_random(1), "p1".to_owned());
        let (id, other) = (VolumeId::from_random(2), VolumeId::from_random(3));
        let volume = DesiredVolume {
            id,
            generation: Generation(4),
            epoch: Epoch { incarnation: 1, counter: 5 },
            name: "v1".into(),
            pool: pool.clone(),
            size: 6 << 20,
            thin: true,
            read_only: true,
            content: Content::Blank,
            provision: Provision::Create,
            nqn: "nqn.2026-01.storage.basalt:volume:2".into(),
            nsid: 1,
            uuid: [7; 16],
            nguid: [8; 16],
            serial: "BSLT2".into(),
            serve: true,
            allowed_hosts: AllowedHosts::Any,
            replication: None,
            attached: AttachedHosts {
                revision: Some(9),
                hosts: vec![AttachedHost {
                    nqn: "nqn.2026-01.example:c".into(),
                    id: [3; 16],
                    read_only: true,
                }],
            },
        };
        let hosts = AllowedHosts::Listed(["nqn.2026-01.example:a".to_owned()].into());
        let restored = DesiredVolume {
            id: other,
            content: Content::RestoredFrom(id),
            provision: Provision::Expect,
            allowed_hosts: hosts,
            ..volume.clone()
        };
        let snapshot = DesiredVolume { content: Content::SnapshotOf(other), serve: false, ..volume.clone() };
        let generation = Generation(9);
        DesiredNode {
            cluster,
            node: "n1".into(),
            revision: Revision { incarnation: 1, index: 10 },
            cores: Some(Cores::List(vec![0, 2])),
            listeners: vec![Listener {
                transport: Transport::Tcp,
                bind: "0.0.0.0:4420".parse().unwrap(),
                advertise: "192.0.2.7:4420".parse().unwrap(),
            }],
            pools: vec![DesiredPool {
                name: pool.clone(),
                id: Some(PoolId::from_random(11)),
                layout: PoolLayout::Striped,
                extent_bytes: 64 << 10,
                disks: vec![DesiredDisk { path: "/dev/a".into(), overwrite_foreign_data: false }],
                former: Vec::new(),
                checkpoint: 0,
            }],
            volumes: vec![volume, restored, snapshot],
            tombstones: vec![Tombstone { cluster, volume: id, generation, pool: pool.clone() }],
            trash: vec![TrashedVolume { cluster, volume: id, generation, pool, order: PurgeOrder(12) }],
            reservations: Some([(id, Reservation { life: 1, number: 2, state: vec![3] })].into()),
        }
    }

    #[test]
    fn desired_states_round_trip() {
        let bytes = encode_desired(&desired()).encode_to_vec();
        let decoded = decode_desired(proto::DesiredState::decode(&*bytes).unwrap(), 10).unwrap();
        assert_eq!(decoded, desired());
    }

    #[test]
    fn fields_that_an_earlier_leader_does_not_send_have_defaults() {
        let mut state = encode_desired(&desired());
        (state.cores, state.reservations) = (None, None);
        (state.pools[0].allocation_unit_bytes, state.pools[0].layout) = (0, 0);
        state.volumes[0].name = String::new();
        let decoded = decode_desired(state, 10).unwrap();
        assert_eq!((decoded.cores, decoded.reservations), (None, None));
        assert_eq!(
            (decoded.pools[0].extent_bytes, decoded.pools[0].layout),
            (1 << 20, PoolLayout::Concatenated)
        );
        assert_eq!(decoded.volumes[0].name, decoded.volumes[0].id.to_string());
    }

    #[test]
    fn foreign_desired_states_are_refused_by_field() {
        let refused = |change: fn(&mut proto::DesiredState), expected: &str| {
            let mut state = encode_desired(&desired());
            change(&mut state);
            assert_eq!(decode_desired(state, 10).unwrap_err().field(), expected);
        };
        refused(|state| state.cluster_id = "c".into(), "cluster_id");
        refused(|state| state.pools[0].id = "p".into(), "pools.id");
        refused(|state| state.volumes[0].identity = None, "volumes.identity");
        refused(|state| state.volumes[0].epoch = None, "volumes.epoch");
        refused(|state| state.volumes[0].provision = 0, "volumes.provision");
        refused(|state| state.volumes[1].snapshot_of = state.volumes[0].id.clone(), "volumes.restored_from");
        refused(|state| state.listeners[0].transport = 77, "spec.listeners.transport");
    }

    const EPOCH: Epoch = Epoch { incarnation: 1, counter: 5 };

    fn reservation() -> Reservation {
        Reservation { life: 1, number: 2, state: vec![3] }
    }

    fn report(id: VolumeId, address: SocketAddr) -> NodeReport {
        let problem = Problem::new(Reason::DiskMissing, "it is not there");
        NodeReport {
            revision: Revision { incarnation: 1, index: 10 },
            settled: true,
            pools: vec![PoolReport {
                name: "p1".into(),
                id: Some(PoolId::from_random(11)),
                health: PoolHealth::ReadOnly,
                capacity: 100,
                used: 10,
                reclaimable: 7,
                allocation_unit: 4,
                disks: vec![DiskReport {
                    path: "/dev/a".into(),
                    health: DiskHealth::Offline,
                    capacity: 5,
                    problem: Some(problem.clone()),
                }],
                problem: Some(problem.clone()),
            }],
            volumes: vec![VolumeReport {
                id,
                generation: Generation(4),
                health: VolumeHealth::Faulted(problem.clone()),
                size: 6,
                allocated: 3,
                shortfall: Some(problem.clone()),
                refused_host: Some("nqn.2026-01.example:b".into()),
                attached_revision: Some(9),
                replica: None,
                paths: vec![address],
            }],
            deleted: vec![DeletedVolume { id, generation: Generation(8) }],
            trash: vec![TrashReport { id, generation: Generation(9), purged: true, reclaimable: 1 }],
            reservations: [(id, (EPOCH, reservation()))].into(),
            endpoints: vec![address],
            problems: vec![problem],
            blank_disks: [("/dev/b".into(), 7)].into(),
        }
    }

    #[test]
    fn reports_arrive_whole() {
        let (id, address) = (VolumeId::from_random(2), "192.0.2.7:4420".parse().unwrap());
        let report = report(id, address);
        let bytes = encode_report("n1", &report).encode_to_vec();
        let boot = BootId::from_random(13);
        let seen = decode_report(proto::NodeReport::decode(&*bytes).unwrap(), "1.0", boot).unwrap();

        let problem =
            basalt_model::Problem { reason: "DiskMissing".into(), message: "it is not there".into() };
        let observed = seen.observed.unwrap();
        assert_eq!((observed.version.as_str(), observed.boot), ("1.0", Some(boot)));
        assert_eq!((&observed.endpoints, &observed.problems), (&vec![address], &vec![problem.clone()]));
        assert_eq!(observed.blank_disks, [("/dev/b".parse().unwrap(), Bytes(7))].into());
        let pool = &observed.pools[&"p1".parse().unwrap()];
        assert_eq!((pool.health, pool.capacity, pool.used), (PoolHealth::ReadOnly, Bytes(100), Bytes(10)));
        assert_eq!(
            (pool.reclaimable, pool.allocation_unit, pool.id),
            (Bytes(7), Bytes(4), report.pools[0].id)
        );
        let disk = &pool.disks[&"/dev/a".parse().unwrap()];
        assert_eq!((disk.health, disk.capacity), (DiskHealth::Offline, Bytes(5)));
        assert_eq!((&disk.problem, &pool.problem), (&Some(problem.clone()), &Some(problem.clone())));
        let volume = VolumeObserved {
            health: basalt_model::VolumeHealth::Faulted {
                reason: problem.reason.clone(),
                message: problem.message.clone(),
            },
            size: Bytes(6),
            generation: 4,
            allocated: Some(Bytes(3)),
            shortfall: Some(problem),
            refused_host: Some("nqn.2026-01.example:b".into()),
            attached_revision: Some(basalt_model::Revision(9)),
            paths: vec![PathObserved { node: "n1".parse().unwrap(), address, ana: AnaState::Optimized }],
        };
        assert_eq!((seen.volumes, seen.deleted), ([(id, volume)].into(), [(id, 8)].into()));
        let trash = TrashObserved { generation: 9, purged: true, reclaimable: Bytes(1) };
        assert_eq!(
            (seen.trash, seen.reservations),
            ([(id, trash)].into(), [(id, (EPOCH, reservation()))].into())
        );
    }
}
