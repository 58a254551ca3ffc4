//! Desired state of a node, from the cluster's state.

use crate::attachment::{Attachment, Attachments};
use crate::ids::{DiskPath, NodeName};
use crate::node::Node;
use crate::snapshot::Snapshot;
use crate::state::State;
use crate::trash::Trashed;
use crate::volume::{AllowedHosts, Lifecycle, Tombstone, Volume, VolumeIdentity};
use basalt_desired::{
    AttachedHost, AttachedHosts, Content, DesiredDisk, DesiredNode, DesiredPool, DesiredVolume, Provision,
    TrashedVolume,
};
use basalt_ids::{ClusterId, Generation, PurgeOrder, Revision};

impl State {
    /// Desired state of a node; `None` for an unknown node or before the bootstrap.
    pub fn desired(&self, name: &NodeName) -> Option<DesiredNode> {
        let cluster = self.cluster()?;
        let node = self.nodes().get(name)?;
        let stays = |lifecycle: &Lifecycle| !matches!(lifecycle, Lifecycle::Deleting(_));
        let volumes = self.volumes_on(name).filter(|volume| stays(&volume.lifecycle)).map(of_volume);
        let snapshots =
            self.snapshots_on(name).filter(|snapshot| stays(&snapshot.lifecycle)).map(of_snapshot);
        let kept = self.trash.on(name).filter(|entry| entry.purge.is_none());
        Some(DesiredNode {
            cluster,
            node: name.to_string(),
            revision: Revision { incarnation: self.incarnation().0, index: node.desired.0 },
            cores: Some(node.spec.cores.clone()),
            listeners: node.spec.listeners.clone(),
            pools: pools(node),
            volumes: volumes.chain(snapshots).collect(),
            tombstones: self.tombstones_on(name).map(of_tombstone).collect(),
            trash: kept.map(|entry| of_trash(cluster, entry)).collect(),
            reservations: self.reservations_on(name),
        })
    }
}

fn pools(node: &Node) -> Vec<DesiredPool> {
    let disk = |path: &DiskPath| DesiredDisk { path: path.to_string(), overwrite_foreign_data: false };
    let pools = node.spec.pools.iter().map(|(name, spec)| DesiredPool {
        name: name.to_string(),
        id: node.pool_ids.get(name).copied(),
        layout: spec.layout,
        extent_bytes: spec.allocation_unit.0,
        disks: spec.disks.iter().map(disk).collect(),
        former: Vec::new(),
        checkpoint: 0,
    });
    pools.collect()
}

fn of_volume(volume: &Volume) -> DesiredVolume {
    let VolumeIdentity { nqn, nsid, uuid, nguid, serial } = volume.identity.clone();
    DesiredVolume {
        id: volume.id,
        generation: Generation(volume.generation),
        epoch: volume.epoch,
        name: volume.name.to_string(),
        pool: volume.placement.pool.to_string(),
        size: volume.size.0,
        thin: volume.spec.thin,
        read_only: volume.spec.read_only,
        content: volume.restored_from.map_or(Content::Blank, Content::RestoredFrom),
        provision: provision(volume.provisioned),
        nqn,
        nsid,
        uuid: uuid.into_bytes(),
        nguid,
        serial,
        serve: volume.lifecycle == Lifecycle::Active,
        allowed_hosts: hosts(&volume.spec.allowed_hosts),
        attached: attached(&volume.attachments),
        replication: None,
    }
}

fn of_snapshot(snapshot: &Snapshot) -> DesiredVolume {
    let VolumeIdentity { nqn, nsid, uuid, nguid, serial } = snapshot.identity.clone();
    DesiredVolume {
        id: snapshot.id,
        generation: Generation(snapshot.generation),
        epoch: snapshot.epoch,
        name: snapshot.name.to_string(),
        pool: snapshot.placement.pool.to_string(),
        size: snapshot.size.0,
        thin: true,
        read_only: false,
        content: Content::SnapshotOf(snapshot.source),
        provision: provision(snapshot.taken_at.is_some()),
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
    let host = |Attachment { host_nqn, host_id, read_only, .. }| AttachedHost {
        nqn: host_nqn.into(),
        id: host_id.to_bytes(),
        read_only,
    };
    AttachedHosts {
        revision: attachments.revision.map(|revision| revision.0),
        hosts: attachments.wanted().into_iter().map(host).collect(),
    }
}

fn of_tombstone(tombstone: &Tombstone) -> basalt_desired::Tombstone {
    basalt_desired::Tombstone {
        cluster: tombstone.cluster,
        volume: tombstone.volume,
        generation: Generation(tombstone.generation),
        pool: tombstone.pool.to_string(),
    }
}

fn of_trash(cluster: ClusterId, entry: &Trashed) -> TrashedVolume {
    TrashedVolume {
        cluster,
        volume: entry.id(),
        generation: Generation(entry.generation()),
        pool: entry.placement().pool.to_string(),
        order: PurgeOrder(entry.deleted.0),
    }
}
