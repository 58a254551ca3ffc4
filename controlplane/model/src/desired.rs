//! Desired state of a node, from the cluster's state.

mod sent;

pub use sent::SentStates;

use crate::command::FeatureLevel;
use crate::data::{
    AllowedHosts, Attachment, Attachments, DatasetRef, Lifecycle, Replica, Snapshot, Volume, VolumeIdentity,
};
use crate::ids::{DiskPath, NodeName, PoolId, VolumeId};
use crate::nodes::{Node, Tombstone};
use crate::old_levels::OldRule;
use crate::state::State;
use crate::trash::Trashed;
use basalt_desired::{
    AttachedHost, AttachedHosts, Content, DesiredDisk, DesiredNode, DesiredPool, DesiredReplica,
    DesiredReplication, DesiredSocket, DesiredVolume, Provision, Reason, SocketTarget, Transport,
    TrashedVolume, VolumePolicy,
};
use basalt_ids::{ClusterId, Generation, PurgeOrder, ReplicaId, Revision};
use std::collections::BTreeMap;
use std::net::SocketAddr;

impl State {
    /// Desired state of a node; `None` for an unknown node or before the bootstrap.
    pub fn desired(&self, name: &NodeName) -> Option<DesiredNode> {
        self.desired_with(name, self.entries_on(name).collect())
    }

    /// Builds all entries of a node's desired state: volumes by id, snapshots by id, then saved replicas.
    fn entries_on(&self, name: &NodeName) -> impl Iterator<Item = DesiredVolume> {
        let volumes = self.volumes_on(name).filter_map(move |volume| self.volume_entry(volume, name));
        let snapshots = self.snapshots_on(name).filter_map(move |it| self.snapshot_entry(it, name));
        volumes.chain(snapshots).chain(self.saved_entries(name))
    }

    fn volume_entry(&self, volume: &Volume, name: &NodeName) -> Option<DesiredVolume> {
        // A replica is created with its wrapped key, so that no data is ever stored without it.
        (!volume.is_going() && !self.keys.awaits_key(volume)).then(|| self.desired_volume(volume, name))
    }

    fn snapshot_entry(&self, snapshot: &Snapshot, name: &NodeName) -> Option<DesiredVolume> {
        let awaits_key =
            snapshot.import.is_some() && snapshot.key.is_some() && self.wrapped_key(snapshot.key).is_none();
        if snapshot.is_going() || awaits_key {
            return None;
        }
        let (gives_way, is_idle) = (self.may_expend(snapshot, name), self.data.is_expendable(snapshot.id));
        Some(DesiredVolume {
            expendable: gives_way && is_idle,
            in_backup: gives_way && !is_idle,
            ..self.for_replica(of_snapshot(self, snapshot), snapshot.source, name)
        })
    }

    /// Entries of the snapshots that a node takes of its replicas before it deletes them.
    fn saved_entries(&self, name: &NodeName) -> impl Iterator<Item = DesiredVolume> {
        self.dropped.saved_on(name).map(move |saved| of_snapshot(self, saved))
    }

    /// Builds the rest of a node's desired state around these entries.
    fn desired_with(&self, name: &NodeName, volumes: Vec<DesiredVolume>) -> Option<DesiredNode> {
        let cluster = self.cluster()?;
        let node = self.nodes().get(name)?;
        let kept = self.trash.on(name).filter(|entry| entry.purge.is_none());
        let replica = |tombstone: &Tombstone| self.dropped.get(name, tombstone.volume)?.replica;
        Some(DesiredNode {
            cluster,
            node: name.to_string(),
            revision: Revision { incarnation: self.incarnation().0, index: node.desired.0 },
            cores: Some(node.spec.cores.clone()),
            listeners: node.spec.listeners.clone(),
            pools: pools(node, self.level),
            volumes: volumes.into(),
            tombstones: self
                .tombstones_on(name)
                .map(|tombstone| of_tombstone(tombstone, replica(tombstone)))
                .collect(),
            trash: kept.map(|entry| of_trash(cluster, entry, name)).collect(),
            reservations: Some(self.data.reservations_on(name)),
            unsafe_no_iommu: node.spec.unsafe_no_iommu,
            // Daemons of release 0.3.0 allocate by extent without this switch.
            allocate_by_chunk: true,
            log_checksums: self.level >= FeatureLevel::CHECKSUM_LOG,
            foreign_pools: self.foreign_pools(node),
            sockets: self.data.sockets_on(name).filter_map(|id| self.desired_socket(id, name)).collect(),
            former_access: Default::default(),
        })
    }

    /// Claim that nodes name in their logs. The desired states of 0.3.0 have none.
    pub(crate) fn claim_for_nodes(&self, volume: &Volume) -> Option<String> {
        volume.last_claim().filter(|_| self.level >= FeatureLevel::RELEASE_0_4).map(Into::into)
    }

    fn desired_socket(&self, id: VolumeId, node: &NodeName) -> Option<DesiredSocket> {
        let volume = self.volumes().get(&id).filter(|volume| volume.sockets.contains_key(node))?;
        let attachment = volume.attachments.sockets().find(|attachment| attachment.node == *node)?;
        let mut targets: Vec<_> = volume
            .placements()
            .map(|placement| {
                let [addresses, rdma_addresses] =
                    self.nodes.get(&placement.node).map(addresses).unwrap_or_default();
                SocketTarget { node: placement.node.to_string(), addresses, rdma_addresses }
            })
            .collect();
        targets.sort_by(|a, b| a.node.cmp(&b.node));
        let VolumeIdentity { nqn, nsid, uuid, serial, .. } = volume.identity.clone();
        Some(DesiredSocket {
            volume: id,
            name: volume.name.to_string(),
            nqn,
            nsid,
            uuid: uuid.into_bytes(),
            serial,
            read_only: volume.spec.read_only || attachment.read_only,
            limits: volume.spec.policy().limits,
            protocol: volume.spec.policy().socket_protocol,
            host: attached_host(attachment),
            key: volume.attachments.login(attachment).and_then(|login| login.keys.first().copied()),
            targets,
        })
    }

    fn desired_volume(&self, volume: &Volume, node: &NodeName) -> DesiredVolume {
        let mut desired = self.for_replica(of_volume(self, volume), volume.id, node);
        let (Some(ordered), Some(replication)) = (&mut desired.replication, &volume.replication) else {
            return desired;
        };
        if let Some(former) = replication
            .internal
            .attached
            .as_ref()
            .filter(|former| former.revision > desired.attached.revision)
        {
            desired.attached.take_newer(former);
        }
        if volume.provisioned {
            // Later replicas are rebuilt: their nodes need not hold the snapshot.
            desired.content = Content::Blank;
        }
        let mut snapshots: Vec<_> =
            self.data.snapshots_of(volume.id).filter(|snapshot| snapshot.is_mirrored()).collect();
        snapshots.sort_by_key(|snapshot| snapshot.created);
        let origin = self.origin_of(volume.id).filter(|origin| origin.is_mirrored());
        for snapshot in origin.into_iter().chain(snapshots) {
            if snapshot.taken_at.is_some() {
                let copies = snapshot.replicas().members();
                let holders = copies.filter_map(|copy| Some(replication.at(copy.placement)?.id));
                ordered.snapshots.push((snapshot.id, holders.collect()));
            } else if replication.served_size == volume.size {
                // Members that still grow would take snapshots of different sizes.
                ordered.snapshots_to_take.push(snapshot.id);
            }
        }
        desired
    }

    /// Adapts the desired state of a replicated volume or snapshot to the replica on one node. The rebuild
    /// bandwidth is that of `volume`.
    fn for_replica(&self, desired: DesiredVolume, volume: VolumeId, node: &NodeName) -> DesiredVolume {
        let Some(replication) = self.data.replication(desired.id) else { return desired };
        let Some(local) = replication.on(node) else { return desired };
        let peer = |replica: &Replica| {
            let [addresses, rdma_addresses] =
                self.nodes.get(replica.node()).map(addresses).unwrap_or_default();
            DesiredReplica {
                id: replica.id,
                node: replica.node().to_string(),
                addresses,
                rdma_addresses,
                slot: replica.internal.slot,
                role: replica.role,
            }
        };
        let bandwidth =
            self.volumes().get(&volume).and_then(|volume| volume.spec.replica_policy.rebuild_bandwidth);
        let limits = [bandwidth.or(self.repair_policy().rebuild_bandwidth), self.move_bandwidth(volume)];
        DesiredVolume {
            pool: local.placement.pool.to_string(),
            provision: provision(local.internal.provisioned),
            replication: Some(DesiredReplication {
                local: local.id,
                target: replication.target,
                set_version: replication.set_version,
                replicas: replication.replicas.iter().map(peer).collect(),
                block_size: replication.block_size,
                served_size: replication.served_size.0,
                key: replication.internal.links.key,
                authenticated: replication.internal.links.authenticated,
                rebuild_bandwidth: limits.into_iter().flatten().min().map(|bytes| bytes.0),
                snapshots_to_take: Vec::new(),
                snapshots: Vec::new(),
                write_through: replication.internal.write_through,
                has_replacement: replication.internal.has_replacement,
            }),
            ..desired
        }
    }

    /// Returns the pools that a node must not take for its own, each with the name of its node.
    fn foreign_pools(&self, node: &Node) -> BTreeMap<PoolId, String> {
        let mut pools = BTreeMap::new();
        if self.is_told_of_owners(node) {
            for other in self.nodes().values() {
                pools.extend(other.pool_ids.values().map(|id| (*id, other.name.to_string())));
            }
            pools.retain(|id, _| node.pool_ids.values().all(|own| own != id));
        }
        pools
    }

    /// Returns true if a node has a pool without a UUID or has refused another pool's disks, and its daemon
    /// knows of foreign pools.
    pub(crate) fn is_told_of_owners(&self, node: &Node) -> bool {
        let refusals = [Reason::DiskOfAnotherPool, Reason::DiskOfAnotherNode];
        let mut problems = node.observed.pools.values().filter_map(|seen| seen.problem.as_ref());
        self.level >= FeatureLevel::POOL_OWNERS
            && (node.spec.pools.keys().any(|pool| !node.pool_ids.contains_key(pool))
                || problems.any(|problem| problem.reason.is_among(&refusals)))
    }

    /// Returns true if a node's pool may delete its copy of a snapshot. A restore that reads it holds it.
    fn may_expend(&self, snapshot: &Snapshot, node: &NodeName) -> bool {
        (self.data.is_expendable(snapshot.id) || self.is_of_backup(snapshot))
            && snapshot.placements().any(|at| at.node == *node && snapshot.replicas().is_held_in(at))
            && self.data.restoring(snapshot.id, node).is_none()
    }

    /// Returns true for a snapshot that was taken for a backup. Before that is known here, a node that had
    /// deleted it would take it again, with other content.
    pub(crate) fn is_of_backup(&self, snapshot: &Snapshot) -> bool {
        !OldRule::BackupSnapshotsStay.holds_at(self.level)
            && snapshot.is_internal()
            && snapshot.import.is_none()
            && snapshot.is_usable()
    }
}

/// Addresses at which peers reach a node by TCP, and by RDMA: those that it reports. While it reports none
/// for TCP, those of its specification stand in.
pub(crate) fn addresses(node: &Node) -> [Vec<SocketAddr>; 2] {
    let mut tcp = node.observed.endpoints.clone();
    if tcp.is_empty() {
        let listeners = node.spec.listeners.iter().filter(|listener| listener.transport == Transport::Tcp);
        tcp.extend(listeners.map(|listener| listener.advertise).filter(|address| address.port() != 0));
    }
    [tcp, node.observed.rdma_endpoints.clone()]
}

fn pools(node: &Node, level: FeatureLevel) -> Vec<DesiredPool> {
    let disk = |path: &DiskPath| DesiredDisk { path: path.to_string(), overwrite_foreign_data: false };
    let pools = node.spec.pools.iter().map(|(name, spec)| DesiredPool {
        name: name.to_string(),
        id: node.pool_ids.get(name).copied(),
        layout: spec.layout,
        driver: spec.driver,
        extent_bytes: spec.allocation_unit.0,
        disks: spec.disks.iter().map(disk).collect(),
        renewal: node.renewal(name),
        may_shrink: level >= FeatureLevel::DISK_REMOVAL && spec.cache.is_none(),
        former: Vec::new(),
        checkpoint: 0,
        cache: spec.cache.as_ref().map(crate::CacheSpec::desired),
        former_cache: Vec::new(),
        newer: None,
        refuses_renewal: false,
    });
    pools.collect()
}

fn of_volume(state: &State, volume: &Volume) -> DesiredVolume {
    DesiredVolume {
        claim: state.claim_for_nodes(volume),
        thin: volume.spec.thin,
        content: volume.restored_from.map_or(Content::Blank, Content::RestoredFrom),
        provenance: state.data.provenance_of_volume(volume),
        serve: volume.lifecycle == Lifecycle::Active,
        allowed_hosts: hosts(&volume.spec.allowed_hosts),
        attached: attached(&volume.attachments),
        ..of_dataset(state, volume.dataset(), volume.policy())
    }
}

fn of_snapshot(state: &State, snapshot: &Snapshot) -> DesiredVolume {
    let content = match snapshot.import.is_some() && !snapshot.is_mirrored() {
        true => Content::Imported { base: snapshot.unfinished_import().and_then(|import| import.base) },
        false => Content::SnapshotOf(snapshot.source),
    };
    let common = of_dataset(state, snapshot.dataset(), snapshot.policy.clone());
    DesiredVolume { content, provenance: snapshot.provenance(), ..common }
}

/// Desired state of a thin, blank dataset that is served to no host.
fn of_dataset(state: &State, dataset: DatasetRef<'_>, policy: VolumePolicy) -> DesiredVolume {
    let VolumeIdentity { nqn, nsid, uuid, nguid, serial } = dataset.identity.clone();
    DesiredVolume {
        id: dataset.id,
        generation: Generation(dataset.generation),
        epoch: dataset.epoch,
        name: dataset.name.to_owned(),
        claim: None,
        pool: dataset.replicas.main().placement.pool.to_string(),
        size: dataset.size.0,
        thin: true,
        key: state.wrapped_key(dataset.key).cloned(),
        policy,
        content: Content::Blank,
        provision: provision(dataset.replicas.main().provisioned),
        expendable: false,
        in_backup: false,
        provenance: None,
        nqn,
        nsid,
        uuid: uuid.into_bytes(),
        nguid,
        serial,
        serve: false,
        allowed_hosts: hosts(&AllowedHosts::default()),
        attached: AttachedHosts::default(),
        replication: None,
    }
}

/// Data that was reported once is never created again.
fn provision(reported: bool) -> Provision {
    if reported { Provision::Expect } else { Provision::Create }
}

fn hosts(allowed: &AllowedHosts) -> basalt_desired::AllowedHosts {
    match allowed.any() {
        true => basalt_desired::AllowedHosts::Any,
        false => basalt_desired::AllowedHosts::Listed(allowed.0.iter().map(ToString::to_string).collect()),
    }
}

fn attached(attachments: &Attachments) -> AttachedHosts {
    AttachedHosts {
        revision: attachments.revision.map(|revision| revision.0),
        hosts: attachments.wanted().iter().map(attached_host).collect(),
        logins: attachments.logins.clone(),
        secrets: attachments.secrets.clone(),
    }
}

fn attached_host(attachment: &Attachment) -> AttachedHost {
    let Attachment { host_nqn, host_id, read_only, .. } = attachment;
    AttachedHost { nqn: host_nqn.to_string(), id: host_id.to_bytes(), read_only: *read_only }
}

fn of_tombstone(tombstone: &Tombstone, replica: Option<ReplicaId>) -> basalt_desired::Tombstone {
    basalt_desired::Tombstone {
        cluster: tombstone.cluster,
        volume: tombstone.volume,
        generation: Generation(tombstone.generation),
        pool: tombstone.pool.to_string(),
        replica,
    }
}

fn of_trash(cluster: ClusterId, entry: &Trashed, node: &NodeName) -> TrashedVolume {
    TrashedVolume {
        cluster,
        volume: entry.id(),
        generation: Generation(entry.generation()),
        pool: entry.placement_on(node).pool.to_string(),
        order: PurgeOrder(entry.deleted.0),
    }
}
