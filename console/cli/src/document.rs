//! Nodes and volumes as JSON documents. Field names and values follow the custom resources; sizes are in
//! bytes.

use basalt_crds::share;
use basalt_model::{
    CommittedSpace, Cores, DiskHealth, IoLimits, Node, PathObserved, Placement, PoolObserved, Problem,
    ProblemReason, ReclaimPolicy, ReplicaView, Snapshot, Volume, VolumeState,
};
use serde_json::{Value, json};

use crate::cluster::{address, node_phase, phase, pool_health, snapshot_phase, snapshot_used, used};

/// A volume.
pub(crate) fn volume(volume: &Volume) -> Value {
    let (spec, policy, identity) = (&volume.spec, volume.spec.policy(), &volume.identity);
    let (reason, message) = why(&volume.state);
    let paths = volume.observed.iter().flat_map(|observed| &observed.paths).map(path);
    let rdma_paths = volume.observed.iter().flat_map(|observed| &observed.rdma_paths).map(path);
    let portals = volume.observed.iter().flat_map(|observed| &observed.portals).map(path);
    let mut document = json!({
        "name": volume.name,
        "id": volume.id,
        "ownerUid": volume.uid,
        "claimRecorded": !basalt_plan::claim_record::ClaimRecord::of(volume).is_plain,
        "phase": phase(&volume.state),
        "reason": reason,
        "message": message,
        "sizeBytes": volume.size.0,
        "footprintBytes": volume.footprint.0,
        "usedBytes": used(volume),
        "node": volume.placement.node,
        "pool": volume.placement.pool,
        "address": address(volume),
        "paths": paths.collect::<Vec<_>>(),
        "rdmaPaths": rdma_paths.collect::<Vec<_>>(),
        "portals": portals.collect::<Vec<_>>(),
        "iqn": spec.iscsi.then(|| basalt_model::target_iqn(volume.id)),
        "sockets": basalt_plan::socket_statuses(volume),
        "nqn": identity.nqn,
        "nsid": identity.nsid,
        "uuid": identity.uuid,
        "nguid": identity.nguid.iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
        "serial": identity.serial,
        "allowedHosts": spec.allowed_hosts,
        "hostSecrets": Vec::from_iter(volume.attachments.secrets.keys()),
        "replicas": spec.replicas,
        "replicaStates": volume.replica_views().map(replica).collect::<Vec<_>>(),
        "replication": replication(volume),
        "thin": spec.thin,
        "encrypted": spec.encrypted,
        "key": volume.key,
        "readOnly": spec.read_only,
        "cache": !policy.uncached,
        "source": spec.source,
        "reclaimPolicy": match spec.reclaim {
            ReclaimPolicy::Delete => "Delete",
            ReclaimPolicy::Retain => "Retain",
        },
        "topology": { "node": spec.selector.node, "pool": spec.selector.pool, "poolLabels": spec.selector.labels },
        "epoch": volume.epoch.to_string(),
        "generation": volume.generation,
        "revision": volume.modified,
    });
    // More fields above would exceed the macro's recursion limit.
    let with_secret = volume.attachments.secrets.values().map(|secret| secret.host.as_str());
    let named = spec.allowed_hosts.0.iter().map(|host| host.as_str());
    document["hosts"] = json!(std::collections::BTreeSet::from_iter(named.chain(with_secret)));
    document["limits"] = limits(&policy.limits);
    document["spreadGroup"] = json!(spec.replica_policy.group);
    document["pinnedNode"] = json!(spec.replica_policy.pinned_node);
    document["nodeProblem"] = json!(problem(volume.node_problem.as_ref()));
    document["checksums"] = json!(spec.has_checksums());
    document["writeCache"] = json!(if policy.unsafe_write_cache { "Unsafe" } else { "WriteThrough" });
    document["minInSync"] = json!(policy.in_sync_min());
    document["scrubIntervalSeconds"] = json!(policy.scrub_seconds());
    document["integrity"] = json!(volume.integrity.as_ref().map(basalt_plan::integrity_status));
    document
}

/// Share of a volume. Its server is null until one is placed.
pub(crate) fn share(state: &share::State) -> Value {
    let server = json!({ "node": state.node, "pod": state.pod });
    let clients = state.clients.iter().map(|(node, it)| json!({ "node": node, "readOnly": it.read_only }));
    json!({
        "phase": state.phase,
        "message": (!state.message.is_empty()).then_some(&state.message),
        "server": (state.phase != share::Phase::Placing).then_some(server),
        "clients": Vec::from_iter(clients),
    })
}

/// I/O limits, with null for a rate that is not limited; null without any.
fn limits(limits: &IoLimits) -> Value {
    if limits.is_none() {
        return Value::Null;
    }
    let mut document = json!({ "burstSeconds": limits.burst_seconds });
    for (name, rate) in IoLimits::NAMES.into_iter().zip(limits.rates()) {
        document[name] = json!((rate > 0).then_some(rate));
    }
    document
}

fn path(path: &PathObserved) -> Value {
    json!({ "node": path.node, "address": path.address.ip(), "port": path.address.port(), "anaState": path.ana })
}

fn replica(view: ReplicaView<'_>) -> Value {
    json!({
        "id": view.id,
        "node": view.placement.node,
        "pool": view.placement.pool,
        "state": format!("{:?}", view.state),
        "inSync": view.in_sync,
        "inSyncUntil": view.in_sync_until,
        "target": view.is_target,
        "rebuildPercent": view.rebuild_percent,
        "message": view.message,
    })
}

/// Settings and state of a volume's mirror; null without one.
fn replication(volume: &Volume) -> Value {
    let (Some(set), policy) = (&volume.replication, &volume.spec.replica_policy) else { return Value::Null };
    json!({
        "spreadLabel": policy.spread_label,
        "replaceAfterSeconds": policy.replace_after.map(|time| time.0 / 1_000),
        "rebuildBytesPerSecond": policy.rebuild_bandwidth,
        "followPod": policy.follow_pod,
        "setVersion": set.set_version,
        "blockSizeBytes": set.block_size,
        "lastMove": problem(set.last_move.as_ref()),
        "misplaced": problem(set.misplaced.as_ref()),
        "cutLink": problem(set.cut_link.as_ref()),
    })
}

/// A snapshot.
pub(crate) fn snapshot(snapshot: &Snapshot) -> Value {
    let (reason, message) = why(&snapshot.state);
    let holders = snapshot.replicas().members().map(|replica| &replica.placement.node);
    let incomplete =
        snapshot.incomplete_copies().map(|copy| json!({ "node": copy.node(), "percent": copy.progress }));
    json!({
        "name": snapshot.name,
        "id": snapshot.id,
        "ownerUid": snapshot.uid,
        "volume": snapshot.volume,
        "volumeId": snapshot.source,
        "phase": snapshot_phase(&snapshot.state),
        "reason": reason,
        "message": message,
        "sizeBytes": snapshot.size.0,
        "footprintBytes": snapshot.footprint.0,
        "usedBytes": snapshot_used(snapshot),
        "node": snapshot.placement.node,
        "pool": snapshot.placement.pool,
        "holders": holders.collect::<Vec<_>>(),
        "incompleteCopies": incomplete.collect::<Vec<_>>(),
        "takenAtMs": snapshot.taken_at,
        "integrity": snapshot.integrity.as_ref().map(basalt_plan::integrity_status),
        "epoch": snapshot.epoch.to_string(),
        "generation": snapshot.generation,
        "revision": snapshot.modified,
    })
}

/// Returns reason and message of an unhealthy state.
pub(crate) fn why(state: &VolumeState) -> (Option<&ProblemReason>, Option<&String>) {
    match state {
        VolumeState::Degraded { reason, message }
        | VolumeState::Unavailable { reason, message }
        | VolumeState::Faulted { reason, message } => (Some(reason), Some(message)),
        VolumeState::Creating | VolumeState::Online | VolumeState::Released | VolumeState::Deleting => {
            (None, None)
        }
    }
}

/// A node, with the volumes and snapshots that are placed on it.
pub(crate) fn node(node: &Node, volumes: &[Volume], snapshots: &[Snapshot]) -> Value {
    let observed = &node.observed;
    let here = volumes.iter().filter(|volume| volume.placements().any(|at| at.node == node.name));
    let kept = snapshots.iter().filter(|snapshot| snapshot.placements().any(|at| at.node == node.name));
    let listeners = node.spec.listeners.iter().map(|listener| {
        json!({ "transport": listener.transport, "bind": listener.bind, "advertise": listener.advertise })
    });
    let pools = node.spec.pools.iter().map(|(name, spec)| {
        let place = Placement { node: node.name.clone(), pool: name.clone() };
        let mut claim = CommittedSpace::default();
        let on_it = here.clone().filter(|volume| volume.placements().any(|at| *at == place));
        on_it.for_each(|volume| claim.add(volume.claim()));
        let kept = kept.clone().filter(|snapshot| snapshot.placements().any(|at| *at == place));
        kept.for_each(|snapshot| claim.add(snapshot.claim()));
        let seen = observed.pools.get(name);
        let disks = spec.disks.iter().map(|path| {
            let disk = seen.and_then(|pool| pool.disks.get(path));
            json!({
                "path": path,
                "health": disk.map_or("Unknown", |disk| disk_health(disk.health)),
                "capacityBytes": disk.map(|disk| disk.capacity.0),
                "problem": problem(disk.and_then(|disk| disk.problem.as_ref())),
                "nvme": disk.and_then(|disk| disk.nvme.as_ref()).map(basalt_plan::nvme_status),
            })
        });
        json!({
            "name": name,
            "id": seen.and_then(|pool| pool.id),
            "health": seen.map_or("Unknown", |pool| pool_health(pool.health)),
            "capacityBytes": seen.map(|pool| pool.capacity.0),
            "usedBytes": seen.map(|pool| pool.used.0),
            "reclaimableBytes": seen.map(|pool| pool.reclaimable.0),
            "committedBytes": claim.guaranteed.0,
            "provisionedBytes": claim.total().0,
            "overProvisioningPercent": spec.over_provisioning.0,
            "layout": spec.layout,
            "driver": spec.driver,
            "allocationUnitBytes": seen.map(|pool: &PoolObserved| pool.allocation_unit.0),
            "labels": spec.labels,
            "cache": crate::cache::document(node, name),
            "disks": disks.collect::<Vec<_>>(),
            "problem": problem(seen.and_then(|pool| pool.problem.as_ref())),
        })
    });
    json!({
        "name": node.name,
        "ownerUid": node.uid,
        "status": node_phase(node),
        "address": node.spec.address,
        "cores": match &node.spec.cores {
            Cores::Count(count) => json!(count),
            Cores::List(list) => json!(list),
        },
        "unschedulable": node.spec.unschedulable,
        "drains": node.drains,
        "listeners": listeners.collect::<Vec<_>>(),
        "endpoints": observed.endpoints,
        "rdmaEndpoints": observed.rdma_endpoints,
        "portals": observed.portals,
        "unsafeNoIommu": node.spec.unsafe_no_iommu,
        "version": observed.version,
        "pools": pools.collect::<Vec<_>>(),
        "volumes": here.clone().count(),
        "snapshots": kept.clone().count(),
        "problems": observed.problems.iter().map(|one| problem(Some(one))).collect::<Vec<_>>(),
        "revision": node.modified,
    })
}

pub(crate) fn problem(problem: Option<&Problem>) -> Value {
    problem.map_or(Value::Null, |problem| json!({ "reason": problem.reason, "message": problem.message }))
}

fn disk_health(health: DiskHealth) -> &'static str {
    match health {
        DiskHealth::Online => "Online",
        DiskHealth::Suspected => "Suspected",
        DiskHealth::Faulted => "Faulted",
        DiskHealth::Offline => "Offline",
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use basalt_model::{
        AllowedHosts, AnaState, Bytes, DiskObserved, DiskPath, Epoch, Lifecycle, Listener, Liveness,
        NodeName, NodeObserved, NodeSpec, PathObserved, PoolHealth, PoolName, PoolSpec, Revision, Selector,
        Timestamp, VolumeHealth, VolumeId, VolumeIdentity, VolumeName, VolumeObserved, VolumeSpec,
    };

    use super::*;

    pub(crate) fn a_volume() -> Volume {
        let id = VolumeId::from_random(7);
        let node = NodeName::new("node-1").unwrap();
        let path = PathObserved {
            node: node.clone(),
            address: "192.0.2.7:4420".parse().unwrap(),
            ana: AnaState::Optimized,
        };
        Volume {
            key: None,
            id,
            name: VolumeName::new("data").unwrap(),
            uid: None,
            spec: VolumeSpec {
                size: Bytes(1 << 20),
                replicas: 1,
                replica_policy: basalt_model::ReplicaPolicy::default(),
                thin: false,
                allowed_hosts: AllowedHosts(BTreeSet::new()),
                selector: Selector::default(),
                reclaim: ReclaimPolicy::Retain,
                source: None,
                ..VolumeSpec::default()
            },
            size: Bytes(1 << 20),
            footprint: Bytes(1 << 20),
            identity: VolumeIdentity::of(id),
            placement: Placement { node, pool: PoolName::new("fast").unwrap() },
            restored_from: None,
            epoch: Epoch::default(),
            generation: 1,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Faulted { reason: "DiskGone".into(), message: "it is gone".into() },
            observed: Some(VolumeObserved {
                health: VolumeHealth::Online,
                size: Bytes(1 << 20),
                generation: 1,
                allocated: Some(Bytes(1 << 20)),
                paths: vec![path],
                ..VolumeObserved::default()
            }),
            provisioned: true,
            attachments: basalt_model::Attachments::default(),
            blank: false,
            claim_record: None,
            reverts: None,
            scrub_request: None,
            node_problem: None,
            integrity: None,
            replication: None,
            created_at: Timestamp(0),
            created: Revision(1),
            modified: Revision(2),
            sockets: Default::default(),
        }
    }

    pub(crate) fn a_node() -> Node {
        let (pool, path) = (PoolName::new("fast").unwrap(), DiskPath::new("/dev/x").unwrap());
        let disk =
            DiskObserved { health: DiskHealth::Offline, capacity: Bytes(1 << 30), problem: None, nvme: None };
        let seen = PoolObserved {
            health: PoolHealth::ReadOnly,
            capacity: Bytes(1 << 30),
            allocation_unit: Bytes(1 << 20),
            disks: BTreeMap::from([(path.clone(), disk)]),
            problem: Some(Problem { reason: "DiskGone".into(), message: "it is gone".into() }),
            ..PoolObserved::default()
        };
        let address = "192.0.2.7:4420".parse().unwrap();
        Node {
            evacuations: Default::default(),
            replacements: Default::default(),
            name: NodeName::new("node-1").unwrap(),
            uid: None,
            spec: NodeSpec {
                address: "192.0.2.7".parse().unwrap(),
                listeners: vec![Listener {
                    transport: basalt_model::Transport::Tcp,
                    bind: address,
                    advertise: address,
                }],
                pools: BTreeMap::from([(
                    pool.clone(),
                    PoolSpec { disks: vec![path], ..PoolSpec::default() },
                )]),
                cores: Cores::List(vec![0, 2]),
                unschedulable: false,
                unsafe_no_iommu: false,
            },
            binding: None,
            abandoned: false,
            drains: BTreeSet::new(),
            abandoned_pools: BTreeSet::new(),
            forgotten: Vec::new(),
            pool_ids: BTreeMap::new(),
            observed: NodeObserved { pools: BTreeMap::from([(pool, seen)]), ..NodeObserved::default() },
            liveness: Liveness::Never,
            desired: Revision(1),
            created: Revision(1),
            modified: Revision(1),
        }
    }

    fn keys(value: &Value, found: &mut Vec<String>) {
        match value {
            Value::Object(map) => map.iter().for_each(|(key, value)| {
                found.push(key.clone());
                keys(value, found);
            }),
            Value::Array(values) => values.iter().for_each(|value| keys(value, found)),
            _ => {}
        }
    }

    #[test]
    fn every_name_is_in_camel_case() {
        let mut found = Vec::new();
        keys(&volume(&a_volume()), &mut found);
        keys(&node(&a_node(), &[a_volume()], &[]), &mut found);
        let camel = |key: &String| {
            key.chars().all(|c| c.is_ascii_alphanumeric()) && !key.starts_with(char::is_uppercase)
        };
        assert!(found.len() > 40 && found.iter().all(camel), "{found:?}");
    }

    #[test]
    fn words_and_sizes_are_those_of_the_custom_resources() {
        let shown = volume(&a_volume());
        assert_eq!(shown["phase"], "Faulted");
        assert_eq!(shown["reason"], "DiskGone");
        assert_eq!(shown["address"], "192.0.2.7:4420");
        assert_eq!(shown["paths"][0]["anaState"], "optimized");
        assert_eq!(shown["nguid"].as_str().map(str::len), Some(32));
        assert_eq!(shown["reclaimPolicy"], "Retain");
        assert_eq!(shown["usedBytes"], 1 << 20);
        let shown = node(&a_node(), &[a_volume()], &[]);
        assert_eq!(shown["status"], "Pending");
        let live = Node { liveness: Liveness::Live { since: Timestamp(1) }, ..a_node() };
        assert_eq!(node(&live, &[], &[])["status"], "Degraded", "its pool is read-only");
        assert_eq!(shown["pools"][0]["health"], "ReadOnly");
        assert_eq!(shown["pools"][0]["committedBytes"], 1 << 20);
        assert_eq!(shown["pools"][0]["provisionedBytes"], 1 << 20);
        assert_eq!(shown["pools"][0]["disks"][0]["health"], "Offline");
        assert_eq!(shown["volumes"], 1);
    }
}
