//! Index that is derived from the rest of the state.

use crate::ids::{NodeName, RequestId, Revision, SnapshotName, VolumeId, VolumeName};
use crate::placement::Placement;
use crate::replication::Replication;
use crate::scheduler::RebuildSide;
use crate::snapshot::Snapshot;
use crate::space::CommittedSpace;
use crate::volume::{Lifecycle, Volume};
use basalt_desired::ReplicaRole;
use basalt_ids::KeyId;
use std::collections::{BTreeMap, BTreeSet};

/// Lookup tables and sums. No entry is empty, so that an index equals one that is built anew.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pub(crate) by_name: BTreeMap<VolumeName, VolumeId>,
    pub(crate) by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    /// Volumes for which a node is to have a socket.
    pub(crate) sockets_by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    pub(crate) snapshots_by_name: BTreeMap<SnapshotName, VolumeId>,
    pub(crate) snapshots_by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    pub(crate) snapshots_by_source: BTreeMap<VolumeId, BTreeSet<VolumeId>>,
    pub(crate) clones_by_origin: BTreeMap<VolumeId, BTreeSet<VolumeId>>,
    /// Volumes and snapshots by their key.
    pub(crate) by_key: BTreeMap<KeyId, BTreeSet<VolumeId>>,
    pub(crate) claims: BTreeMap<Placement, CommittedSpace>,
    /// Sums of [`Volume::unshared_in`].
    pub(crate) mapped: BTreeMap<Placement, u128>,
    /// Volumes and snapshots whose replica in a pool is out of sync, and unfinished imports.
    pub(crate) arriving: BTreeMap<Placement, BTreeSet<VolumeId>>,
    /// Replicated volumes of which a node is the target, or is likely to be.
    pub(crate) targets: BTreeMap<NodeName, u32>,
    /// Volumes without a mirror that a node holds, and so serves.
    pub(crate) unmirrored: BTreeMap<NodeName, u32>,
    /// Rebuilds that are admitted.
    pub(crate) rebuilds: BTreeMap<(RebuildSide, NodeName), u32>,
    pub(crate) expiry: BTreeMap<Revision, RequestId>,
}

impl Index {
    /// Adds a volume.
    pub(crate) fn add(&mut self, volume: &Volume) {
        if volume.lifecycle != Lifecycle::Released {
            self.by_name.insert(volume.name.clone(), volume.id);
        }
        if let Some(origin) = volume.origin() {
            edit(&mut self.clones_by_origin, &origin, |ids| ids.insert(volume.id));
        }
        for placement in volume.placements() {
            edit(&mut self.by_node, &placement.node, |ids| ids.insert(volume.id));
            edit(&mut self.claims, placement, |claims| claims.add(volume.claim_on(&placement.node)));
            edit(&mut self.mapped, placement, |sum| *sum += u128::from(volume.unshared_in(placement).0));
        }
        if let Some(key) = &volume.key {
            edit(&mut self.by_key, key, |ids| ids.insert(volume.id));
        }
        self.note_arrivals(volume.replication.as_ref(), |ids| ids.insert(volume.id));
        for socket in volume.attachments.sockets() {
            edit(&mut self.sockets_by_node, &socket.node, |ids| ids.insert(volume.id));
        }
        self.count_work(volume, |count| *count += 1);
    }

    /// Takes a volume out; it must be as it was when it was added.
    pub(crate) fn remove(&mut self, volume: &Volume) {
        if volume.lifecycle != Lifecycle::Released {
            self.by_name.remove(&volume.name);
        }
        if let Some(origin) = volume.origin() {
            edit(&mut self.clones_by_origin, &origin, |ids| ids.remove(&volume.id));
        }
        for placement in volume.placements() {
            edit(&mut self.by_node, &placement.node, |ids| ids.remove(&volume.id));
            edit(&mut self.claims, placement, |claims| claims.remove(volume.claim_on(&placement.node)));
            edit(&mut self.mapped, placement, |sum| *sum -= u128::from(volume.unshared_in(placement).0));
        }
        if let Some(key) = &volume.key {
            edit(&mut self.by_key, key, |ids| ids.remove(&volume.id));
        }
        self.note_arrivals(volume.replication.as_ref(), |ids| ids.remove(&volume.id));
        for socket in volume.attachments.sockets() {
            edit(&mut self.sockets_by_node, &socket.node, |ids| ids.remove(&volume.id));
        }
        self.count_work(volume, |count| *count -= 1);
    }

    /// Adds a snapshot.
    pub(crate) fn add_snapshot(&mut self, snapshot: &Snapshot) {
        if snapshot.lifecycle != Lifecycle::Released {
            self.snapshots_by_name.insert(snapshot.name.clone(), snapshot.id);
        }
        edit(&mut self.snapshots_by_source, &snapshot.source, |ids| ids.insert(snapshot.id));
        for placement in snapshot.placements() {
            edit(&mut self.snapshots_by_node, &placement.node, |ids| ids.insert(snapshot.id));
            edit(&mut self.claims, placement, |claims| claims.add(snapshot.claim()));
        }
        if let Some(key) = &snapshot.key {
            edit(&mut self.by_key, key, |ids| ids.insert(snapshot.id));
        }
        if snapshot.unfinished_import().is_some() {
            edit(&mut self.arriving, &snapshot.placement, |ids| ids.insert(snapshot.id));
        }
        self.note_arrivals(snapshot.replication.as_ref(), |ids| ids.insert(snapshot.id));
    }

    /// Takes a snapshot out; it must be as it was when it was added.
    pub(crate) fn remove_snapshot(&mut self, snapshot: &Snapshot) {
        if snapshot.lifecycle != Lifecycle::Released {
            self.snapshots_by_name.remove(&snapshot.name);
        }
        edit(&mut self.snapshots_by_source, &snapshot.source, |ids| ids.remove(&snapshot.id));
        for placement in snapshot.placements() {
            edit(&mut self.snapshots_by_node, &placement.node, |ids| ids.remove(&snapshot.id));
            edit(&mut self.claims, placement, |claims| claims.remove(snapshot.claim()));
        }
        if let Some(key) = &snapshot.key {
            edit(&mut self.by_key, key, |ids| ids.remove(&snapshot.id));
        }
        if snapshot.unfinished_import().is_some() {
            edit(&mut self.arriving, &snapshot.placement, |ids| ids.remove(&snapshot.id));
        }
        self.note_arrivals(snapshot.replication.as_ref(), |ids| ids.remove(&snapshot.id));
    }

    fn note_arrivals(
        &mut self,
        copies: Option<&Replication>,
        note: impl Fn(&mut BTreeSet<VolumeId>) -> bool,
    ) {
        for copy in copies.iter().flat_map(|all| &all.replicas).filter(|copy| !copy.role.is_member()) {
            edit(&mut self.arriving, &copy.placement, &note);
        }
    }

    fn count_work(&mut self, volume: &Volume, count: fn(&mut u32)) {
        let Some(replication) = &volume.replication else {
            return edit(&mut self.unmirrored, &volume.placement.node, count);
        };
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

/// Changes the entry of a map in which an absent one stands for the default.
pub(crate) fn edit<K: Ord + Clone, V: Default + PartialEq, R>(
    map: &mut BTreeMap<K, V>,
    key: &K,
    change: impl FnOnce(&mut V) -> R,
) -> R {
    let value = map.entry(key.clone()).or_default();
    let result = change(value);
    if *value == V::default() {
        map.remove(key);
    }
    result
}
