//! Index that is derived from the rest of the state.

use super::account::Counted;
use super::{DatasetRef, GroupNodes, Kind, Lifecycle, Volume};
use crate::ids::{GroupName, NamespaceName, NodeName, SnapshotName, VolumeId, VolumeName};
use crate::nodes::{CommittedSpace, Placement};
use crate::tables::{Table, edit};
use basalt_desired::ReplicaRole;
use basalt_ids::KeyId;
use std::collections::{BTreeMap, BTreeSet};

/// Lookup tables and sums. No entry is empty, so that an index equals one that is built anew.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) by_name: Table<VolumeName, VolumeId>,
    pub(super) by_node: Table<NodeName, BTreeSet<VolumeId>>,
    /// Volumes for which a node is to have a socket.
    pub(super) sockets_by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    pub(super) snapshots_by_name: Table<SnapshotName, VolumeId>,
    pub(super) snapshots_by_node: Table<NodeName, BTreeSet<VolumeId>>,
    pub(super) snapshots_by_source: Table<VolumeId, BTreeSet<VolumeId>>,
    pub(super) clones_by_origin: Table<VolumeId, BTreeSet<VolumeId>>,
    /// Volumes that wait for the data of a snapshot, by the snapshot.
    pub(super) restores: BTreeMap<VolumeId, BTreeSet<VolumeId>>,
    /// Volumes with a key, by node.
    pub(super) encrypted: Table<NodeName, BTreeSet<VolumeId>>,
    pub(super) released_volumes: BTreeSet<VolumeId>,
    pub(super) released_snapshots: BTreeSet<VolumeId>,
    /// Volumes, then snapshots (`true`) that are being deleted, by node.
    pub(super) going: BTreeMap<NodeName, BTreeSet<(bool, VolumeId)>>,
    /// Volumes and snapshots by their key.
    pub(super) by_key: Table<KeyId, BTreeSet<VolumeId>>,
    pub(super) claims: BTreeMap<Placement, CommittedSpace>,
    /// Sums of [`DatasetRef::counted`].
    pub(super) counted: Table<NamespaceName, Counted>,
    /// Sums of [`Volume::unshared_in`].
    pub(super) mapped: BTreeMap<Placement, u128>,
    /// Volumes and snapshots whose replica in a pool is out of sync, and unfinished imports.
    pub(super) arriving: BTreeMap<Placement, BTreeSet<VolumeId>>,
    /// Replicated volumes of which a node is the target, or is likely to be.
    pub(super) targets: BTreeMap<NodeName, u32>,
    /// Volumes without a mirror that a node holds, and so serves.
    pub(super) unmirrored: BTreeMap<NodeName, u32>,
    /// Number of volumes that a node shares with each of its peers.
    pub(super) peers: BTreeMap<NodeName, BTreeMap<NodeName, u32>>,
    /// Members of each spread group, by [`DatasetRef::group_node`].
    pub(super) groups: Table<GroupName, GroupNodes>,
    /// Rebuilds that are admitted.
    pub(super) rebuilds: BTreeMap<(RebuildSide, NodeName), u32>,
}

/// Direction of a change of the index.
#[derive(Clone, Copy)]
pub(super) enum Listing {
    Add,
    /// The volume or snapshot must be as it was when it was added.
    Remove,
}

impl Index {
    /// Adds a volume or snapshot, or takes it out.
    pub(super) fn note(&mut self, dataset: DatasetRef<'_>, listing: Listing) {
        let (id, adds) = (dataset.id, matches!(listing, Listing::Add));
        let list = |ids: &mut BTreeSet<VolumeId>| if adds { ids.insert(id) } else { ids.remove(&id) };
        let claim = if adds { CommittedSpace::add } else { CommittedSpace::remove };
        self.count_bytes(dataset, adds);
        if let Some(key) = &dataset.key {
            self.by_key.edit(key, list);
        }
        if let Some((group, node)) = dataset.group_node() {
            self.groups.edit(group, |nodes| edit(nodes, node, list));
        }
        for replica in dataset.replicas.all().filter(|replica| !replica.in_sync) {
            edit(&mut self.arriving, replica.placement, list);
        }
        if *dataset.lifecycle == Lifecycle::Released {
            let is_volume = matches!(dataset.kind, Kind::Volume(_));
            list(if is_volume { &mut self.released_volumes } else { &mut self.released_snapshots });
        }
        for placement in dataset.replicas.placements().filter(|_| dataset.is_going()) {
            let key = (dataset.is_snapshot(), id);
            edit(
                &mut self.going,
                &placement.node,
                |keys| if adds { keys.insert(key) } else { keys.remove(&key) },
            );
        }

        match dataset.kind {
            Kind::Volume(volume) => {
                note_name(&mut self.by_name, &volume.name, dataset, listing);
                if let Some(origin) = volume.origin() {
                    self.clones_by_origin.edit(&origin, list);
                }
                if let Some(snapshot) = volume.restored_from
                    && volume.lifecycle == Lifecycle::Active
                    && !volume.provisioned
                {
                    edit(&mut self.restores, &snapshot, list);
                }
                for placement in volume.placements() {
                    self.by_node.edit(&placement.node, list);
                    if volume.key.is_some() {
                        self.encrypted.edit(&placement.node, list);
                    }
                    edit(&mut self.claims, placement, |sum| claim(sum, volume.claim_on(&placement.node)));
                    let mapped = u128::from(volume.unshared_in(placement).0);
                    edit(
                        &mut self.mapped,
                        placement,
                        |sum| if adds { *sum += mapped } else { *sum -= mapped },
                    );
                }
                for socket in volume.attachments.sockets() {
                    edit(&mut self.sockets_by_node, &socket.node, list);
                }
                self.count_work(volume, if adds { |count| *count += 1 } else { |count| *count -= 1 });
            }
            Kind::Snapshot(snapshot) => {
                note_name(&mut self.snapshots_by_name, &snapshot.name, dataset, listing);
                self.snapshots_by_source.edit(&snapshot.source, list);
                for placement in snapshot.placements() {
                    self.snapshots_by_node.edit(&placement.node, list);
                    edit(&mut self.claims, placement, |sum| claim(sum, snapshot.claim()));
                }
                if snapshot.unfinished_import().is_some() {
                    edit(&mut self.arriving, &snapshot.placement, list);
                }
            }
        }
    }

    fn count_bytes(&mut self, dataset: DatasetRef<'_>, adds: bool) {
        let Some((namespace, bytes)) = dataset.counted() else { return };
        self.counted.edit(namespace, |counted| {
            let sum = if dataset.is_snapshot() { &mut counted.snapshots } else { &mut counted.volumes };
            *sum = if adds { *sum + bytes } else { *sum - bytes };
        });
    }

    fn count_work(&mut self, volume: &Volume, count: fn(&mut u32)) {
        let Some(replication) = &volume.replication else {
            return edit(&mut self.unmirrored, &volume.placement.node, count);
        };
        for node in replication.replicas.iter().map(|replica| replica.node()) {
            for other in replication.replicas.iter().filter(|other| other.node() != node) {
                edit(&mut self.peers, node, |peers| edit(peers, other.node(), count));
            }
        }
        let target = replication.target_replica();
        if let Some(target) = target.or(replication.replicas.first()) {
            edit(&mut self.targets, target.node(), count);
        }
        for replica in replication.replicas.iter().filter(|replica| replica.role == ReplicaRole::Rebuilding) {
            edit(&mut self.rebuilds, &(RebuildSide::Destination, replica.node().clone()), count);
            if let Some(target) = target {
                edit(&mut self.rebuilds, &(RebuildSide::Source, target.node().clone()), count);
            }
        }
    }
}

/// A released volume or snapshot has no name.
fn note_name<K: Ord + Clone>(ids: &mut Table<K, VolumeId>, name: &K, of: DatasetRef<'_>, how: Listing) {
    match how {
        _ if *of.lifecycle == Lifecycle::Released => None,
        Listing::Add => ids.insert(name.clone(), of.id),
        Listing::Remove => ids.remove(name),
    };
}

/// Side of a rebuild. Each node has separate slots for each side.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RebuildSide {
    /// The node runs the mirror that the rebuild reads from.
    Source,
    /// The node holds the replica that is rebuilt.
    Destination,
}
